"""The two-phase-commit sink for MySQL and MariaDB.

Each Kafka transaction has one XA transaction. The XA transaction writes the rows. It also updates
the marker row, which records the worker's last commit.

A worker prepares and commits on one connection, and uses a second connection for everything else.
The first connection holds a named lock for the worker instance. Other workers use the lock to find
and kill that connection, so that none of its requests can arrive late.

In MariaDB, a prepared transaction stays attached to its connection until the connection closes.
Until then, XA RECOVER lists the transaction, but other connections get the error that it does not
exist (XAER_NOTA). So this error never counts as success. If XA RECOVER lists the transaction, its
connection must be killed before the transaction can be finished. If the transaction is not listed,
the marker row shows whether it was committed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from onceflow.columns.time_reading import TimeOptions
from onceflow.errors import ParticipantUnavailable, Superseded
from onceflow.ids import BranchId, CommitEpoch, Incarnation
from onceflow.limits import FINISH_S_MAX, PARTICIPANT_LOCK_S_MAX, PREPARE_S_MAX
from onceflow.output_name_suffix import add_name_suffix
from onceflow.sinks.gid import Scope, derive_sink_name, format_gid, parse_gid, validate_sink_name
from onceflow.sinks.mysql.session import (
    LOCK_WAIT_TIMEOUT,
    NO_SUCH_TABLE,
    READ_ONLY_ERRORS,
    XAER_NOTA,
    MySQLError,
    MySQLSession,
    get_error_code,
    parse_dsn,
)
from onceflow.sinks.mysql.startup_checks import (
    MySQLTableValidator,
    check_server_supports_xa,
    create_sink_table,
)
from onceflow.sinks.mysql.table import MySQLTable
from onceflow.sinks.participant import (
    TAKEOVER_ROW_PREFIX,
    EncodedRows,
    FinishOutcome,
    MarkerRow,
    Participant,
    Standing,
)
from onceflow.sinks.row_conversion import (
    build_sink_not_open_error,
    resolve_key_columns,
)
from onceflow.sinks.sql_table import SqlTableSink

_FORMAT_ID: Final = 0x6F66
"""The XA format id of onceflow's transactions: "of" in ASCII.

Prepared transactions with another format id are never touched.
"""


class MySQL(Participant, SqlTableSink):
    """A sink that writes rows to a MySQL or MariaDB table exactly once, with XA transactions.

    The fields of a row are the table's column names. Without `key`, rows are appended, and omitted
    columns get their defaults. With `key`, rows are upserted, omitted columns keep their stored
    values, and `Delete` removes a row.

    Args:
        dsn: A URL such as `mysql://user:password@host:3306/database`. Its query may set
            `unix_socket`, `ssl_mode`, `ssl_ca`, `ssl_cert`, `ssl_key` and `ssl_verify_identity`.
            By default, a server beyond loopback needs a trusted certificate.
        table: The name of an InnoDB table, optionally with a database.
        key: The columns that identify a row for upserts. The table needs a primary key or unique
            index on exactly these columns, and no other unique index that the rows could violate.
        create_table: A dict of column names and SQL types. The sink creates a missing table, with
            `key` as the primary key, and rejects an existing table with other column types. With
            None, the table must exist.
        name: The sink's name in the application: 1 to 16 characters from `[a-z0-9_]`. None derives
            it from `table`. Keep it stable, because recovery finds prepared transactions by this
            name.
        time_unit: The unit of numbers in date and time columns: `"s"`, `"ms"`, `"us"`, `"ns"` or
            `"d"`. Like the next two arguments, it may be a dict by column name.
        time_zone: The IANA time zone of values and columns that have none.
        time_format: The `strptime` format of times that are not in ISO 8601 form.

    Raises:
        ConfigError: An argument is invalid.

    Example:
        ```python
        from onceflow.sinks import MySQL

        totals = MySQL("mysql://shop@db:3306/shop", table="totals", key=["customer"])
        ```
    """

    def __init__(
        self,
        dsn: str,
        *,
        table: str,
        key: Sequence[str] | None = None,
        create_table: Mapping[str, str] | None = None,
        name: str | None = None,
        time_unit: str | Mapping[str, str] | None = None,
        time_zone: str | Mapping[str, str] | None = None,
        time_format: str | Mapping[str, str] | None = None,
    ) -> None:
        self._times = TimeOptions(time_unit, time_zone, time_format)
        self.name = derive_sink_name("my", table) if name is None else validate_sink_name(name)
        self.label = self._table = add_name_suffix(table)
        self._key = resolve_key_columns(key, table, create_table)
        self._row_options = {"key": self._key, **self._times.arguments}
        self._create_table = create_table
        parameters = parse_dsn(dsn)
        self._write_session = MySQLSession(parameters, round(PARTICIPANT_LOCK_S_MAX))
        self._control_session = MySQLSession(parameters, 1)
        self.system = self._control_session.system
        self._attached_branch: BranchId | None = None
        self._opened: tuple[Scope, MySQLTable, str] | None = None

    def encode(self, value: object) -> EncodedRows:
        encoder = self._require_open()[1].encoder
        if self._is_unchecked:
            return encoder.pack_unchecked(value).to_encoded_rows()
        return encoder.encode(value)

    def _get_columns_version(self) -> object:
        return self._require_open()[1].encoder

    def refresh_columns(self) -> None:
        self._require_open()[1].refresh(self._control_session)

    def _check_stored_key(self) -> None:
        session = self._control_session
        with session.connect_for_startup_checks(self._table):
            MySQLTableValidator(session, self._table, self._key).fetch_columns()
        session.disconnect()

    def open(self, scope: Scope) -> None:
        session = self._control_session
        with session.connect_for_startup_checks(self._table):
            check_server_supports_xa(session)
            if self._create_table is not None:
                create_sink_table(session, self._table, self._create_table, self._key)
            validator = MySQLTableValidator(session, self._table, self._key)
            columns = validator.check_and_get_columns(self._create_table)
            validator.ensure_marker_table()
            [(packet_bytes,)] = session.execute("SELECT @@max_allowed_packet")
            table = MySQLTable(
                self._write_session, self._table, columns, self._key, int(packet_bytes), self._times
            )
        self._opened = (scope, table, validator.markers)

    def prepare(self, branch: BranchId, rows: Sequence[EncodedRows]) -> None:
        session, xid = self._write_session, self._format_xid(branch)
        if self._attached_branch is not None:
            # The prepared branch blocks this connection; disconnecting lets others finish it.
            session.disconnect()
            self._attached_branch = None
        with session.time_limit(PREPARE_S_MAX):
            try:
                self._start_xa_transaction(branch, xid)
                session.check_writable()
                if rows:
                    self._write_rows(rows, xid)
                if session.execute_update(self._build_marker_update(branch)) == 0:
                    self._roll_back_open_xa_transaction(xid)
                    raise self._build_worker_fenced_error(branch)
                session.execute(f"XA END {xid}")
                session.execute(f"XA PREPARE {xid}")
            except MySQLError as error:
                self._roll_back_open_xa_transaction(xid)
                if get_error_code(error) in READ_ONLY_ERRORS:
                    # Both connections must move to a new primary together.
                    self._control_session.disconnect()
                raise session.build_unavailable_error(error) from error
        self._attached_branch = branch

    def commit(self, branch: BranchId) -> FinishOutcome:
        def try_commit() -> FinishOutcome:
            error = self._finish_xa_transaction("COMMIT", branch)
            if error is None:
                return FinishOutcome.DONE
            if branch in self._list_prepared_transactions():
                raise error
            # A locking read waits for a session that is just committing this branch.
            marker = self._read_commit_marker_row(branch.incarnation, " LOCK IN SHARE MODE")
            if marker is not None and marker.commit_epoch == branch.commit_epoch:
                return FinishOutcome.DONE
            if branch in self._list_prepared_transactions():
                raise error
            return FinishOutcome.MISSING

        return self._call_with_retries(try_commit, branch.incarnation)

    def roll_back(self, branch: BranchId) -> None:
        def try_roll_back() -> None:
            error = self._finish_xa_transaction("ROLLBACK", branch)
            if error is None:
                return
            # A PREPARE whose connection was lost may still be in flight; kill that connection
            # first.
            lock = self._format_lock_name(branch.incarnation)
            is_coming = not self._write_session.holds_lock(
                lock
            ) and self._control_session.kill_lock_holder(lock)
            if is_coming or branch in self._list_prepared_transactions():
                raise error

        self._call_with_retries(try_roll_back, branch.incarnation)

    def branches(self) -> list[BranchId]:
        return self._call_with_retries(self._list_prepared_transactions)

    def marker_row(self, incarnation: Incarnation) -> MarkerRow | None:
        return self._call_with_retries(lambda: self._read_commit_marker_row(incarnation, ""))

    def raise_marker(self, incarnation: Incarnation) -> None:
        scope, _, markers = self._require_open()

        def try_fence_worker() -> None:
            try:
                self._control_session.execute_update(
                    f"INSERT INTO {markers} (scope, participant, incarnation, commit_epoch,"
                    f" standing) VALUES ('{scope.scope}', '{self.name}', '{incarnation}', 0,"
                    " 'raised') ON DUPLICATE KEY UPDATE standing = 'raised'"
                )
            except MySQLError as error:
                held = get_error_code(error) == LOCK_WAIT_TIMEOUT and any(
                    each.incarnation == incarnation for each in self._list_prepared_transactions()
                )
                if held:
                    raise ParticipantUnavailable(
                        f"the marker row of worker instance {incarnation} in MySQL "
                        f"({self._control_session.where}) is locked by a prepared transaction, "
                        "which must be committed or rolled back first. The operation will be "
                        "retried. See 'onceflow docs in-doubt'."
                    ) from error
                raise
            # An open transaction of that incarnation holds locks, and can never be prepared.
            self._control_session.kill_lock_holder(self._format_lock_name(incarnation))

        self._call_with_retries(try_fence_worker, incarnation)

    def delete_bookkeeping(self) -> bool:
        scope, _, markers = self._require_open()
        unfenced = f"standing = 'active' OR INSTR(incarnation, '{TAKEOVER_ROW_PREFIX}') = 1"
        ours = f"scope = '{scope.scope}' AND participant = '{self.name}' AND ({unfenced})"
        self._call_with_retries(
            lambda: self._control_session.execute_update(f"DELETE FROM {markers} WHERE {ours}")
        )
        return True

    def close(self) -> None:
        self._write_session.disconnect()
        self._control_session.disconnect()
        self._attached_branch = None

    def _require_open(self) -> tuple[Scope, MySQLTable, str]:
        if self._opened is None:
            raise build_sink_not_open_error(f"sink of table {self._table}")
        return self._opened

    def _format_xid(self, branch: BranchId) -> str:
        return f"'{format_gid(self._require_open()[0], branch, self.name)}','',{_FORMAT_ID}"

    def _format_lock_name(self, incarnation: Incarnation) -> str:
        return f"{self._require_open()[0].gid_prefix}{incarnation}.{self.name}"

    def _start_xa_transaction(self, branch: BranchId, xid: str) -> None:
        """Start an XA transaction, reconnecting if the connection has been lost."""
        lock = self._format_lock_name(branch.incarnation)
        if not self._write_session.holds_lock(lock):
            # It may hold an earlier incarnation's lock, and other workers would then kill it.
            self._write_session.disconnect()
        self._write_session.acquire_named_lock(lock)
        try:
            self._write_session.execute(f"XA START {xid}")
        except MySQLError:
            if not self._write_session.is_lost():
                raise
            self._write_session.acquire_named_lock(lock)
            self._write_session.execute(f"XA START {xid}")

    def _write_rows(self, rows: Sequence[EncodedRows], xid: str) -> None:
        """Write rows; if their data is rejected, roll back and raise `RowsRefused`."""
        session, table = self._write_session, self._require_open()[1]
        table.lock()
        error = table.try_write(rows)
        if error is not None:
            self._roll_back_open_xa_transaction(xid)
            found = session.find_rejected_rows(
                "START TRANSACTION", table.lock, rows, table.try_write
            )
            raise session.build_rows_rejected_error(self._table, found or {None: error}) from error

    def _build_marker_update(self, branch: BranchId) -> str:
        """Return the SQL statement that records ``branch`` as the worker's last commit.

        Each worker instance has a marker row in the database. The statement sets that row's
        ``commit_epoch`` to the number of the transaction ``branch``. The row stays unchanged if
        it already has a higher number, or if the worker has been fenced.
        """
        scope, _, markers = self._require_open()
        passes = "standing = 'active' AND commit_epoch < VALUES(commit_epoch)"
        return (
            f"INSERT INTO {markers} (scope, participant, incarnation, commit_epoch, standing)"
            f" VALUES ('{scope.scope}', '{self.name}', '{branch.incarnation}',"
            f" {branch.commit_epoch}, 'active') ON DUPLICATE KEY UPDATE"
            f" commit_epoch = IF({passes}, VALUES(commit_epoch), commit_epoch)"
        )

    def _build_worker_fenced_error(self, branch: BranchId) -> Superseded:
        return Superseded(
            f"MySQL ({self._write_session.where}) no longer accepts epoch {branch.commit_epoch} "
            "from this worker: another worker has taken over its partitions, or the epoch is out "
            "of date. Nothing was prepared; the worker starts again as a new instance."
        )

    def _roll_back_open_xa_transaction(self, xid: str) -> None:
        """Roll back the XA transaction that is in progress, or disconnect if that fails."""
        if self._write_session.is_lost():
            return
        with suppress(MySQLError):  # it may have ended already; only the rollback matters
            self._write_session.execute(f"XA END {xid}")
        try:
            self._write_session.execute(f"XA ROLLBACK {xid}")
        except MySQLError:
            self._write_session.disconnect()

    def _finish_xa_transaction(self, verb: str, branch: BranchId) -> MySQLError | None:
        """Run ``XA COMMIT`` or ``XA ROLLBACK`` (``verb``) for a prepared transaction.

        Return None on success, and the error XAER_NOTA for an unknown transaction. Raise other
        errors.
        """
        statement = f"XA {verb} {self._format_xid(branch)}"
        try:
            if branch == self._attached_branch:
                self._attached_branch = None
                with suppress(MySQLError):
                    self._write_session.execute(statement)
                    return None
                # After any error, disconnecting releases the branch to other connections.
                self._write_session.disconnect()
            self._control_session.execute(statement)
        except MySQLError as error:
            if get_error_code(error) != XAER_NOTA:
                raise
            return error
        return None

    def _list_prepared_transactions(self) -> list[BranchId]:
        scope = self._require_open()[0]
        found: list[BranchId] = []
        for format_id, length, rest, data in self._control_session.execute("XA RECOVER"):
            gid = data if isinstance(data, str) else bytes(data).decode("latin-1")
            branch = parse_gid(gid, scope, self.name)
            if branch is not None and (format_id, length, rest) == (_FORMAT_ID, len(gid), 0):
                found.append(branch)
        return sorted(found)

    def _read_commit_marker_row(self, incarnation: Incarnation, locking: str) -> MarkerRow | None:
        scope, _, markers = self._require_open()
        try:
            found = self._control_session.execute(
                f"SELECT commit_epoch, standing FROM {markers} WHERE scope = '{scope.scope}' AND"
                f" participant = '{self.name}' AND incarnation = '{incarnation}'{locking}"
            )
        except MySQLError as error:
            if get_error_code(error) != NO_SUCH_TABLE:
                raise
            return None  # The database was restored to a time before the sink's first start.
        return MarkerRow(CommitEpoch(found[0][0]), Standing(found[0][1])) if found else None

    def _call_with_retries[T](
        self, attempt: Callable[[], T], incarnation: Incarnation | None = None
    ) -> T:
        """Call ``attempt``, and retry it after a lost connection until the timeout expires.

        Pass ``incarnation`` if the call acts on the transaction or marker row of one worker
        instance. That instance may still be connected to MySQL, and its connection can block
        the call. This method then kills the blocking connection and retries.
        """

        def should_retry(error: MySQLError) -> bool:
            if incarnation is None or get_error_code(error) not in {XAER_NOTA, LOCK_WAIT_TIMEOUT}:
                return False
            self._control_session.kill_lock_holder(self._format_lock_name(incarnation))
            return True

        with self._control_session.time_limit(FINISH_S_MAX):
            return self._control_session.call_with_retries(attempt, should_retry)
