"""Writes an epoch's rows into a PostgreSQL table, inside the transaction that is to be prepared.

Decided here: rows without a key go in by COPY. Rows with a key go in as arrays, one per column,
that the server unnests, so that the last one of each key wins and replaces or deletes its row.
*Alternative:* a staging table filled by COPY. *Why not:* temporary tables are forbidden in prepared
transactions, and an ordinary one leaves a dead row behind for each written one, or takes 3 ms to
make and drop in each epoch.
Measured on PostgreSQL 15, 20 / 1,000 / 10,000 rows of ten columns per epoch, in us per row: arrays
40 / 10 / 11, staging table 46 / 18 / 9, made and dropped 190 / 30 / 13, JSON 34 / 15 / 13.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from itertools import accumulate
from typing import Final

import psycopg

from onceflow.columns import csv_encoding
from onceflow.limits import PARTICIPANT_LOCK_S_MAX, PREPARE_S_MAX
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.postgresql.rows import (
    Piece,
    ShapedRow,
    array_literal,
    copy_text,
    pieces_of,
    text_rows,
)
from onceflow.sinks.postgresql.session import DbSession, blames_data
from onceflow.sinks.postgresql.table_checks import qualified
from onceflow.sinks.postgresql.type_encoding import BARE, Column, Kind
from onceflow.sinks.rows import identifier

BEGIN: Final = (
    "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE;"
    f" SET LOCAL lock_timeout = {round(1000 * PARTICIPANT_LOCK_S_MAX)};"
    f" SET LOCAL statement_timeout = {round(1000 * PREPARE_S_MAX)};"
    # A worker that stands still in between loses its locks.
    f" SET LOCAL idle_in_transaction_session_timeout = {round(1000 * PREPARE_S_MAX)};"
    " SET LOCAL TimeZone = 'UTC'; SET LOCAL DateStyle = 'ISO, YMD';"
    " SET LOCAL IntervalStyle = 'postgres'; SET LOCAL array_nulls = on"
)
"""Begins a transaction that writes rows: no lock is waited for without a bound, and texts are read
as we mean them, whatever the server's settings are."""

_AS_TEXTS: Final = frozenset({Kind.ARRAY, Kind.OTHER})
"""Kinds whose values travel as texts: unnest splits nested arrays and composites into their
elements, and some types have another delimiter than a comma."""

_LINE: Final = re.compile(r"^COPY \S.*?, \w+ (\d+)")
"""How an error's context names the line of COPY, in whatever language the server answers."""


class TableWriter:
    """Writes into one table.

    The connection of ``session`` is inside a transaction whenever ``write`` is called.
    """

    def __init__(
        self,
        session: DbSession,
        table: str,
        columns: Sequence[Column],
        key: Sequence[str],
    ) -> None:
        self._session = session
        self._table = qualified(table)
        self._columns = {column.name: column for column in columns}
        self._key = tuple(key)

    def write(self, rows: Sequence[EncodedRows]) -> None:
        """Write the rows.

        Raises:
            psycopg.Error: anything else.
        """
        for piece in pieces_of(rows):
            try:
                self._write_piece(piece)
            except psycopg.Error as error:
                if not blames_data(error):
                    raise
                raise RowsBlamed(error, self._culprit(piece, error)) from error
            except UnicodeEncodeError as error:
                raise RowsBlamed(psycopg.DataError(str(error)), _not_encodable(piece)) from error

    def _write_piece(self, piece: Piece) -> None:
        if self._key:
            self._replace(piece)
        elif piece.tables:
            self._copy_tables(piece)
        else:
            self._copy(piece.columns, copy_text(piece.rows).encode(), "")

    def _copy_tables(self, piece: Piece) -> None:
        texts = [csv_encoding.csv_bytes(table) for table in piece.tables]
        if any(b"\n\\." in text for text in texts):
            # Servers before version 18 take such a line for the end, even inside quotes.
            rows = [row for table in piece.tables for row in text_rows(piece.columns, table)]
            self._copy(piece.columns, copy_text(rows).encode(), "")
            return
        # The server counts lines, and a quoted text may have several. In the first row it does not
        # count them, so the first row is an empty header.
        lines = [text.count(b"\n") for text in texts]
        piece.starts = list(accumulate(lines[:-1], initial=1))
        self._copy(piece.columns, b"".join([b"\n", *texts]), " WITH (FORMAT csv, HEADER)")

    def _copy(self, columns: Iterable[str], text: bytes, form: str) -> None:
        listed = ", ".join(map(identifier, columns))
        statement = f"COPY {self._table} ({listed}) FROM STDIN{form}"
        with self._session.connection().cursor().copy(statement.encode()) as copy:
            copy.write(text)

    @staticmethod
    def _culprit(piece: Piece, error: psycopg.Error) -> int | None:
        if len(piece.yields) == 1:
            return piece.yields[0]
        found = _LINE.match(error.diag.context or "")
        return piece.culprit(int(found[1]) - 1) if found else None

    def _replace(self, piece: Piece) -> None:
        gone = [row for shape, row in piece.rows if shape.is_delete]
        if gone:
            self._delete(gone)
        if piece.tables:
            bare = {name for name in piece.columns if self._columns[name].kind in BARE}
            self._upsert(piece.columns, csv_encoding.array_literals(piece.tables, bare), [])
        elif piece.columns:
            flags = ["t" if shape.is_delete else "f" for shape, _ in piece.rows] if gone else []
            self._upsert(piece.columns, self._literals(piece.columns, piece.rows), flags)

    def _literals(self, columns: Sequence[str], rows: Sequence[ShapedRow]) -> list[str]:
        """Return one array per column; a deletion has values only for its key."""
        kinds = [self._columns[name].kind for name in columns]
        places = [self._key.index(name) if name in self._key else None for name in columns]
        plain = [
            tuple([None if place is None else row[place] for place in places])
            if shape.is_delete
            else row
            for shape, row in rows
        ]
        return [
            array_literal(kind, values)
            for kind, values in zip(kinds, zip(*plain, strict=True), strict=True)
        ]

    def _delete(self, keys: Sequence[tuple[object, ...]]) -> None:
        kinds = [self._columns[name].kind for name in self._key]
        given = ", ".join(f"%s::{self._array_type(name)}" for name in self._key)
        names = ", ".join(map(_in_query, self._key))
        same = " AND ".join(f"t.{_in_query(name)} = {self._given(name)}" for name in self._key)
        literals = [
            array_literal(kind, values)
            for kind, values in zip(kinds, zip(*keys, strict=True), strict=True)
        ]
        self._session.execute(
            f"DELETE FROM {_doubled(self._table)} AS t USING unnest({given}) AS u ({names})"
            f" WHERE {same}",
            literals,
        )

    def _upsert(self, columns: Sequence[str], literals: list[str], gone: list[str]) -> None:
        """Write the last row of each key, or nothing if that is a deletion."""
        names = ", ".join(map(_in_query, columns))
        key = ", ".join(map(_in_query, self._key))
        given = [f"%s::{self._array_type(name)}" for name in columns]
        change = ", ".join(
            f"{_in_query(name)} = EXCLUDED.{_in_query(name)}"
            for name in columns
            if name not in self._key
        )
        flag, condition = ("", "")
        if gone:
            given.append("%s::bool[]")
            literals = [*literals, "{" + ",".join(gone) + "}"]
            flag, condition = (", onceflow_gone", " WHERE NOT onceflow_gone")
        last = (
            f"SELECT DISTINCT ON ({key}) {names}{flag} FROM (SELECT "
            f"{', '.join(f'{self._given(name)} AS {_in_query(name)}' for name in columns)}{flag}, "
            f"onceflow_number FROM unnest({', '.join(given)}) WITH ORDINALITY"
            f" AS u ({names}{flag}, onceflow_number)) AS typed"
            f" ORDER BY {key}, onceflow_number DESC"
        )
        self._session.execute(
            f"INSERT INTO {_doubled(self._table)} ({names}) SELECT {names} FROM ({last}) AS last"
            f"{condition} ON CONFLICT ({key}) DO "
            + (f"UPDATE SET {change}" if change else "NOTHING"),
            literals,
        )

    def _array_type(self, name: str) -> str:
        column = self._columns[name]
        return "text[]" if column.kind in _AS_TEXTS else _doubled(f"{column.value_type}[]")

    def _given(self, name: str) -> str:
        column = self._columns[name]
        cast_to = f"::{_doubled(column.value_type)}" if column.kind in _AS_TEXTS else ""
        collation = f" COLLATE {_doubled(column.collation)}" if column.collation else ""
        return f"u.{_in_query(name)}{cast_to}{collation}"


class RowsBlamed(Exception):  # noqa: N818 - named as errors.py names errors
    """The data of rows is to blame."""

    def __init__(self, error: psycopg.Error, culprit: int | None) -> None:
        super().__init__(str(error))
        self.error = error
        self.culprit = culprit


def find_refused(
    writer: TableWriter, rows: Sequence[EncodedRows], session: DbSession
) -> dict[int | None, psycopg.Error]:
    """Find the refused yields and their errors, as far as the session's bound allows.

    Deferred constraints count only if nothing else is refused: rows that come later may satisfy
    them.
    """

    def write(part: Sequence[EncodedRows]) -> psycopg.Error | None:
        try:
            writer.write(part)
        except RowsBlamed as blamed:
            return blamed.error
        return None

    found = session.find_refused(BEGIN, rows, write)
    return found or session.find_refused(f"{BEGIN}; SET CONSTRAINTS ALL IMMEDIATE", rows, write)


def _not_encodable(piece: Piece) -> int | None:
    for number, (_, row) in enumerate(piece.rows):
        try:
            "".join(map(str, row)).encode()
        except UnicodeEncodeError:
            return piece.culprit(number)
    return None


def _doubled(text: str) -> str:
    return text.replace("%", "%%")


def _in_query(name: str) -> str:
    """Return a name for a statement with values, in which percent signs must be doubled."""
    return _doubled(identifier(name))
