"""The table of a PostgreSQL sink: keeps its description current, and writes rows under its lock.

One round trip locks the table and fetches the versions of its catalog rows. The columns are read
again only if these versions have changed. ``sinks/sql_table.py`` describes the rules.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import psycopg
from psycopg import sql

from onceflow.columns.time_reading import NO_TIME_OPTIONS, TimeOptions
from onceflow.errors import ConfigError, SerializationError
from onceflow.limits import PARTICIPANT_LOCK_S_MAX
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.postgresql.row_encoding import PostgreSQLRowEncoder
from onceflow.sinks.postgresql.session import ANY_READ_ONLY_DEFAULT, PostgreSQLSession
from onceflow.sinks.postgresql.startup_checks import fetch_columns, quote_table_name
from onceflow.sinks.postgresql.type_encoding import PostgreSQLColumn
from onceflow.sinks.postgresql.writer import BEGIN, RowDataError, TableWriter
from onceflow.sinks.row_conversion import DroppedColumnError
from onceflow.sinks.sql_table import build_unsuitable_table_error

_VERSION: Final = """
    ARRAY(SELECT concat_ws(' ', attrelid, attnum, xmin,
                           (SELECT t.xmin FROM pg_type t WHERE t.oid = atttypid))
          FROM pg_attribute WHERE attrelid = {table}::regclass AND attnum > 0 ORDER BY attnum)::text
    || ARRAY(SELECT oid FROM pg_constraint WHERE conrelid = {table}::regclass ORDER BY 1)::text
    || ARRAY(SELECT xmin FROM pg_trigger WHERE tgrelid = {table}::regclass ORDER BY oid)::text"""
"""An expression that changes with the table's columns, their types, constraints and triggers."""

_MAY_HAVE_INSERT_TRIGGER: Final = """
    SELECT relkind = 'p' OR EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgtype & 7 = 7)
    FROM pg_class c WHERE c.oid = %s::regclass"""
"""Returns whether a table has a BEFORE INSERT row trigger, or partitions that may have one."""


class PostgreSQLTable:
    """A sink's table.

    Fields:
        encoder: encodes rows for the columns that were read last. The event loop uses it, and the
            sink's thread replaces it.
    """

    def __init__(
        self,
        session: PostgreSQLSession,
        table: str,
        columns: Sequence[PostgreSQLColumn],
        key: Sequence[str],
        times: TimeOptions = NO_TIME_OPTIONS,
    ) -> None:
        self._times = times
        self._session = session
        self._name = table
        self._key = key
        self._version = ""
        quoted = quote_table_name(table)
        self._version_query = f"SELECT {_VERSION.format(table=sql.quote(quoted))}"
        # LOCK needs a privilege on the whole table. Planning an INSERT takes the same lock.
        [(may_lock,)] = session.execute("SELECT has_table_privilege(%s, 'INSERT')", [quoted])
        self._lock_statement = (
            f"LOCK TABLE ONLY {quoted} IN ROW EXCLUSIVE MODE"
            if may_lock
            else f"EXPLAIN INSERT INTO {quoted} DEFAULT VALUES"
        )
        self._describe(columns)
        times.check_columns(self.encoder.time_readers, table)

    def _describe(self, columns: Sequence[PostgreSQLColumn]) -> None:
        session, name, key = self._session, self._name, self._key
        [(has_trigger,)] = session.execute(_MAY_HAVE_INSERT_TRIGGER, [quote_table_name(name)])
        self.encoder = PostgreSQLRowEncoder(name, columns, key, self._times)
        self._writer = TableWriter(session, name, columns, key, has_insert_trigger=has_trigger)

    def refresh(self) -> None:
        """Bring `encoder` up to date, outside of a transaction."""
        session = self._session
        with session.time_limit(PARTICIPANT_LOCK_S_MAX):
            session.call_with_retries(
                lambda: self._adopt_version(session.execute(self._version_query)[0][0]),
                lambda _: False,
            )

    def lock(self) -> None:
        """Keep the table from being altered in the open transaction, and update its description.

        Raises:
            ParticipantUnavailable: the table is no longer suitable. The transaction has ended.
        """
        # Near a wraparound the server refuses transaction ids, with an SQLSTATE that rows can
        # cause too. So the id is requested here, before any row is sent.
        [(version, may_be_read_only, _)] = self._session.execute(
            f"{self._lock_statement}; {self._version_query}, "
            f"{ANY_READ_ONLY_DEFAULT}, txid_current()"
        )
        if may_be_read_only:
            self._session.check_read_only_default()
        self._adopt_version(version)

    def _adopt_version(self, version: str) -> None:
        if version == self._version:
            return
        try:
            columns = fetch_columns(self._session, self._name, self._key)
        except ConfigError as error:
            self._session.disconnect()
            raise build_unsuitable_table_error(error) from error
        self._describe(columns)
        self._version = version

    def write(self, rows: Sequence[EncodedRows]) -> None:
        """Write rows in the open transaction, after `lock`.

        Raises:
            RowDataError: the data of a row was rejected.
            psycopg.Error: the write failed for another reason.
        """
        adapt = self.encoder.adapt
        current: list[EncodedRows] = []
        try:
            for each in rows:
                current.append(adapt(each))  # noqa: PERF401 - the length identifies the culprit
        except DroppedColumnError as error:
            raise RowDataError(psycopg.errors.UndefinedColumn(str(error)), len(current)) from error
        except SerializationError as error:
            raise RowDataError(psycopg.DataError(str(error)), len(current)) from error
        self._writer.write(current)


def find_rejected_rows(
    table: PostgreSQLTable, rows: Sequence[EncodedRows], session: PostgreSQLSession
) -> dict[int | None, psycopg.Error]:
    """Find out which yielded values PostgreSQL rejects.

    The search makes trial writes, and rolls them back. It has a time limit, so the result may
    be incomplete. It maps the index of each rejected item of ``rows`` to its error.
    """

    def try_write_rows(part: Sequence[EncodedRows]) -> psycopg.Error | None:
        try:
            table.write(part)
        except RowDataError as row_error:
            return row_error.error
        return None

    def search(begin: str) -> dict[int | None, psycopg.Error]:
        return session.find_rejected_rows(begin, table.lock, rows, try_write_rows)

    # The first pass ignores deferred constraints, because later rows may satisfy them.
    return search(BEGIN) or search(f"{BEGIN}; SET CONSTRAINTS ALL IMMEDIATE")
