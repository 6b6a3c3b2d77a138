"""The two-phase-commit sink for PostgreSQL.

Each epoch uses one prepared transaction. That transaction writes the rows, and updates the marker
row that records the worker's last commit.

The marker row is updated with a compare-and-set, in the last statement before PREPARE. So a worker
instance that has been fenced cannot prepare anything, however late its request arrives.

Every transaction sets ``application_name`` to its global id. Other workers can then find the
transaction in ``pg_stat_activity``, and terminate it. All settings are local to the transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Self, cast

import psycopg
from psycopg import errors as pg_errors

from onceflow.columns.time_reading import TimeOptions
from onceflow.errors import ConfigError, ParticipantUnavailable, RowsRefused, Superseded
from onceflow.ids import BranchId, CommitEpoch, Incarnation
from onceflow.limits import FINISH_S_MAX, PREPARE_S_MAX
from onceflow.output_name_suffix import add_name_suffix
from onceflow.sinks.gid import Scope, derive_sink_name, format_gid, parse_gid, validate_sink_name
from onceflow.sinks.participant import (
    TAKEOVER_ROW_PREFIX,
    EncodedRows,
    FinishOutcome,
    MarkerRow,
    Participant,
    Standing,
)
from onceflow.sinks.postgresql.outbox import PostgreSQLOutbox
from onceflow.sinks.postgresql.session import PostgreSQLSession, format_error
from onceflow.sinks.postgresql.startup_checks import (
    MARKER_COLUMNS,
    MARKERS,
    check_prepared_transaction_slots,
    ensure_internal_table,
    fetch_columns,
    validate_sink_table,
)
from onceflow.sinks.postgresql.table import PostgreSQLTable, find_rejected_rows
from onceflow.sinks.postgresql.writer import BEGIN, RowDataError, attributing_errors_to_rows
from onceflow.sinks.row_conversion import (
    build_sink_not_open_error,
    resolve_key_columns,
)
from onceflow.sinks.sql_table import (
    SqlTableSink,
)

FENCE_ROW_LOCK_S = 0.25
"""How long a worker waits for a database row lock when it fences a previous sink writer.

After that, the worker terminates the database session that holds the lock.
"""


class PostgreSQL(Participant, SqlTableSink):
    """A sink that writes rows to a PostgreSQL table exactly once.

    The fields of a row are the table's column names. Without `key`, rows are appended, and omitted
    columns get their defaults. With `key`, rows are upserted, omitted columns keep their stored
    values, and `Delete` removes a row.

    Args:
        dsn: A libpq connection string or URL. If it lists several hosts, the sink uses the host
            that accepts writes. Beyond loopback, `sslmode` defaults to `verify-full`.
        table: The table name, optionally with a schema.
        key: The columns that identify a row for upserts. The table needs a primary key or unique
            constraint on exactly these columns.
        create_table: A dict of column names and SQL types. The sink creates a missing table, with
            `key` as the primary key, and rejects an existing table with other column types. With
            None, the table must exist.
        name: The sink's name in the application: 1 to 16 characters from `[a-z0-9_]`. None derives
            it from `table`. Keep it stable, because recovery finds pending writes by this name.
        delivery: `"two_phase"` uses prepared transactions, which the server must allow
            (`max_prepared_transactions`). `"outbox"` writes the rows after the Kafka commit,
            through an outbox topic.
        on_error: Only for `delivery="outbox"`: what happens to a row that the database rejects,
            either `"dead_letter"` (the default) or `"stop"`. With two-phase commit, the agent's
            error policy applies.
        time_unit: The unit of numbers in date and time columns: `"s"`, `"ms"`, `"us"`, `"ns"` or
            `"d"`. Like the next two arguments, it may be a dict by column name.
        time_zone: The IANA time zone of values and columns that have none.
        time_format: The `strptime` format of times that are not in ISO 8601 form.

    Raises:
        ConfigError: An argument is invalid.

    Example:
        ```python
        from onceflow.sinks import PostgreSQL

        totals = PostgreSQL(
            "host=db dbname=shop",
            table="totals",
            key=["customer"],
            create_table={"customer": "text", "cents": "bigint"},
        )
        ```
    """

    def __new__(  # noqa: PLR0913 - the settings of a sink, all but the first by name
        cls,
        dsn: str,
        *,
        table: str,
        key: Sequence[str] | None = None,
        create_table: Mapping[str, str] | None = None,
        name: str | None = None,
        delivery: str = "two_phase",
        on_error: str | None = None,
        time_unit: str | Mapping[str, str] | None = None,
        time_zone: str | Mapping[str, str] | None = None,
        time_format: str | Mapping[str, str] | None = None,
    ) -> Self:
        """Create the sink that implements the requested ``delivery``.

        With ``delivery="outbox"``, the result is an `OutboxSink` instead of an instance of this
        class.
        """
        if delivery == "outbox":
            outbox = PostgreSQLOutbox(
                dsn,
                table=table,
                key=key,
                create_table=create_table,
                name=name,
                on_error=on_error,
                time_unit=time_unit,
                time_zone=time_zone,
                time_format=time_format,
            )
            return cast("Self", outbox)
        if delivery != "two_phase":
            raise ConfigError(
                f"delivery={delivery!r} is not valid for a PostgreSQL sink. No records were "
                "processed. Use 'two_phase' (the default) or 'outbox'."
            )
        return super().__new__(cls)

    def __init__(  # noqa: PLR0913 - the settings of a sink, all but the first by name
        self,
        dsn: str,
        *,
        table: str,
        key: Sequence[str] | None = None,
        create_table: Mapping[str, str] | None = None,
        name: str | None = None,
        delivery: str = "two_phase",
        on_error: str | None = None,
        time_unit: str | Mapping[str, str] | None = None,
        time_zone: str | Mapping[str, str] | None = None,
        time_format: str | Mapping[str, str] | None = None,
    ) -> None:
        self._times = TimeOptions(time_unit, time_zone, time_format)
        if on_error is not None:
            raise ConfigError(
                "on_error of a PostgreSQL sink requires delivery='outbox'. With "
                f"delivery={delivery!r}, a rejected row fails the record that produced it, and "
                "the agent's on_error applies."
            )
        self.name = derive_sink_name("pg", table) if name is None else validate_sink_name(name)
        self.label = self._table = add_name_suffix(table)
        self._key = resolve_key_columns(key, table, create_table)
        self._row_options = {"key": self._key, **self._times.arguments}
        self._create_table = create_table
        self._session = PostgreSQLSession(dsn)
        self.system = self._session.system
        self._markers = ""
        self._opened: tuple[Scope, PostgreSQLTable] | None = None

    def encode(self, value: object) -> EncodedRows:
        encoder = self._require_open()[1].encoder
        if self._is_unchecked:
            return encoder.pack_unchecked(value).to_encoded_rows()
        return encoder.encode(value)

    def _get_columns_version(self) -> object:
        return self._require_open()[1].encoder

    def refresh_columns(self) -> None:
        self._require_open()[1].refresh()

    def _check_stored_key(self) -> None:
        with self._session.connect_for_startup_checks(self._table):
            fetch_columns(self._session, self._table, self._key)
        self._session.disconnect()

    def open(self, scope: Scope) -> None:
        session = self._session
        with session.connect_for_startup_checks(self._table):
            check_prepared_transaction_slots(session, scope)
            columns, schema = validate_sink_table(
                session, self._table, self._key, self._create_table
            )
            self._markers = ensure_internal_table(session, schema, MARKERS, MARKER_COLUMNS)
            self._opened = (
                scope,
                PostgreSQLTable(session, self._table, columns, self._key, self._times),
            )

    def prepare(self, branch: BranchId, rows: Sequence[EncodedRows]) -> None:
        session, table, gid = self._session, self._require_open()[1], self._format_gid(branch)
        with session.time_limit(PREPARE_S_MAX):
            try:
                self._begin_transaction(gid)
                if rows:
                    table.lock()
                    table.write(rows)
                self._advance_marker_row(branch)
                with attributing_errors_to_rows():
                    self._prepare_transaction(gid)
            except RowDataError as row_error:
                raise self._roll_back_and_reject_rows(
                    row_error.error, row_error.culprit, rows
                ) from row_error
            except pg_errors.LockNotAvailable as error:
                self._session.roll_back()
                raise ParticipantUnavailable(
                    f"transaction {gid} in PostgreSQL ({session.where}) needs a lock that is held "
                    f"by another transaction, possibly a prepared one: {format_error(error)}. The "
                    "transaction will be retried. If this persists, check pg_locks and "
                    "pg_prepared_xacts."
                ) from error
            except psycopg.Error as error:
                self._session.roll_back()
                raise session.build_unavailable_error(error) from error

    def commit(self, branch: BranchId) -> FinishOutcome:
        gid = self._format_gid(branch)

        def try_commit() -> FinishOutcome:
            try:
                self._session.execute(f"COMMIT PREPARED '{gid}'")
            except pg_errors.UndefinedObject:
                row = self._read_commit_marker_row(branch.incarnation)
                is_recorded = row is not None and row.commit_epoch == branch.commit_epoch
                return FinishOutcome.DONE if is_recorded else FinishOutcome.MISSING
            return FinishOutcome.DONE

        return self._call_with_retries(
            try_commit, lambda error: self._should_retry_busy_transaction(gid, error)
        )

    def roll_back(self, branch: BranchId) -> None:
        gid = self._format_gid(branch)

        def try_roll_back() -> None:
            # A PREPARE whose connection was lost may still be in flight; terminate its session
            # first.
            self._terminate_sessions("application_name = %s", gid)
            try:
                self._session.execute(f"ROLLBACK PREPARED '{gid}'")
            except pg_errors.UndefinedObject:
                return

        self._call_with_retries(
            try_roll_back, lambda error: self._should_retry_busy_transaction(gid, error)
        )

    def branches(self) -> list[BranchId]:
        return self._call_with_retries(self._list_prepared_transactions)

    def marker_row(self, incarnation: Incarnation) -> MarkerRow | None:
        return self._call_with_retries(lambda: self._read_commit_marker_row(incarnation))

    def raise_marker(self, incarnation: Incarnation) -> None:
        scope = self._require_open()[0]

        def try_fence_worker() -> None:
            self._session.execute(
                f"BEGIN; SET LOCAL lock_timeout = {round(1000 * FENCE_ROW_LOCK_S)};"
                " SET LOCAL synchronous_commit = on"
            )
            self._session.execute_update(
                f"INSERT INTO {self._markers} AS m"
                " (scope, participant, incarnation, commit_epoch, standing)"
                " VALUES (%s, %s, %s, 0, 'raised')"
                " ON CONFLICT (scope, participant, incarnation)"
                " DO UPDATE SET standing = 'raised', changed = now()",
                [scope.scope, self.name, incarnation],
            )
            self._session.execute("COMMIT")

        def should_retry(error: psycopg.Error) -> bool:
            self._session.roll_back()
            if not isinstance(error, pg_errors.LockNotAvailable):
                return False
            self._terminate_sessions(
                "starts_with(application_name, %s)", f"{scope.gid_prefix}{incarnation}."
            )
            # A prepared branch holds the row until the caller has finished the branch.
            return all(
                each.incarnation != incarnation for each in self._list_prepared_transactions()
            )

        self._call_with_retries(try_fence_worker, should_retry)

    def delete_bookkeeping(self) -> bool:
        own = "scope = %s AND participant = %s"
        unfenced = f"standing = 'active' OR starts_with(incarnation, '{TAKEOVER_ROW_PREFIX}')"
        statement = f"DELETE FROM {self._markers} WHERE {own} AND ({unfenced})"
        values = [self._require_open()[0].scope, self.name]
        self._call_with_retries(lambda: self._session.execute_update(statement, values))
        return True

    def close(self) -> None:
        self._session.disconnect()

    def _call_with_retries[T](
        self,
        attempt: Callable[[], T],
        should_retry: Callable[[psycopg.Error], bool] = lambda _: False,
    ) -> T:
        with self._session.time_limit(FINISH_S_MAX):
            return self._session.call_with_retries(attempt, should_retry)

    def _require_open(self) -> tuple[Scope, PostgreSQLTable]:
        if self._opened is None:
            raise build_sink_not_open_error(f"sink of table {self._table}")
        return self._opened

    def _format_gid(self, branch: BranchId) -> str:
        return format_gid(self._require_open()[0], branch, self.name)

    def _begin_transaction(self, gid: str) -> None:
        """Begin the transaction that will be prepared, reconnecting if necessary."""
        statement = f"{BEGIN}; SET LOCAL application_name = '{gid}'"
        was_connected = not self._session.is_lost()
        try:
            self._session.execute(statement)
        except psycopg.OperationalError:
            if not (was_connected and self._session.is_lost()):
                raise
            self._session.disconnect()
            self._session.execute(statement)

    def _advance_marker_row(self, branch: BranchId) -> None:
        """Store the epoch of ``branch`` in the worker instance's marker row.

        The update is part of the open database transaction. So once that transaction commits, the
        row proves the commit.

        Roll back and raise `Superseded` if the instance is fenced, or if the row already holds
        the same or a higher epoch.
        """
        scope = self._require_open()[0]
        changed = self._session.execute_update(
            f"INSERT INTO {self._markers} AS m"
            " (scope, participant, incarnation, commit_epoch, standing)"
            " VALUES (%s, %s, %s, %s, 'active')"
            " ON CONFLICT (scope, participant, incarnation)"
            " DO UPDATE SET commit_epoch = EXCLUDED.commit_epoch, changed = now()"
            " WHERE m.standing = 'active' AND m.commit_epoch < EXCLUDED.commit_epoch",
            [scope.scope, self.name, branch.incarnation, branch.commit_epoch],
        )
        if changed != 1:
            self._session.roll_back()
            raise Superseded(
                f"PostgreSQL ({self._session.where}) no longer accepts transaction "
                f"{self._format_gid(branch)} from this worker: another worker has taken over its "
                "partitions, or the epoch is out of date. Nothing was prepared; the worker starts "
                "again as a new instance."
            )

    def _prepare_transaction(self, gid: str) -> None:
        status = self._session.execute_for_status(f"PREPARE TRANSACTION '{gid}'")
        if status != "PREPARE TRANSACTION":
            # If the transaction failed before, PREPARE rolls it back without an error.
            raise ParticipantUnavailable(
                f"PostgreSQL ({self._session.where}) responded to PREPARE TRANSACTION with "
                f"{status!r}, so transaction {gid} is not prepared. No data is lost; the "
                "transaction will be retried."
            )

    def _roll_back_and_reject_rows(
        self, error: psycopg.Error, culprit: int | None, rows: Sequence[EncodedRows]
    ) -> RowsRefused:
        self._session.roll_back()
        found = find_rejected_rows(self._require_open()[1], rows, self._session)
        return self._session.build_rows_rejected_error(self._table, found or {culprit: error})

    def _list_prepared_transactions(self) -> list[BranchId]:
        scope = self._require_open()[0]
        found = self._session.execute(
            "SELECT gid FROM pg_prepared_xacts"
            " WHERE database = current_database() AND starts_with(gid, %s)",
            [scope.gid_prefix],
        )
        branches = (parse_gid(gid, scope, self.name) for (gid,) in found)
        return sorted(branch for branch in branches if branch is not None)

    def _read_commit_marker_row(self, incarnation: Incarnation) -> MarkerRow | None:
        try:
            found = self._session.execute(
                f"SELECT commit_epoch, standing FROM {self._markers}"
                " WHERE scope = %s AND participant = %s AND incarnation = %s",
                [self._require_open()[0].scope, self.name, incarnation],
            )
        except pg_errors.UndefinedTable:
            return None  # The database was restored to a time before the sink's first start.
        return MarkerRow(CommitEpoch(found[0][0]), Standing(found[0][1])) if found else None

    def _should_retry_busy_transaction(self, gid: str, error: psycopg.Error) -> bool:
        """Return whether to retry a commit or rollback, because the prepared transaction is busy.

        A prepared transaction is busy while another session is working on it. If it is still busy
        after half of the time limit (``FINISH_S_MAX``), that session's client is probably gone.
        This method then also terminates that session.
        """
        if not isinstance(error, pg_errors.ObjectNotInPrerequisiteState):
            return False
        if self._session.remaining_s < FINISH_S_MAX / 2:
            self._terminate_sessions("strpos(query, %s) > 0", gid)
        return True

    def _terminate_sessions(self, condition: str, value: str) -> None:
        """Terminate the other sessions that match a condition, and wait until they are gone.

        ``condition`` is SQL on ``pg_stat_activity``. ``value`` fills its placeholder.
        """
        statement = (
            "SELECT pg_terminate_backend(pid), pg_sleep(0.02) FROM pg_stat_activity"
            " WHERE datname = current_database() AND pid <> pg_backend_pid()"
            f" AND backend_type = 'client backend' AND {condition}"
        )
        # The signal is asynchronous; the session's work must have ended before we continue.
        while self._session.execute(statement, [value]):
            continue
