"""The external form of objects: what topics, sinks and schemas get in place of an object.

Each class is converted as its library presents it: pydantic's classes by their serializer, structs
with their renames and tags, dataclasses and attrs classes by their fields, and others by Faust's
``__json__``. The result has mappings and lists in place of objects. Times, decimals and UUIDs are
left to the encoder of the destination, and so are objects of unknown classes.
"""

from __future__ import annotations

import dataclasses
from base64 import b64encode
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, StrEnum
from functools import lru_cache
from typing import Any, Final, NamedTuple, cast, get_type_hints
from uuid import UUID

import msgspec
import orjson

from onceflow.columns.pydantic_types import PydanticWriter, v1_json_form
from onceflow.columns.scalar_conversion import may_be_scalar, plain_scalar
from onceflow.columns.type_inspection import (
    CLASSES_CACHED_MAX,
    attributes_of,
    has_fields,
    is_pydantic_class,
    is_pydantic_model,
    is_pydantic_v1,
)

NATIVE: Final = (datetime, date, time, timedelta, Decimal, UUID)
"""Types whose form depends on where a value goes: JSON, a schema or a database decides."""

_KEPT: Final = frozenset({type(None), bool, int, float, str, *NATIVE})

_COLLECTIONS: Final = (list, tuple, set, frozenset, deque)


class Fields(StrEnum):
    """Which fields of an object are written."""

    PUBLIC = "public"
    """As in Faust: a class's ``__json__`` applies, and attributes of dataclasses and attrs classes
    are left out if their names begin with an underscore."""
    ALL = "all"
    """All declared fields, for a reader that makes the object again."""


class Syntax(StrEnum):
    """What the destination can hold."""

    JSON = "json"
    """Bytes become text, and pydantic serializes in its JSON mode."""
    NATIVE = "native"
    """Bytes stay, and pydantic serializes in its Python mode."""


class ExternalForm(NamedTuple):
    """A function that converts a value, with objects at any depth.

    Fields:
        dropped: receives the private fields that are left out, as ``Class._name``.
    """

    fields: Fields = Fields.PUBLIC
    syntax: Syntax = Syntax.JSON
    dropped: set[str] | None = None

    def __call__(self, value: Any) -> Any:
        cls = value.__class__
        return value if cls in _KEPT else _converter_of(cls, self.fields)(self, value)


external: Final = ExternalForm()
"""Converts a value for JSON that other programs read."""


@lru_cache(CLASSES_CACHED_MAX)
def _converter_of(cls: Any, fields: Fields) -> Callable[[ExternalForm, Any], Any]:
    """Return the function that converts the objects of a class."""
    is_dataclass = hasattr(cls, "__dataclass_fields__")
    # Faust's codec does not look for __json__ in dataclasses.
    prefers_fields = is_dataclass or (fields is Fields.ALL and has_fields(cls))
    rules: list[tuple[bool, Callable[[ExternalForm, Any], Any]]] = [
        (issubclass(cls, dict), _members),
        (issubclass(cls, _COLLECTIONS), _items),
        (issubclass(cls, Enum), lambda form, member: form(member.value)),
        (issubclass(cls, bytes) or may_be_scalar(cls), _scalar),
        # Encoders convert the members of a faust.Record.
        (
            hasattr(cls, "to_representation") and not has_fields(cls),
            lambda _, v: v.to_representation(),
        ),
        (hasattr(cls, "__json__") and not prefers_fields, lambda form, v: form(v.__json__())),
        (is_pydantic_v1(cls), _pydantic_v1),
        (_has_own_dump(cls), _own_dump),
        (is_dataclass and is_pydantic_class(cls), _pydantic_dataclass),
        (is_pydantic_class(cls), _pydantic),
        (issubclass(cls, msgspec.Struct), _struct),
        (is_dataclass and fields is Fields.PUBLIC and "__slots__" not in vars(cls), _vars),
        (has_fields(cls), _attributes),
        (True, lambda _, value: value),
    ]
    return next(convert for applies, convert in rules if applies)


def _members(form: ExternalForm, members: Mapping[Any, Any]) -> dict[Any, Any]:
    return {
        name if name.__class__ is str else _name(form, name): (
            each if each.__class__ in _KEPT else form(each)
        )
        for name, each in members.items()
    }


def _name(form: ExternalForm, key: Any) -> Any:
    found = form(key)
    return str(found) if isinstance(found, Decimal) and form.syntax is Syntax.JSON else found


def _items(form: ExternalForm, items: Iterable[Any]) -> list[Any]:
    return [each if each.__class__ in _KEPT else form(each) for each in items]


def _scalar(form: ExternalForm, value: Any) -> Any:
    value = plain_scalar(value)
    is_text = isinstance(value, bytes) and form.syntax is Syntax.JSON
    return b64encode(value).decode() if is_text else value


def _pydantic_v1(form: ExternalForm, value: Any) -> Any:
    return v1_json_form(value) if form.syntax is Syntax.JSON else value.dict(by_alias=True)


def _own_dump(form: ExternalForm, value: Any) -> Any:
    mode = "json" if form.syntax is Syntax.JSON else "python"
    return value.model_dump(mode=mode, by_alias=True)


def _pydantic(form: ExternalForm, value: Any) -> Any:
    writer = _writer_of(value.__class__)
    return writer.json_form(value) if form.syntax is Syntax.JSON else writer.native_form(value)


def _pydantic_dataclass(form: ExternalForm, value: Any) -> Any:
    found = _pydantic(form, value)
    return _published(form, value.__class__, found) if found.__class__ is dict else found


def _attributes(form: ExternalForm, value: Any) -> dict[str, Any]:
    return _members(form, _published(form, value.__class__, attributes_of(value) or {}))


def _vars(form: ExternalForm, value: Any) -> dict[str, Any]:
    """Convert a dataclass as Faust does: the attributes of the object, fields or not."""
    declared = value.__dataclass_fields__
    written: dict[str, Any] = {}
    for name, each in _published(form, value.__class__, value.__dict__).items():
        if name in declared:
            written[name] = each if each.__class__ in _KEPT else form(each)
        elif not name.startswith("_") and not has_objects(converted := form(each)):
            written[name] = converted  # but not, for example, a lock or a logger
    return written


def _published(form: ExternalForm, cls: Any, members: dict[str, Any]) -> dict[str, Any]:
    private = _private_fields(cls)
    if not private or form.fields is Fields.ALL:
        return members
    if form.dropped is not None:
        form.dropped.update(f"{cls.__name__}.{name}" for name in private & members.keys())
    return {name: each for name, each in members.items() if name not in private}


def _struct(form: ExternalForm, value: msgspec.Struct) -> Any:
    config = value.__struct_config__
    names = zip(value.__struct_fields__, value.__struct_encode_fields__, strict=True)
    members = {name: getattr(value, attribute) for attribute, name in names}
    if config.array_like:
        return form([*([config.tag] if config.tag_field else ()), *members.values()])
    omitted = _defaults_in(value) if config.omit_defaults else ()
    kept = {n: v for n, v in members.items() if v is not msgspec.UNSET and n not in omitted}
    return _members(form, {config.tag_field: config.tag, **kept} if config.tag_field else kept)


def _has_own_dump(cls: Any) -> bool:
    """Return whether a pydantic model overrides ``model_dump``."""
    return is_pydantic_model(cls) and cls.model_dump.__module__ != "pydantic.main"


@lru_cache(CLASSES_CACHED_MAX)
def _writer_of(cls: type[Any]) -> PydanticWriter:
    return PydanticWriter(cls, json_part)


@lru_cache(CLASSES_CACHED_MAX)
def _private_fields(cls: Any) -> frozenset[str]:
    fields = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else cls.__attrs_attrs__
    return frozenset(field.name for field in fields if field.name.startswith("_"))


_struct_fields: Final = lru_cache(CLASSES_CACHED_MAX)(msgspec.structs.fields)


def _defaults_in(value: msgspec.Struct) -> list[str]:
    """Return the names of the fields that msgspec omits because they have their default."""
    return [
        field.encode_name
        for field in _struct_fields(type(value))
        if (member := getattr(value, field.name)) is field.default
        or (type(member) is field.default_factory in (list, set, dict) and not member)
    ]


def json_part(value: Any) -> Any:
    """Return what stands in JSON for a part of a value that an encoder does not know.

    Raises:
        TypeError: the part has no form in JSON.
    """
    found = str(value) if isinstance(value, Decimal) else plain_scalar(value)
    if found is value and not isinstance(value, bytes):
        found = external(value)
    if found is value:
        message = f"a value of type {type(value).__name__} cannot be serialized as JSON"
        raise TypeError(message)
    return found


def has_objects(value: Any) -> bool:
    """Return whether a value may have objects at any depth: more than JSON's and native types."""
    try:
        orjson.dumps(value, _as_none, orjson.OPT_PASSTHROUGH_DATACLASS | orjson.OPT_NON_STR_KEYS)
    except TypeError:
        return True
    return False


def _as_none(value: Any) -> None:
    if not isinstance(value, (*NATIVE, bytes)):
        raise TypeError


def columns_of(value: Any) -> dict[str, Any] | None:
    """Return the columns of an object by the names of its fields; None if it has no fields.

    A column of a pydantic class has a Python value, such as a ``Decimal`` or a ``datetime``. If
    the field holds other objects, such as models or URLs, it has the same JSON form as in a topic.
    """
    cls, attributes = value.__class__, attributes_of(value)
    if attributes is None or not (is_pydantic_class(cls) or is_pydantic_v1(cls)):
        return attributes
    if is_pydantic_v1(cls):
        columns = value.dict()
    else:
        columns = value.model_dump() if is_pydantic_model(cls) else _writer_of(cls).columns(value)
    if not isinstance(columns, dict):
        return None
    columns = cast("dict[str, Any]", columns)
    nested = [name for name, each in columns.items() if _is_json(each, attributes.get(name, each))]
    if not nested:
        return columns
    members, names = ExternalForm(Fields.ALL)(value), _names_in_json(cls)
    return columns | {name: members.get(names.get(name, name), columns[name]) for name in nested}


def _is_json(column: Any, attribute: Any) -> bool:
    """Return whether a column takes the JSON form of its field, having no native value."""
    if column.__class__ in _KEPT or may_be_scalar(column.__class__):
        return False
    # A secret stays an object, which sinks reject, because its JSON form is only asterisks.
    return has_objects(attribute) and not hasattr(column, "get_secret_value")


def _names_in_json(cls: Any) -> dict[str, str]:
    if is_pydantic_v1(cls):
        return {name: field.alias for name, field in cls.__fields__.items()}
    fields = cls.__pydantic_fields__ if hasattr(cls, "__pydantic_fields__") else dict[str, Any]()
    return {name: field.serialization_alias or name for name, field in fields.items()}


def declared_fields(kind: Any, required: object) -> dict[str, tuple[Any, Any]]:
    """Return the annotation and the default of each member of a class's form, or ``required``."""
    if is_pydantic_v1(kind):
        return {
            field.alias: (field.annotation, required if field.required else field.default)
            for field in kind.__fields__.values()
        }
    hints = get_type_hints(kind)
    if not hasattr(kind, "__pydantic_fields__"):
        described: Any = msgspec.inspect.type_info(kind)
        return {
            field.encode_name: (hints[field.name], required if field.required else field.default)
            for field in described.fields
        }
    is_generic = is_pydantic_model(kind) and kind.__pydantic_generic_metadata__["args"]
    found = {
        field.serialization_alias or name: (
            field.annotation if is_generic else hints[name],
            required if field.is_required() else field.default,
        )
        for name, field in kind.__pydantic_fields__.items()
        if not field.exclude
    }
    for name, computed in kind.__pydantic_decorators__.computed_fields.items():
        returned = get_type_hints(computed.func).get("return", computed.info.return_type)
        found[computed.info.alias or name] = (returned, required)
    return found
