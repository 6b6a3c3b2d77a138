"""Parses Avro schemas, and reads the binary encoding with functions composed for each schema.

They take less than half the time of fastavro's reader, which calls a file object for every byte.
They are also safe with any bytes: if a value of a recursive schema is nested some thousand times,
fastavro's recursion in C kills the process. Here it is a RecursionError.

The results are those of fastavro, which the tests compare. fastavro parses the texts of schemas,
after a correction of parts that it reads differently from Java.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal
from functools import partial
from math import log10
from struct import Struct
from typing import Any, Final, TypeAlias, cast

import fastavro
import fastavro.read
from fastavro.schema import SchemaParseException, UnknownType

from onceflow.limits import AVRO_DECIMAL_BYTES_MAX, AVRO_EMPTY_VALUES_MAX, VALUES_PER_BYTE_MAX
from onceflow.schemas.registered_schema import UNION_TYPE, SchemaText

RECORDS: Final = ("record", "error")
WHOLE: Final = "onceflow_whole"
"""The name of the record that is put around a schema of another type, and of its only field."""


Reader: TypeAlias = Callable[[bytes, int], tuple[Any, int]]
"""Takes data and a position; returns the value that begins there, and the position after it.

Data that ends too early may give a position beyond its end, or an IndexError.
"""

_EXACT: Final = Context(prec=MAX_PREC, Emax=MAX_EMAX, Emin=MIN_EMIN)


def parse_avro(schema: SchemaText) -> tuple[Any, Mapping[str, Any]]:
    """Return a schema as fastavro parses it, and all its named types."""
    return _parsed(schema, json.loads(schema.text, object_hook=_valid))


def parse_as_record(schema: SchemaText) -> tuple[Any, Mapping[str, Any]]:
    """Return a schema as `parse_avro`, but put other types than records into a record of one field.

    The data is the same. Without the record, fastavro would parse unions anew for each value, and
    would not find the types that they refer to.
    """
    document: Any = json.loads(schema.text, object_hook=_valid)
    if isinstance(document, dict) and cast("dict[str, Any]", document).get("type") in RECORDS:
        return _parsed(schema, cast("dict[str, Any]", document))
    field: dict[str, Any] = {"name": WHOLE, "type": document}
    return _parsed(schema, {"type": "record", "name": WHOLE, "fields": [field]})


def kind_of(schema: Any) -> Any:
    """Return the word or schema that gives the type of a parsed schema; None for a union."""
    if isinstance(schema, dict):
        return cast("dict[str, Any]", schema)["type"]
    return schema if isinstance(schema, str) else None


def is_bytes(schema: Any) -> bool:
    """Return whether values of a parsed schema are bytes, perhaps those of a decimal.

    If such a value stands alone, it has no length in front, as Java's serializer writes it.
    """
    return kind_of(schema) == "bytes"


def record_names(branches: Sequence[Any], named: Mapping[str, Any]) -> dict[int, str]:
    """Return the full names of the records among the types of a union, by their index in it."""
    found = [named.get(each, each) if isinstance(each, str) else each for each in branches]
    return {at: each["name"] for at, each in enumerate(found) if kind_of(each) in RECORDS}


def _parsed(schema: SchemaText, document: Any) -> tuple[Any, Mapping[str, Any]]:
    named: dict[str, Any] = {}
    # Registries accept defaults of another type, such as null for a text, and so do Java's readers.
    parse = partial(fastavro.parse_schema, _ignore_default_error=True)
    try:
        for text in schema.references.values():
            parse(json.loads(text, object_hook=_valid), named)
        return parse(document, named), named
    except (SchemaParseException, UnknownType) as error:
        raise ValueError(str(error)) from error


def _valid(members: dict[str, Any]) -> dict[str, Any]:
    """Return an object of a schema without members that must be ignored."""
    ignored = {"__fastavro_parsed", "__named_schemas"}
    if members.get("logicalType") == "decimal" and not _is_decimal(members):
        ignored.add("logicalType")
    return {name: each for name, each in members.items() if name not in ignored}


def _is_decimal(members: Mapping[str, Any]) -> bool:
    precision, scale = members.get("precision"), members.get("scale", 0)
    if type(precision) is not int or type(scale) is not int or not 0 <= scale <= precision:
        return False
    if members.get("type") != "fixed":
        return precision > 0
    size = members.get("size")
    return type(size) is int and 0 < precision <= log10(2) * (8 * size - 1)


def value_reader(schema: Any, named: Mapping[str, Any], start: int) -> Callable[[bytes], Any]:
    """Return the function that reads a whole value, whose data begins at ``start``.

    Args:
        schema: as ``fastavro.parse_schema`` returns it.
        named: its named types, and those that it refers to.
        start: how many bytes the value has before the data.

    The function raises all kinds of exceptions for data that does not fit.
    """
    readers = _Readers(named)
    # If a whole value is bytes, it extends to the end of the data.
    read = readers.converted(_read_rest, schema) if is_bytes(schema) else readers.of(schema)

    def read_whole(data: bytes) -> Any:
        value, end = read(data, start)
        if end != len(data):
            raise ValueError(
                f"the Avro value ends at byte {end}, but the data has a length of {len(data)}"
            )
        return value

    def read_bounded(data: bytes) -> Any:
        readers.empty_left = AVRO_EMPTY_VALUES_MAX + VALUES_PER_BYTE_MAX * len(data)
        return read_whole(data)

    return read_bounded if readers.has_empty else read_whole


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


def _read_size(data: bytes, at: int) -> tuple[int, int]:
    size, at = read_long(data, at)
    if not 0 <= size <= len(data) - at:
        raise ValueError(f"invalid length prefix {size} (remaining bytes: {len(data) - at})")
    return size, at


def _read_bytes(data: bytes, at: int) -> tuple[bytes, int]:
    size, at = _read_size(data, at)
    return data[at : at + size], at + size


def _read_rest(data: bytes, at: int) -> tuple[bytes, int]:
    return data[at:], len(data)


def _read_string(data: bytes, at: int) -> tuple[str, int]:
    size = data[at]
    if size & 129:  # The number takes several bytes, or is negative.
        size, at = _read_size(data, at)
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


def _number(code: str) -> Reader:
    number = Struct(code)
    unpack, size = number.unpack_from, number.size
    return lambda data, at: (unpack(data, at)[0], at + size)


_SIMPLE: Final[Mapping[str, Reader]] = {
    "null": _read_null,
    "boolean": _read_boolean,
    "int": read_long,
    "long": read_long,
    "float": _number("<f"),
    "double": _number("<d"),
    "bytes": _read_bytes,
    "string": _read_string,
}


def decimal_of(digits: bytes, scale: int) -> Decimal:
    """Return a decimal with all its digits, even if the schema allows fewer."""
    if len(digits) > AVRO_DECIMAL_BYTES_MAX:
        raise ValueError(
            f"a decimal has {len(digits):,} bytes; the limit is {AVRO_DECIMAL_BYTES_MAX:,}"
        )
    return Decimal(int.from_bytes(digits, "big", signed=True)).scaleb(-scale, _EXACT)


def _decimal(digits: bytes, schema: Any) -> Decimal:
    return decimal_of(digits, schema.get("scale", 0))


_LOGICAL: Final[Mapping[str, Any]] = {
    **cast("Mapping[str, Callable[..., object]]", fastavro.read.LOGICAL_READERS),
    "bytes-decimal": _decimal,
    "fixed-decimal": _decimal,
}
"""Functions that convert plain values to times, decimals and so on, by both names of the type."""


class _Readers:
    """The readers of one schema's types.

    Fields:
        has_empty: whether values may have parts that take no byte.
        empty_left: how many such parts the value that is being read may still have.
    """

    def __init__(self, named: Mapping[str, Any]) -> None:
        self.has_empty = False
        self.empty_left = 0
        self._named = named
        self._known: dict[str, Reader] = {}
        """Per name the reader of a record or an enum."""
        self._empty: dict[str, bool] = {}
        """Per record the result of `_is_empty`."""

    def of(self, schema: Any) -> Reader:
        if isinstance(schema, list):
            return self._union(cast("list[Any]", schema))
        if isinstance(schema, str):
            return _SIMPLE.get(schema) or self.of(self._named[schema])
        kind = schema["type"]
        if not isinstance(kind, str):
            return self.of(kind)
        return self.converted(_SIMPLE.get(kind) or self._complex(kind, schema), schema)

    def converted(self, read: Reader, schema: Any) -> Reader:
        """Return a reader that converts plain values to the logical type of a schema."""
        if not isinstance(schema, dict):
            return read
        described = cast("dict[str, Any]", schema)
        convert = _LOGICAL.get(f"{described['type']}-{described.get('logicalType')}")
        if convert is None:
            return read
        return _converted(read, convert, described)

    def _complex(self, kind: str, schema: Any) -> Reader:
        if kind in RECORDS:
            return self._known.get(schema["name"]) or self._record(schema)
        if kind == "enum":
            if schema["name"] not in self._known:
                self._known[schema["name"]] = _enum(schema["symbols"])
            return self._known[schema["name"]]
        if kind == "fixed":
            return _fixed(schema["size"])
        if kind == "map":
            return _map(self.of(schema["values"]))
        if kind != "array":
            return self.of(kind)
        return _array(self._counted(self.of(schema["items"]), [schema["items"]]))

    def _union(self, branches: list[Any]) -> Reader:
        readers = [self.of(branch) for branch in branches]
        names = record_names(branches, self._named)
        if len(names) > 1:
            readers = [
                _with_type(read, names[at]) if at in names else read
                for at, read in enumerate(readers)
            ]
        return _union(readers)

    def _record(self, schema: Any) -> Reader:
        fields: list[tuple[str, Reader]] = []

        def read(data: bytes, at: int) -> tuple[dict[str, Any], int]:
            record: dict[str, Any] = {}
            for name, read_field in fields:
                record[name], at = read_field(data, at)
            return record, at

        # A record may contain others of its type.
        types = [field["type"] for field in schema["fields"]]
        counted = self._known[schema["name"]] = self._counted(read, types)
        fields += [(field["name"], self.of(field["type"])) for field in schema["fields"]]
        return counted

    def _counted(self, read: Reader, parts: list[Any]) -> Reader:
        """Return a reader that refuses too many values without data, as a few bytes announce them.

        ``parts`` are the types of which it reads one value each.
        """
        empty = sum(map(self._is_empty, parts))
        if not empty:
            return read
        self.has_empty = True

        def read_counted(data: bytes, at: int) -> tuple[Any, int]:
            self.empty_left -= empty
            if self.empty_left < 0:
                raise ValueError(
                    "the data expands to too many zero-length values, such as nulls or empty "
                    "records"
                )
            return read(data, at)

        return read_counted

    def _is_empty(self, given: Any) -> bool:
        """Return whether values of a type take no byte."""
        schema: Any = self._named.get(given, given) if isinstance(given, str) else given
        kind: Any = (
            cast("dict[str, Any]", schema).get("type") if isinstance(schema, dict) else schema
        )
        if kind in RECORDS:
            record = cast("dict[str, Any]", schema)
            name: str = record["name"]
            if name not in self._empty:
                self._empty[name] = False  # One that contains itself has no end, and no values.
                self._empty[name] = all(self._is_empty(field["type"]) for field in record["fields"])
            return self._empty[name]
        return kind == "null" or (kind == "fixed" and not schema["size"])


def _converted(read: Reader, convert: Any, schema: Any) -> Reader:
    def read_converted(data: bytes, at: int) -> tuple[Any, int]:
        value, at = read(data, at)
        return convert(value, schema), at

    return read_converted


def _with_type(read: Reader, name: str) -> Reader:
    def read_with_type(data: bytes, at: int) -> tuple[Any, int]:
        record, at = read(data, at)
        record[UNION_TYPE] = name
        return record, at

    return read_with_type


def _union(branches: list[Reader]) -> Reader:
    by_number = dict(enumerate(branches))

    def read(data: bytes, at: int) -> tuple[Any, int]:
        number, at = read_long(data, at)
        return by_number[number](data, at)

    return read


def _enum(symbols: list[str]) -> Reader:
    by_number = dict(enumerate(symbols))

    def read(data: bytes, at: int) -> tuple[str, int]:
        number, at = read_long(data, at)
        return by_number[number], at

    return read


def _fixed(size: int) -> Reader:
    def read(data: bytes, at: int) -> tuple[bytes, int]:
        end = at + size
        if end > len(data):
            raise ValueError("unexpected end of data")
        return data[at:end], end

    return read


def _block(data: bytes, at: int) -> tuple[int, int]:
    """Read how many items a block has; 0 ends them."""
    count, at = read_long(data, at)
    if count < 0:
        _, at = read_long(data, at)
    return abs(count), at


def _array(read_item: Reader) -> Reader:
    def read(data: bytes, at: int) -> tuple[list[Any], int]:
        items: list[Any] = []
        count, at = _block(data, at)
        while count:
            for _ in range(count):
                item, at = read_item(data, at)
                items.append(item)
            count, at = _block(data, at)
        return items, at

    return read


def _map(read_member: Reader) -> Reader:
    def read(data: bytes, at: int) -> tuple[dict[str, Any], int]:
        members: dict[str, Any] = {}
        count, at = _block(data, at)
        while count:
            for _ in range(count):
                name, at = _read_string(data, at)
                members[name], at = read_member(data, at)
            count, at = _block(data, at)
        return members, at

    return read
