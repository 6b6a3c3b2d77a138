"""Rows of a MySQL sink: literals when they are yielded, statements when they are written.

Decided here: which Python types a column takes. Even in strict mode MySQL silently rounds values
that do not fit a column exactly (1.5 into an integer, 0.125 into two decimals, microseconds into
seconds), so such values are refused here. What MySQL does check (ranges, lengths, characters,
constraints) is left to it.

Also decided here: which statements give, in order, the result of row after row. Consecutive rows
with the same columns go into one INSERT, which takes them one after the other; with a key it
replaces (ON DUPLICATE KEY UPDATE), so that the last row of a key wins. Consecutive deletions go
into one DELETE. Nothing is reordered, because what counts as the same key is up to the column's
collation.

Must never import a driver of a database, and does no I/O.
"""

from __future__ import annotations

import math
import re
import struct
import sys
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from itertools import groupby
from typing import Any, Final, TypeAlias, cast

import orjson

from onceflow.columns.external_form import json_part
from onceflow.columns.scalar_conversion import plain_scalar
from onceflow.errors import SerializationError
from onceflow.limits import MYSQL_DELETIONS_MAX, MYSQL_STATEMENT_BYTES_MAX
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.rows import Delete, Row, TableRows, exact_json, is_document, items_of

_TEXT_ESCAPES: Final = str.maketrans({"\0": "\\0", "'": "\\'", "\\": "\\\\", "\x1a": "\\Z"})
"""Characters with a meaning in a quoted literal, where our ``sql_mode`` lets backslashes escape."""

_SINGLE: Final = struct.Struct("<f")

_PLACE: Final = re.compile(r"\s*[+-]?\d+\s*")
"""Texts that the server takes for the place of a member in the list of an ENUM or SET."""


@dataclass(frozen=True, slots=True)
class Column:
    """A column that rows may have."""

    name: str
    type_name: str
    write: Writer
    decimals: int
    """Digits after the point, of a decimal or of a second."""
    is_required: bool
    """Whether a row without it is refused: NOT NULL without a default."""
    padded_to: int = 0
    """Bytes of each value of a BINARY column: the server fills shorter ones when it stores them,
    and not when it compares them with a key."""


Writer: TypeAlias = Callable[[Column, Any], str | None]
"""Returns a value as SQL text, or None if the column does not take it exactly."""


def literal(column: Column, value: object) -> str:
    """Give a value as SQL text."""
    if value is None:
        return "NULL"
    value = plain_scalar(value)
    text = column.write(column, value)
    if text is None:
        raise SerializationError(
            f"column {column.name!r} has type {column.type_name} and does not accept the "
            f"{type(value).__name__} {str(value)[:40]!r}. Convert the value before you yield it."
        )
    return text


def quoted(text: str) -> str:
    return f"'{text.translate(_TEXT_ESCAPES)}'"


def _integer(_: Column, value: object) -> str | None:
    return str(int(value)) if isinstance(value, int) else None


def _year(column: Column, value: object) -> str | None:
    # The server takes 24 for 2024.
    return None if value in range(1, 100) else _integer(column, value)


def _float(column: Column, value: object) -> str | None:
    if isinstance(value, float):
        # DOUBLE(8,2) rounds as DECIMAL(8,2) does.
        is_cut = "(" in column.type_name and _decimal(column, value) is None
        return repr(value) if math.isfinite(value) and not is_cut else None
    # A double would change an integer that it cannot hold exactly.
    if not isinstance(value, int) or abs(value) > sys.float_info.max:
        return None
    return str(int(value)) if int(float(value)) == value else None


def _single(column: Column, value: object) -> str | None:
    text = _float(column, value)
    if text is None:
        return None
    try:
        [held] = _SINGLE.unpack(_SINGLE.pack(cast("float", value)))
    except OverflowError:
        return text  # the server refuses it
    # Written as the column holds it: the server finds no key by 0.1, which is another double.
    return repr(held) if isinstance(value, float) or held == value else None


def _decimal(column: Column, value: object) -> str | None:
    if isinstance(value, int):
        return str(int(value))
    if isinstance(value, float):
        value = Decimal(repr(value))
    if not isinstance(value, Decimal) or not value.is_finite():
        return None
    text = f"{value:f}"
    return text if len(text.partition(".")[2].rstrip("0")) <= column.decimals else None


def _text(_: Column, value: object) -> str | None:
    if isinstance(value, uuid.UUID):
        return quoted(str(value))
    return quoted(value) if isinstance(value, str) else None


def _choice(column: Column, value: object) -> str | None:
    is_place = isinstance(value, str) and _PLACE.fullmatch(value) is not None
    if is_place and f"'{value}'" not in column.type_name:
        return None
    return _text(column, value)


def _bytes(column: Column, value: object) -> str | None:
    if isinstance(value, uuid.UUID):
        value = value.bytes
    if not isinstance(value, bytes):
        return None
    padded = value.ljust(column.padded_to, b"\0")
    return f"X'{padded.hex()}'"


def _json(column: Column, value: object) -> str | None:
    if isinstance(value, str):
        return quoted(value)
    if not is_document(value):
        return None
    try:
        text = orjson.dumps(value, json_part, orjson.OPT_PASSTHROUGH_DATACLASS)
        return quoted(exact_json(value, text))
    except TypeError:
        return None
    except SerializationError as error:
        raise SerializationError(f"column {column.name!r}: {error}") from error


def _datetime(column: Column, value: object) -> str | None:
    if not isinstance(value, datetime):
        return None
    if value.tzinfo is not None:
        try:
            value = value.astimezone(UTC).replace(tzinfo=None)
        except OverflowError:
            return None
    return _seconds(column, value.isoformat(" "), value.microsecond)


def _date(_: Column, value: object) -> str | None:
    is_date = isinstance(value, date) and not isinstance(value, datetime)
    return f"'{value}'" if is_date else None


def _time(column: Column, value: object) -> str | None:
    if isinstance(value, timedelta):
        seconds = abs(value) // timedelta(seconds=1)
        microsecond = (abs(value) % timedelta(seconds=1)).microseconds
        sign = "-" if value < timedelta() else ""
        text = f"{sign}{seconds // 3600:02d}:{seconds // 60 % 60:02d}:{seconds % 60:02d}"
        if microsecond:
            text += f".{microsecond:06d}"
        return _seconds(column, text, microsecond)
    if isinstance(value, time) and value.tzinfo is None:
        return _seconds(column, value.isoformat(), value.microsecond)
    return None


def _seconds(column: Column, text: str, microsecond: int) -> str | None:
    return None if microsecond % 10 ** (6 - column.decimals) else f"'{text}'"


_WRITERS: Final[dict[str, Writer]] = {
    **dict.fromkeys(("tinyint", "smallint", "mediumint", "int", "bigint", "bit"), _integer),
    "year": _year,
    "float": _single,
    "double": _float,
    "decimal": _decimal,
    **dict.fromkeys(("char", "varchar", "tinytext", "text", "mediumtext", "uuid"), _text),
    **dict.fromkeys(("enum", "set"), _choice),
    **dict.fromkeys(("binary", "varbinary", "tinyblob", "blob", "mediumblob", "longblob"), _bytes),
    # MariaDB's JSON is a longtext.
    **dict.fromkeys(("json", "longtext"), _json),
    **dict.fromkeys(("datetime", "timestamp"), _datetime),
    "date": _date,
    "time": _time,
}


def writer_of(data_type: str) -> Writer | None:
    """Give the function for a type of ``information_schema``; None if sinks do not write it."""
    return _WRITERS.get(data_type.lower())


@dataclass(frozen=True, slots=True)
class Shape:
    """What rows have in common if one statement can write them."""

    columns: tuple[str, ...]


DELETION = Shape(())
"""Its text is the condition that finds the row."""

Literals: TypeAlias = tuple[Shape, str]
"""A shape, and the row as SQL: ``(value, value)``, or ``key = value`` of a deletion."""


def identifier(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"


def qualified(table: str) -> str:
    """``database.table`` or ``table`` in an SQL statement; a name with a dot has a database."""
    return ".".join(identifier(part) for part in table.split(".", 1))


class RowWriter:
    """Encodes rows of one table, and gives the statements that write them."""

    def __init__(
        self, table: str, columns: Sequence[Column], key: Sequence[str], row_bytes_max: int
    ) -> None:
        self._rows = TableRows(
            table,
            [column.name for column in columns],
            [column.name for column in columns if column.is_required],
            key,
        )
        self._columns = {column.name: column for column in columns}
        self._row_bytes_max = row_bytes_max
        self._shapes: dict[tuple[str, ...], Shape] = {}

    def encode(self, value: object) -> EncodedRows:
        """Turn what an agent yielded into literals."""
        payload = [
            self._deletion(item) if isinstance(item, Delete) else self._row(item)
            for item in items_of(value)
        ]
        size_bytes = 0
        for _, text in payload:
            try:
                length = len(text.encode())
            except UnicodeEncodeError as error:
                raise SerializationError(
                    f"a row for table {self._rows.table} contains a string that is not valid "
                    f"Unicode: {error}"
                ) from error
            if length > self._row_bytes_max:
                raise SerializationError(
                    f"a row for table {self._rows.table} is {length} bytes long, but the server's "
                    f"max_allowed_packet allows only {self._row_bytes_max}. Increase "
                    "max_allowed_packet, or yield smaller rows."
                )
            size_bytes += length
        return EncodedRows(len(payload), size_bytes, payload)

    def _row(self, row: Row) -> Literals:
        names = tuple(row)
        shape = self._shapes.get(names)
        if shape is None:
            self._rows.check_names(names)
            shape = self._shapes[names] = Shape(names)
        self._rows.check_values(row)
        values = [literal(self._columns[name], value) for name, value in row.items()]
        return shape, f"({','.join(values)})"

    def _deletion(self, delete: Delete) -> Literals:
        # Not as (a, b) IN ((1, 2)): MariaDB then reads and locks the whole table for a single key,
        # and finds no text that the column keeps in another character set than the session's.
        texts = [
            f"{identifier(name)} = {literal(self._columns[name], value)}"
            for name, value in zip(self._rows.key, self._rows.key_of(delete), strict=True)
        ]
        return DELETION, " AND ".join(texts)

    def statements(self, yields: Sequence[EncodedRows]) -> Iterator[str]:
        """Give the statements that write rows, in the order in which they must run."""
        rows = (row for encoded in yields for row in encoded.payload)
        for shape, members in groupby(rows, lambda row: row[0]):
            write = self._delete if shape == DELETION else partial(self._insert, shape)
            texts: list[str] = []
            size_bytes = 0
            for _, text in members:
                # A character takes up to four bytes; rows are cut well below the packet.
                if (texts and size_bytes + len(text) > MYSQL_STATEMENT_BYTES_MAX) or (
                    shape == DELETION and len(texts) == MYSQL_DELETIONS_MAX
                ):
                    yield write(texts)
                    texts, size_bytes = [], 0
                texts.append(text)
                size_bytes += len(text)
            yield write(texts)

    def _insert(self, shape: Shape, texts: Sequence[str]) -> str:
        names = ", ".join(map(identifier, shape.columns))
        statement = f"INSERT INTO {qualified(self._rows.table)} ({names}) VALUES {','.join(texts)}"
        key = self._rows.key
        if not key:
            return statement
        changed = [name for name in shape.columns if name not in key] or [key[0]]
        updates = [f"{identifier(name)} = VALUES({identifier(name)})" for name in changed]
        return f"{statement} ON DUPLICATE KEY UPDATE {', '.join(updates)}"

    def _delete(self, texts: Sequence[str]) -> str:
        return f"DELETE FROM {qualified(self._rows.table)} WHERE {' OR '.join(texts)}"
