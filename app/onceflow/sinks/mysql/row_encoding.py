"""Converts the rows of a MySQL sink to SQL literals and statements.

A row is converted to SQL literals when an agent yields it. The statements are built later,
when the rows are written.

This module defines which Python types a column accepts. MySQL silently rounds some values,
even in strict mode: 1.5 in an integer column, 0.125 in a column with two decimals, or
microseconds in a column of whole seconds. This module rejects such values. MySQL itself
checks ranges, lengths, characters and constraints.

The statements have the same result as writing the rows one by one. Consecutive rows with the
same columns go into one INSERT, which applies them in order. If the sink has a key, the
INSERT is an upsert (ON DUPLICATE KEY UPDATE), so the last row of each key wins. Consecutive
deletions go into one DELETE.

Rows are never reordered, because this module cannot determine which rows have the same key. That
depends on the column's collation: for example, ``"a"`` may equal ``"A"``.

This module must never import a database driver, and does no I/O.
"""

from __future__ import annotations

import math
import re
import struct
import sys
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from itertools import groupby
from typing import Any, Final, cast

import orjson

from onceflow.columns.arrow_times import drop_table_nanoseconds
from onceflow.columns.time_reading import NO_TIME_OPTIONS, TimeKind, TimeOptions, TimeReader
from onceflow.errors import SerializationError
from onceflow.limits import MYSQL_DELETIONS_MAX, MYSQL_STATEMENT_BYTES_MAX
from onceflow.serialization.builtin_scalar_conversion import to_builtin_scalar
from onceflow.serialization.models.plain_data_conversion import json_default
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.row_conversion import (
    Delete,
    JsonText,
    OptionalFields,
    Row,
    RowsWithOptionalFields,
    RowValidator,
    Unchanged,
    has_unchanged,
    needs_json_storage,
    to_json_text_rejecting_nan,
)
from onceflow.sinks.sql_table import (
    UncheckedRows,
    attach_optional_fields,
    refit_optional_fields,
    set_aside_optional_fields,
)

_TEXT_ESCAPES: Final = str.maketrans({"\0": "\\0", "'": "\\'", "\\": "\\\\", "\x1a": "\\Z"})
"""The ``str.translate`` table that escapes special characters in MySQL string literals.

The table uses backslash escapes, which the sink's ``sql_mode`` allows.
"""

_FLOAT32: Final = struct.Struct("<f")

_ENUM_INDEX: Final = re.compile(r"\s*[+-]?\d+\s*")
"""Matches strings that MySQL would interpret as the index of an ENUM or SET member."""


@dataclass(frozen=True, slots=True)
class MySQLColumn:
    """A writable column of the sink's table."""

    name: str
    type_name: str
    write: LiteralFormatter
    decimals: int
    """The number of fractional digits of a decimal or time column."""
    is_required: bool
    """Whether rows must provide the column, because it is NOT NULL without a default."""
    padded_to: int = 0
    """The fixed length of a BINARY column in bytes, or 0 for other column types.

    The sink pads values itself, because the server does not pad them when it compares keys.
    """


type LiteralFormatter = Callable[[MySQLColumn, Any], str | None]
"""A function that formats a value as an SQL literal for a column.

It returns None if the column cannot hold the value exactly.
"""


def format_literal(column: MySQLColumn, value: object) -> str:
    """Format a value as an SQL literal for a column.

    Raise `SerializationError` if the column cannot hold the value exactly. A FLOAT column is an
    exception: it rounds floats to 32 bits.
    """
    if value is None:
        return "NULL"
    value = to_builtin_scalar(value)
    if type(value) is int and value.bit_length() > sys.float_info.max_exp:
        raise SerializationError(f"the integer for column {column.name!r} is too large.")
    text = column.write(column, value)
    if text is None:
        raise SerializationError(
            f"column {column.name!r} has type {column.type_name} and does not accept the "
            f"{type(value).__name__} {str(value)[:40]!r}. Convert the value before you yield it."
        )
    return text


def quote_string(text: str) -> str:
    return f"'{text.translate(_TEXT_ESCAPES)}'"


def _format_integer(_: MySQLColumn, value: object) -> str | None:
    return str(int(value)) if isinstance(value, int) else None


def _format_year(column: MySQLColumn, value: object) -> str | None:
    # The server would read 24 as 2024.
    return None if value in range(1, 100) else _format_integer(column, value)


def _format_double(column: MySQLColumn, value: object) -> str | None:
    if isinstance(value, float):
        # DOUBLE(8,2) rounds as DECIMAL(8,2) does.
        is_rounded = "(" in column.type_name and _format_decimal(column, value) is None
        return repr(value) if math.isfinite(value) and not is_rounded else None
    # A double would change an integer that it cannot hold exactly.
    if not isinstance(value, int) or abs(value) > sys.float_info.max:
        return None
    return str(int(value)) if int(float(value)) == value else None


def _format_float32(column: MySQLColumn, value: object) -> str | None:
    text = _format_double(column, value)
    if text is None:
        return None
    try:
        [stored] = _FLOAT32.unpack(_FLOAT32.pack(cast("float", value)))
    except OverflowError:
        return text  # the server rejects it
    # Write the stored 32-bit value: a key lookup by the double 0.1 would not match it.
    return repr(stored) if isinstance(value, float) or stored == value else None


def _format_decimal(column: MySQLColumn, value: object) -> str | None:
    if isinstance(value, int):
        return str(int(value))
    if isinstance(value, float):
        value = Decimal(repr(value))
    if not isinstance(value, Decimal) or not value.is_finite():
        return None
    text = f"{value:f}"
    return text if len(text.partition(".")[2].rstrip("0")) <= column.decimals else None


def _format_text(_: MySQLColumn, value: object) -> str | None:
    if isinstance(value, uuid.UUID):
        return quote_string(str(value))
    return quote_string(value) if isinstance(value, str) else None


def _format_enum_literal(column: MySQLColumn, value: object) -> str | None:
    is_index = isinstance(value, str) and _ENUM_INDEX.fullmatch(value) is not None
    if is_index and f"'{value}'" not in column.type_name:
        return None
    return _format_text(column, value)


def _format_bytes(column: MySQLColumn, value: object) -> str | None:
    if isinstance(value, uuid.UUID):
        value = value.bytes
    if not isinstance(value, bytes):
        return None
    padded = value.ljust(column.padded_to, b"\0")
    return f"X'{padded.hex()}'"


def _format_json(column: MySQLColumn, value: object) -> str | None:
    text = _to_json_text(column, value)
    return None if text is None else quote_string(text)


def _to_json_text(column: MySQLColumn, value: object) -> str | None:
    if isinstance(value, str | JsonText):
        return value if isinstance(value, str) else value.text
    if not needs_json_storage(value):
        return None
    try:
        text = orjson.dumps(value, json_default, orjson.OPT_PASSTHROUGH_DATACLASS)
        return to_json_text_rejecting_nan(value, text)
    except TypeError:
        return None
    except SerializationError as error:
        raise SerializationError(f"column {column.name!r}: {error}") from error


def _format_datetime(column: MySQLColumn, value: object) -> str | None:
    if not isinstance(value, datetime):
        return None
    if value.tzinfo is not None:
        try:
            value = value.astimezone(UTC).replace(tzinfo=None)
        except OverflowError:
            return None
    return _quote_time_if_precision_fits(column, value.isoformat(" "), value.microsecond)


def _format_date(_: MySQLColumn, value: object) -> str | None:
    is_date = isinstance(value, date) and not isinstance(value, datetime)
    return f"'{value}'" if is_date else None


def _format_time(column: MySQLColumn, value: object) -> str | None:
    if isinstance(value, timedelta):
        seconds = abs(value) // timedelta(seconds=1)
        microsecond = (abs(value) % timedelta(seconds=1)).microseconds
        sign = "-" if value < timedelta() else ""
        text = f"{sign}{seconds // 3600:02d}:{seconds // 60 % 60:02d}:{seconds % 60:02d}"
        if microsecond:
            text += f".{microsecond:06d}"
        return _quote_time_if_precision_fits(column, text, microsecond)
    if isinstance(value, time) and value.tzinfo is None:
        return _quote_time_if_precision_fits(column, value.isoformat(), value.microsecond)
    return None


def _quote_time_if_precision_fits(column: MySQLColumn, text: str, microsecond: int) -> str | None:
    return None if microsecond % 10 ** (6 - column.decimals) else f"'{text}'"


def _read_and_format_time(
    reader: TimeReader, write: LiteralFormatter, column: MySQLColumn, value: object
) -> str | None:
    if isinstance(value, timedelta):
        return write(column, value)
    try:
        text = (reader.can_skip(value) and write(column, value)) or write(
            column, reader.read(value)
        )
    except ValueError as error:
        problem = str(error)
    else:
        if text is not None:
            return text
        problem = "its fraction of a second would be lost; give the column 6 fractional digits"
    raise SerializationError(
        f"column {column.name!r} has type {column.type_name} and does not accept the "
        f"{type(value).__name__} {str(value)[:40]!r}: {problem}"
    )


_TIME_KINDS: Final = {
    "timestamp": TimeKind.INSTANT,
    "datetime": TimeKind.LOCAL,
    "date": TimeKind.DATE,
    "time": TimeKind.TIME,
}

_FORMATTERS: Final[dict[str, LiteralFormatter]] = {
    **dict.fromkeys(("tinyint", "smallint", "mediumint", "int", "bigint", "bit"), _format_integer),
    "year": _format_year,
    "float": _format_float32,
    "double": _format_double,
    "decimal": _format_decimal,
    **dict.fromkeys(("char", "varchar", "tinytext", "text", "mediumtext", "uuid"), _format_text),
    **dict.fromkeys(("enum", "set"), _format_enum_literal),
    **dict.fromkeys(
        ("binary", "varbinary", "tinyblob", "blob", "mediumblob", "longblob"), _format_bytes
    ),
    # MariaDB's JSON is a longtext.
    **dict.fromkeys(("json", "longtext"), _format_json),
    **dict.fromkeys(("datetime", "timestamp"), _format_datetime),
    "date": _format_date,
    "time": _format_time,
}


def get_literal_formatter(data_type: str) -> LiteralFormatter | None:
    """Return the function that formats values for a column type.

    The type is named as in ``information_schema``. Return None if the type is not supported.
    """
    return _FORMATTERS.get(data_type.lower())


@dataclass(frozen=True, slots=True)
class StatementColumns:
    """The names of the columns that a row has values for.

    Consecutive rows with the same columns are written by one statement.
    """

    columns: tuple[str, ...]
    encoder: MySQLRowEncoder | None = field(default=None, compare=False)
    """The encoder that made the row's literals, for the columns that the table had then."""
    unchanged: tuple[str, ...] = ()
    """The `Unchanged` columns. A row with any may only update a stored row."""


DELETION = StatementColumns(())
"""An empty tuple of column names, which marks an encoded row as a deletion."""

type EncodedRow = tuple[StatementColumns, str, tuple[Any, ...]]
"""A row that is ready to be written: its columns, its SQL text, and its immutable values.

The text is ``(value, value)`` for an insert, and ``key = value`` for a deletion. The values are
encoded again if the table is altered before the write.
"""

_IMMUTABLE_TYPES: Final = frozenset(
    {type(None), bool, int, float, str, bytes, Decimal, datetime, date, time, timedelta, uuid.UUID}
)


def _freeze(column: MySQLColumn, value: object) -> object:
    """Return an immutable value that has the same literal as ``value``."""
    value = to_builtin_scalar(value)
    text = _to_json_text(column, value) if column.write is _format_json else None
    return value if text is None else text


def quote_identifier(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"


def quote_table_name(table: str) -> str:
    """Quote ``database.table`` or ``table`` for an SQL statement."""
    return ".".join(quote_identifier(part) for part in table.split(".", 1))


class MySQLRowEncoder:
    """Encodes the rows of one table, and builds the statements that write them."""

    def __init__(
        self,
        table: str,
        columns: Sequence[MySQLColumn],
        key: Sequence[str],
        row_bytes_max: int,
        times: TimeOptions = NO_TIME_OPTIONS,
    ) -> None:
        self._validator = RowValidator(
            table,
            [column.name for column in columns],
            [column.name for column in columns if column.is_required],
            key,
        )
        self._columns = {column.name: column for column in columns}
        self.time_columns: list[str] = []
        for each in columns:
            if kind := _TIME_KINDS.get(re.split(r"\W", each.type_name.lower())[0]):
                reader = times.create_reader(each.name, kind)
                write = partial(_read_and_format_time, reader, each.write)
                self._columns[each.name] = replace(each, write=write)
                self.time_columns.append(each.name)
        self._row_bytes_max = row_bytes_max
        self._shapes: dict[tuple[str, ...], StatementColumns] = {}
        self._deletion = StatementColumns((), self)

    def pack_unchecked(self, value: object) -> UncheckedRows:
        """Copy a yielded value without checking it against the columns."""
        return UncheckedRows.pack(drop_table_nanoseconds(value), self._validator)

    def encode(self, value: object) -> EncodedRows:
        """Convert a yielded value to SQL literals."""
        items, optional = set_aside_optional_fields(drop_table_nanoseconds(value), self._columns)
        payload = [
            self._encode_deletion(item) if isinstance(item, Delete) else self._encode_row(item)
            for item in items
        ]
        size_bytes = 0
        for _, text, _ in payload:
            try:
                length = len(text.encode())
            except UnicodeEncodeError as error:
                raise SerializationError(
                    f"a row for table {self._validator.table} contains a string that is not valid "
                    f"Unicode: {error}"
                ) from error
            if length > self._row_bytes_max:
                raise SerializationError(
                    f"a row for table {self._validator.table} is {length} bytes long, but the "
                    f"server's max_allowed_packet allows only {self._row_bytes_max}. Increase "
                    "max_allowed_packet, or yield smaller rows."
                )
            size_bytes += length
        return attach_optional_fields(EncodedRows(len(payload), size_bytes, payload), optional)

    def _encode_row(self, row: Row) -> EncodedRow:
        if has_unchanged(row):
            shape, text, values = self._encode_row(self._validator.omit_unchanged(row))
            unchanged = tuple([name for name in row if name not in shape.columns])
            return replace(shape, unchanged=unchanged), text, values
        names = tuple(row)
        shape = self._shapes.get(names)
        if shape is None:
            self._validator.check_column_names(names)
            shape = self._shapes[names] = StatementColumns(names, self)
        self._validator.check_required_values(row)
        values = self._freeze_values(names, tuple(row.values()))
        literals = map(format_literal, map(self._columns.__getitem__, names), values)
        return shape, f"({','.join(literals)})", values

    def _freeze_values(self, names: Sequence[str], values: tuple[Any, ...]) -> tuple[Any, ...]:
        if _IMMUTABLE_TYPES.issuperset(map(type, values)):
            return values
        return tuple(map(_freeze, map(self._columns.__getitem__, names), values))

    def _encode_deletion(self, delete: Delete) -> EncodedRow:
        key = self._validator.key
        values = self._freeze_values(key, self._validator.extract_delete_key(delete))
        # Not as (a, b) IN ((1, 2)): MariaDB then reads and locks the whole table for a single key,
        # and fails to match strings if the column's character set differs from the session's.
        return self._deletion, " AND ".join(map(self._format_equation, key, values)), values

    def _format_equation(self, name: str, value: object) -> str:
        return f"{quote_identifier(name)} = {format_literal(self._columns[name], value)}"

    def adapt(self, encoded: EncodedRows) -> EncodedRows:
        """Return a yielded value's rows for this encoder's columns, whichever encoder made them.

        Raises:
            SerializationError: a row does not fit these columns.
        """
        if isinstance(encoded.payload, UncheckedRows):
            return self.encode(encoded.payload.unpack(self._columns))
        rows = cast("list[EncodedRow]", encoded.payload)
        if not rows or rows[0][0].encoder is self:
            return encoded
        items: list[Row | Delete] = []
        optional: Mapping[int, OptionalFields] = (
            rows.optional if isinstance(rows, RowsWithOptionalFields) else {}
        )
        for index, (shape, _, values) in enumerate(rows):
            if shape == DELETION:
                items.append(Delete(values))
                continue
            named = zip(shape.columns, values, strict=True)
            row = refit_optional_fields(named, optional.get(index, {}), self._columns)
            self._validator.check_columns_remain([*row])
            items.append(row | dict.fromkeys(shape.unchanged, Unchanged()))
        return self.encode(items)

    def is_partial_update(self, row: EncodedRow) -> bool:
        """Return whether a row is an upsert that omits a column."""
        return bool(self._validator.key) and 0 < len(row[0].columns) < len(self._columns)

    def build_update_and_lookup(self, row: EncodedRow) -> tuple[str, str]:
        """Return the UPDATE statement for a row, and a query for the stored row with its key."""
        names, key = row[0].columns, self._validator.key
        equations = dict(zip(names, map(self._format_equation, names, row[2]), strict=True))
        same = " AND ".join([equations.pop(name) for name in key])
        first, table = quote_identifier(key[0]), quote_table_name(self._validator.table)
        change = ", ".join(equations.values()) or f"{first} = {first}"
        return (
            f"UPDATE {table} SET {change} WHERE {same}",
            f"SELECT 1 FROM {table} WHERE {same} FOR UPDATE",
        )

    def build_statement(self, rows: Sequence[EncodedRow]) -> str:
        """Return the statement that writes one result of `split_into_statements`."""
        shape, texts = rows[0][0], [row[1] for row in rows]
        return self._build_delete(texts) if shape == DELETION else self._build_insert(shape, texts)

    def _build_insert(self, shape: StatementColumns, texts: Sequence[str]) -> str:
        names = ", ".join(map(quote_identifier, shape.columns))
        table = quote_table_name(self._validator.table)
        statement = f"INSERT INTO {table} ({names}) VALUES {','.join(texts)}"
        key = self._validator.key
        if not key:
            return statement
        changed = [name for name in shape.columns if name not in key] or [key[0]]
        updates = [
            f"{quote_identifier(name)} = VALUES({quote_identifier(name)})" for name in changed
        ]
        return f"{statement} ON DUPLICATE KEY UPDATE {', '.join(updates)}"

    def _build_delete(self, texts: Sequence[str]) -> str:
        return f"DELETE FROM {quote_table_name(self._validator.table)} WHERE {' OR '.join(texts)}"


def split_into_statements(yields: Sequence[EncodedRows]) -> Iterator[list[EncodedRow]]:
    """Yield the rows of each statement, in execution order."""
    rows = (row for encoded in yields for row in encoded.payload)
    for shape, members in groupby(rows, lambda row: row[0]):
        rows_max = MYSQL_DELETIONS_MAX if shape == DELETION else None
        batch: list[EncodedRow] = []
        size_bytes = 0
        for row in members:
            # A character takes up to four bytes; statements are split well below the packet limit.
            is_full = size_bytes + len(row[1]) > MYSQL_STATEMENT_BYTES_MAX or len(batch) == rows_max
            if batch and is_full:
                yield batch
                batch, size_bytes = [], 0
            batch.append(row)
            size_bytes += len(row[1])
        yield batch
