"""Schemas of annotated classes, in Avro and in JSON Schema.

Each type has exactly one form here, or is refused: then a schema has to be registered by hand.
"""

from __future__ import annotations

import json
import re
import types
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias, Union, cast, get_args, get_origin

from onceflow.errors import ConfigError
from onceflow.schemas.registered_schema import SCALARS, Form, SchemaText

REQUIRED: Final = object()
"""Stands for the default of a field that has none."""


_AVRO: Final[Mapping[Any, Any]] = {
    str: "string",
    int: "long",
    float: "double",
    bool: "boolean",
    bytes: "bytes",
    # Python's datetime has microseconds.
    datetime: {"type": "long", "logicalType": "timestamp-micros"},
}

_JSON: Final[Mapping[Any, Any]] = {
    str: {"type": "string"},
    int: {"type": "integer"},
    float: {"type": "number"},
    bool: {"type": "boolean"},
    bytes: {"type": "string", "connect.type": "bytes"},
    datetime: {"type": "string", "format": "date-time"},
}

_SCALARS: Final = (str, int, float, bool)
_BYTES = re.compile(r'"connect\.type"\s*:\s*"bytes"|"contentEncoding"\s*:\s*"base64"').search
Restore: TypeAlias = Callable[[Any], Any]
"""Returns a part of a value with bytes in place of their texts; raises ValueError if it cannot."""


class ModelField(NamedTuple):
    """A field of a class: its annotation, and its default or `REQUIRED`."""

    annotation: Any
    default: Any


class Model(NamedTuple):
    """A class of written objects: its name, and its fields by their names in the data."""

    name: str
    fields: Mapping[str, ModelField]


Describe: TypeAlias = Callable[[Any], Model | None]
"""Describes the class of an annotation; returns None for other annotations."""


def avro_text(model: Model, describe: Describe) -> str:
    """Return the Avro schema of a class."""
    return json.dumps(_AvroTypes(describe).record(model))


def json_text(model: Model, describe: Describe) -> str:
    """Return the JSON Schema of a class; raises as `avro_text`."""
    types_ = _JsonTypes(describe)
    schema = {"$schema": "http://json-schema.org/draft-07/schema#", **types_.record(model)}
    if types_.definitions:
        schema["definitions"] = types_.definitions
    return json.dumps(schema)


def fitting_json(text: str, latest: str) -> str:
    """Return a JSON Schema of a class in the form that may follow the latest of its subject.

    Earlier versions allowed further fields. Registries refuse to withdraw that.
    """
    match json.loads(latest):
        case {"additionalProperties": False}:
            return text
        case _:
            return json.dumps(json.loads(text, object_hook=_opened))


def _opened(members: dict[str, Any]) -> dict[str, Any]:
    if members.get("additionalProperties") is False:
        del members["additionalProperties"]
    return members


class _AvroTypes:
    def __init__(self, describe: Describe) -> None:
        self._describe = describe
        self._named: set[str] = set()

    def record(self, model: Model) -> Any:
        """Return a record, or only its name if it was described before."""
        if model.name in self._named:
            return model.name
        self._named.add(model.name)
        fields = [self._field(model, name, field) for name, field in model.fields.items()]
        return {"type": "record", "name": model.name, "fields": fields}

    def _field(self, model: Model, name: str, field: ModelField) -> dict[str, Any]:
        kind = self._type(model, name, field.annotation)
        described = {"name": name, "type": kind}
        if field.default is None or isinstance(field.default, _SCALARS):
            if isinstance(kind, list) and field.default is not None:
                kind.reverse()  # The default of a union is of its first type.
            described["default"] = field.default
        return described

    def _type(self, model: Model, name: str, annotation: Any) -> Any:
        if annotation in _AVRO:
            return _AVRO[annotation]
        if (inner := optional_of(annotation)) is not None:
            return ["null", self._type(model, name, inner)]
        if (inner := item_of(annotation)) is not None:
            return {"type": "array", "items": self._type(model, name, inner)}
        if (inner := member_of(annotation)) is not None:
            return {"type": "map", "values": self._type(model, name, inner)}
        if (found := self._describe(annotation)) is not None:
            return self.record(found)
        raise _unsupported(model, name, annotation)


class _JsonTypes:
    def __init__(self, describe: Describe) -> None:
        self._describe = describe
        self.definitions: dict[str, Any] = {}

    def record(self, model: Model) -> dict[str, Any]:
        properties = {
            name: self._type(model, name, field.annotation) for name, field in model.fields.items()
        }
        required = [name for name, field in model.fields.items() if field.default is REQUIRED]
        return {
            "title": model.name,
            "type": "object",
            "properties": properties,
            "required": required,
            # If a schema allows further fields, registries refuse new fields in it.
            "additionalProperties": False,
        }

    def _type(self, model: Model, name: str, annotation: Any) -> Any:
        if annotation in _JSON:
            return _JSON[annotation]
        if (inner := optional_of(annotation)) is not None:
            return {"oneOf": [{"type": "null"}, self._type(model, name, inner)]}
        if (inner := item_of(annotation)) is not None:
            return {"type": "array", "items": self._type(model, name, inner)}
        if (inner := member_of(annotation)) is not None:
            return {"type": "object", "additionalProperties": self._type(model, name, inner)}
        found = self._describe(annotation)
        if found is None:
            raise _unsupported(model, name, annotation)
        if found.name not in self.definitions:
            self.definitions[found.name] = {}  # It may contain itself.
            self.definitions[found.name] = self.record(found)
        return {"$ref": f"#/definitions/{found.name}"}


def optional_of(annotation: Any) -> Any:
    """Return the type inside an ``Optional``, or None for other annotations."""
    if get_origin(annotation) not in (Union, types.UnionType):
        return None
    members = [each for each in get_args(annotation) if each is not type(None)]
    is_optional = len(members) == 1 and len(get_args(annotation)) > 1
    return members[0] if is_optional else None


def item_of(annotation: Any) -> Any:
    """Return the type of the items of a list, or None for other annotations."""
    is_list = get_origin(annotation) in (list, Sequence)
    return get_args(annotation)[0] if is_list else None


def member_of(annotation: Any) -> Any:
    """Return the type of the values of a mapping of texts, or None."""
    if get_origin(annotation) not in (dict, Mapping):
        return None
    key, value = cast("tuple[Any, Any]", get_args(annotation))
    return value if key is str else None


def _unsupported(model: Model, name: str, annotation: Any) -> ConfigError:
    return ConfigError(
        f"Cannot generate a schema for {model.name}.{name}: the type {annotation!r} is not "
        "supported. Nothing was written. Register a schema manually; without schema_registration, "
        "onceflow uses the latest registered schema. See app/docs/reference/type-mappings.md."
    )


def has_bytes(schema: SchemaText) -> bool:
    return any(map(_BYTES, (schema.text, *schema.references.values())))


def json_form(schema: SchemaText) -> Form:
    """Return the form of values that are written as JSON with a schema."""
    convert = _base64 if has_bytes(schema) else _refused
    return Form(SCALARS - {bytes}, ((bytes, convert),))


def _base64(value: bytes) -> str:
    return b64encode(value).decode()


def _refused(value: bytes) -> str:
    raise ValueError(
        f"{value!r:.100} cannot be serialized as JSON unless the schema declares the field as "
        'bytes: add "connect.type": "bytes" to the field, as Kafka Connect does'
    )


def bytes_restored(annotation: Any, describe: Describe) -> Restore | None:
    """Return a function that restores the bytes in values of a type; None if it has none."""
    types = _Types(describe)
    restore = types.of(annotation)
    return restore if types.has_bytes else None


class _Types:
    def __init__(self, describe: Describe) -> None:
        self.has_bytes = False
        self._describe = describe
        self._records: dict[str, dict[str, Restore]] = {}

    def of(self, annotation: Any) -> Restore:
        if annotation is bytes:
            self.has_bytes = True
            return _bytes
        if (inner := optional_of(annotation)) is not None:
            return self.of(inner)
        if (inner := item_of(annotation)) is not None:
            return partial(_items, self.of(inner))
        if (inner := member_of(annotation)) is not None:
            return partial(_members, self.of(inner))
        model = self._describe(annotation)
        return _as_it_is if model is None else partial(_fields, self._record(model))

    def _record(self, model: Model) -> dict[str, Restore]:
        if model.name not in self._records:
            # It may contain itself.
            fields = self._records[model.name] = {}
            for name, field in model.fields.items():
                restore = self.of(field.annotation)
                if restore is not _as_it_is:
                    fields[name] = restore
        return self._records[model.name]


def _as_it_is(value: Any) -> Any:
    return value


def _bytes(text: Any) -> Any:
    return b64decode(text, validate=True) if isinstance(text, str) else text


def _items(restore: Restore, value: Any) -> Any:
    return list(map(restore, cast("list[Any]", value))) if isinstance(value, list) else value


def _members(restore: Restore, value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    return {name: restore(each) for name, each in cast("dict[str, Any]", value).items()}


def _fields(fields: dict[str, Restore], value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    members = cast("dict[str, Any]", value)
    return members | {name: fields[name](members[name]) for name in fields.keys() & members}
