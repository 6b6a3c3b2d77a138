"""Builds objects from parsed JSON, field by field, where no library can decode the whole type.

That is the case if the type mixes classes of different libraries, or if a constructor does work
that msgspec would skip.
"""

from __future__ import annotations

import collections
from collections import abc
from collections.abc import Callable, Mapping, Sequence
from dataclasses import InitVar
from decimal import Decimal
from enum import Enum
from functools import partial
from typing import Annotated, Any, Final, cast, get_args

import msgspec

from onceflow.serialization.json_parsing import convert_floats_with_source_digits
from onceflow.serialization.libraries.adapter import FieldSpec, ModelAdapter
from onceflow.serialization.libraries.registry import get_adapter
from onceflow.serialization.libraries.type_annotations import (
    get_origin_class,
    get_union_alternatives,
    is_union,
    resolve_annotations,
    unwrap_type,
)
from onceflow.serialization.models.library_readers import select_library_reader
from onceflow.serialization.models.plain_data_conversion import to_external
from onceflow.serialization.models.type_inspection import collect_nested_types, is_faust_model

type ValueBuilder = Callable[[Any], Any]
"""A function that builds a typed value from parsed JSON.

It raises ValueError if the JSON does not match the type.
"""

_COLLECTIONS: Final[Mapping[Any, ValueBuilder]] = {
    **dict.fromkeys((list, abc.Sequence, abc.MutableSequence, abc.Collection), list),
    **dict.fromkeys((set, abc.Set, abc.MutableSet), set),
    frozenset: frozenset,
    collections.deque: collections.deque,
}

_MAPPINGS: Final[Mapping[Any, ValueBuilder]] = {
    **dict.fromkeys((dict, abc.Mapping, abc.MutableMapping), dict),
    collections.OrderedDict: collections.OrderedDict,
}


class ValueBuilderFactory:
    """Creates functions that turn parsed JSON into objects, for types that mix libraries.

    An example is a dataclass that contains a pydantic model. Each nested value is decoded by the
    library that defines its class.
    """

    def __init__(self) -> None:
        self._builders: list[tuple[Any, list[ValueBuilder]]] = []

    def get_builder(self, kind: Any) -> ValueBuilder:
        """Return a function that builds values of the type ``kind`` from parsed JSON.

        The function is cached. Raise TypeError if the type is not supported.
        """
        kind = unwrap_type(kind)
        for other, slot in self._builders:
            if other is kind or (other == kind and repr(other) == repr(kind)):
                return slot[0] if slot else lambda members, slot=slot: slot[0](members)
        slot = list[ValueBuilder]()
        self._builders.append((kind, slot))  # The type may contain itself.
        reader = select_library_reader(kind)
        slot.append(self._create_builder(kind) if reader is None else reader.build)
        return slot[0]

    def _create_builder(self, kind: Any) -> ValueBuilder:
        cls = get_origin_class(kind)
        if cls is Annotated:
            return self._create_constrained_builder(*get_args(kind))
        if is_union(kind):
            return _UnionValueDecoder([(each, self.get_builder(each)) for each in get_args(kind)])
        adapter = get_adapter(cls)
        if (build := adapter.get_own_builder()) is not None:
            return build
        if is_faust_model(cls):
            return partial(
                _build_faust_record,
                cls,
                has_decimals=Decimal in collect_nested_types(cls, lambda _: False),
            )
        if adapter.is_built_from_fields:
            if any(isinstance(each, InitVar) for each in resolve_annotations(kind).values()):
                message = f"{cls.__name__} has an InitVar, which is not supported"
                raise TypeError(message)
            fields = [
                (each, self.get_builder(each.annotation)) for each in adapter.get_fields(kind)
            ]
            return _ModelInstanceBuilder(adapter, fields)
        return self._create_container_builder(cls, get_args(kind)) or self._create_scalar_builder(
            cls
        )

    def _create_constrained_builder(self, kind: Any, *metadata: Any) -> ValueBuilder:
        make, limits = (
            self.get_builder(kind),
            [each for each in metadata if isinstance(each, msgspec.Meta)],
        )
        if not limits:
            return make
        is_mapping = get_origin_class(kind) in _MAPPINGS
        sized = Annotated[(dict[Any, Any] if is_mapping else list[Any], *limits)]
        return lambda members: make(msgspec.convert(members, sized))

    def _create_container_builder(self, cls: Any, arguments: Sequence[Any]) -> ValueBuilder | None:
        if cls is tuple and ... not in arguments:
            return partial(_build_tuple, [*map(self.get_builder, arguments)])
        if cls is tuple or cls in _COLLECTIONS:
            return partial(
                _build_collection,
                _COLLECTIONS.get(cls, tuple),
                self.get_builder([*arguments, Any][0]),
            )
        if cls in _MAPPINGS:
            return partial(
                _build_mapping, _MAPPINGS[cls], *map(self.get_builder, arguments or (Any, Any))
            )
        return None

    def _create_scalar_builder(self, cls: Any) -> ValueBuilder:
        if cls is object:
            return self.get_builder(Any)
        if isinstance(cls, type) and issubclass(cls, Enum):
            return partial(_build_enum_member, cls)
        for base in (str, int, float, Decimal):
            if isinstance(cls, type) and issubclass(cls, base):
                make = self.get_builder(base)
                return lambda members: cls(make(members))
        name = cls.__name__ if isinstance(cls, type) else cls
        message = f"no supported library can make objects of {name}"
        raise TypeError(message)


def _build_with_error_location(location: object, make: ValueBuilder, members: Any) -> Any:
    try:
        return make(members)
    except ValueError as error:
        message = f"{location}: {error}"
        raise ValueError(message) from error


def _require_json_type(members: Any, what: str, *classes: type[Any]) -> None:
    if not isinstance(members, classes):
        message = f"expected {what}, got {members!r:.60}"
        raise ValueError(message)  # noqa: TRY004 - what is wrong is the record, not the program


def _build_collection(container: ValueBuilder, make: ValueBuilder, members: Any) -> Any:
    _require_json_type(members, "an array", list, tuple, set, frozenset, collections.deque)
    return container(
        [_build_with_error_location(f"item {n}", make, each) for n, each in enumerate(members)]
    )


def _build_tuple(makers: Sequence[ValueBuilder], members: Any) -> Any:
    _require_json_type(members, "an array", list, tuple)
    if len(members) != len(makers):
        message = f"expected {len(makers)} items, got {len(members)}"
        raise ValueError(message)
    return tuple(
        _build_with_error_location(f"item {n}", make, members[n]) for n, make in enumerate(makers)
    )


def _build_mapping(
    container: ValueBuilder, make_key: ValueBuilder, make: ValueBuilder, members: Any
) -> Any:
    _require_json_type(members, "an object", Mapping)
    return container(
        {
            make_key(key): _build_with_error_location(key, make, each)
            for key, each in members.items()
        }
    )


def _build_enum_member(cls: type[Enum], members: Any) -> Any:
    """Return the member of the enum ``cls`` that a decoded JSON value stands for.

    ``members`` is that JSON value. This function is used for enums whose values are neither all
    strings nor all integers.
    """
    for each in cls:
        if members in (each, each.value) or members == msgspec.to_builtins(to_external(each.value)):
            return each
    return cls(members)


def _build_faust_record(cls: Any, members: Any, *, has_decimals: bool) -> Any:
    if isinstance(members, cls):
        return members
    _require_json_type(members, f"an object for {cls.__name__}", Mapping)
    copied = {**(members if has_decimals else convert_floats_with_source_digits(members, float))}
    try:
        return cls.from_data(copied, preferred_type=cls)
    except TypeError as error:  # a field is missing
        raise ValueError(str(error)) from error


class _ModelInstanceBuilder:
    """Builds an object from parsed JSON by calling the constructor of its class."""

    def __init__(
        self, adapter: ModelAdapter, fields: Sequence[tuple[FieldSpec, ValueBuilder]]
    ) -> None:
        self._adapter = adapter
        self._cls = adapter.cls
        self._fields = fields
        self._names = [field.name for field, _ in fields]
        self._shape = adapter.json_shape

    def __call__(self, members: Any) -> Any:
        if self._adapter.has_fields and isinstance(members, self._cls):
            return members
        inputs = self._map_json_keys_to_fields(members)
        found = {
            field.name: self._build_field(field, make, inputs[field.name])
            for field, make in self._fields
            if field.name in inputs
        }
        try:
            return self._call_constructor(found)
        except TypeError, AttributeError, ArithmeticError:
            # A converter may expect the JSON value, and not a value of the annotated type.
            converted = [field.name for field, _ in self._fields if field.has_converter]
        raw = {name: _to_plain_floats(inputs[name]) for name in converted if name in inputs}
        try:
            return self._call_constructor(found | raw)
        except (TypeError, AttributeError, ArithmeticError) as error:
            message = f"{self._cls.__name__}: {error}"
            raise ValueError(message) from error

    def _map_json_keys_to_fields(self, members: Any) -> dict[str, Any]:
        name = self._cls.__name__
        is_array, is_closed, tag_field, tag = self._shape
        names = [tag_field, *self._names] if tag_field else self._names
        if is_array:
            _require_json_type(members, f"an array for {name}", list, tuple)
            members = dict(zip([*names, "further items"], members, strict=False))
        _require_json_type(members, f"an object for {name}", Mapping)
        inputs = dict[str, Any](members)
        for field, _ in self._fields:
            if (
                field.name not in inputs
                and self._adapter.accepts_argument_names
                and field.argument in inputs
            ):
                inputs[field.name] = inputs[field.argument]
            if field.is_required and field.name not in inputs:
                message = f"{name} lacks the required field {field.name!r}"
                raise ValueError(message)
        if tag_field and inputs.get(tag_field, tag) != tag:
            message = f"{name} needs {tag_field}={tag!r}, got {inputs[tag_field]!r:.60}"
            raise ValueError(message)
        if is_closed and (unknown := [each for each in inputs if each not in names]):
            message = f"{name} does not accept {unknown[0]!r}"
            raise ValueError(message)
        return inputs

    def _build_field(self, field: FieldSpec, make: ValueBuilder, members: Any) -> Any:
        try:
            return _build_with_error_location(f"field {field.name!r}", make, members)
        except ValueError:
            if not field.has_converter:
                raise
        return _to_plain_floats(members)

    def _call_constructor(self, found: Mapping[str, Any]) -> Any:
        values = [(field, found[field.name]) for field, _ in self._fields if field.name in found]
        instance = self._cls(**{field.argument: value for field, value in values if field.argument})
        for field, value in values:
            if field.argument is None:
                object.__setattr__(instance, field.attribute, value)
        return instance


def _to_plain_floats(members: Any) -> Any:
    return convert_floats_with_source_digits(members, float)


class _UnionValueDecoder:
    """Decodes a JSON document as the best-fitting type of a union.

    If several classes fit, the class that uses the most fields of the document is chosen. A
    document that fits two classes equally well is rejected, because either choice could be wrong.
    """

    def __init__(self, alternatives: Sequence[tuple[Any, ValueBuilder]]) -> None:
        self._alternatives = [(make, _get_input_field_names(kind)) for kind, make in alternatives]

    def __call__(self, members: Any) -> Any:
        fits: list[tuple[float, Any]] = []
        errors: list[str] = []
        for make, names in self._alternatives:
            try:
                value = make(members)
            except ValueError as error:
                errors.append(str(error))
            else:
                fits.append((_score_union_alternative(members, value, names), value))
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


def _get_input_field_names(kind: Any) -> frozenset[str]:
    """Return the JSON field names that the class ``kind`` expects when it is decoded."""
    [kind, *_] = get_union_alternatives(kind)
    cls = get_origin_class(kind)
    if is_faust_model(cls):
        return frozenset(each.input_name for each in cls._options.descriptors.values())
    return get_adapter(cls).get_input_names(kind)


def _score_union_alternative(members: Any, value: Any, names: frozenset[str]) -> float:
    """Score how well one type of a union fits a JSON document. A higher score is better.

    A document may be valid for several types of a union, and the scores decide between them.
    If the document is a JSON object, a class gets one point for each field that it shares
    with the object. If the object's ``__faust`` field names a Faust model, that model gets
    the highest score.

    Args:
        members: the parsed JSON document.
        value: the document, decoded as the type to score.
        names: the JSON field names of that type.
    """
    if not isinstance(members, dict):
        return value.__class__ is _to_plain_floats(members).__class__
    document = cast("dict[str, Any]", members)
    if is_faust_model(value.__class__) and document.get("__faust") == {
        "ns": value._options.namespace  # noqa: SLF001 - Faust's description of the class
    }:
        return len(document) + 1
    used = len(names & document.keys())
    # Of two classes that use the same members, the one that needs fewer defaults fits better.
    return used + 1 / (2 + len(names) - used) if names else 0
