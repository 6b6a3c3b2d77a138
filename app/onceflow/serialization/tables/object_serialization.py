"""Converts table values to JSON-compatible data (their *state*), and restores them exactly.

The state does not depend on the custom serializers of the value's class. Restoring a value runs no
validator, converter or ``__post_init__``.

Each declared type has a `StateCodec`. A value of exactly that type is stored without a class name,
so its class can be renamed or moved. Any other value is stored as a `TypeTaggedValue` with its
class name. That name is looked up among the loaded classes, and nothing is imported.

Data that does not fit the declared type is returned unchanged. This leniency is needed because
classes change, and because not every writer checks types.
"""

from __future__ import annotations

import enum
import math
import types
import typing
from collections import Counter, OrderedDict, abc, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache, cached_property
from itertools import chain, repeat
from typing import Any, Final, cast, get_args, get_origin
from uuid import UUID

from faust.models import Record

from onceflow.errors import ConfigError
from onceflow.serialization.builtin_scalar_conversion import to_builtin_scalar
from onceflow.serialization.json_parsing import FloatWithSourceDigits, read_json
from onceflow.serialization.libraries.registry import get_adapter
from onceflow.serialization.libraries.type_annotations import resolve_annotations_leniently
from onceflow.serialization.models.type_inspection import is_typed_dict
from onceflow.serialization.tables.changed_class_migration import (
    find_classes_with_fields,
    keep_unknown_fields,
    restore_with_changed_class,
)
from onceflow.serialization.tables.dict_style_access import AttributeDict, add_dict_style_access
from onceflow.serialization.tables.encoded_items import restore_set
from onceflow.serialization.tables.json_type_patches import TypeTaggedValue
from onceflow.serialization.tables.object_attribute_access import (
    declares_fields,
    get_instance_state_accessor,
)
from onceflow.serialization.tables.scalar_serialization import (
    SCALAR_CONVERTERS,
    is_restored_from_string,
    is_secret_class,
    load_stored_zone,
)
from onceflow.serialization.tables.stored_class_names import find_class_by_name, register_class_name
from onceflow.serialization.tables.unknown_fields import current_keeper
from onceflow.serialization.topics.json_codec import format_json_key, write_table_json

_NULL: Final[frozenset[Any]] = frozenset({type(None)})
_SCALARS: Final[frozenset[Any]] = _NULL | {str, int, float, bool}
"""The Python classes of JSON's scalar values."""
_CONVERSION_ERRORS: Final = (ValueError, TypeError, ArithmeticError, AttributeError, SyntaxError)
"""The exceptions that a conversion can raise if the stored data has an unexpected type."""

FACTORIES: Final = {each.__name__: each for each in (int, float, str, bool, list, dict, set, tuple)}
"""Maps names to the `defaultdict` factories that every onceflow release can restore."""
_ALL_FACTORIES: Final = FACTORIES | {"Decimal": Decimal, "Counter": Counter, "deque": deque}


class UnstorableError(TypeError):
    """Raised when a value cannot be stored, because part of it could not be read back."""

    def __init__(self, value: Any) -> None:
        super().__init__(f"an object of class {type(value).__qualname__} cannot be restored")


class UnresolvedAnnotationError(ConfigError):
    """Raised if a table entry cannot be read because the type of a field is unknown.

    The field's annotation cannot be evaluated at run time. For example, it uses a name that
    is imported only under ``if TYPE_CHECKING``.
    """


class StateCodec:
    """Converts values of a declared type to storable JSON data, and back.

    This base class handles `Any` and the JSON scalar types.

    Attributes:
        cls: the class of the values that `write` accepts.
        keeps: the classes whose instances are stored without conversion.
    """

    keeps: frozenset[Any] = _SCALARS

    def __init__(self, cls: Any = None) -> None:
        self.cls = cls

    def write(self, value: Any) -> Any:
        """Convert an instance of `cls` to storable JSON data."""
        return value

    def read(self, data: Any, detail: Any = None) -> Any:
        """Convert stored JSON data back to a value.

        ``detail`` is stored information that ``data`` itself lacks, such as a datetime's time zone.
        """
        del detail
        if data.__class__ is list:
            return [restore_from_state(each, ANY) for each in data]
        if data.__class__ is dict:
            return {name: restore_from_state(each, ANY) for name, each in data.items()}
        return data

    def form_for_class(self, cls: Any) -> StateCodec | None:
        """Return the codec for a value whose class, ``cls``, differs from the declared type.

        For example, ``cls`` may be a subclass of the declared type. Return None if instances of
        ``cls`` cannot be restored from stored data.
        """
        return _get_class_form(cls) if _is_restorable_class(cls) else None

    def inner_codecs(self) -> Iterable[StateCodec]:
        """Return the codecs of this type's items or fields."""
        return ()

    def declared_classes(self) -> list[Any]:
        """Return the classes that make up this codec's type, such as A and B for ``A | B``.

        The types of items and fields are not included.
        """
        return [] if self.cls is None else [self.cls]

    def score_data_match(self, data: Any) -> float:
        """Return how well stored data fits this codec's type, from 0 (not at all) to 1.

        The score selects the member of a union type that decodes the data.
        """
        return float(data.__class__ is self.cls)


ANY: Final = StateCodec()


class _UnresolvedTypeCodec(StateCodec):
    """The codec for a field whose type annotation cannot be evaluated at run time.

    That happens, for example, if the type is imported only under ``if TYPE_CHECKING``.

    None, int and bool values are stored as they are. Any other value is stored with its class
    name, so that it can be restored without the annotation.

    Existing data may lack the class name, for example because the annotation could still be
    evaluated when the data was written. Reading that data raises `UnresolvedAnnotationError`.
    """

    keeps = _NULL | {int, bool}

    def __init__(self, annotation: Any) -> None:
        super().__init__()
        self._annotation = annotation

    def read(self, data: Any, detail: Any = None) -> Any:
        del data, detail
        raise UnresolvedAnnotationError(
            f"A table entry has a field of type {self._annotation}, which cannot be evaluated at "
            "run time. The entry is unchanged. Import the names in this annotation at the top of "
            "the class's module, outside of 'if TYPE_CHECKING'."
        )


def capture_state(value: Any, form: StateCodec) -> Any:
    """Return a value's *state*: JSON data from which the value can be restored exactly.

    ``form`` is the codec for the value's declared type. Where that type is not enough to restore
    a part of the value, the part is wrapped in a `TypeTaggedValue`.

    Raises:
        UnstorableError: a part of the value cannot be restored.
    """
    cls = value.__class__
    if cls in form.keeps:
        is_finite = cls is not float or math.isfinite(value)
        return value if is_finite else TypeTaggedValue("float", None, str(value))
    if cls is form.cls:
        state = form.write(value)
        return state if state.__class__ not in form.keeps else TypeTaggedValue("", None, state)
    if form is ANY and (cls is list or cls is dict):
        state = _get_class_form(cls).write(value)
        return (
            state
            if state.__class__ is cls
            else TypeTaggedValue(cls.__name__, state.detail, state.data)
        )
    return _capture_state_with_class_name(value, form)


def _capture_state_with_class_name(value: Any, form: StateCodec) -> Any:
    cls = value.__class__
    if cls is AttributeDict:
        return capture_state(dict(value), form)
    if cls is FloatWithSourceDigits or (
        cls.__module__ == "numpy" and to_builtin_scalar(value) is not value
    ):
        return capture_state(to_builtin_scalar(value), form)
    own = form.form_for_class(cls)
    if own is None:
        if isinstance(form, UntypedValueCodec):
            return capture_state(_convert_to_plain_json_data(value), form)
        raise UnstorableError(value)
    name = cls.__name__ if _BUILT_IN.get(cls.__name__) is cls else register_class_name(cls)
    if _find_class(name, form) is not cls:
        raise UnstorableError(value)
    state = own.write(value)
    if state.__class__ is TypeTaggedValue:
        return TypeTaggedValue(name, state.detail, state.data)
    return TypeTaggedValue(name, None, state)


def _convert_to_plain_json_data(value: Any) -> Any:
    """Convert an object to plain JSON data, because its class cannot be restored.

    This fallback applies only if the table declares no type for the object.
    """
    if isinstance(value, tuple | dict):
        return tuple(value) if isinstance(value, tuple) else dict(value)
    plain = to_builtin_scalar(value)
    return read_json(write_table_json(value)) if plain is value else plain


def restore_from_state(state: Any, form: StateCodec) -> Any:
    """Restore a Python value from the stored data that `capture_state` returned.

    Raises:
        ConfigError: the data names a class that the program has not loaded.
    """
    cls = state.__class__
    if cls in form.keeps:
        return state
    if cls is not TypeTaggedValue:
        return form.read(state)
    if state.name:
        form = _resolve_tagged_form(state, form)
    return form.read(state.data, state.detail)


def _resolve_tagged_form(state: TypeTaggedValue, form: StateCodec) -> StateCodec:
    cls = _find_class(state.name, form) or _find_renamed_class(state.data, form)
    found = None if cls is None else form if cls is form.cls else form.form_for_class(cls)
    if found is None:
        raise ConfigError(
            f"A table entry contains an object of class {state.name.replace(':', '.')}, which this "
            "application does not define: the class was renamed or removed, or is not imported. "
            "The entry is unchanged. Import the class, or keep its old name as an alias of the new "
            "class (Old = New). See 'onceflow docs table-values'."
        )
    return found


def _wrap_inner_state(state: Any) -> Any:
    """Return the data to store for an object that wraps one value, such as an enum member.

    ``state`` is the stored form of the inner value, and is usually returned unchanged.

    However, ``state`` may be a `TypeTaggedValue`, which can name the inner value's class. The
    decoder would mistake that name for the class of the outer object. So ``state`` is then wrapped
    in a second `TypeTaggedValue`, which stands for the outer object and names no class.
    """
    # Without a second tag, the inner value's class name would be mistaken for the wrapper's.
    return TypeTaggedValue("", None, state) if state.__class__ is TypeTaggedValue else state


# -- scalars --


class _FloatCodec(StateCodec):
    def write(self, value: Any) -> Any:
        return value if math.isfinite(value) else str(value)

    def read(self, data: Any, detail: Any = None) -> Any:
        return float(data) if data.__class__ is str else super().read(data, detail)


class _ScalarCodec(StateCodec):
    """Converts objects that are stored as a single scalar, such as dates."""

    keeps = _NULL

    def __init__(self, cls: Any, write: Callable[[Any], Any], read: Callable[[Any], Any]) -> None:
        super().__init__(cls)
        self._write, self._read = write, read

    def write(self, value: Any) -> Any:
        return self._write(value)

    def read(self, data: Any, detail: Any = None) -> Any:
        try:
            value = data if data.__class__ is self.cls else self._read(data)
        except _CONVERSION_ERRORS:
            return super().read(data)
        if detail is not None and isinstance(value, datetime | time):
            zone, fold = detail
            return value.replace(tzinfo=load_stored_zone(zone) if zone else value.tzinfo, fold=fold)
        return value

    def score_data_match(self, data: Any) -> float:
        return float(self.read(data).__class__ is self.cls)


class _WrapperCodec(StateCodec):
    """Converts objects that wrap a single other value, such as enum members."""

    keeps = _NULL

    def __init__(self, cls: Any, unwrap: Callable[[Any], Any], wrap: Callable[[Any], Any]) -> None:
        super().__init__(cls)
        self._unwrap, self._wrap = unwrap, wrap

    def write(self, value: Any) -> Any:
        return _wrap_inner_state(capture_state(self._unwrap(value), ANY))

    def read(self, data: Any, detail: Any = None) -> Any:
        del detail
        inner = restore_from_state(data, ANY)
        try:
            return self._wrap(inner)
        except _CONVERSION_ERRORS:
            return inner

    def score_data_match(self, data: Any) -> float:
        return float(self.read(data).__class__ is self.cls)


def _build_scalar_subclass_form(cls: Any, base: Any) -> StateCodec:
    def unwrap(value: Any) -> Any:
        if hasattr(value, "__dict__") and value.__dict__:
            raise UnstorableError(value)
        return Decimal(value) if base is Decimal else to_builtin_scalar(value)

    return _WrapperCodec(cls, unwrap, lambda inner: base.__new__(cls, inner))


# -- containers --

_SEQUENCES: Final = (list, tuple, set, frozenset, deque)
_MAPPINGS: Final = (dict, OrderedDict, Counter, defaultdict)


def _are_stored_unchanged(values: Iterable[Any], form: StateCodec) -> bool:
    """Check quickly whether all values can be stored without conversion."""
    classes = {*map(type, values)}
    if float in classes:
        return len(classes) == 1 and float in form.keeps and math.isfinite(sum(values))
    return classes <= form.keeps


class SequenceCodec(StateCodec):
    """Converts a list, tuple, set or deque to storable JSON data, and back.

    ``first`` has a codec for each leading item, as in ``tuple[int, str]``. ``rest`` is the codec
    for the remaining items.
    """

    def __init__(self, cls: Any, rest: StateCodec, first: tuple[StateCodec, ...] = ()) -> None:
        super().__init__(cls)
        self._first, self._rest = first, rest

    def _convert_items(self, convert: Callable[[Any, StateCodec], Any], items: Any) -> list[Any]:
        if not self._first and _are_stored_unchanged(items, self._rest):
            return [*items]
        return [*map(convert, items, chain(self._first, repeat(self._rest)))]

    def write(self, value: Any) -> Any:
        state = self._convert_items(capture_state, value)
        is_bounded = self.cls is deque and value.maxlen is not None
        return TypeTaggedValue("", value.maxlen, state) if is_bounded else state

    def read(self, data: Any, detail: Any = None) -> Any:
        if data.__class__ not in _SEQUENCES:
            return super().read(data)
        items = self._convert_items(restore_from_state, data)
        # The type hint may have restored the container already.
        cls = self.cls if data.__class__ is list else data.__class__
        if cls is deque:
            return deque(items, data.maxlen if data.__class__ is deque else detail)
        try:
            return items if cls is list else restore_set(items) if cls is set else cls(items)
        except TypeError:
            return items  # They are not hashable.

    def form_for_class(self, cls: Any) -> StateCodec | None:
        return (
            SequenceCodec(cls, self._rest, self._first)
            if cls in _SEQUENCES
            else super().form_for_class(cls)
        )

    def inner_codecs(self) -> Iterable[StateCodec]:
        return (*self._first, self._rest)

    def score_data_match(self, data: Any) -> float:
        return float(data.__class__ in _SEQUENCES)


class _MappingCodec(StateCodec):
    """Converts a dict or a `TypedDict` to storable data, and back.

    Sometimes the data alone is not enough to restore the dict. The keys may be in a special format
    (see `_encode_keys`), or the dict may be a `defaultdict` with a factory. The data is then
    wrapped in a `TypeTaggedValue`, which names the key format and the factory.
    """

    def __init__(
        self, cls: Any, key: StateCodec, value: StateCodec, named: dict[str, StateCodec]
    ) -> None:
        super().__init__(cls)
        self._key, self._value, self.named = key, value, named
        self._has_text_keys = key.cls in (None, str) and not isinstance(key, _UnionCodec)

    def write(self, value: Any) -> Any:
        if self._is_stored_unchanged(value):
            return value
        members = [
            capture_state(each, self.named.get(key, self._value)) for key, each in value.items()
        ]
        keys, names = self._encode_keys(value)
        if names is None:
            pairs = zip(value, members, strict=True)
            state: Any = [[capture_state(key, self._key), member] for key, member in pairs]
        else:
            state = dict(zip(names, members, strict=True))
        factory = value.default_factory if self.cls is defaultdict else None
        if factory is not None and factory not in _ALL_FACTORIES.values():
            raise UnstorableError(factory)
        return (
            TypeTaggedValue("", [keys, factory and factory.__name__], state)
            if keys or factory
            else state
        )

    def _is_stored_unchanged(self, value: Any) -> bool:
        return (
            value.__class__ is self.cls is dict
            and self._has_text_keys
            and not self.named
            and {*map(type, value)} <= {str}
            and _are_stored_unchanged(value.values(), self._value)
        )

    def _encode_keys(self, value: Any) -> tuple[str | None, Iterable[str] | None]:
        """Choose how to store a dict's keys in JSON, whose object keys must be strings.

        Returns:
            One of these (format, keys as strings) pairs:

            - ``(None, strings)`` if the declared key type is enough to restore the keys.
            - ``("int", strings)`` if the keys are integers, but are not declared as ``int``.
            - ``("pairs", None)`` otherwise. The dict must then be stored as a list of
              ``[key, value]`` pairs.
        """
        classes = {*map(type, value)}
        if not classes or (self._has_text_keys and classes == {str}):
            return None, value
        if classes == {int} and self._key.cls is not int:
            return "int", map(str, value)
        states = [capture_state(key, self._key) for key in value]
        if classes == {self._key.cls} and {*map(type, states)} in ({str}, {int}):
            names = [*map(format_json_key, states)]
            if [*map(self._decode_key, names)] == [*value]:
                return None, names
        return "pairs", None

    def _decode_key(self, name: Any) -> Any:
        if self._has_text_keys or name.__class__ is not str:
            return name
        key = restore_from_state(name, self._key)
        try:
            return restore_from_state(read_json(name), self._key) if key.__class__ is str else key
        except ValueError:
            return key

    def read(self, data: Any, detail: Any = None) -> Any:
        if detail is None and self._is_stored_unchanged(data):
            return data
        keys, factory = detail or (None, None)
        if keys == "pairs":
            pairs = [(restore_from_state(key, self._key), member) for key, member in data]
        elif isinstance(data, dict):
            members = cast("dict[Any, Any]", data)
            pairs = zip(
                map(int if keys else self._decode_key, members), members.values(), strict=True
            )
        else:
            return super().read(data)
        found = {
            key: restore_from_state(each, self.named.get(key, self._value)) for key, each in pairs
        }
        given: Any = data
        cls = given.__class__ if given.__class__ in _MAPPINGS[1:] else self.cls
        if cls is defaultdict:
            named = _ALL_FACTORIES.get(factory or "")
            return defaultdict(given.default_factory if given.__class__ is cls else named, found)
        return found if cls is dict else cast("Callable[[dict[Any, Any]], object]", cls)(found)

    def form_for_class(self, cls: Any) -> StateCodec | None:
        if cls in _MAPPINGS:
            return _MappingCodec(cls, self._key, self._value, self.named)
        return super().form_for_class(cls)

    def inner_codecs(self) -> Iterable[StateCodec]:
        return (self._key, self._value, *self.named.values())

    def score_data_match(self, data: Any) -> float:
        return 0.5 if data.__class__ in _MAPPINGS else 0.0


class _UnionCodec(StateCodec):
    def __init__(self, options: list[StateCodec]) -> None:
        super().__init__()
        self._options = options
        self.keeps = _NULL | (_SCALARS & {*self.declared_classes()})

    def read(self, data: Any, detail: Any = None) -> Any:
        best = max(self._options, key=lambda option: option.score_data_match(data))
        return best.read(data, detail) if best.score_data_match(data) else super().read(data)

    def form_for_class(self, cls: Any) -> StateCodec | None:
        exact = (each for each in self._options if each.cls is cls)
        bases = (each for each in self._options if each.cls in cls.__mro__)
        return next(exact, None) or next(bases, ANY).form_for_class(cls)

    def inner_codecs(self) -> Iterable[StateCodec]:
        return self._options

    def declared_classes(self) -> list[Any]:
        return [cls for option in self._options for cls in option.declared_classes()]


class UntypedValueCodec(StateCodec):
    """Converts the values of a table that has no declared value type.

    An object keeps its class only if it is a Faust model, or if its class is listed in
    `type_preserving_json`. Other objects are restored as plain JSON data.
    """

    def form_for_class(self, cls: Any) -> StateCodec | None:
        if cls in _SEQUENCES:
            return SequenceCodec(cls, self)
        if cls in _MAPPINGS:
            return _MappingCodec(cls, self, self, {})
        is_kept = cls in (float, datetime, date, time, timedelta, Decimal, UUID, bytes)
        return _get_class_form(cls) if is_kept or issubclass(cls, Record) else None


UNTYPED: Final = UntypedValueCodec()


# -- classes with fields --


class _DictAsModelCodec(_MappingCodec):
    """The codec for a plain dict in a place where the declared type is a model class.

    The dict is read back as an `AttributeDict`, so that both ``row["x"]`` and ``row.x`` work.
    """

    def read(self, data: Any, detail: Any = None) -> Any:
        return AttributeDict(super().read(data, detail))


class ModelStateCodec(StateCodec):
    """Converts objects with fields or other attributes to storable data, and back."""

    def __init__(self, cls: Any, arguments: tuple[Any, ...] = ()) -> None:
        super().__init__(cls)
        self.layout = get_instance_state_accessor(cls)
        self._variables = _bind_type_variables(cls, arguments)
        self._names = self.layout.fields.keys()
        self._adapter = get_adapter(cls)
        self._is_root = self._adapter.is_root_model
        if self._is_root:
            self.keeps = _NULL
        elif self._adapter.is_restored_as_dict_by_faust:
            add_dict_style_access(cls)

    @cached_property
    def _forms(self) -> dict[str, StateCodec]:
        fields = self.layout.fields.items()
        return {
            name: _resolve_annotation_form(each.annotation, self._variables, ANY)
            for name, each in fields
        }

    @cached_property
    def _keeps(self) -> frozenset[Any]:
        """The scalar types, such as ``str``, that need no conversion in any field of the model.

        If all stored values have these types, ``read`` does not have to convert them one by one.
        """
        return _SCALARS.intersection(*(form.keeps for form in self._forms.values()))

    def write(self, value: Any) -> Any:
        layout, forms = self.layout, self._forms
        if not layout.is_restorable:
            raise UnstorableError(value)
        members = layout.get_state(value)
        state = members.copy()
        for name, member in members.items():
            form, cls = forms.get(name, ANY), member.__class__
            if cls not in form.keeps or cls is float:
                state[name] = capture_state(member, form)
        detail = layout.get_extra_restore_data(value, state)
        if (keeper := current_keeper.get()) is not None:
            state |= keeper.get_fields_to_write(value)
        if self._is_root:
            is_bare = detail is None and len(state) == 1
            return (
                _wrap_inner_state(state["root"])
                if is_bare
                else TypeTaggedValue("", detail or 0, state)
            )
        return state if detail is None else TypeTaggedValue("", detail, state)

    def read(self, data: Any, detail: Any = None) -> Any:
        if self._is_root and detail is None:
            data = {"root": data}
        elif data.__class__ in (list, tuple) and self._adapter.is_restored_from_array:
            data = dict(zip(self._names, data, strict=False))
        if data.__class__ is not dict or not self.layout.is_restorable:
            return super().read(data)
        state = data.copy()
        if not self._keeps.issuperset(map(type, data.values())):
            forms = self._forms
            for name, member in data.items():
                form = forms.get(name, ANY)
                if member.__class__ not in form.keeps:
                    state[name] = restore_from_state(member, form)
        if state.keys() == self._names:
            return self.layout.create_instance(state, detail)
        value = restore_with_changed_class(
            self.layout, self.known_names, state, detail, self._restore_field
        )
        return keep_unknown_fields(self.layout, self.find_unknown_keys(data), data, value)

    def _restore_field(self, name: str, state: Any) -> Any:
        return restore_from_state(state, self._forms[name])

    def find_unknown_keys(self, members: dict[Any, Any]) -> list[Any]:
        """Return the keys of a dict that are neither field names nor aliases."""
        if self._is_root or self.layout.has_extras:
            return []
        return [name for name in members if name not in self.known_names]

    @cached_property
    def known_names(self) -> set[str]:
        """The member names that this class's JSON may contain, such as field names and aliases.

        Undeclared extra fields are not included.
        """
        aliases = (alias for field in self.layout.fields.values() for alias in field.aliases)
        tag = self._adapter.json_shape.tag_field
        return {*self._names, *aliases, *self.layout.derived, tag or ""}

    def form_for_class(self, cls: Any) -> StateCodec | None:
        if cls is dict:
            return _DictAsModelCodec(dict, ANY, ANY, {})
        return _get_class_form(cls) if self.cls in cls.__mro__ else super().form_for_class(cls)

    def inner_codecs(self) -> Iterable[StateCodec]:
        return self._forms.values()

    def score_data_match(self, data: Any) -> float:
        if self._is_root:
            return self._forms["root"].score_data_match(data)
        if data.__class__ is not dict or self.read(data).__class__ is not self.cls:
            return 0.0
        fields = self.layout.fields
        for name in self._names & data.keys():
            annotation = fields[name].annotation
            if get_origin(annotation) is typing.Literal and data[name] not in get_args(annotation):
                return 0.0
        unknown = len(self.find_unknown_keys(data))
        return 1 / (1 + 2 * unknown + abs(len(fields) - len(data)) / (1 + len(fields)))


# -- the forms of annotations --

_ABSTRACT: Final[dict[Any, Any]] = {
    **dict.fromkeys((abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable), list),
    **dict.fromkeys((abc.Set, abc.MutableSet), set),
    **dict.fromkeys((abc.Mapping, abc.MutableMapping), dict),
}
_QUALIFIERS: Final = (typing.Annotated, typing.Final, typing.Required, typing.NotRequired)


def get_state_codec(annotation: Any) -> StateCodec:
    """Return the converter for a table's `value_type`."""
    return _resolve_annotation_form(annotation, {}, UNTYPED)


def _resolve_annotation_form(
    annotation: Any, variables: dict[Any, Any], other: StateCodec
) -> StateCodec:
    """Return the `StateCodec` for a type annotation.

    Args:
        annotation: the type annotation.
        variables: maps type variables to their types. It also holds the types that are currently
            being resolved, to support recursive types.
        other: the codec for the parts that the annotation leaves open, such as the items of a bare
            ``list``.
    """
    origin, arguments = get_origin(annotation) or annotation, get_args(annotation)
    if isinstance(annotation, typing.TypeVar):
        return _resolve_annotation_form(variables.get(annotation, Any), {}, other)
    if origin in _QUALIFIERS or isinstance(annotation, typing.NewType):
        inside = annotation.__supertype__ if isinstance(annotation, typing.NewType) else Any
        return _resolve_annotation_form(arguments[0] if arguments else inside, variables, other)
    if type(origin).__name__ == "TypeAliasType":
        inner = variables | dict(zip(origin.__type_params__, arguments, strict=False))
        return (
            other
            if origin in variables
            else _resolve_annotation_form(origin.__value__, inner | {origin: 0}, other)
        )
    if origin in (typing.Union, types.UnionType, typing.Literal):
        kinds = dict.fromkeys(map(type, arguments)) if origin is typing.Literal else arguments
        options = [
            _resolve_annotation_form(each, variables, other)
            for each in kinds
            if each is not type(None)
        ]
        return options[0] if len(options) == 1 else _UnionCodec(options) if options else other
    if not isinstance(origin, type) or origin in (Any, object):
        is_unresolved = other is ANY and isinstance(annotation, str | typing.ForwardRef)
        return _UnresolvedTypeCodec(annotation) if is_unresolved else other
    return _resolve_generic_form(_ABSTRACT.get(origin, origin), arguments, variables, other)


def _resolve_generic_form(
    cls: Any, arguments: tuple[Any, ...], variables: dict[Any, Any], other: StateCodec
) -> StateCodec:
    if cls in _SEQUENCES or cls in _MAPPINGS:
        return _build_container_form(
            cls,
            [_resolve_annotation_form(each, variables, other) for each in arguments],
            arguments,
            other,
        )
    given = tuple(
        variables.get(each, Any) if isinstance(each, typing.TypeVar) else each for each in arguments
    )
    if is_typed_dict(cls):
        return variables.get(cls) or _build_typed_dict_form(
            cls, variables | _bind_type_variables(cls, given), other
        )
    if other is UNTYPED and not _is_restorable_class(cls):
        return other
    return ModelStateCodec(cls, given) if given and declares_fields(cls) else _get_class_form(cls)


def _bind_type_variables(cls: Any, arguments: tuple[Any, ...]) -> dict[Any, Any]:
    return dict(zip(vars(cls).get("__parameters__", ()), arguments, strict=False))


def _build_container_form(
    cls: Any, forms: list[StateCodec], arguments: tuple[Any, ...], other: StateCodec
) -> StateCodec:
    first, second, *_ = *forms, other, other
    if cls in _MAPPINGS:
        return _MappingCodec(cls, first, second, {})
    is_positional = cls is tuple and ... not in arguments
    return SequenceCodec(cls, other, tuple(forms)) if is_positional else SequenceCodec(cls, first)


def _build_typed_dict_form(cls: Any, variables: dict[Any, Any], other: StateCodec) -> StateCodec:
    made = _MappingCodec(dict, other, other, {})
    inner = variables | {cls: made}
    made.named |= {
        name: _resolve_annotation_form(each, inner, other)
        for name, each in resolve_annotations_leniently(cls).items()
    }
    return made


_BASES: Final = (str, int, float, bytes, Decimal)
_BUILT_IN: Final[dict[str, Any]] = {
    cls.__name__: cls for cls in (*_SCALARS, *_SEQUENCES, *_MAPPINGS, *SCALAR_CONVERTERS)
}


@cache
def _is_restorable_class(cls: Any) -> bool:
    """Return whether a stored instance of ``cls`` can be restored with its class intact.

    This matters when a value's class differs from the type that was declared for it.
    """
    return (
        cls in _BUILT_IN.values()
        or issubclass(cls, (enum.Enum, *_BASES))
        or is_restored_from_string(cls)
        or is_secret_class(cls)
        or declares_fields(cls)
    )


@cache
def _get_class_form(cls: Any) -> StateCodec:
    if cls in _SCALARS:
        return _FloatCodec(cls) if cls is float else StateCodec(cls)
    if cls in _SEQUENCES or cls in _MAPPINGS:
        return _resolve_generic_form(cls, (), {}, ANY)
    if cls in SCALAR_CONVERTERS:
        return _ScalarCodec(cls, *SCALAR_CONVERTERS[cls])
    if is_restored_from_string(cls):
        # `Path` makes objects of the platform's subclass.
        made = type(cls()) if cls.__name__ in ("Path", "PurePath") else cls
        return _ScalarCodec(made, str, made)
    return _build_wrapper_form(cls) or ModelStateCodec(cls)


def _build_wrapper_form(cls: Any) -> StateCodec | None:
    if issubclass(cls, enum.Enum):
        return _WrapperCodec(cls, lambda member: member.value, cls)
    if is_secret_class(cls):
        return _WrapperCodec(cls, cls.get_secret_value, cls)
    base = next((each for each in _BASES if issubclass(cls, each)), None)
    return None if base is None else _build_scalar_subclass_form(cls, base)


def iter_nested_codecs(form: StateCodec) -> Iterator[StateCodec]:
    """Yield a codec and, recursively, the codecs of its items and fields.

    The codec of a model class is yielded only once, even if the class refers to itself.
    """
    left, seen = [form], set[Any]()
    while left:
        each = left.pop()
        identity = each.cls if isinstance(each, ModelStateCodec) else id(each)
        if identity not in seen:
            seen.add(identity)
            yield each
            left += each.inner_codecs()


def is_json_type(form: StateCodec) -> bool:
    """Return whether a declared type consists only of JSON types."""
    return all(each.cls in (None, list, dict, *_SCALARS) for each in iter_nested_codecs(form))


def _find_class(name: str, form: StateCodec) -> Any:
    return _BUILT_IN.get(name) or find_class_by_name(name, form.declared_classes())


def _find_renamed_class(data: Any, form: StateCodec) -> Any:
    """Guess the class of a stored object whose class has been renamed.

    The candidates are the classes that ``form`` declares, and their subclasses. If exactly one
    candidate fits the stored ``data``, return that class. Otherwise return None.
    """
    if data.__class__ is not dict:
        fitting = [
            cls
            for cls in form.declared_classes()
            if (form.form_for_class(cls) or ANY).score_data_match(data)
        ]
    else:
        fitting = find_classes_with_fields(data, form.declared_classes())
    return fitting[0] if len(fitting) == 1 else None
