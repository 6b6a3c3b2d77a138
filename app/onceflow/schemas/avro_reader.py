"""Parses Avro schemas and decodes Avro data, both with fastavro.

Before parsing, this module corrects the parts of a schema that fastavro would interpret differently
from Java. For decoding, it gives fastavro a copy of the schema with a logical type of its own,
which keeps decimals exact, names the records of unions, and limits the values that take no bytes.
fastavro's own logical types stay as they are, because the program may use fastavro too.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from io import BytesIO
from math import log10
from typing import Any, Final, cast

import fastavro
import fastavro.read
from fastavro.schema import SchemaParseException, UnknownType

from onceflow.limits import AVRO_EMPTY_VALUES_MAX, VALUES_PER_BYTE_MAX
from onceflow.schemas.decimals import decode_decimal
from onceflow.schemas.registered_schema import UNION_TYPE, SchemaDefinition

RECORD_TYPES: Final = ("record", "error")
WRAPPER_NAME: Final = "onceflow_whole"
"""The name of a one-field Avro record that wraps any schema that is not a record.

The field has the same name.
"""

_PRIMITIVE_TYPES: Final = ("null", "boolean", "int", "long", "float", "double", "bytes", "string")

_CONVERSION: Final = "onceflow-conversion"
"""The name of this module's logical type, and the key of its function in a schema."""


def parse_avro_schema(schema: SchemaDefinition) -> tuple[Any, Mapping[str, Any]]:
    """Parse an Avro schema with fastavro. Return the schema and all its named types."""
    return _parse_with_references(
        schema, json.loads(schema.text, object_hook=_drop_ignored_schema_keys)
    )


def parse_avro_schema_as_record(schema: SchemaDefinition) -> tuple[Any, Mapping[str, Any]]:
    """Parse an Avro schema, and return it as a record schema, together with its named types.

    A schema of any other type, such as a union, is wrapped in a record with one field. Avro
    encodes such a record exactly like the field alone.
    """
    document: Any = json.loads(schema.text, object_hook=_drop_ignored_schema_keys)
    if isinstance(document, dict) and cast("dict[str, Any]", document).get("type") in RECORD_TYPES:
        return _parse_with_references(schema, cast("dict[str, Any]", document))
    # Without the wrapper, fastavro would parse a union again for each value, and would not find the
    # union's named types.
    return _parse_with_references(schema, _wrap_in_record(document))


def get_avro_type(schema: Any) -> Any:
    """Return the type of a parsed Avro schema, or None if the schema is a union.

    For example, both ``"int"`` and ``{"type": "int"}`` give ``"int"``. If the ``type`` member
    holds a nested schema instead of a name, that schema is returned.
    """
    if isinstance(schema, dict):
        return cast("dict[str, Any]", schema)["type"]
    return schema if isinstance(schema, str) else None


def is_avro_bytes_type(schema: Any) -> bool:
    """Return whether a parsed Avro schema has the type ``bytes``.

    This includes a decimal that is stored as bytes.
    """
    return get_avro_type(schema) == "bytes"


def find_union_record_names(branches: Sequence[Any], named: Mapping[str, Any]) -> dict[int, str]:
    """Return the full name of each record type in an Avro union, keyed by its position."""
    found = [named.get(each, each) if isinstance(each, str) else each for each in branches]
    return {
        at: each["name"] for at, each in enumerate(found) if get_avro_type(each) in RECORD_TYPES
    }


def _parse_with_references(
    schema: SchemaDefinition, document: Any
) -> tuple[Any, Mapping[str, Any]]:
    named: dict[str, Any] = {}
    # Registries accept defaults of another type, such as null for a string, and so do Java's
    # readers.
    parse = partial(fastavro.parse_schema, _ignore_default_error=True)
    try:
        for text in schema.references.values():
            parse(json.loads(text, object_hook=_drop_ignored_schema_keys), named)
        return parse(document, named), named
    except (SchemaParseException, UnknownType) as error:
        raise ValueError(str(error)) from error


def _drop_ignored_schema_keys(members: dict[str, Any]) -> dict[str, Any]:
    """Copy one JSON object of an Avro schema, without the keys that must be ignored.

    These keys are dropped:

    - the keys that fastavro adds to a schema that it has parsed;
    - ``logicalType``, if it declares an invalid decimal or has the name of this module's own
      logical type. The underlying type then applies.
    """
    ignored = {"__fastavro_parsed", "__named_schemas"}
    logical_type = members.get("logicalType")
    if logical_type == _CONVERSION or (
        logical_type == "decimal" and not _is_valid_decimal(members)
    ):
        ignored.add("logicalType")
    return {name: each for name, each in members.items() if name not in ignored}


def _is_valid_decimal(members: Mapping[str, Any]) -> bool:
    precision, scale = members.get("precision"), members.get("scale", 0)
    if type(precision) is not int or type(scale) is not int or not 0 <= scale <= precision:
        return False
    if members.get("type") != "fixed":
        return precision > 0
    size = members.get("size")
    return type(size) is int and 0 < precision <= log10(2) * (8 * size - 1)


def create_value_reader(
    schema: Any, named: Mapping[str, Any], start: int
) -> Callable[[bytes], Any]:
    """Return a function that decodes a complete Avro value from its bytes.

    The returned function may raise any exception type for data that does not fit the schema.

    Args:
        schema: The schema, as parsed by ``fastavro.parse_schema``.
        named: Maps type names to their definitions. It must contain every named type that the
            schema defines or refers to.
        start: The length of the header that precedes the Avro data.
    """
    # If a whole value is bytes, it has no length, and extends to the end of the data.
    if is_avro_bytes_type(schema):
        convert = _create_decimal_conversion(schema) or bytes
        return lambda data: convert(data[start:])
    return _ValueReader(schema, named, start).read


def _create_decimal_conversion(schema: Any) -> Callable[[bytes], Any] | None:
    """Return the function that decodes a decimal type, or None for any other type.

    fastavro's own function would round a decimal that exceeds the schema's precision.
    """
    if get_avro_type(schema) not in {"bytes", "fixed"} or isinstance(schema, str):
        return None
    if schema.get("logicalType") != "decimal":
        return None
    return partial(decode_decimal, scale=schema.get("scale", 0))


def _wrap_in_record(schema: Any) -> dict[str, Any]:
    """Return a record type with one field, which Avro encodes exactly like the field alone."""
    field = {"name": WRAPPER_NAME, "type": schema}
    return {"type": "record", "name": WRAPPER_NAME, "fields": [field]}


def _with_conversion(schema: Any, convert: Callable[[Any], Any]) -> dict[str, Any]:
    """Return a type that fastavro decodes like ``schema``, and then passes to ``convert``."""
    described = {"type": schema} if isinstance(schema, str) else schema
    return {**described, "logicalType": _CONVERSION, _CONVERSION: convert}


def _apply_conversion(value: Any, schema: Any, _reader_schema: Any) -> Any:
    return schema[_CONVERSION](value)


cast("dict[str, Any]", fastavro.read.LOGICAL_READERS).update(
    {
        f"{kind}-{_CONVERSION}": _apply_conversion
        for kind in (*RECORD_TYPES, "bytes", "fixed", "null")
    }
)


def _add_type_name(name: str, record: dict[str, Any]) -> dict[str, Any]:
    record[UNION_TYPE] = name
    return record


class _ValueReader:
    """Decodes the values of one Avro schema.

    Nulls and records of nulls take no bytes, so a few bytes can declare billions of them: as the
    items of an array, or through records that each contain the next one twice. fastavro limits only
    the items, to millions, and not their size. This class therefore counts all such values.
    """

    def __init__(self, schema: Any, named: Mapping[str, Any], start: int) -> None:
        self._named = named
        self._start = start
        self._empty_left = 0
        """How many more zero-length values the data that is being decoded may have."""
        self._empty: dict[str, bool] = {}
        """Maps the name of each Avro record type to whether its values take zero bytes."""
        self._records: dict[str, dict[str, Any]] = {
            name: each | {"fields": []}
            for name, each in named.items()
            if each["type"] in RECORD_TYPES
        }
        """The adapted record types by name. They contain each other, possibly in cycles.

        fastavro follows 200 nested types, and a reference by name would count as one more.
        """
        for name, record in self._records.items():
            record["fields"].extend(
                each | {"type": self._adapt_part(each["type"])} for each in named[name]["fields"]
            )
        # Without these two keys, fastavro would parse the schema again for each value.
        self._schema: dict[str, Any] = _wrap_in_record(self._adapt_type(schema)) | {
            "__fastavro_parsed": True,
            "__named_schemas": {},
        }

    def read(self, data: bytes) -> Any:
        self._empty_left = AVRO_EMPTY_VALUES_MAX + VALUES_PER_BYTE_MAX * len(data)
        stream = BytesIO(data)
        stream.seek(self._start)
        try:
            wrapper: Any = fastavro.schemaless_reader(stream, self._schema)  # pyright: ignore[reportUnknownMemberType] - its IO lacks a type
        except EOFError as error:
            raise ValueError("the data ends before the Avro value is complete") from error
        if stream.tell() != len(data):
            raise ValueError(
                f"the Avro value ends at byte {stream.tell()}, but the data has a length of "
                f"{len(data)}"
            )
        return wrapper[WRAPPER_NAME]

    def _resolve(self, schema: Any) -> Any:
        is_reference = isinstance(schema, str) and schema not in _PRIMITIVE_TYPES
        return self._named[schema] if is_reference else schema

    def _adapt_type(self, avro_type: Any) -> Any:
        """Return a type with its conversions, and with definitions in place of references."""
        if isinstance(avro_type, list):
            return self._adapt_union(cast("list[Any]", avro_type))
        schema = self._resolve(avro_type)
        kind = get_avro_type(schema)
        if kind in RECORD_TYPES:
            return self._records[schema["name"]]
        if kind == "array":
            return schema | {"items": self._adapt_part(schema["items"])}
        if kind == "map":
            return schema | {"values": self._adapt_type(schema["values"])}
        convert = _create_decimal_conversion(schema)
        return schema if convert is None else _with_conversion(schema, convert)

    def _adapt_union(self, branches: list[Any]) -> list[Any]:
        adapted = [self._adapt_type(branch) for branch in branches]
        names = find_union_record_names(branches, self._named)
        if len(names) > 1:
            for at, name in names.items():
                adapted[at] = _with_conversion(adapted[at], partial(_add_type_name, name))
        return adapted

    def _adapt_part(self, schema: Any) -> Any:
        """Adapt the type of a field or an array item, and count its values if they are empty."""
        adapted = self._adapt_type(schema)
        if self._is_zero_length(schema):
            return _with_conversion(adapted, self._count_empty_value)
        return adapted

    def _count_empty_value(self, value: Any) -> Any:
        self._empty_left -= 1
        if self._empty_left < 0:
            raise ValueError(
                "the data expands to too many zero-length values, such as nulls or empty records"
            )
        return value

    def _is_zero_length(self, avro_type: Any) -> bool:
        """Return whether values of a type are encoded in zero bytes."""
        schema = self._resolve(avro_type)
        kind = get_avro_type(schema)
        if kind not in RECORD_TYPES:
            return kind == "null"
        name: str = schema["name"]
        if name not in self._empty:
            self._empty[name] = False  # A record that always contains itself has no values.
            self._empty[name] = all(self._is_zero_length(each["type"]) for each in schema["fields"])
        return self._empty[name]
