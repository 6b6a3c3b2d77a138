"""The table of a MySQL sink: keeps its description current, and writes rows under its lock.

A transaction first takes the table's metadata lock, and then compares the table's definition with
the definition that it saw last. ``sinks/sql_table.py`` describes the rules.

An upsert checks the row that it would insert, even if the key exists. So the server may reject a
partial update because of a column that the row omits. Such rows are then written with UPDATE.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from onceflow.columns.time_reading import NO_TIME_OPTIONS, TimeOptions
from onceflow.errors import ConfigError, ParticipantUnavailable, SerializationError
from onceflow.limits import PARTICIPANT_LOCK_S_MAX, PREPARE_S_MAX
from onceflow.sinks.mysql.row_encoding import (
    EncodedRow,
    MySQLColumn,
    MySQLRowEncoder,
    quote_identifier,
    quote_table_name,
    split_into_statements,
)
from onceflow.sinks.mysql.session import (
    COLUMN_ACCESS_DENIED,
    GENERATED_COLUMN,
    NO_DEFAULT,
    OMISSION_ERRORS,
    TABLE_ACCESS_DENIED,
    UNKNOWN_COLUMN,
    WRONG_VALUE,
    MySQLError,
    MySQLSession,
    get_error_code,
    is_data_error,
)
from onceflow.sinks.mysql.startup_checks import MySQLTableValidator
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.row_conversion import (
    MISSING_ROW,
    DroppedColumnError,
)
from onceflow.sinks.sql_table import build_unsuitable_table_error

_PACKET_RESERVE_BYTES: Final = 65_536
"""The number of bytes in a statement that are reserved for SQL keywords and names.

A row's values may use the rest of the server's ``max_allowed_packet``.
"""

_NEXT_ID: Final = re.compile(rb" AUTO_INCREMENT=\d+")
"""Matches the only part of a table's definition that inserts change."""

_COLUMN_START: Final = b"\n  `"
"""Begins each column in a table's definition."""


class MySQLTable:
    """A sink's table, which is written on ``session``.

    Fields:
        encoder: encodes rows for the columns that were read last. The event loop uses it, and the
            sink's thread replaces it.
    """

    def __init__(
        self,
        session: MySQLSession,
        table: str,
        columns: Sequence[MySQLColumn],
        key: Sequence[str],
        packet_bytes: int,
        times: TimeOptions = NO_TIME_OPTIONS,
    ) -> None:
        self._times = times
        self._session = session
        self._name = table
        self._key = key
        self._row_bytes_max = packet_bytes - _PACKET_RESERVE_BYTES
        self._definition: bytes = b""
        self._columns: Sequence[MySQLColumn] = columns
        self.encoder = MySQLRowEncoder(table, columns, key, self._row_bytes_max, times)
        times.check_columns(self.encoder.time_columns, table)

    def refresh(self, session: MySQLSession) -> None:
        """Bring `encoder` up to date, on a session that has no transaction."""
        with session.time_limit(PARTICIPANT_LOCK_S_MAX):
            session.call_with_retries(lambda: self._update_description(session), lambda _: False)

    def lock(self) -> None:
        """Keep the table from being altered in the open transaction, and update its description.

        Raises:
            ParticipantUnavailable: the table is no longer suitable. The transaction has ended.
        """
        session = self._session
        try:
            self._insert_nothing(session, self._columns[0])
        except MySQLError as error:
            if get_error_code(error) not in {UNKNOWN_COLUMN, COLUMN_ACCESS_DENIED}:
                raise
            self._definition = b""
            self._update_description(session)
            self._insert_nothing(session, self._columns[0])
        self._update_description(session)

    def _insert_nothing(self, session: MySQLSession, column: MySQLColumn) -> None:
        """Take the metadata lock, with the only kind of statement that every sink may run."""
        session.execute_update(
            f"INSERT IGNORE INTO {quote_table_name(self._name)}"
            f" ({quote_identifier(column.name)}) SELECT NULL FROM DUAL WHERE FALSE"
        )

    def _update_description(self, session: MySQLSession) -> None:
        definition = self._fetch_definition(session)
        if definition and definition == self._definition:
            return
        validator = MySQLTableValidator(session, self._name, self._key)
        if definition and validator.count_visible_columns() != definition.count(_COLUMN_START):
            definition = b""  # a GRANT may reveal a column without changing the definition
        try:
            columns = validator.fetch_columns()
        except ConfigError as error:
            session.disconnect()
            raise build_unsuitable_table_error(error) from error
        # The catalog hides a column whose privileges were revoked. Its rows must wait, not fail.
        names = {column.name for column in columns}
        columns += [c for c in self._columns if c.name not in names and self._is_denied(session, c)]
        # Without the lock, the columns may belong to a later definition.
        self._definition = definition if session is self._session else b""
        if columns != self._columns:
            self._columns = columns
            self.encoder = MySQLRowEncoder(
                self._name, columns, self._key, self._row_bytes_max, self._times
            )

    def _is_denied(self, session: MySQLSession, column: MySQLColumn) -> bool:
        try:
            self._insert_nothing(session, column)
        except MySQLError as error:
            code = get_error_code(error)
            if code not in {COLUMN_ACCESS_DENIED, UNKNOWN_COLUMN, GENERATED_COLUMN}:
                raise
            return code == COLUMN_ACCESS_DENIED
        return False

    def _fetch_definition(self, session: MySQLSession) -> bytes:
        """Return the table's definition; it is empty if the user has only column privileges."""
        try:
            # MariaDB shows the default of a binary column as raw bytes.
            [found] = session.execute_undecoded(f"SHOW CREATE TABLE {quote_table_name(self._name)}")
        except MySQLError as error:
            if get_error_code(error) != TABLE_ACCESS_DENIED:
                raise
            return b""
        return _NEXT_ID.sub(b"", found[1])

    def try_write(self, rows: Sequence[EncodedRows]) -> MySQLError | None:
        """Write rows after `lock`. Return the error if their data is rejected; raise any other."""
        try:
            for batch in split_into_statements([self.encoder.adapt(each) for each in rows]):
                self._write_batch(batch)
        except DroppedColumnError as error:
            return MySQLError(UNKNOWN_COLUMN, str(error))
        except SerializationError as error:
            return MySQLError(WRONG_VALUE, str(error))
        except MySQLError as error:
            if not is_data_error(error):
                raise
            return error
        return None

    def _write_batch(self, rows: Sequence[EncodedRow]) -> None:
        for row in rows if rows[0][0].unchanged else ():
            if not self._execute(self.encoder.build_update_and_lookup(row)[1]):
                raise SerializationError(MISSING_ROW)
        try:
            self._execute(self.encoder.build_statement(rows))
        except MySQLError as error:
            # The server has undone only this statement.
            code = get_error_code(error)
            if code not in OMISSION_ERRORS or not self.encoder.is_partial_update(rows[0]):
                raise
            if code == NO_DEFAULT or len(rows) == 1:
                for row in rows:
                    self._update_or_insert(row)
            else:
                # One invalid row must not cost a statement for each of the other rows.
                self._write_batch(rows[: len(rows) // 2])
                self._write_batch(rows[len(rows) // 2 :])

    def _update_or_insert(self, row: EncodedRow) -> None:
        update, select = self.encoder.build_update_and_lookup(row)
        if self._execute(update):
            return
        # The server does not count a row that already has the new values. The update is repeated,
        # because another transaction may also have inserted the row just now.
        is_stored = bool(self._session.execute(select))
        self._execute(update if is_stored else self.encoder.build_statement([row]))

    def _execute(self, statement: str) -> int:
        if self._session.remaining_s < 0:
            self._session.disconnect()
            raise ParticipantUnavailable(
                f"MySQL ({self._session.where}) took longer than {PREPARE_S_MAX} s to "
                "write the rows of one transaction. The transaction is aborted and will be "
                "retried. Commit more often, or find out what slows the server down."
            )
        return self._session.execute_update(statement)
