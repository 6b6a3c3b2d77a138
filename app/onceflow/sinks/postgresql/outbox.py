"""The PostgreSQL outbox sink, for servers that do not allow prepared transactions.

Rows are committed to an outbox topic in Kafka, and are then written to PostgreSQL. The sink encodes
and writes rows in the same way as the two-phase sink. The outbox messages hold the values in
PostgreSQL's text form.

Each database transaction first updates the stored outbox offsets, in partition order. If a second
worker applies the same messages, it waits for these row locks, and then sees that the offsets have
changed. If a worker stalls before its commit, the server ends its session, so that the next worker
does not wait forever.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, repeat
from typing import Any, Final, cast

import psycopg

from onceflow.columns.time_reading import TimeOptions
from onceflow.environment import token_hex
from onceflow.errors import LaterVersion, ParticipantUnavailable, RowsRefused, SerializationError
from onceflow.limits import FINISH_S_MAX, PREPARE_S_MAX
from onceflow.sinks.gid import Scope
from onceflow.sinks.outbox import OnRefused, OutboxRun
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.postgresql.row_encoding import (
    ShapedRow,
    ValidatedArrowTable,
    arrow_to_text_rows,
    build_text_row,
)
from onceflow.sinks.postgresql.session import PostgreSQLSession, format_error
from onceflow.sinks.postgresql.startup_checks import (
    ensure_internal_table,
    fetch_columns,
    quote_table_name,
    validate_sink_table,
)
from onceflow.sinks.postgresql.table import PostgreSQLTable
from onceflow.sinks.postgresql.type_encoding import PostgreSQLColumn
from onceflow.sinks.postgresql.writer import BEGIN, RowDataError, attributing_errors_to_rows
from onceflow.sinks.row_conversion import (
    RowsWithOptionalFields,
    build_sink_not_open_error,
)
from onceflow.sinks.sql_outbox import (
    SqlOutbox,
    encode_outbox_messages,
    encode_unchecked_messages,
    read_outbox_message,
)
from onceflow.sinks.sql_table import (
    attach_optional_fields,
)

_TABLES: Final = {
    "onceflow_target": "only_row int PRIMARY KEY CHECK (only_row = 1), identity text NOT NULL",
    "onceflow_progress": "scope text, sink text, number int, topic_id text NOT NULL,"
    " next_offset bigint NOT NULL, PRIMARY KEY (scope, sink, number)",
    "onceflow_refused": "scope text, sink text, topic_id text, number int, log_offset bigint,"
    " error text NOT NULL, message bytea NOT NULL, is_told boolean NOT NULL DEFAULT false,"
    " PRIMARY KEY (scope, sink, topic_id, number, log_offset)",
}

_BEGIN: Final = f"{BEGIN}; SET LOCAL synchronous_commit = on"


class PostgreSQLOutbox(SqlOutbox):
    """A PostgreSQL sink that writes its rows through a transactional outbox in Kafka.

    ``PostgreSQL(..., delivery="outbox")`` creates it. The arguments are described in `PostgreSQL`.
    """

    def __init__(  # noqa: PLR0913 - the settings of a sink, all but the first by name
        self,
        dsn: str,
        *,
        table: str,
        key: Sequence[str] | None = None,
        create_table: Mapping[str, str] | None = None,
        name: str | None = None,
        on_error: str | None = None,
        time_unit: str | Mapping[str, str] | None = None,
        time_zone: str | Mapping[str, str] | None = None,
        time_format: str | Mapping[str, str] | None = None,
    ) -> None:
        self._times = TimeOptions(time_unit, time_zone, time_format)
        self._session = PostgreSQLSession(dsn)
        super().__init__(
            "pg",
            f"PostgreSQL {self._session.where}",
            table=table,
            key=key,
            create_table=create_table,
            name=name,
            on_error=OnRefused.DEAD_LETTER if on_error is None else on_error,
        )
        self._row_options = {"key": self._key, **self._times.arguments}
        self.system = self._session.system
        self._opened: PostgreSQLTable | None = None
        self._is_writing = False

    # -- rows --

    def _require_open(self) -> PostgreSQLTable:
        if self._opened is None:
            raise build_sink_not_open_error(f"outbox sink of table {self._table}")
        return self._opened

    def _get_columns_version(self) -> object:
        return self._require_open().encoder

    def refresh_columns(self) -> None:
        self._require_open().refresh()

    def encode(self, value: object) -> EncodedRows:
        encoder = self._require_open().encoder
        if self._is_unchecked:
            return encode_unchecked_messages(encoder.pack_unchecked(value))
        payload = encoder.encode(value).payload
        if isinstance(payload, ValidatedArrowTable):
            payload = arrow_to_text_rows(payload.columns, payload.table)
        elif any(shape.must_exist for shape, _ in payload):  # Text rows cannot express this.
            return encode_unchecked_messages(encoder.pack_unchecked(value))
        return encode_outbox_messages(
            _to_text_rows(cast("list[ShapedRow]", payload)),
            lambda pieces: (pieces, [encoder.get_type_codes(each.columns) for each in pieces]),
            payload.optional if isinstance(payload, RowsWithOptionalFields) else None,
        )

    def _decode_message(self, index: int, message: bytes) -> EncodedRows:
        """Decode an outbox message into rows for the table writer.

        ``index`` is the message's position in its batch. It identifies the message if decoding
        fails.
        """
        try:
            found = read_outbox_message(message)
        except SerializationError as error:
            raise self._roll_back_and_reject_rows(error, index) from error
        if found.pieces is None:
            return EncodedRows(0, len(message), found.unchecked_rows)
        type_codes = chain(found.type_codes, repeat(""))
        rows = [
            build_text_row(piece.columns, tuple(values), codes, is_delete=piece.is_delete)
            for piece, codes in zip(found.pieces, type_codes, strict=False)
            for values in piece.rows
        ]
        return attach_optional_fields(EncodedRows(len(rows), len(message), rows), found.optional)

    # -- opening --

    def _check_stored_key(self) -> None:
        with self._session.connect_for_startup_checks(self._table):
            fetch_columns(self._session, self._table, self._key)
        self._session.disconnect()

    def open(self, scope: Scope) -> str:
        session = self._session
        with session.connect_for_startup_checks(self._table):
            columns, identity = self._check_and_create_tables(), self._get_or_create_database_id()
            self._opened = PostgreSQLTable(session, self._table, columns, self._key, self._times)
        self._scope = scope.scope
        return identity

    def _check_and_create_tables(self) -> list[PostgreSQLColumn]:
        session = self._session
        columns, schema = validate_sink_table(session, self._table, self._key, self._create_table)
        self._target_table, self._progress_table, self._rejected_table = [
            ensure_internal_table(session, schema, name, definition)
            for name, definition in _TABLES.items()
        ]
        return columns

    def _get_or_create_database_id(self) -> str:
        target = self._target_table
        self._session.execute_update(
            f"INSERT INTO {target} VALUES (1, %s) ON CONFLICT DO NOTHING", [token_hex(8)]
        )
        [(identity,)] = self._session.execute(
            f"SELECT identity FROM {target} WHERE only_row = %s", [1]
        )
        return str(identity)

    # -- applying --

    def _execute_in_own_transaction(
        self, statement: str, values: Sequence[object]
    ) -> list[tuple[Any, ...]]:
        query = _to_psycopg_placeholders(statement) if values else statement
        with self._session.time_limit(FINISH_S_MAX):
            self._roll_back_write()
            return self._session.call_with_retries(
                lambda: self._session.execute(query, values),
                lambda _: False,
            )

    def _execute_update(self, statement: str, values: Sequence[object]) -> int:
        return self._session.execute_update(_to_psycopg_placeholders(statement), values)

    def _is_missing_table_error(self, error: BaseException | None) -> bool:
        return isinstance(error, psycopg.errors.UndefinedTable)

    def is_target_empty(self) -> bool:
        table = quote_table_name(self._table)
        [(can_see_all_rows,)] = self._execute_in_own_transaction(
            "SELECT has_any_column_privilege(?::text, 'SELECT')"
            " AND NOT row_security_active(?::text)",
            [table, table],
        )
        return can_see_all_rows and not self._execute_in_own_transaction(
            f"SELECT 1 FROM {table} LIMIT 1", ()
        )

    def write(self, runs: Sequence[OutboxRun]) -> None:
        timeout_s = max((run.timeout_s for run in runs), default=PREPARE_S_MAX)
        with self._session.time_limit(timeout_s):
            try:
                self._roll_back_write()
                self._is_writing = True
                self._session.execute(
                    f"{_BEGIN}; SET LOCAL statement_timeout = {round(1000 * timeout_s)}"
                )
                self._require_open().lock()
                self._write_batches_and_offsets(runs)
                with attributing_errors_to_rows():
                    self._session.execute("SET CONSTRAINTS ALL IMMEDIATE")
            except LaterVersion:
                self._roll_back_write()
                raise
            except RowDataError as row_error:
                raise self._roll_back_and_reject_rows(
                    row_error.error, row_error.culprit
                ) from row_error
            except psycopg.Error as error:
                raise self._roll_back_and_translate_error(error) from error

    def _write_message_batch(self, run: OutboxRun) -> None:
        self._require_open().write(
            [self._decode_message(*each) for each in enumerate(run.messages)]
        )

    def commit(self) -> None:
        with self._session.time_limit(PREPARE_S_MAX):
            try:
                if self._session.is_lost():
                    raise self._build_unavailable_error("the connection was lost before the commit")
                self._session.execute("COMMIT")
            except psycopg.Error as error:
                raise self._roll_back_and_translate_error(error) from error
            self._is_writing = False

    def _roll_back_and_translate_error(self, error: psycopg.Error) -> ParticipantUnavailable:
        self._roll_back_write()
        return self._build_unavailable_error(format_error(error))

    def _roll_back_and_reject_rows(
        self, error: psycopg.Error | SerializationError, culprit: int | None
    ) -> RowsRefused:
        self._roll_back_write()
        reason = format_error(error) if isinstance(error, psycopg.Error) else str(error)
        return self._build_rows_rejected_error(reason, culprit)

    def _roll_back_write(self) -> None:
        if self._is_writing:
            self._is_writing = False
            self._session.roll_back()

    def close(self) -> None:
        self._is_writing = False
        self._session.disconnect()


def _to_psycopg_placeholders(statement: str) -> str:
    """Replace our ``?`` placeholders with psycopg's ``%s``."""
    return statement.replace("?", "%s")


def _to_text_rows(
    rows: Sequence[ShapedRow],
) -> Iterator[tuple[tuple[str, ...], bool, tuple[str | None, ...]]]:
    """Yield (columns, is_delete, values) for each row, with the values as strings."""
    for shape, values in rows:
        texts = tuple([None if value is None else str(value) for value in values])
        yield shape.columns, shape.is_delete, texts
