"""Converts Python values to the text form of PostgreSQL's types.

This module defines which Python types each column type accepts. It rejects values that
PostgreSQL would silently change, such as a string for a number column or a datetime for a
date column. The server checks overflow, lengths and constraints.

Dates, times and timestamps in other forms than the column's own go through `time_encoding`.

This module must never import psycopg, and does no I/O.
"""

from __future__ import annotations

import math
import re
import struct
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import StrEnum
from functools import partial
from typing import Any, Final, cast

import msgspec

from onceflow.columns.time_reading import TimeKind, TimeReader
from onceflow.errors import SerializationError
from onceflow.serialization.builtin_scalar_conversion import (
    array_to_list,
    is_array_class,
    may_convert_to_builtin_scalar,
    to_builtin_scalar,
)
from onceflow.serialization.models.plain_data_conversion import json_default
from onceflow.sinks.postgresql.time_encoding import create_time_formatter, format_zoned_time_string
from onceflow.sinks.row_conversion import (
    JsonText,
    prepare_for_msgspec,
    to_json_text_rejecting_nan,
)

format_local_timestamp: Final = create_time_formatter(TimeReader("timestamp", TimeKind.LOCAL))
format_date_string: Final = create_time_formatter(TimeReader("date", TimeKind.DATE))
format_time_string: Final = create_time_formatter(TimeReader("time", TimeKind.TIME))


def format_naive_time(value: Any) -> str:
    """Format a ``datetime.time`` for a ``time`` column; reject it if it has a zone."""
    if value.tzinfo is not None:
        raise SerializationError(f"{value} has a time zone, which this column would discard")
    return value.isoformat()


class ColumnTypeCategory(StrEnum):
    """The category of a column's type, which determines how values are written."""

    INTEGER = "integer"
    FLOAT = "float"
    SINGLE = "single float"
    """A 32-bit float (``real``)."""
    NUMERIC = "numeric"
    BOOLEAN = "boolean"
    TEXT = "text"
    BYTES = "bytes"
    TIMESTAMP = "timestamp"
    LOCAL_TIMESTAMP = "local timestamp"
    """A timestamp without a time zone."""
    DATE = "date"
    TIME = "time"
    ZONED_TIME = "zoned time"
    INTERVAL = "interval"
    UUID = "uuid"
    JSON = "json"
    ARRAY = "array"
    VECTOR = "vector"
    """A ``vector`` or ``halfvec`` of the extension pgvector."""
    OTHER = "other"
    """Any other type; its values must be strings in PostgreSQL's input format."""


UNQUOTED_KINDS: Final = frozenset(
    {
        ColumnTypeCategory.INTEGER,
        ColumnTypeCategory.FLOAT,
        ColumnTypeCategory.SINGLE,
        ColumnTypeCategory.NUMERIC,
        ColumnTypeCategory.BOOLEAN,
    }
)
"""The column kinds whose values need no quotes inside an array literal."""

TIME_KINDS: Final = {
    ColumnTypeCategory.TIMESTAMP: TimeKind.INSTANT,
    ColumnTypeCategory.LOCAL_TIMESTAMP: TimeKind.LOCAL,
    ColumnTypeCategory.DATE: TimeKind.DATE,
    ColumnTypeCategory.TIME: TimeKind.TIME,
}

_KINDS: Final = {
    **dict.fromkeys(("int2", "int4", "int8", "oid"), ColumnTypeCategory.INTEGER),
    "float4": ColumnTypeCategory.SINGLE,
    "float8": ColumnTypeCategory.FLOAT,
    "numeric": ColumnTypeCategory.NUMERIC,
    "bool": ColumnTypeCategory.BOOLEAN,
    **dict.fromkeys(("text", "varchar", "bpchar", "name", "citext"), ColumnTypeCategory.TEXT),
    "bytea": ColumnTypeCategory.BYTES,
    "timestamp": ColumnTypeCategory.LOCAL_TIMESTAMP,
    "timestamptz": ColumnTypeCategory.TIMESTAMP,
    "date": ColumnTypeCategory.DATE,
    "time": ColumnTypeCategory.TIME,
    "timetz": ColumnTypeCategory.ZONED_TIME,
    "interval": ColumnTypeCategory.INTERVAL,
    "uuid": ColumnTypeCategory.UUID,
    **dict.fromkeys(("json", "jsonb"), ColumnTypeCategory.JSON),
    **dict.fromkeys(("vector", "halfvec"), ColumnTypeCategory.VECTOR),
}


@dataclass(frozen=True, slots=True)
class PostgreSQLColumn:
    """One column of the sink's table, as read from PostgreSQL's system catalog."""

    name: str
    type_name: str
    """The column's type, with its length or precision: ``character varying(10)``."""
    value_type: str
    """The SQL type to which this column's values are cast in upserts and deletes.

    A column may round the values that it stores. The cast rounds in the same way, so that a
    key matches its stored form. The cast never truncates a value. If the column's type is a
    domain, ``value_type`` is the domain's base type.
    """
    kind: ColumnTypeCategory
    is_required: bool
    """Whether rows must provide the column, because it is NOT NULL without a default."""
    collation: str = ""
    """The SQL name of the column's collation; empty for the database's default."""
    element: ColumnTypeCategory = ColumnTypeCategory.OTHER
    """The type category of the elements, if the column is an array."""
    is_checked: bool = False
    """Whether a CHECK constraint or a generated column may depend on this column."""
    dimensions: int | None = None
    """The number of dimensions of a vector column, if its type declares one."""


ROUNDING_KINDS: Final = frozenset(
    {
        *(
            ColumnTypeCategory.NUMERIC,
            ColumnTypeCategory.TIMESTAMP,
            ColumnTypeCategory.LOCAL_TIMESTAMP,
        ),
        *(ColumnTypeCategory.TIME, ColumnTypeCategory.ZONED_TIME, ColumnTypeCategory.INTERVAL),
    }
)
"""The column kinds that round values to their precision instead of rejecting them."""


def classify_column_type(base_type: str, category: str) -> ColumnTypeCategory:
    """Return the category of a PostgreSQL type.

    Args:
        base_type: the type's ``pg_type.typname``. For a domain, pass the name of its base type.
        category: the type's ``pg_type.typcategory``. ``A`` means an array.
    """
    if category == "A":
        return ColumnTypeCategory.ARRAY
    return _KINDS.get(base_type, ColumnTypeCategory.OTHER)


def parse_dimensions(type_name: str) -> int | None:
    """Return the number of dimensions of a type such as ``vector(384)``; None for other types."""
    found = re.search(r"\b(?:vector|halfvec)\((\d+)\)$", type_name)
    return int(found[1]) if found else None


_DOUBLE_MAX: Final = 2**53
_SINGLE_MAX: Final = 2**24
"""The magnitude up to which a 32-bit float represents every integer exactly.

``_DOUBLE_MAX`` is the corresponding limit for a 64-bit float.
"""

_DOUBLE: Final = struct.Struct("<d")
_SINGLE: Final = struct.Struct("<f")


def _format_bytes(value: Any) -> str:
    return f"\\x{value.hex()}"


def _format_interval(value: Any) -> str:
    span = cast("timedelta", value)
    return f"{span.days} days {span.seconds} seconds {span.microseconds} microseconds"


def _format_json(value: Any) -> str:
    value = prepare_for_msgspec(value)
    return to_json_text_rejecting_nan(value, _JSON(value))


_JSON: Final = msgspec.json.Encoder(enc_hook=json_default).encode


def _format_iso_8601(value: Any) -> str:
    return value.isoformat()


def _format_as_utc(value: Any) -> str:
    instant = cast("datetime", value)
    return str(instant if instant.tzinfo is None else instant.astimezone(UTC))


def _format_int_as_float64(value: Any) -> str:
    return (
        str(value) if -_DOUBLE_MAX <= value <= _DOUBLE_MAX else _format_int_if_exact(value, _DOUBLE)
    )


def _format_int_as_float32(value: Any) -> str:
    return (
        str(value) if -_SINGLE_MAX <= value <= _SINGLE_MAX else _format_int_if_exact(value, _SINGLE)
    )


def _format_int_if_exact(number: int, form: struct.Struct) -> str:
    try:
        if form.unpack(form.pack(float(number)))[0] == number:
            return str(number)
    except OverflowError:
        pass
    raise SerializationError(
        f"{number} cannot be stored exactly in a floating-point column. Use a numeric or bigint "
        "column"
    )


_KINDS_OF_LISTS: Final = frozenset({ColumnTypeCategory.JSON, ColumnTypeCategory.VECTOR})
"""The element kinds for which a list is one element of an array, not a further dimension."""


def format_vector(value: Any, column: PostgreSQLColumn | None = None) -> str:
    """Format a list or an array of finite numbers in pgvector's text form."""
    subject = f"the vector for column {column.name!r}" if column else "a vector"
    numbers: list[Any] = list(array_to_list(value))
    if set(map(type, numbers)) != {float} or not math.isfinite(sum(numbers)):
        numbers = list(map(to_builtin_scalar, numbers))
        for index, each in enumerate(numbers):
            is_number = type(each) in {float, int, Decimal}
            if not is_number or not math.isfinite(each):
                found = each if is_number else f"a {type(each).__name__} value"
                raise SerializationError(
                    f"{subject} has {found} at index {index}. pgvector stores only a flat list of "
                    "finite numbers"
                )
    if column and column.dimensions not in {None, len(numbers)}:
        raise SerializationError(
            f"{subject} has {len(numbers)} dimensions instead of {column.dimensions}"
        )
    return "[" + ",".join(map(str, numbers)) + "]"


def format_array(
    value: Any,
    element: ColumnTypeCategory = ColumnTypeCategory.OTHER,
    format_element: Callable[[Any], str] | None = None,
) -> str:
    """Format a list as a PostgreSQL array literal.

    Nested lists become a multidimensional array, except in an array of JSON values or vectors.
    """
    value = array_to_list(value)
    if not isinstance(value, list | tuple):
        raise SerializationError(f"array columns do not accept this {type(value).__name__} value")
    parts: list[str] = []
    for each in cast("list[Any]", value):
        if each is None:
            parts.append("NULL")
        elif isinstance(each, list | tuple) and element not in _KINDS_OF_LISTS:
            parts.append(format_array(each, element, format_element))
        elif format_element is not None:
            parts.append(quote_array_element(format_element(each)))
        else:
            parts.append(quote_array_element(format_column_value(element, each)))
    return "{" + ",".join(parts) + "}"


def format_column_value(kind: ColumnTypeCategory, value: Any) -> str:
    """Format a value for a column of this kind; raise if the column does not accept its type."""
    python = cast("type[object]", type(value))
    convert = str if can_format_with_str(kind, python) else find_text_converter(kind, python)
    if convert is None:
        raise SerializationError(f"{kind} columns do not accept {python.__name__} values")
    return convert(value)


def quote_array_element(text: str) -> str:
    """Quote a string as an element of an array literal."""
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


_STR_FORMATTED_TYPES: Final[dict[ColumnTypeCategory, set[type]]] = {
    ColumnTypeCategory.INTEGER: {int},
    ColumnTypeCategory.FLOAT: {float},
    ColumnTypeCategory.SINGLE: {float},
    ColumnTypeCategory.NUMERIC: {Decimal, int, float},
    ColumnTypeCategory.BOOLEAN: {bool},
    ColumnTypeCategory.TEXT: {str},
    ColumnTypeCategory.TIMESTAMP: {datetime, str},
    ColumnTypeCategory.DATE: {date},
    ColumnTypeCategory.ZONED_TIME: {time},
    ColumnTypeCategory.INTERVAL: {str},
    ColumnTypeCategory.UUID: {uuid.UUID, str},
    ColumnTypeCategory.VECTOR: {str},
    ColumnTypeCategory.OTHER: {str},
}
"""Maps each column kind to the Python types that can be written with ``str()``.

For these types, PostgreSQL parses the result of ``str()`` back to the same value.
"""

_CONVERTERS: Final[dict[ColumnTypeCategory, tuple[tuple[type, Callable[[Any], str]], ...]]] = {
    ColumnTypeCategory.FLOAT: ((int, _format_int_as_float64),),
    ColumnTypeCategory.SINGLE: ((int, _format_int_as_float32),),
    ColumnTypeCategory.NUMERIC: ((Decimal, str),),
    ColumnTypeCategory.BYTES: ((bytes, _format_bytes),),
    ColumnTypeCategory.TIMESTAMP: ((datetime, _format_iso_8601),),
    ColumnTypeCategory.LOCAL_TIMESTAMP: ((datetime, _format_as_utc), (str, format_local_timestamp)),
    ColumnTypeCategory.DATE: ((str, format_date_string),),
    ColumnTypeCategory.TIME: ((time, format_naive_time), (str, format_time_string)),
    ColumnTypeCategory.ZONED_TIME: ((time, _format_iso_8601), (str, format_zoned_time_string)),
    ColumnTypeCategory.INTERVAL: ((timedelta, _format_interval),),
    ColumnTypeCategory.JSON: ((JsonText, lambda each: each.text), (object, _format_json)),
    ColumnTypeCategory.ARRAY: ((list, format_array), (tuple, format_array)),
    ColumnTypeCategory.VECTOR: ((list, format_vector), (tuple, format_vector)),
}
"""Maps each column kind to converters for the types that ``str()`` cannot format.

A converter also applies to subclasses of its type. The first converter that matches is used.
"""


def can_format_with_str(kind: ColumnTypeCategory, python: type) -> bool:
    """Return whether ``str(value)`` gives valid text for a column of this kind.

    ``python`` is the value's type. A subclass of a supported type does not count as supported.
    """
    return python in _STR_FORMATTED_TYPES.get(kind, ())


def find_text_converter(kind: ColumnTypeCategory, python: type) -> Callable[[Any], str] | None:
    """Return the function that formats values of the type ``python`` as PostgreSQL text.

    Return None if a column of the category ``kind`` does not accept that type.
    """
    if kind in {ColumnTypeCategory.ARRAY, ColumnTypeCategory.VECTOR} and is_array_class(python):
        python = list
    if may_convert_to_builtin_scalar(python):
        return partial(_format_as_builtin_scalar, kind)
    if python is bool and kind is not ColumnTypeCategory.JSON:
        return None
    for accepted, convert in _CONVERTERS.get(kind, ()):
        if issubclass(python, accepted):
            return convert
    return None


def _format_as_builtin_scalar(kind: ColumnTypeCategory, value: Any) -> str:
    plain = to_builtin_scalar(value)
    if plain is value:
        raise SerializationError(f"{kind} columns do not accept {type(value).__name__} values")
    return format_column_value(kind, plain)
