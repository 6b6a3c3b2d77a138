"""Reads and sets the attributes of objects without running the code of their classes.

As with pickle, no constructor, validator, converter or serializer is called. A layout gives the
state of an object as a dict. Fields have their attribute names. Other attributes begin with a dot,
and the extra fields of a pydantic model with a plus sign, so that both can be told from a field
that the class no longer has.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import deepcopy
from functools import cache, cached_property
from types import MemberDescriptorType, SimpleNamespace
from typing import Any, Final, NamedTuple, get_type_hints

import msgspec
from faust.models import Record

from onceflow.columns.type_inspection import (
    is_attrs,
    is_named_tuple,
    is_pydantic_model,
    is_pydantic_v1,
)

ATTRIBUTE: Final = "."
EXTRA: Final = "+"

_BOOKKEEPING: Final = frozenset(
    {"__orig_class__", "__evaluated_fields__", "__faust", "__msgspec_cached_hash__"}
)
"""Attributes that libraries keep for themselves."""
_CACHED_HASH: Final = "_attrs_cached_hash"
"""Where attrs caches a hash, which is valid in one process only."""

_new: Any = object.__new__
_set = object.__setattr__


class Field(NamedTuple):
    """A field of a class.

    Attributes:
        annotation: its type.
        default: returns its default, given the other fields; None if it has no default.
        aliases: the names under which the class presents it to others.
        is_required: whether every object has it.
    """

    annotation: Any
    default: Callable[[dict[str, Any]], Any] | None = None
    aliases: tuple[str, ...] = ()
    is_required: bool = True


class Layout:
    """The attributes of a class that keeps them in ``__dict__`` or in slots.

    Attributes:
        derived: names that the class presents to others although they are not state.
        has_extras: whether objects take fields that the class does not declare.
    """

    derived: frozenset[str] = frozenset({"__faust"})
    has_extras = False

    def __init__(self, cls: Any, fields: dict[str, Field]) -> None:
        self.cls = cls
        self.fields = fields
        self.has_dict = cls.__dictoffset__ != 0
        found = {name: each for base in cls.__mro__[::-1] for name, each in vars(base).items()}
        self._slots: dict[str, Any] = {
            name: found[name]
            for name in fields | found
            if isinstance(found.get(name), MemberDescriptorType)
        }
        cached = {name for name, each in found.items() if isinstance(each, cached_property)}
        self._skipped = _BOOKKEEPING | cached
        self._names = fields.keys()

    @cached_property
    def is_restorable(self) -> bool:
        """Whether the attributes are the whole state, unlike those of a subclass of dict."""
        try:
            self._blank()
        except TypeError:
            return False
        return True

    def _blank(self) -> Any:
        return _new(self.cls)

    def state_of(self, value: Any) -> dict[str, Any]:
        """Return the state of an object. The caller must not change it."""
        found: dict[str, Any] = value.__dict__ if self.has_dict else {}
        if self._slots:
            found = self._in_slots(value) | found
        return found if found.keys() == self._names else self._marked(found)

    def _in_slots(self, value: Any) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for name, slot in self._slots.items():
            try:
                found[name] = slot.__get__(value)
            except AttributeError:
                continue  # The slot is empty.
        return found

    def _marked(self, attributes: dict[str, Any]) -> dict[str, Any]:
        return {
            (name if name in self.fields else ATTRIBUTE + name): (
                None if name == _CACHED_HASH else each
            )
            for name, each in attributes.items()
            if name not in self._skipped
        }

    def detail_of(self, value: Any, state: dict[str, Any]) -> Any:
        """Return what `make` needs besides the state, as JSON; None if nothing."""
        del value, state

    def make(self, state: dict[str, Any], detail: Any) -> Any:
        """Return an object with this state, which it takes over."""
        del detail
        made = self._blank()
        if state.keys() != self._names:
            state = {name.lstrip(ATTRIBUTE + EXTRA): each for name, each in state.items()}
        for name, slot in self._slots.items():
            if name in state:
                slot.__set__(made, state.pop(name))
        if self.has_dict:
            made.__dict__.update(state)
        return made


class _StructLayout(Layout):
    """A msgspec struct. Copying is the only way to get one without its ``__post_init__``."""

    def _blank(self) -> Any:
        return self._prototype.__copy__()

    @cached_property
    def _prototype(self) -> Any:
        empty = dict.fromkeys(self.fields)
        if not hasattr(self.cls, "__post_init__"):
            return self.cls(**empty)
        body = {"__post_init__": _do_nothing, "__module__": __name__}
        made = type(self.cls)(self.cls.__name__ + "Prototype", (self.cls,), body)(**empty)
        vars(object)["__class__"].__set__(made, self.cls)
        return made


def _do_nothing(_: Any) -> None:
    pass


class _TupleLayout(Layout):
    is_restorable = True  # pyright: ignore[reportAssignmentType]

    def state_of(self, value: Any) -> dict[str, Any]:
        return dict(zip(self.fields, value, strict=True))

    def make(self, state: dict[str, Any], detail: Any) -> Any:
        del detail
        return tuple.__new__(self.cls, [state[name] for name in self.fields])


class _RecordLayout(Layout):
    def state_of(self, value: Any) -> dict[str, Any]:
        # Faust converts nested models when they are first read.
        return self._marked(value.__dict__ | {name: getattr(value, name) for name in self.fields})

    def make(self, state: dict[str, Any], detail: Any) -> Any:
        made = super().make(state, detail)
        made.__evaluated_fields__ = set(self.fields)
        return made


class _PydanticLayout(Layout):
    """A pydantic model. Its detail has a bit for each member that is not in `model_fields_set`."""

    def __init__(self, cls: Any, fields: dict[str, Field]) -> None:
        super().__init__(cls, fields)
        computed = cls.model_computed_fields.items()
        self.derived = frozenset(field.alias or name for name, field in computed)
        self.has_extras = cls.model_config.get("extra") == "allow"
        self._private = frozenset(cls.__private_attributes__)
        self._public = frozenset(cls.model_fields)

    def state_of(self, value: Any) -> dict[str, Any]:
        found: dict[str, Any] = value.__dict__
        if found.keys() != self._public:
            found = self._marked(found)
        if value.__pydantic_extra__:
            found = found | {EXTRA + name: each for name, each in value.__pydantic_extra__.items()}
        return found | value.__pydantic_private__ if value.__pydantic_private__ else found

    def detail_of(self, value: Any, state: dict[str, Any]) -> Any:
        unset = self._public - value.__pydantic_fields_set__
        return sum(1 << at for at, name in enumerate(state) if name in unset) if unset else None

    def make(self, state: dict[str, Any], detail: Any) -> Any:
        given = {*state}
        if detail:
            given = {name for at, name in enumerate(state) if not detail >> at & 1}
        extra: dict[str, Any] = {}
        private: dict[str, Any] = {}
        if state.keys() != self._public:
            private = {name: state.pop(name) for name in self._private & state.keys()}
            extra = {name[1:]: state.pop(name) for name in [*state] if name[0] == EXTRA}
            given = given & self._public | extra.keys()
            fields = {name: state.pop(name) for name in self.fields if name in state}
            state = fields | {name.lstrip(ATTRIBUTE): each for name, each in state.items()}
        made = _new(self.cls)
        _set(made, "__dict__", state)
        _set(made, "__pydantic_fields_set__", given)
        if not self.cls.__pydantic_root_model__:
            _set(made, "__pydantic_extra__", extra if self.has_extras or extra else None)
        if self._private or not self.cls.__pydantic_root_model__:
            _set(made, "__pydantic_private__", private if self._private else None)
        return made


def declares_fields(cls: Any) -> bool:
    """Return whether a class is a model of a known library, a dataclass or a named tuple."""
    return _library_of(cls) is not None


@cache
def layout_of(cls: Any) -> Layout:
    """Return the layout of a class; one without declared fields has only attributes."""
    library = _library_of(cls)
    if library is None:
        return Layout(cls, {})
    layout, fields_of = library
    return layout(cls, dict(fields_of(cls, annotations_of(cls))))


@cache
def _library_of(cls: Any) -> tuple[type[Layout], Callable[..., Any]] | None:
    libraries = (
        (is_pydantic_model(cls), _PydanticLayout, _pydantic_fields),
        (is_pydantic_v1(cls), Layout, _pydantic_v1_fields),
        (issubclass(cls, Record), _RecordLayout, _record_fields),
        (issubclass(cls, msgspec.Struct), _StructLayout, _struct_fields),
        (dataclasses.is_dataclass(cls), Layout, _dataclass_fields),
        (is_attrs(cls), Layout, _attrs_fields),
        (is_named_tuple(cls), _TupleLayout, _items),
    )
    return next(((layout, fields) for is_its, layout, fields in libraries if is_its), None)


def annotations_of(cls: Any) -> dict[str, Any]:
    """Return the annotations of a class; one that names something undefined is a string."""
    found: dict[str, Any] = {}
    for base in cls.__mro__[::-1]:
        module = sys.modules.get(base.__module__)
        names = {base.__name__: base}
        inner = {name: each for name, each in vars(base).items() if isinstance(each, type)}
        scope = inner | (vars(module) if module else {}) | names
        for name, annotation in _own_annotations(base).items():
            holder = type("Holder", (), {"__annotations__": {name: annotation}})
            found[name] = str(annotation)
            with suppress(NameError, TypeError, AttributeError, SyntaxError):
                found |= get_type_hints(holder, scope, scope)
    return found


def _own_annotations(cls: Any) -> dict[str, Any]:
    is_library = cls.__module__.partition(".")[0] in ("builtins", "pydantic", "faust", "typing")
    try:
        return {} if is_library else cls.__annotations__
    except (AttributeError, NameError):
        return {}


_Fields = Iterator[tuple[str, Field]]


def _default(value: Any, factory: Any, missing: Any) -> Callable[[dict[str, Any]], Any] | None:
    if factory is not missing:
        return lambda _: factory()
    return None if value is missing else lambda _: deepcopy(value)


def _pydantic_default(field: Any) -> Callable[[dict[str, Any]], Any] | None:
    if field.is_required():
        return None
    return lambda others: field.get_default(call_default_factory=True, validated_data=others)


def _pydantic_aliases(field: Any) -> tuple[str, ...]:
    aliases = field.serialization_alias, field.alias, field.validation_alias
    return tuple(each for each in aliases if isinstance(each, str))


def _pydantic_fields(cls: Any, annotations: dict[str, Any]) -> _Fields:
    cls.model_rebuild(raise_errors=False)  # It may refer to a class that was defined later.
    for name, field in cls.model_fields.items():
        yield name, Field(field.annotation, _pydantic_default(field), _pydantic_aliases(field))
    for name, private in cls.__private_attributes__.items():
        is_undefined = type(private.default).__name__ == "PydanticUndefinedType"
        missing = object()
        value = missing if is_undefined else private.default
        default = _default(value, private.default_factory or missing, missing)
        yield name, Field(annotations.get(name, Any), default, is_required=False)


def _pydantic_v1_fields(cls: Any, annotations: dict[str, Any]) -> _Fields:
    for name, field in cls.__fields__.items():
        default = None if field.required else _default(None, field.get_default, None)
        yield name, Field(annotations.get(name, Any), default, (field.alias,))


def _dataclass_fields(cls: Any, annotations: dict[str, Any]) -> _Fields:
    of_pydantic: dict[str, Any] = vars(cls).get("__pydantic_fields__", {})
    for field in dataclasses.fields(cls):
        name = field.name
        default = _default(field.default, field.default_factory, dataclasses.MISSING)
        aliases = ()
        if name in of_pydantic:
            default = _pydantic_default(of_pydantic[name])
            aliases = _pydantic_aliases(of_pydantic[name])
        if not _is_computed(cls, name):
            yield name, Field(annotations.get(name, Any), default, aliases, field.init)


def _is_computed(cls: Any, name: str) -> bool:
    """Return whether a property or another descriptor keeps a field in other attributes."""
    found = next((vars(base)[name] for base in cls.__mro__ if name in vars(base)), None)
    return hasattr(found, "__set__") and not isinstance(found, MemberDescriptorType)


def _struct_fields(cls: Any, annotations: dict[str, Any]) -> _Fields:
    names = cls.__struct_fields__
    defaults = dict(zip(names[::-1], cls.__struct_defaults__[::-1], strict=False))
    for name, alias in zip(names, cls.__struct_encode_fields__, strict=True):
        value: Any = defaults.get(name, msgspec.NODEFAULT)
        factory = value.factory if type(value).__name__ == "Factory" else msgspec.NODEFAULT
        default = _default(value, factory, msgspec.NODEFAULT)
        yield name, Field(annotations.get(name, Any), default, (alias,))


def _attrs_fields(cls: Any, annotations: dict[str, Any]) -> _Fields:
    for field in cls.__attrs_attrs__:
        annotation = annotations.get(field.name, field.type or Any)
        yield field.name, Field(annotation, _attrs_default(field), is_required=field.init)


def _attrs_default(field: Any) -> Callable[[dict[str, Any]], Any] | None:
    given = field.default
    if type(given).__name__ == "_Nothing":
        return None

    def default(others: dict[str, Any]) -> Any:
        value = given
        if hasattr(given, "takes_self"):
            value = given.factory(*[SimpleNamespace(**others)] * given.takes_self)
        is_function = callable(field.converter) and not hasattr(field.converter, "takes_self")
        return field.converter(value) if is_function else value

    return default


def _record_fields(cls: Any, annotations: dict[str, Any]) -> _Fields:
    options, missing = cls._options, object()
    for name, field in (options.descriptors or {}).items():
        default = _default(options.defaults.get(name, missing), missing, missing)
        annotation = annotations.get(name, options.fields[name])
        yield name, Field(annotation, default, (field.output_name, field.input_name))


def _items(cls: Any, annotations: dict[str, Any]) -> _Fields:
    missing = object()
    for name in cls._fields:
        default = _default(cls._field_defaults.get(name, missing), missing, missing)
        yield name, Field(annotations.get(name, Any), default)
