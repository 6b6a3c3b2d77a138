"""Converts values that were encoded for a column whose type has been altered since.

An encoded value is PostgreSQL text, and its row records the category of the type that the text was
written for. Length and precision never affect the text. If the category has changed, the value is
read back and formatted for the new type. If the new type does not accept such values, the server
receives the text, and treats it like a literal in an INSERT statement.

This module must never import psycopg, and does no I/O.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, Final

from onceflow.errors import SerializationError
from onceflow.sinks.postgresql.type_encoding import (
    ColumnTypeCategory,
    PostgreSQLColumn,
    format_array,
    format_column_value,
)

_CODES: Final = {
    ColumnTypeCategory.INTEGER: "i",
    ColumnTypeCategory.FLOAT: "f",
    ColumnTypeCategory.SINGLE: "r",
    ColumnTypeCategory.NUMERIC: "n",
    ColumnTypeCategory.BOOLEAN: "b",
    ColumnTypeCategory.TEXT: "s",
    ColumnTypeCategory.BYTES: "y",
    ColumnTypeCategory.TIMESTAMP: "z",
    ColumnTypeCategory.LOCAL_TIMESTAMP: "l",
    ColumnTypeCategory.DATE: "d",
    ColumnTypeCategory.TIME: "t",
    ColumnTypeCategory.ZONED_TIME: "w",
    ColumnTypeCategory.INTERVAL: "v",
    ColumnTypeCategory.UUID: "u",
    ColumnTypeCategory.JSON: "j",
    ColumnTypeCategory.VECTOR: "o",  # Every release reads a vector as the text of another type.
    ColumnTypeCategory.OTHER: "o",
}
"""The letter of each type category. Outbox messages store these letters, so they never change."""

_KINDS: Final = {code: kind for kind, code in _CODES.items()}

_ARRAY_TOKEN: Final = re.compile(r'"((?:[^"\\]|\\.)*)"|NULL|[{}]', re.DOTALL)
_ESCAPE: Final = re.compile(r"\\(.)", re.DOTALL)


def get_type_code(column: PostgreSQLColumn) -> str:
    """Return the letter of a column's type category; for an array, its elements' capital letter."""
    is_array = column.kind is ColumnTypeCategory.ARRAY
    return _CODES[column.element].upper() if is_array else _CODES[column.kind]


def retype_text(text: str, code: str, column: PostgreSQLColumn) -> str:
    """Return the text for ``column`` of a value that was encoded for the type category ``code``."""
    if code == get_type_code(column):
        return text
    kind = _KINDS.get(code.lower(), ColumnTypeCategory.OTHER)
    if code.isupper():
        if column.kind is ColumnTypeCategory.ARRAY:
            return format_array(
                _parse_array(text, lambda each: _retype(each, kind, column.element))
            )
        return _format_or_keep(
            _parse_array(text, lambda each: _parse(each, kind)), column.kind, text
        )
    if column.kind is ColumnTypeCategory.ARRAY and kind is ColumnTypeCategory.JSON:
        value = _parse(text, kind)
        return format_array(value, column.element) if isinstance(value, list) else text
    return _retype(text, kind, column.kind)


def _retype(text: str, old: ColumnTypeCategory, new: ColumnTypeCategory) -> str:
    value = _parse(text, old)
    is_document = old is ColumnTypeCategory.TEXT and text.lstrip().startswith(("{", "["))
    if is_document and new is ColumnTypeCategory.JSON and _parse(text, new) is not text:
        # The application serialized this document itself, for the text column.
        return text
    if isinstance(value, bool):
        text = text.lower()
    elif isinstance(value, datetime):
        text = str(value)
    elif isinstance(value, float | Decimal) and new is ColumnTypeCategory.INTEGER:
        with suppress(ArithmeticError, ValueError):
            value = int(value) if value % 1 == 0 else value
    return _format_or_keep(value, new, text)


def _format_or_keep(value: object, kind: ColumnTypeCategory, text: str) -> str:
    try:
        return format_column_value(kind, value)
    except SerializationError:
        return text


def _parse(text: str, kind: ColumnTypeCategory) -> Any:
    """Return the Python value of a text, or the text itself if the agent yielded a string."""
    try:
        return _PARSERS.get(kind, str)(text)
    except ArithmeticError, ValueError:
        return text


def _parse_timestamp(text: str) -> datetime:
    instant = datetime.fromisoformat(text)
    return instant if instant.tzinfo is None else instant.astimezone(UTC)


def _parse_array(text: str, parse_element: Callable[[str], object]) -> list[Any]:
    """Parse the result of `format_array`, in which every element is quoted or NULL."""
    open_lists: list[list[Any]] = [[]]
    for token in _ARRAY_TOKEN.finditer(text):
        if token[0] == "{":
            open_lists.append([])
        elif token[0] == "}":
            closed = open_lists.pop()
            open_lists[-1].append(closed)
        else:
            is_null = token[0] == "NULL"
            open_lists[-1].append(None if is_null else parse_element(_ESCAPE.sub(r"\1", token[1])))
    return open_lists[0][0]


_PARSERS: Final[dict[ColumnTypeCategory, Callable[[str], object]]] = {
    ColumnTypeCategory.INTEGER: int,
    ColumnTypeCategory.FLOAT: float,
    ColumnTypeCategory.SINGLE: float,
    ColumnTypeCategory.NUMERIC: lambda text: (
        int(text) if text.lstrip("-").isdigit() else Decimal(text)
    ),
    ColumnTypeCategory.BOOLEAN: lambda text: text.lower() == "true",
    ColumnTypeCategory.BYTES: lambda text: bytes.fromhex(text[2:]),
    ColumnTypeCategory.TIMESTAMP: _parse_timestamp,
    ColumnTypeCategory.LOCAL_TIMESTAMP: _parse_timestamp,
    ColumnTypeCategory.JSON: json.loads,
}
