"""Parses Avro schemas, and builds a decoder function for each schema's binary data.

These decoders take less than half the time of fastavro's reader, which calls a file object for
every byte. They are also safe on arbitrary input. For example, a value that is nested a few
thousand levels deep crashes fastavro's C code, but only raises RecursionError here.

The tests check that the decoders return the same values as fastavro. fastavro still parses the
schemas. This module first corrects the parts of a schema that fastavro would interpret differently
from Java.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from functools import partial
from math import log10
from struct import Struct
from typing import Any, Final, TypeAlias, cast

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


AvroDecoder: TypeAlias = Callable[[bytes, int], tuple[Any, int]]
"""A function that decodes one Avro value at a given position in the data.

It returns the value and the position after the value. If the data is truncated, the function may
raise IndexError or return a position beyond the end of the data.
"""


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
    field: dict[str, Any] = {"name": WRAPPER_NAME, "type": document}
    return _parse_with_references(
        schema, {"type": "record", "name": WRAPPER_NAME, "fields": [field]}
    )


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
    - ``logicalType``, if it declares an invalid decimal. The underlying type then applies.
    """
    ignored = {"__fastavro_parsed", "__named_schemas"}
    if members.get("logicalType") == "decimal" and not _is_valid_decimal(members):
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
    readers = _AvroReaderFactory(named)
    # If a whole value is bytes, it extends to the end of the data.
    read = (
        readers.apply_logical_type(_read_remaining_bytes, schema)
        if is_avro_bytes_type(schema)
        else readers.create_reader(schema)
    )

    def read_complete_value(data: bytes) -> Any:
        value, end = read(data, start)
        if end != len(data):
            raise ValueError(
                f"the Avro value ends at byte {end}, but the data has a length of {len(data)}"
            )
        return value

    def read_with_empty_value_limit(data: bytes) -> Any:
        readers.empty_left = AVRO_EMPTY_VALUES_MAX + VALUES_PER_BYTE_MAX * len(data)
        return read_complete_value(data)

    return read_with_empty_value_limit if readers.has_empty else read_complete_value


def read_long(data: bytes, at: int) -> tuple[int, int]:
    byte = data[at]
    at += 1
    if byte < 128:  # noqa: PLR2004 - the highest bit says that more follows
        return (byte >> 1) ^ -(byte & 1), at
    found, shift = byte & 127, 7
    while byte > 127:  # noqa: PLR2004
        if shift > 63:  # noqa: PLR2004 - bits of a long
            raise ValueError("an Avro integer is longer than 64 bits")
        byte = data[at]
        at += 1
        found |= (byte & 127) << shift
        shift += 7
    return (found >> 1) ^ -(found & 1), at


def _read_length_prefix(data: bytes, at: int) -> tuple[int, int]:
    size, at = read_long(data, at)
    if not 0 <= size <= len(data) - at:
        raise ValueError(f"invalid length prefix {size} (remaining bytes: {len(data) - at})")
    return size, at


def _read_bytes(data: bytes, at: int) -> tuple[bytes, int]:
    size, at = _read_length_prefix(data, at)
    return data[at : at + size], at + size


def _read_remaining_bytes(data: bytes, at: int) -> tuple[bytes, int]:
    return data[at:], len(data)


def _read_string(data: bytes, at: int) -> tuple[str, int]:
    size = data[at]
    if size & 129:  # The number takes several bytes, or is negative.
        size, at = _read_length_prefix(data, at)
    else:
        size >>= 1
        at += 1
    end = at + size
    return data[at:end].decode(), end


def _read_null(data: bytes, at: int) -> tuple[None, int]:
    del data
    return None, at


def _read_boolean(data: bytes, at: int) -> tuple[bool, int]:
    return (False, True)[data[at]], at + 1


def _create_float_reader(code: str) -> AvroDecoder:
    number = Struct(code)
    unpack, size = number.unpack_from, number.size
    return lambda data, at: (unpack(data, at)[0], at + size)


_PRIMITIVE_READERS: Final[Mapping[str, AvroDecoder]] = {
    "null": _read_null,
    "boolean": _read_boolean,
    "int": read_long,
    "long": read_long,
    "float": _create_float_reader("<f"),
    "double": _create_float_reader("<d"),
    "bytes": _read_bytes,
    "string": _read_string,
}


def _convert_logical_decimal(digits: bytes, schema: Any) -> Decimal:
    return decode_decimal(digits, schema.get("scale", 0))


_LOGICAL_CONVERTERS: Final[Mapping[str, Any]] = {
    **cast("Mapping[str, Callable[..., object]]", fastavro.read.LOGICAL_READERS),
    "bytes-decimal": _convert_logical_decimal,
    "fixed-decimal": _convert_logical_decimal,
}
"""The converters for logical types, keyed by ``<type>-<logicalType>``."""


class _AvroReaderFactory:
    """Creates a decoder function for each type in one Avro schema.

    Some Avro values, such as null, take zero bytes. A few bytes could therefore claim to hold
    an array of billions of nulls, so the decoders limit the number of such values.

    Fields:
        has_empty: Whether the data can contain zero-byte values that count toward the limit.
        empty_left: How many more zero-byte values are allowed in the data that is being
            decoded.
    """

    def __init__(self, named: Mapping[str, Any]) -> None:
        self.has_empty = False
        self.empty_left = 0
        self._named = named
        self._named_readers: dict[str, AvroDecoder] = {}
        """Maps the name of each Avro record or enum type to its decoder function."""
        self._empty: dict[str, bool] = {}
        """Maps the name of each Avro record type to whether its values take zero bytes."""

    def create_reader(self, schema: Any) -> AvroDecoder:
        if isinstance(schema, list):
            return self._create_union_reader(cast("list[Any]", schema))
        if isinstance(schema, str):
            return _PRIMITIVE_READERS.get(schema) or self.create_reader(self._named[schema])
        kind = schema["type"]
        if not isinstance(kind, str):
            return self.create_reader(kind)
        return self.apply_logical_type(
            _PRIMITIVE_READERS.get(kind) or self._create_complex_reader(kind, schema), schema
        )

    def apply_logical_type(self, read: AvroDecoder, schema: Any) -> AvroDecoder:
        """Wrap a decoder so that it applies the schema's Avro logical type, if that is known."""
        if not isinstance(schema, dict):
            return read
        described = cast("dict[str, Any]", schema)
        convert = _LOGICAL_CONVERTERS.get(f"{described['type']}-{described.get('logicalType')}")
        if convert is None:
            return read
        return _wrap_with_logical_type(read, convert, described)

    def _create_complex_reader(self, kind: str, schema: Any) -> AvroDecoder:
        if kind in RECORD_TYPES:
            return self._named_readers.get(schema["name"]) or self._create_record_reader(schema)
        if kind == "enum":
            if schema["name"] not in self._named_readers:
                self._named_readers[schema["name"]] = _create_enum_reader(schema["symbols"])
            return self._named_readers[schema["name"]]
        if kind == "fixed":
            return _create_fixed_reader(schema["size"])
        if kind == "map":
            return _create_map_reader(self.create_reader(schema["values"]))
        if kind != "array":
            return self.create_reader(kind)
        return _create_array_reader(
            self._limit_zero_length_values(self.create_reader(schema["items"]), [schema["items"]])
        )

    def _create_union_reader(self, branches: list[Any]) -> AvroDecoder:
        readers = [self.create_reader(branch) for branch in branches]
        names = find_union_record_names(branches, self._named)
        if len(names) > 1:
            readers = [
                _wrap_with_type_name(read, names[at]) if at in names else read
                for at, read in enumerate(readers)
            ]
        return _combine_union_readers(readers)

    def _create_record_reader(self, schema: Any) -> AvroDecoder:
        fields: list[tuple[str, AvroDecoder]] = []

        def read_record(data: bytes, at: int) -> tuple[dict[str, Any], int]:
            record: dict[str, Any] = {}
            for name, read_field in fields:
                record[name], at = read_field(data, at)
            return record, at

        # A record may contain others of its type.
        types = [field["type"] for field in schema["fields"]]
        counted = self._named_readers[schema["name"]] = self._limit_zero_length_values(
            read_record, types
        )
        fields += [(field["name"], self.create_reader(field["type"])) for field in schema["fields"]]
        return counted

    def _limit_zero_length_values(self, read: AvroDecoder, parts: list[Any]) -> AvroDecoder:
        """Wrap a decoder so that a few bytes cannot expand to a huge number of empty values.

        Some Avro values, such as nulls and empty records, take no bytes. A tiny message could
        therefore hold an array of billions of them. The wrapper counts such values, and raises
        ``ValueError`` when there are too many.

        ``parts`` lists the Avro types of the values that one call of ``read`` decodes.
        """
        empty = sum(map(self._is_zero_length, parts))
        if not empty:
            return read
        self.has_empty = True

        def read_and_count_empty_values(data: bytes, at: int) -> tuple[Any, int]:
            self.empty_left -= empty
            if self.empty_left < 0:
                raise ValueError(
                    "the data expands to too many zero-length values, such as nulls or empty "
                    "records"
                )
            return read(data, at)

        return read_and_count_empty_values

    def _is_zero_length(self, avro_type: Any) -> bool:
        """Return whether values of a type are encoded in zero bytes."""
        schema: Any = (
            self._named.get(avro_type, avro_type) if isinstance(avro_type, str) else avro_type
        )
        kind: Any = (
            cast("dict[str, Any]", schema).get("type") if isinstance(schema, dict) else schema
        )
        if kind in RECORD_TYPES:
            record = cast("dict[str, Any]", schema)
            name: str = record["name"]
            if name not in self._empty:
                self._empty[name] = False  # A record that always contains itself has no values.
                self._empty[name] = all(
                    self._is_zero_length(field["type"]) for field in record["fields"]
                )
            return self._empty[name]
        return kind == "null" or (kind == "fixed" and not schema["size"])


def _wrap_with_logical_type(read: AvroDecoder, convert: Any, schema: Any) -> AvroDecoder:
    def read_as_logical_type(data: bytes, at: int) -> tuple[Any, int]:
        value, at = read(data, at)
        return convert(value, schema), at

    return read_as_logical_type


def _wrap_with_type_name(read: AvroDecoder, name: str) -> AvroDecoder:
    def read_record_with_type_name(data: bytes, at: int) -> tuple[Any, int]:
        record, at = read(data, at)
        record[UNION_TYPE] = name
        return record, at

    return read_record_with_type_name


def _combine_union_readers(branches: list[AvroDecoder]) -> AvroDecoder:
    by_number = dict(enumerate(branches))

    def read_union(data: bytes, at: int) -> tuple[Any, int]:
        number, at = read_long(data, at)
        return by_number[number](data, at)

    return read_union


def _create_enum_reader(symbols: list[str]) -> AvroDecoder:
    by_number = dict(enumerate(symbols))

    def read_enum(data: bytes, at: int) -> tuple[str, int]:
        number, at = read_long(data, at)
        return by_number[number], at

    return read_enum


def _create_fixed_reader(size: int) -> AvroDecoder:
    def read_fixed(data: bytes, at: int) -> tuple[bytes, int]:
        end = at + size
        if end > len(data):
            raise ValueError("unexpected end of data")
        return data[at:end], end

    return read_fixed


def _read_block_count(data: bytes, at: int) -> tuple[int, int]:
    """Read the header of a block of items in an Avro array or map.

    Return the number of items, and the position of the first item. A count of 0 ends the array or
    map.
    """
    count, at = read_long(data, at)
    if count < 0:
        _, at = read_long(data, at)
    return abs(count), at


def _create_array_reader(read_item: AvroDecoder) -> AvroDecoder:
    def read_array(data: bytes, at: int) -> tuple[list[Any], int]:
        items: list[Any] = []
        count, at = _read_block_count(data, at)
        while count:
            for _ in range(count):
                item, at = read_item(data, at)
                items.append(item)
            count, at = _read_block_count(data, at)
        return items, at

    return read_array


def _create_map_reader(read_member: AvroDecoder) -> AvroDecoder:
    def read_map(data: bytes, at: int) -> tuple[dict[str, Any], int]:
        members: dict[str, Any] = {}
        count, at = _read_block_count(data, at)
        while count:
            for _ in range(count):
                name, at = _read_string(data, at)
                members[name], at = read_member(data, at)
            count, at = _read_block_count(data, at)
        return members, at

    return read_map
