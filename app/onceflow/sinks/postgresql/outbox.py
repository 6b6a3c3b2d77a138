"""PostgreSQL as an outbox sink: for servers on which nothing may be prepared.

Decided here: rows are encoded and written as by the two-phase sink, and travel as the texts that it
would write. The progress rows are changed first, in the order of their partitions, so that of two
appliers one waits for the other and then finds them changed. An applier that stands still between a
write and its commit loses its session, so that its successor does not wait for ever.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, cast

import psycopg

from onceflow.environment import token_hex
from onceflow.errors import LaterVersion, ParticipantUnavailable, RowsRefused, SerializationError
from onceflow.limits import FINISH_S_MAX, PREPARE_S_MAX
from onceflow.sinks.gid import Scope
from onceflow.sinks.outbox import OnRefused, OutboxRun
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.postgresql.rows import ArrowRows, RowEncoder, ShapedRow, text_row, text_rows
from onceflow.sinks.postgresql.session import DbSession, blames_data, plain
from onceflow.sinks.postgresql.table_checks import checked_table, own_table
from onceflow.sinks.postgresql.type_encoding import Column
from onceflow.sinks.postgresql.writer import BEGIN, RowsBlamed, TableWriter
from onceflow.sinks.rows import not_open
from onceflow.sinks.sql_outbox import SqlOutbox, decode_message, encode_rows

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
    """What ``PostgreSQL(..., delivery="outbox")`` makes; its arguments are described there."""

    def __init__(
        self,
        dsn: str,
        *,
        table: str,
        key: Sequence[str] | None = None,
        create_table: Mapping[str, str] | None = None,
        name: str | None = None,
        on_error: str | None = None,
    ) -> None:
        self._session = DbSession(dsn)
        super().__init__(
            "pg",
            f"PostgreSQL {self._session.where}",
            table=table,
            key=key,
            create_table=create_table,
            name=name,
            on_error=OnRefused.DEAD_LETTER if on_error is None else on_error,
        )
        self.system = self._session.system
        self._encoder: RowEncoder | None = None
        self._writer: TableWriter | None = None
        self._is_writing = False

    # -- rows --

    def encode(self, value: object) -> EncodedRows:
        encoder = self._encoder
        if encoder is None:
            raise not_open(f"outbox sink of table {self._table}")
        payload = encoder.encode(value).payload
        if isinstance(payload, ArrowRows):
            payload = text_rows(payload.columns, payload.table)
        return encode_rows(_texts(cast("list[ShapedRow]", payload)))

    def _decoded(self, place: int, message: bytes) -> EncodedRows:
        """Decode the message at this place of its run into the rows that the writer takes."""
        try:
            pieces = decode_message(message)
        except SerializationError as error:
            raise self._blamed(error, place) from error
        rows = [
            text_row(piece.columns, tuple(values), is_delete=piece.is_delete)
            for piece in pieces
            for values in piece.rows
        ]
        return EncodedRows(len(rows), len(message), rows)

    # -- opening --

    def open(self, scope: Scope) -> str:
        session = self._session
        with session.opening(self._table):
            columns, identity = self._checked(), self._identity()
        self._encoder = RowEncoder(self._table, columns, self._key)
        self._writer = TableWriter(session, self._table, columns, self._key)
        self._scope = scope.scope
        return identity

    def _checked(self) -> list[Column]:
        session = self._session
        columns, schema = checked_table(session, self._table, self._key, self._create_table)
        self._target_table, self._progress_table, self._refused_table = [
            own_table(session, schema, name, definition) for name, definition in _TABLES.items()
        ]
        return columns

    def _identity(self) -> str:
        target = self._target_table
        self._session.change(
            f"INSERT INTO {target} VALUES (1, %s) ON CONFLICT DO NOTHING", [token_hex(8)]
        )
        [(identity,)] = self._session.execute(
            f"SELECT identity FROM {target} WHERE only_row = %s", [1]
        )
        return str(identity)

    # -- applying --

    def _answer(self, statement: str, values: Sequence[object]) -> list[tuple[Any, ...]]:
        with self._session.bounded(FINISH_S_MAX):
            self._abandon()
            return self._session.persist(
                lambda: self._session.execute(_marked(statement), values), lambda _: False
            )

    def _change(self, statement: str, values: Sequence[object]) -> int:
        return self._session.change(_marked(statement), values)

    def write(self, runs: Sequence[OutboxRun]) -> None:
        with self._session.bounded(PREPARE_S_MAX):
            try:
                self._abandon()
                self._is_writing = True
                self._session.execute(_BEGIN)
                self._write_runs(runs)
                self._session.execute("SET CONSTRAINTS ALL IMMEDIATE")
            except LaterVersion:
                self._abandon()
                raise
            except RowsBlamed as blamed:
                raise self._blamed(blamed.error, blamed.culprit) from blamed
            except psycopg.Error as error:
                raise self._failed(error) from error

    def _apply(self, run: OutboxRun) -> None:
        if self._writer is None:
            raise not_open(f"outbox sink of table {self._table}")
        self._writer.write([self._decoded(*each) for each in enumerate(run.messages)])

    def commit(self) -> None:
        with self._session.bounded(PREPARE_S_MAX):
            try:
                if self._session.is_lost():
                    raise self._unavailable("the connection was lost before the commit")
                self._session.execute("COMMIT")
            except psycopg.Error as error:
                raise self._failed(error) from error
            self._is_writing = False

    def _failed(self, error: psycopg.Error) -> RowsRefused | ParticipantUnavailable:
        if blames_data(error) and not self._session.is_lost():
            return self._blamed(error, None)
        self._abandon()
        return self._unavailable(plain(error))

    def _blamed(
        self, error: psycopg.Error | SerializationError, culprit: int | None
    ) -> RowsRefused:
        self._abandon()
        said = plain(error) if isinstance(error, psycopg.Error) else str(error)
        return self._refused(said, culprit)

    def _abandon(self) -> None:
        if self._is_writing:
            self._is_writing = False
            self._session.roll_back()

    def close(self) -> None:
        self._is_writing = False
        self._session.drop()


def _marked(statement: str) -> str:
    """Return a statement with psycopg's marks for values in place of ours."""
    return statement.replace("?", "%s")


def _texts(
    rows: Sequence[ShapedRow],
) -> Iterator[tuple[tuple[str, ...], bool, tuple[str | None, ...]]]:
    """Return rows with their values as the texts that would be written."""
    for shape, values in rows:
        texts = tuple([None if value is None else str(value) for value in values])
        yield shape.columns, shape.is_delete, texts
