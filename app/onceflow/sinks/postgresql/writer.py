"""Writes rows to a PostgreSQL table, inside the sink's open transaction.

If the sink has no key, the rows are loaded with COPY. If the sink has a key, the rows are sent as
one array per column, and the server unnests the arrays. The last row of each key then replaces or
deletes the stored row.

INSERT ... ON CONFLICT checks the row that it would insert, even if the key exists. So rows that
omit a column with a constraint first update the stored rows, and only the rest is inserted. An
UPDATE bypasses insert triggers, so a table with such a trigger gets it only if the upsert fails.

Upserts do not use COPY with a staging table, for three reasons. First, prepared transactions cannot
use temporary tables. Second, a permanent staging table leaves one dead row for each written row.
Third, creating and dropping a table takes 3 ms per transaction.

These are the microseconds per row, measured on PostgreSQL 15 with ten columns::

    rows per transaction        20   1,000   10,000
    arrays                      40      10       11
    permanent staging table     46      18        9
    created and dropped table  190      30       13
    JSON                        34      15       13
"""

from __future__ import annotations

import re
from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager
from itertools import accumulate, groupby
from typing import Final

import psycopg

from onceflow.columns import bulk_load_encoding
from onceflow.limits import PARTICIPANT_LOCK_S_MAX, PREPARE_S_MAX
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.postgresql.row_encoding import (
    ShapedRow,
    StatementBatch,
    arrow_to_text_rows,
    format_array_literal,
    format_copy_text,
    split_into_statements,
)
from onceflow.sinks.postgresql.session import (
    MissingRowError,
    PostgreSQLSession,
    format_error,
    is_data_error,
)
from onceflow.sinks.postgresql.startup_checks import quote_table_name
from onceflow.sinks.postgresql.type_encoding import (
    UNQUOTED_KINDS,
    ColumnTypeCategory,
    PostgreSQLColumn,
)
from onceflow.sinks.row_conversion import (
    MISSING_ROW,
    quote_identifier,
)

BEGIN: Final = (
    "BEGIN ISOLATION LEVEL READ COMMITTED;"
    f" SET LOCAL lock_timeout = {round(1000 * PARTICIPANT_LOCK_S_MAX)};"
    f" SET LOCAL statement_timeout = {round(1000 * PREPARE_S_MAX)};"
    # A worker that stalls between statements loses its locks.
    f" SET LOCAL idle_in_transaction_session_timeout = {round(1000 * PREPARE_S_MAX)};"
    " SET LOCAL TimeZone = 'UTC'; SET LOCAL DateStyle = 'ISO, YMD';"
    " SET LOCAL IntervalStyle = 'postgres'; SET LOCAL array_nulls = on"
)
"""The SQL that begins a transaction for writing rows, with a lock timeout.

It fixes the time zone and date formats, so that server settings do not affect parsing.
"""

_TEXT_ARRAY_KINDS: Final = frozenset(
    {ColumnTypeCategory.ARRAY, ColumnTypeCategory.VECTOR, ColumnTypeCategory.OTHER}
)
"""The kinds of column whose values must be sent to PostgreSQL as ``text[]``.

An upsert or delete sends one array per column, and ``unnest`` turns the arrays into rows.
Each array normally has its column's own type. That does not work for these kinds, for two
reasons:

- ``unnest`` would take apart values that are themselves arrays or composite values.
- Some types use an array delimiter other than a comma.
"""

_COPY_LINE_NUMBER: Final = re.compile(r"^COPY \S.*?, \w+ (\d+)")
"""Extracts the line number from the context of a COPY error.

The pattern does not depend on the language of the server's messages.
"""


class TableWriter:
    """Writes encoded rows to one PostgreSQL table.

    The caller must begin a transaction on ``session`` before it calls ``write``.
    """

    def __init__(
        self,
        session: PostgreSQLSession,
        table: str,
        columns: Sequence[PostgreSQLColumn],
        key: Sequence[str],
        *,
        has_insert_trigger: bool = False,
    ) -> None:
        self._has_insert_trigger = has_insert_trigger
        self._session = session
        self._table = quote_table_name(table)
        self._columns = {column.name: column for column in columns}
        self._key = tuple(key)
        self._required = {column.name for column in columns if column.is_required}
        self._constrained = self._required | {each.name for each in columns if each.is_checked}

    def write(self, rows: Sequence[EncodedRows]) -> None:
        """Write the rows in the session's open transaction.

        Raises:
            RowDataError: the data of a row was rejected.
            psycopg.Error: the write failed for another reason.
        """
        for batch in split_into_statements(rows):
            try:
                self._write_batch(batch)
            except psycopg.Error as error:
                if not is_data_error(error):
                    raise
                raise RowDataError(
                    error, self._find_index_of_rejected_value(batch, error)
                ) from error
            except UnicodeEncodeError as error:
                raise RowDataError(
                    psycopg.DataError(str(error)), _find_index_of_unencodable_value(batch)
                ) from error

    def _write_batch(self, batch: StatementBatch) -> None:
        if self._key:
            self._upsert_and_delete_rows(batch)
        elif batch.tables:
            self._copy_arrow_tables(batch)
        else:
            self._copy(batch.columns, format_copy_text(batch.rows).encode(), "")

    def _copy_arrow_tables(self, batch: StatementBatch) -> None:
        texts = [bulk_load_encoding.encode_csv(table) for table in batch.tables]
        if any(b"\n\\." in text for text in texts):
            # Servers before version 18 treat such a line as the end of the data, even inside
            # quotes.
            rows = [
                row for table in batch.tables for row in arrow_to_text_rows(batch.columns, table)
            ]
            self._copy(batch.columns, format_copy_text(rows).encode(), "")
            return
        # The server counts lines, and a quoted text may have several. In the first row it does not
        # count them, so the first row is an empty header.
        lines = [text.count(b"\n") for text in texts]
        batch.starts = list(accumulate(lines[:-1], initial=1))
        self._copy(batch.columns, b"".join([b"\n", *texts]), " WITH (FORMAT csv, HEADER)")

    def _copy(self, columns: Iterable[str], text: bytes, form: str) -> None:
        listed = ", ".join(map(quote_identifier, columns))
        statement = f"COPY {self._table} ({listed}) FROM STDIN{form}"
        with self._session.get_connection().cursor().copy(statement.encode()) as copy:
            copy.write(text)

    @staticmethod
    def _find_index_of_rejected_value(batch: StatementBatch, error: psycopg.Error) -> int | None:
        if len(batch.yields) == 1:
            return batch.yields[0]
        found = _COPY_LINE_NUMBER.match(error.diag.context or "")
        return batch.find_yielded_value_for_row(int(found[1]) - 1) if found else None

    def _upsert_and_delete_rows(self, batch: StatementBatch) -> None:
        if batch.tables:
            bare = {name for name in batch.columns if self._columns[name].kind in UNQUOTED_KINDS}
            self._upsert(
                batch.columns, bulk_load_encoding.encode_array_literals(batch.tables, bare), []
            )
        elif self._required.issubset(batch.columns) and not any(
            shape.must_exist for shape, _ in batch.rows
        ):
            self._apply_last_row_of_each_key(batch.columns, batch.rows)
        else:
            # A later deletion must not hide that a row was missing when it was to be updated.
            for _, group in groupby(batch.rows, lambda row: (row[0].is_delete, row[0].must_exist)):
                rows = list(group)
                if rows[0][0].must_exist:
                    self._lock_stored_rows(batch.columns, rows)
                self._apply_last_row_of_each_key(batch.columns, rows)

    def _lock_stored_rows(self, columns: Sequence[str], rows: Sequence[ShapedRow]) -> None:
        """Keep the stored rows with these keys from being deleted; raise if one is missing."""
        keys, same = self._format_key_join()
        literals = dict(zip(columns, self._build_array_literals(columns, rows), strict=True))
        if self._session.execute(
            f"SELECT 1 FROM {keys} WHERE NOT EXISTS"
            f" (SELECT FROM {_escape_percent(self._table)} AS t WHERE {same} FOR KEY SHARE)",
            [literals[name] for name in self._key],
        ):
            raise MissingRowError(MISSING_ROW)

    def _apply_last_row_of_each_key(self, columns: Sequence[str], rows: list[ShapedRow]) -> None:
        deletions = [row for row in rows if row[0].is_delete]
        if deletions:
            self._delete_by_keys(deletions)
        if len(deletions) < len(rows):
            flags = ["t" if shape.is_delete else "f" for shape, _ in rows] if deletions else []
            self._upsert(columns, self._build_array_literals(columns, rows), flags)

    def _build_array_literals(self, columns: Sequence[str], rows: Sequence[ShapedRow]) -> list[str]:
        """Convert rows to one array literal per column.

        A deletion has values only in the key columns, and NULL in the other columns.
        """
        # Arbitrary text needs quotes even in a number column: "1,2" must not become two values.
        is_typed = all(shape.type_codes for shape in {shape for shape, _ in rows})
        kinds = [self._columns[n].kind if is_typed else ColumnTypeCategory.TEXT for n in columns]
        key_indexes = [self._key.index(name) if name in self._key else None for name in columns]
        plain = [
            tuple([None if key_index is None else row[key_index] for key_index in key_indexes])
            if shape.is_delete
            else row
            for shape, row in rows
        ]
        return [
            format_array_literal(kind, values)
            for kind, values in zip(kinds, zip(*plain, strict=True), strict=True)
        ]

    def _format_key_join(self) -> tuple[str, str]:
        """Return a FROM item with one parameter per key column, and its join with ``t``."""
        arrays = ", ".join(f"%s::{self._get_array_type(name)}" for name in self._key)
        names = ", ".join(map(_quote_for_query, self._key))
        same = " AND ".join(
            f"t.{_quote_for_query(name)} = {self._format_unnested_column(name)}"
            for name in self._key
        )
        return f"unnest({arrays}) AS u ({names})", same

    def _delete_by_keys(self, deletions: Sequence[ShapedRow]) -> None:
        keys, same = self._format_key_join()
        literals = self._build_array_literals(self._key, deletions)
        self._session.execute(
            f"DELETE FROM {_escape_percent(self._table)} AS t USING {keys} WHERE {same}",
            literals,
        )

    def _upsert(self, columns: Sequence[str], literals: list[str], delete_flags: list[str]) -> None:
        """Upsert a batch of rows with one statement.

        If several rows have the same key, only the last one counts. If that row is a deletion,
        this method writes nothing for the key.

        ``literals`` holds one PostgreSQL array literal per column, with that column's value for
        every row. ``delete_flags`` says for each row whether it is a deletion, and may be empty if
        no row is.
        """
        names = ", ".join(map(_quote_for_query, columns))
        key = ", ".join(map(_quote_for_query, self._key))
        arrays = [f"%s::{self._get_array_type(name)}" for name in columns]
        change = ", ".join(
            f"{_quote_for_query(name)} = EXCLUDED.{_quote_for_query(name)}"
            for name in columns
            if name not in self._key
        )
        flag, condition = ("", "")
        if delete_flags:
            arrays.append("%s::bool[]")
            literals = [*literals, "{" + ",".join(delete_flags) + "}"]
            flag, condition = (", onceflow_gone", " WHERE NOT onceflow_gone")
        selected = ", ".join(
            f"{self._format_unnested_column(name)} AS {_quote_for_query(name)}" for name in columns
        )
        last = (
            f"SELECT DISTINCT ON ({key}) * FROM (SELECT "
            f"{selected}{flag}, "
            f"onceflow_number FROM unnest({', '.join(arrays)}) WITH ORDINALITY"
            f" AS u ({names}{flag}, onceflow_number)) AS typed"
            f" ORDER BY {key}, onceflow_number DESC"
        )
        source = f"({last}) AS last{condition}"
        insert = f"INSERT INTO {_escape_percent(self._table)} ({names}) SELECT {names} FROM"
        conflict = f"ON CONFLICT ({key}) DO " + (f"UPDATE SET {change}" if change else "NOTHING")
        update = ""
        if not self._constrained.issubset(columns):
            tries_upsert = self._has_insert_trigger and self._required.issubset(columns)
            if tries_upsert and self._try_upsert(f"{insert} {source} {conflict}", literals):
                return
            update, source = self._split_off_updates(columns, source)
        try:
            self._session.execute(f"{update}{insert} {source} {conflict}", literals)
        except psycopg.errors.NotNullViolation as error:
            if self._required.issubset(columns) or error.diag.column_name in columns:
                raise
            raise MissingRowError(
                f"there is no row to update, and none can be inserted: {format_error(error)}"
            ) from error

    def _try_upsert(self, statement: str, literals: list[str]) -> bool:
        """Run an upsert; return False if an omitted column may have prevented that."""
        self._session.execute("SAVEPOINT onceflow_upsert")
        try:
            self._session.execute(statement, literals)
        except (psycopg.DataError, psycopg.IntegrityError) as error:
            if error.diag.source_function == "exec_stmt_raise":  # the trigger's own decision
                raise
            self._session.execute("ROLLBACK TO onceflow_upsert; RELEASE onceflow_upsert")
            return False
        self._session.execute("RELEASE onceflow_upsert")
        return True

    def _split_off_updates(self, columns: Sequence[str], source: str) -> tuple[str, str]:
        """Return a WITH clause that updates stored rows, and a FROM clause with the other rows."""
        table = _escape_percent(self._table)
        same = " AND ".join(f"t.{name} = r.{name}" for name in map(_quote_for_query, self._key))
        changed = [_quote_for_query(name) for name in columns if name not in self._key]
        # The lookup locks the stored rows in key order, so none is deleted before its update.
        # RETURNING would not do instead, because a trigger may skip a redundant update.
        clause = (
            f"WITH onceflow_rows AS MATERIALIZED (SELECT *, EXISTS (SELECT FROM {table} AS t WHERE"
            f" {same} FOR NO KEY UPDATE) AS onceflow_found FROM (SELECT * FROM {source}) AS r) "
        )
        rest = "onceflow_rows WHERE NOT onceflow_found"
        if changed:
            change = ", ".join(f"{name} = r.{name}" for name in changed)
            clause += (
                f", onceflow_updated AS (UPDATE {table} AS t SET {change}"
                f" FROM onceflow_rows AS r WHERE onceflow_found AND {same} RETURNING 1) "
            )
            # The count makes the updates run first, because they may free a unique value.
            rest += " AND (SELECT count(*) FROM onceflow_updated) >= 0"
        return clause, rest

    def _get_array_type(self, name: str) -> str:
        column = self._columns[name]
        return (
            "text[]"
            if column.kind in _TEXT_ARRAY_KINDS
            else _escape_percent(f"{column.value_type}[]")
        )

    def _format_unnested_column(self, name: str) -> str:
        column = self._columns[name]
        cast_to = (
            f"::{_escape_percent(column.value_type)}" if column.kind in _TEXT_ARRAY_KINDS else ""
        )
        collation = f" COLLATE {_escape_percent(column.collation)}" if column.collation else ""
        return f"u.{_quote_for_query(name)}{cast_to}{collation}"


class RowDataError(Exception):
    """PostgreSQL rejected a write because of the data in its rows.

    The rows come from the values that agents yielded to the sink. ``culprit`` is the index
    of the rejected value among them, or None if it is unknown.
    """

    def __init__(self, error: psycopg.Error, culprit: int | None) -> None:
        super().__init__(str(error))
        self.error = error
        self.culprit = culprit


@contextmanager
def attributing_errors_to_rows() -> Generator[None]:
    """Raise `RowDataError` for a data error in the block, which checks deferred constraints."""
    try:
        yield
    except psycopg.Error as error:
        if is_data_error(error):
            raise RowDataError(error, None) from error
        raise


def _find_index_of_unencodable_value(batch: StatementBatch) -> int | None:
    for number, (_, row) in enumerate(batch.rows):
        try:
            "".join(map(str, row)).encode()
        except UnicodeEncodeError:
            return batch.find_yielded_value_for_row(number)
    return None


def _escape_percent(text: str) -> str:
    return text.replace("%", "%%")


def _quote_for_query(name: str) -> str:
    """Quote an identifier for a parameterized statement, in which percent signs must be escaped."""
    return _escape_percent(quote_identifier(name))
