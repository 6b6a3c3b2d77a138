"""Decoding of values into a declared type, each class by the library that owns it.

pydantic reads its own classes and annotations, and the unions and containers around them. msgspec
reads structs, dataclasses and standard types. Where libraries are mixed, or msgspec would skip a
part of a class's constructor, the value is assembled here from its parts.
"""

from __future__ import annotations

import collections
from collections import abc
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import InitVar
from decimal import Decimal
from enum import Enum, StrEnum
from functools import partial
from typing import Annotated, Any, Final, TypeAlias, cast, get_args

import msgspec

from onceflow.columns.external_form import NATIVE, external, json_part
from onceflow.columns.json_parsing import exact_text, map_exact_floats, read_json, read_json_exactly
from onceflow.columns.pydantic_types import PydanticReader, made_by_v1
from onceflow.columns.type_inspection import (
    Field,
    alternatives_of,
    annotations_of,
    class_of,
    fields_of,
    has_fields,
    is_attrs,
    is_faust_model,
    is_named_tuple,
    is_pydantic_model,
    is_pydantic_type,
    is_pydantic_v1,
    is_typed_dict,
    is_union,
    types_in,
    unwrapped,
)
from onceflow.errors import ConfigError

__all__ = ["ModelReader", "Origin", "has_fields", "is_declared", "plain"]

Make: TypeAlias = Callable[[Any], Any]
"""Makes a value from a decoded document; raises ValueError if the document does not fit."""

_COLLECTIONS: Final[Mapping[Any, Make]] = {
    **dict.fromkeys((list, abc.Sequence, abc.MutableSequence, abc.Collection), list),
    **dict.fromkeys((set, abc.Set, abc.MutableSet), set),
    frozenset: frozenset,
    collections.deque: collections.deque,
}

_MAPPINGS: Final[Mapping[Any, Make]] = {
    **dict.fromkeys((dict, abc.Mapping, abc.MutableMapping), dict),
    collections.OrderedDict: collections.OrderedDict,
}


class Origin(StrEnum):
    """Who wrote the data that a `ModelReader` reads."""

    EXTERNAL = "external"
    """Any producer: aliases, validators and converters apply."""
    STORED = "stored"
    """`plain`, for a table: attrs classes and pydantic dataclasses are read field by field."""


def is_declared(kind: Any) -> bool:
    """Return whether a type says what is inside of its values, other than Faust's records."""
    return has_fields(kind) or not (type(kind) is type or hasattr(kind, "from_data"))


def plain(value: Any) -> Any:
    """Return a value in the form that `Origin.STORED` reads: with mappings in place of objects."""
    if is_pydantic_model(value.__class__):
        return value.model_dump(mode="json", by_alias=True)
    return msgspec.to_builtins(value, builtin_types=NATIVE, enc_hook=_plain_inside)


def _plain_inside(value: Any) -> Any:
    return plain(value) if is_pydantic_model(value.__class__) else json_part(value)


class ModelReader:
    """Makes objects of a declared type.

    Raises:
        ConfigError: no library can make objects of the type.
    """

    def __init__(self, kind: Any, origin: Origin = Origin.EXTERNAL) -> None:
        self.name: str = kind.__name__ if isinstance(kind, type) else str(kind)
        self.kind: Any = kind
        try:
            if origin is Origin.STORED and not is_pydantic_model(kind) and _suits_msgspec(kind):
                reader = _MsgspecReader(kind)
            else:
                reader = _library_reader(unwrapped(kind))
            self._make: Make = _Assembly().of(kind) if reader is None else reader.made
        except (TypeError, NameError) as error:
            raise ConfigError(
                f"values cannot be deserialized as {self.name}: {error}. No records were "
                "processed. Use a pydantic model, a dataclass, a msgspec struct, an attrs class, "
                "a TypedDict or a faust.Record"
            ) from error
        self._read: Make = self._assembled if reader is None else reader.read
        # A tombstone is None for a list or a number, and for msgspec's unions of structs.
        self.needs_value = has_fields(kind) or (
            not _suits_msgspec(kind)
            and all(has_fields(class_of(each)) for each in alternatives_of(kind))
        )

    def read(self, text: bytes) -> Any:
        """Return the object that a JSON text describes.

        Raises:
            ValueError: the text does not fit the type; the message names the type and the field.
        """
        try:
            return self._read(text)
        except ValueError as error:
            raise self._misfit(error) from error

    def made(self, members: Any) -> Any:
        """Return the object with these fields; raises as `read` does."""
        try:
            return self._make(members)
        except ValueError as error:
            raise self._misfit(error) from error

    def _assembled(self, text: bytes) -> Any:
        return self._make(read_json_exactly(text))

    def _misfit(self, error: Exception) -> ValueError:
        text = str(error)
        return ValueError(text if self.name in text else f"{self.name}: {text}")


class _MsgspecReader:
    """Makes values of a type with msgspec."""

    def __init__(self, kind: Any) -> None:
        self._kind = kind
        # Not strict: JSON may have a duration in seconds, and others' programs write "12" for 12.
        self._decode = msgspec.json.Decoder(kind, strict=False, dec_hook=_stored_inside).decode
        self._has_decimals = Decimal in types_in(kind, _has_own_reader)

    def read(self, text: bytes) -> Any:
        try:
            return self._decode(text)
        except msgspec.ValidationError:
            raise
        except msgspec.DecodeError:
            # NaN and infinity, which Python writes.
            return self.made(read_json_exactly(text) if self._has_decimals else read_json(text))

    def made(self, members: Any) -> Any:
        rounded = map_exact_floats(members, float)
        if self._has_decimals and rounded is not members:
            with suppress(msgspec.DecodeError):
                return self._decode(exact_text(members) or b"")
            rounded = map_exact_floats(members, lambda number: Decimal(number.digits))
        return msgspec.convert(rounded, self._kind, strict=False, dec_hook=_stored_inside)


def _stored_inside(kind: Any, members: Any) -> Any:
    """Make a pydantic model or a `faust.Record` inside of a stored value."""
    if is_pydantic_model(kind):
        return kind.model_validate(members)
    return kind.from_data(members, preferred_type=kind)


def _suits_msgspec(kind: Any) -> bool:
    """Return whether msgspec can make values of a type, with the help of `_stored_inside`."""
    try:
        left: list[Any] = [msgspec.inspect.type_info(kind)]
    except (TypeError, NameError):
        return False
    seen: set[int] = set()
    while left:
        node = left.pop()
        if isinstance(node, tuple):
            left += cast("tuple[Any, ...]", node)
        elif isinstance(node, msgspec.Struct) and id(node) not in seen:
            seen.add(id(node))
            is_custom = isinstance(node, msgspec.inspect.CustomType)
            if is_custom and not (is_pydantic_model(node.cls) or is_faust_model(node.cls)):
                return False
            left += [getattr(node, name) for name in node.__struct_fields__]
    return True


def _has_own_reader(kind: Any) -> bool:
    return is_pydantic_type(kind) or is_pydantic_v1(class_of(kind)) or is_faust_model(kind)


def _library_reader(kind: Any) -> PydanticReader | _MsgspecReader | None:
    """Return the reader of a type that one library reads whole; None for other types."""
    if is_pydantic_type(kind):
        return PydanticReader(kind)
    parts = types_in(kind, _has_own_reader)
    if any(map(is_pydantic_type, parts)):
        return PydanticReader(kind) if all(map(_suits_pydantic, parts)) else None
    if any(_has_own_reader(each) or _needs_constructor(each) for each in parts):
        return None
    return _MsgspecReader(kind) if _suits_msgspec(kind) else None


def _suits_pydantic(kind: Any) -> bool:
    """Return whether pydantic reads a part of a type as it is written outside of its classes."""
    cls = class_of(kind)
    is_foreign = has_fields(cls) or is_typed_dict(cls) or is_faust_model(cls) or cls is bytes
    has_limits = any(isinstance(each, msgspec.Meta) for each in get_args(kind))
    return is_pydantic_type(kind) or not (is_foreign or has_limits)


def _needs_constructor(kind: Any) -> bool:
    """Return whether msgspec, which sets attributes, would skip what a constructor does."""
    cls = class_of(kind)
    if is_attrs(cls):
        fields = fields_of(kind)
        return any(each.has_converter or each.argument != each.name for each in fields)
    return hasattr(cls, "__pydantic_model__")  # a dataclass of pydantic 1


class _Assembly:
    """Makes the functions that assemble a value from parts that different libraries read."""

    def __init__(self) -> None:
        self._known: list[tuple[Any, list[Make]]] = []

    def of(self, kind: Any) -> Make:
        """Return the function for a type; raises TypeError if the type is not supported."""
        kind = unwrapped(kind)
        for other, made in self._known:
            if other is kind or (other == kind and repr(other) == repr(kind)):
                return made[0] if made else lambda members, made=made: made[0](members)
        made = list[Make]()
        self._known.append((kind, made))  # The type may contain itself.
        reader = _library_reader(kind)
        made.append(self._assembled(kind) if reader is None else reader.made)
        return made[0]

    def _assembled(self, kind: Any) -> Make:
        cls = class_of(kind)
        if cls is Annotated:
            return self._constrained(*get_args(kind))
        if is_union(kind):
            return _Union([(each, self.of(each)) for each in get_args(kind)])
        if is_pydantic_v1(cls):
            return partial(made_by_v1, cls)
        if is_faust_model(cls):
            return partial(_record, cls, has_decimals=Decimal in types_in(cls, lambda _: False))
        if has_fields(cls) or is_typed_dict(cls):
            if any(isinstance(each, InitVar) for each in annotations_of(kind).values()):
                message = f"{cls.__name__} has an InitVar, which is not supported"
                raise TypeError(message)
            return _Fields(cls, [(each, self.of(each.annotation)) for each in fields_of(kind)])
        return self._container(cls, get_args(kind)) or self._scalar(cls)

    def _constrained(self, kind: Any, *notes: Any) -> Make:
        make, limits = self.of(kind), [each for each in notes if isinstance(each, msgspec.Meta)]
        if not limits:
            return make
        is_mapping = class_of(kind) in _MAPPINGS
        sized = Annotated[(dict[Any, Any] if is_mapping else list[Any], *limits)]
        return lambda members: make(msgspec.convert(members, sized))

    def _container(self, cls: Any, arguments: Sequence[Any]) -> Make | None:
        if cls is tuple and ... not in arguments:
            return partial(_tuple, [*map(self.of, arguments)])
        if cls is tuple or cls in _COLLECTIONS:
            return partial(_items, _COLLECTIONS.get(cls, tuple), self.of([*arguments, Any][0]))
        if cls in _MAPPINGS:
            return partial(_entries, _MAPPINGS[cls], *map(self.of, arguments or (Any, Any)))
        return None

    def _scalar(self, cls: Any) -> Make:
        if cls is object:
            return self.of(Any)
        if isinstance(cls, type) and issubclass(cls, Enum):
            return partial(_member, cls)
        for base in (str, int, float, Decimal):
            if isinstance(cls, type) and issubclass(cls, base):
                make = self.of(base)
                return lambda members: cls(make(members))
        name = cls.__name__ if isinstance(cls, type) else cls
        message = f"no supported library can make objects of {name}"
        raise TypeError(message)


def _at(place: object, make: Make, members: Any) -> Any:
    try:
        return make(members)
    except ValueError as error:
        message = f"{place}: {error}"
        raise ValueError(message) from error


def _expect(members: Any, what: str, *classes: type[Any]) -> None:
    if not isinstance(members, classes):
        message = f"expected {what}, got {members!r:.60}"
        raise ValueError(message)  # noqa: TRY004 - what is wrong is the record, not the program


def _items(container: Make, make: Make, members: Any) -> Any:
    _expect(members, "an array", list, tuple, set, frozenset, collections.deque)
    return container([_at(f"item {n}", make, each) for n, each in enumerate(members)])


def _tuple(makers: Sequence[Make], members: Any) -> Any:
    _expect(members, "an array", list, tuple)
    if len(members) != len(makers):
        message = f"expected {len(makers)} items, got {len(members)}"
        raise ValueError(message)
    return tuple(_at(f"item {n}", make, members[n]) for n, make in enumerate(makers))


def _entries(container: Make, make_key: Make, make: Make, members: Any) -> Any:
    _expect(members, "an object", Mapping)
    return container({make_key(key): _at(key, make, each) for key, each in members.items()})


def _member(cls: type[Enum], members: Any) -> Any:
    """Return the member of an enum whose values are neither all strings nor all integers."""
    for each in cls:
        if members in (each, each.value) or members == msgspec.to_builtins(external(each.value)):
            return each
    return cls(members)


def _record(cls: Any, members: Any, *, has_decimals: bool) -> Any:
    if isinstance(members, cls):
        return members
    _expect(members, f"an object for {cls.__name__}", Mapping)
    copied = {**(members if has_decimals else map_exact_floats(members, float))}
    try:
        return cls.from_data(copied, preferred_type=cls)
    except TypeError as error:  # a field is missing
        raise ValueError(str(error)) from error


class _Fields:
    """Makes the objects of a class with its constructor."""

    def __init__(self, cls: Any, fields: Sequence[tuple[Field, Make]]) -> None:
        self._cls = cls
        self._fields = fields
        self._names = [field.name for field, _ in fields]
        self._struct: Any = cls.__struct_config__ if issubclass(cls, msgspec.Struct) else None
        self._is_array = is_named_tuple(cls) or bool(self._struct and self._struct.array_like)

    def __call__(self, members: Any) -> Any:
        if not is_typed_dict(self._cls) and isinstance(members, self._cls):
            return members
        given = self._by_name(members)
        found = {
            field.name: self._value(field, make, given[field.name])
            for field, make in self._fields
            if field.name in given
        }
        try:
            return self._made(found)
        except (TypeError, AttributeError, ArithmeticError):
            # A converter may expect the JSON value, and not a value of the annotated type.
            converted = [field.name for field, _ in self._fields if field.has_converter]
        raw = {name: _rounded(given[name]) for name in converted if name in given}
        try:
            return self._made(found | raw)
        except (TypeError, AttributeError, ArithmeticError) as error:
            message = f"{self._cls.__name__}: {error}"
            raise ValueError(message) from error

    def _by_name(self, members: Any) -> dict[str, Any]:
        name, config = self._cls.__name__, self._struct
        tag_field = config.tag_field if config else None
        names = [tag_field, *self._names] if tag_field else self._names
        if self._is_array:
            _expect(members, f"an array for {name}", list, tuple)
            members = dict(zip([*names, "further items"], members, strict=False))
        _expect(members, f"an object for {name}", Mapping)
        given = dict[str, Any](members)
        for field, _ in self._fields:
            if field.name not in given and is_attrs(self._cls) and field.argument in given:
                given[field.name] = given[field.argument]
            if field.is_required and field.name not in given:
                message = f"{name} lacks the required field {field.name!r}"
                raise ValueError(message)
        if tag_field and given.get(tag_field, config.tag) != config.tag:
            message = f"{name} needs {tag_field}={config.tag!r}, got {given[tag_field]!r:.60}"
            raise ValueError(message)
        is_closed = config.forbid_unknown_fields if config else self._is_array
        if is_closed and (unknown := [each for each in given if each not in names]):
            message = f"{name} does not accept {unknown[0]!r}"
            raise ValueError(message)
        return given

    def _value(self, field: Field, make: Make, members: Any) -> Any:
        try:
            return _at(f"field {field.name!r}", make, members)
        except ValueError:
            if not field.has_converter:
                raise
        return _rounded(members)

    def _made(self, found: Mapping[str, Any]) -> Any:
        values = [(field, found[field.name]) for field, _ in self._fields if field.name in found]
        made = self._cls(**{field.argument: value for field, value in values if field.argument})
        for field, value in values:
            if field.argument is None:
                object.__setattr__(made, field.attribute, value)
        return made


def _rounded(members: Any) -> Any:
    return map_exact_floats(members, float)


class _Union:
    """Makes a value of the alternative that fits a document best.

    Among classes, that is the one which uses most members of the document. A document that fits
    two classes equally well is rejected, because either choice could be wrong.
    """

    def __init__(self, alternatives: Sequence[tuple[Any, Make]]) -> None:
        self._alternatives = [(make, _names_in(kind)) for kind, make in alternatives]

    def __call__(self, members: Any) -> Any:
        fits: list[tuple[float, Any]] = []
        errors: list[str] = []
        for make, names in self._alternatives:
            try:
                value = make(members)
            except ValueError as error:
                errors.append(str(error))
            else:
                fits.append((_score(members, value, names), value))
        if not fits:
            message = f"no alternative fits ({'; '.join(errors)})"
            raise ValueError(message)
        top = max(score for score, _ in fits)
        first, *others = [value for score, value in fits if score == top]
        rival = next((each for each in others if each != first), None)
        if rival is not None and isinstance(members, dict):
            raise ValueError(
                f"the value fits both {type(first).__name__} and {type(rival).__name__}. Give "
                "each class a field with a Literal type that tells them apart"
            )
        return first


def _names_in(kind: Any) -> frozenset[str]:
    """Return the names of the members that a class reads from a document."""
    [kind, *_] = alternatives_of(kind)
    cls = class_of(kind)
    if is_faust_model(cls):
        return frozenset(each.input_name for each in cls._options.descriptors.values())
    if hasattr(cls, "__pydantic_fields__") or is_pydantic_v1(cls):
        fields = cls.__fields__ if is_pydantic_v1(cls) else cls.__pydantic_fields__
        return frozenset(each.alias or name for name, each in fields.items())
    is_class = has_fields(cls) or is_typed_dict(cls)
    return frozenset(each.name for each in (fields_of(kind) if is_class else ()))


def _score(members: Any, value: Any, names: frozenset[str]) -> float:
    """Return how well a value of a union's alternative represents a document."""
    if not isinstance(members, dict):
        return value.__class__ is _rounded(members).__class__
    given = cast("dict[str, Any]", members)
    if is_faust_model(value.__class__) and given.get("__faust") == {"ns": value._options.namespace}:  # noqa: SLF001 - Faust's description of the class
        return len(given) + 1
    used = len(names & given.keys())
    # Of two classes that use the same members, the one that needs fewer defaults fits better.
    return used + 1 / (2 + len(names) - used) if names else 0
