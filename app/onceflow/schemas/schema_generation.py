"""Generates Avro schemas and JSON Schemas from annotated classes.

Each supported Python type maps to exactly one schema type. If a class uses an unsupported type, the
user must register its schema manually.
"""

from __future__ import annotations

import json
import re
import types
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Any, Final, NamedTuple, Union, cast, get_args, get_origin

from onceflow.errors import ConfigError
from onceflow.schemas.registered_schema import SCALARS, SchemaDefinition, SerializerInputTypes

REQUIRED: Final = object()
"""A sentinel that marks a field as having no default value."""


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
type BytesRestorer = Callable[[Any], Any]
"""A function that decodes the base64 strings in a value to bytes.

It raises ValueError if a string is not valid base64.
"""


class ModelField(NamedTuple):
    """The type annotation and default value of one field of a model class.

    The default is `REQUIRED` if the field has no default.
    """

    annotation: Any
    default: Any


class ModelDescription(NamedTuple):
    """The name and fields of a model class, from which a schema can be generated.

    The fields are keyed by the names that they have in serialized data.
    """

    name: str
    fields: Mapping[str, ModelField]


type ModelDescriber = Callable[[Any], ModelDescription | None]
"""A function that returns the name and fields of the model class in a type annotation.

It returns None if the annotation is not a model class.
"""


def generate_avro_schema(model: ModelDescription, describe: ModelDescriber) -> str:
    """Return the Avro schema of a class."""
    return json.dumps(_AvroSchemaGenerator(describe).generate_record(model))


def generate_json_schema(model: ModelDescription, describe: ModelDescriber) -> str:
    """Return the JSON Schema of a class.

    Raises the same errors as `generate_avro_schema`.
    """
    types_ = _JsonSchemaGenerator(describe)
    schema = {"$schema": "http://json-schema.org/draft-07/schema#", **types_.generate_record(model)}
    if types_.definitions:
        schema["definitions"] = types_.definitions
    return json.dumps(schema)


def make_json_schema_compatible(text: str, latest: str) -> str:
    """Adapt the generated JSON Schema ``text`` so that the Schema Registry accepts it.

    ``latest`` is the latest registered schema. If ``latest`` allows additional properties,
    the registry rejects a new version that forbids them. In that case, every
    ``"additionalProperties": false`` is removed from ``text``.
    """
    # Registries reject a schema that stops allowing additional properties.
    match json.loads(latest):
        case {"additionalProperties": False}:
            return text
        case _:
            return json.dumps(json.loads(text, object_hook=_allow_additional_properties))


def _allow_additional_properties(members: dict[str, Any]) -> dict[str, Any]:
    if members.get("additionalProperties") is False:
        del members["additionalProperties"]
    return members


class _AvroSchemaGenerator:
    def __init__(self, describe: ModelDescriber) -> None:
        self._describe = describe
        self._named: set[str] = set()

    def generate_record(self, model: ModelDescription) -> Any:
        """Return the Avro record schema for a model class.

        If the record was already generated, return only its name, which Avro treats as a reference.
        """
        if model.name in self._named:
            return model.name
        self._named.add(model.name)
        fields = [self._generate_field(model, name, field) for name, field in model.fields.items()]
        return {"type": "record", "name": model.name, "fields": fields}

    def _generate_field(
        self, model: ModelDescription, name: str, field: ModelField
    ) -> dict[str, Any]:
        kind = self._generate_type(model, name, field.annotation)
        described = {"name": name, "type": kind}
        if field.default is None or isinstance(field.default, _SCALARS):
            if isinstance(kind, list) and field.default is not None:
                kind.reverse()  # The default of a union is of its first type.
            described["default"] = field.default
        return described

    def _generate_type(self, model: ModelDescription, name: str, annotation: Any) -> Any:
        if annotation in _AVRO:
            return _AVRO[annotation]
        if (inner := get_optional_type(annotation)) is not None:
            return ["null", self._generate_type(model, name, inner)]
        if (inner := get_list_item_type(annotation)) is not None:
            return {"type": "array", "items": self._generate_type(model, name, inner)}
        if (inner := get_map_value_type(annotation)) is not None:
            return {"type": "map", "values": self._generate_type(model, name, inner)}
        if (found := self._describe(annotation)) is not None:
            return self.generate_record(found)
        raise _unsupported_type_error(model, name, annotation)


class _JsonSchemaGenerator:
    def __init__(self, describe: ModelDescriber) -> None:
        self._describe = describe
        self.definitions: dict[str, Any] = {}

    def generate_record(self, model: ModelDescription) -> dict[str, Any]:
        properties = {
            name: self._generate_type(model, name, field.annotation)
            for name, field in model.fields.items()
        }
        required = [name for name, field in model.fields.items() if field.default is REQUIRED]
        return {
            "title": model.name,
            "type": "object",
            "properties": properties,
            "required": required,
            # If a schema allows further fields, registries reject new fields in it.
            "additionalProperties": False,
        }

    def _generate_type(self, model: ModelDescription, name: str, annotation: Any) -> Any:
        if annotation in _JSON:
            return _JSON[annotation]
        if (inner := get_optional_type(annotation)) is not None:
            return {"oneOf": [{"type": "null"}, self._generate_type(model, name, inner)]}
        if (inner := get_list_item_type(annotation)) is not None:
            return {"type": "array", "items": self._generate_type(model, name, inner)}
        if (inner := get_map_value_type(annotation)) is not None:
            return {
                "type": "object",
                "additionalProperties": self._generate_type(model, name, inner),
            }
        found = self._describe(annotation)
        if found is None:
            raise _unsupported_type_error(model, name, annotation)
        if found.name not in self.definitions:
            self.definitions[found.name] = {}  # It may contain itself.
            self.definitions[found.name] = self.generate_record(found)
        return {"$ref": f"#/definitions/{found.name}"}


def get_optional_type(annotation: Any) -> Any:
    """Return the type inside an ``Optional``, or None for other annotations."""
    if get_origin(annotation) not in (Union, types.UnionType):
        return None
    members = [each for each in get_args(annotation) if each is not type(None)]
    is_optional = len(members) == 1 and len(get_args(annotation)) > 1
    return members[0] if is_optional else None


def get_list_item_type(annotation: Any) -> Any:
    """Return the type of the items of a list, or None for other annotations."""
    is_list = get_origin(annotation) in (list, Sequence)
    return get_args(annotation)[0] if is_list else None


def get_map_value_type(annotation: Any) -> Any:
    """Return the value type of a mapping with string keys, or None for other annotations."""
    if get_origin(annotation) not in (dict, Mapping):
        return None
    key, value = cast("tuple[Any, Any]", get_args(annotation))
    return value if key is str else None


def _unsupported_type_error(model: ModelDescription, name: str, annotation: Any) -> ConfigError:
    return ConfigError(
        f"Cannot generate a schema for {model.name}.{name}: the type {annotation!r} is not "
        "supported. Nothing was written. Register a schema manually; without schema_registration, "
        "onceflow uses the latest registered schema. See 'onceflow docs reference/type-mappings'."
    )


def has_bytes_fields(schema: SchemaDefinition) -> bool:
    return any(map(_BYTES, (schema.text, *schema.references.values())))


def get_json_writer_input_types(schema: SchemaDefinition) -> SerializerInputTypes:
    """Return which Python values the JSON writer accepts under a given JSON Schema.

    Bytes are encoded as base64 if the schema has bytes fields. Otherwise they are rejected.
    """
    convert = _encode_base64 if has_bytes_fields(schema) else _reject_bytes
    return SerializerInputTypes(SCALARS - {bytes}, ((bytes, convert),))


def _encode_base64(value: bytes) -> str:
    return b64encode(value).decode()


def _reject_bytes(value: bytes) -> str:
    raise ValueError(
        f"{value!r:.100} cannot be serialized as JSON unless the schema declares the field as "
        'bytes: add "connect.type": "bytes" to the field, as Kafka Connect does'
    )


def create_base64_field_decoder(annotation: Any, describe: ModelDescriber) -> BytesRestorer | None:
    """Return a function that decodes the base64 strings in a value's ``bytes`` fields.

    Return None if the type ``annotation`` has no ``bytes`` fields.
    """
    types = _Base64FieldDecoderFactory(describe)
    restore = types.create_decoder(annotation)
    return restore if types.has_bytes else None


class _Base64FieldDecoderFactory:
    def __init__(self, describe: ModelDescriber) -> None:
        self.has_bytes = False
        self._describe = describe
        self._records: dict[str, dict[str, BytesRestorer]] = {}

    def create_decoder(self, annotation: Any) -> BytesRestorer:
        if annotation is bytes:
            self.has_bytes = True
            return _decode_base64
        if (inner := get_optional_type(annotation)) is not None:
            return self.create_decoder(inner)
        if (inner := get_list_item_type(annotation)) is not None:
            return partial(_decode_base64_in_list, self.create_decoder(inner))
        if (inner := get_map_value_type(annotation)) is not None:
            return partial(_decode_base64_in_map, self.create_decoder(inner))
        model = self._describe(annotation)
        return (
            _identity
            if model is None
            else partial(_decode_base64_in_fields, self._create_field_decoders(model))
        )

    def _create_field_decoders(self, model: ModelDescription) -> dict[str, BytesRestorer]:
        if model.name not in self._records:
            # It may contain itself.
            fields = self._records[model.name] = {}
            for name, field in model.fields.items():
                restore = self.create_decoder(field.annotation)
                if restore is not _identity:
                    fields[name] = restore
        return self._records[model.name]


def _identity(value: Any) -> Any:
    return value


def _decode_base64(text: Any) -> Any:
    return b64decode(text, validate=True) if isinstance(text, str) else text


def _decode_base64_in_list(restore: BytesRestorer, value: Any) -> Any:
    return list(map(restore, cast("list[Any]", value))) if isinstance(value, list) else value


def _decode_base64_in_map(restore: BytesRestorer, value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    return {name: restore(each) for name, each in cast("dict[str, Any]", value).items()}


def _decode_base64_in_fields(fields: dict[str, BytesRestorer], value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    members = cast("dict[str, Any]", value)
    return members | {name: fields[name](members[name]) for name in fields.keys() & members}
