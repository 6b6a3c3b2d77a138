"""MySQL and MariaDB as a two-phase sink: rows and marker row in one XA branch per commit epoch.

Decided here: what an epoch does in the database, and what each answer means for the protocol.

- A prepared branch of MariaDB stays with its connection until the connection ends. Before that,
  other connections get the error that the branch does not exist (XAER_NOTA), though XA RECOVER
  lists it. So this error never counts as done: if the branch is listed, its connection must be
  ended first; if not, the marker row decides.
- A worker prepares and commits on one connection, which holds a named lock of its incarnation.
  Through the lock other workers find that connection and end it, so that nothing of it comes late.
- A second connection does everything else.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final, TypeVar

from onceflow.errors import ParticipantUnavailable, Superseded
from onceflow.ids import BranchId, CommitEpoch, Incarnation
from onceflow.limits import FINISH_S_MAX, PARTICIPANT_LOCK_S_MAX, PREPARE_S_MAX
from onceflow.name_suffix import named
from onceflow.sinks.gid import Scope, branch_of, checked_name, derived_name, gid_of
from onceflow.sinks.mysql.rows import RowWriter
from onceflow.sinks.mysql.session import (
    LOCK_WAIT_TIMEOUT,
    XAER_NOTA,
    DbSession,
    MySQLError,
    blames_data,
    code_of,
    parameters_of,
)
from onceflow.sinks.mysql.table_checks import TableCheck, check_server, create
from onceflow.sinks.participant import EncodedRows, FinishOutcome, MarkerRow, Participant, Standing
from onceflow.sinks.rows import key_columns, not_open

_T = TypeVar("_T")

_FORMAT_ID: Final = 0x6F66
"""The XA format of our branches: "of". Those of another one are never touched."""

_PACKET_RESERVE_BYTES: Final = 65_536
"""Of ``max_allowed_packet``, for what surrounds a row in its statement."""


class MySQL(Participant):
    """A sink that writes rows to a MySQL or MariaDB table exactly once, with XA transactions.

    The fields of a row are the table's column names. Without `key`, rows are appended, and omitted
    columns get their defaults. With `key`, rows are upserted, omitted columns keep their stored
    values, and `Delete` removes a row.

    Args:
        dsn: A URL such as `mysql://user:password@host:3306/database`. Its query may set
            `unix_socket`, `ssl_ca`, `ssl_cert`, `ssl_key` and `ssl_verify_identity`.
        table: The name of an InnoDB table, optionally with a database.
        key: The columns that identify a row for upserts. The table needs a primary key or unique
            index on exactly these columns, and no other unique index that the rows could violate.
        create_table: A dict of column names and SQL types. The sink creates a missing table, with
            `key` as the primary key, and rejects an existing table with other column types. With
            None, the table must exist.
        name: The sink's name in the application: 1 to 16 characters from `[a-z0-9_]`. None derives
            it from `table`. Keep it stable, because recovery finds prepared transactions by this
            name.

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
    ) -> None:
        self.name = derived_name("my", table) if name is None else checked_name(name)
        self.label = self._table = named(table)
        self._key = key_columns(key, table, create_table)
        self._create_table = create_table
        parameters = parameters_of(dsn)
        self._work = DbSession(parameters, round(PARTICIPANT_LOCK_S_MAX))
        self._side = DbSession(parameters, 1)
        self.system = self._side.system
        self._attached: BranchId | None = None
        self._opened: tuple[Scope, RowWriter, str] | None = None

    def encode(self, value: object) -> EncodedRows:
        return self._now_open()[1].encode(value)

    def open(self, scope: Scope) -> None:
        side = self._side
        with side.opening(self._table):
            check_server(side)
            if self._create_table is not None:
                create(side, self._table, self._create_table, self._key)
            check = TableCheck(side, self._table, self._key)
            columns = check.columns(self._create_table)
            check.open_markers()
            [(packet_bytes,)] = side.execute("SELECT @@max_allowed_packet")
        row_bytes_max = int(packet_bytes) - _PACKET_RESERVE_BYTES
        writer = RowWriter(self._table, columns, self._key, row_bytes_max)
        self._opened = (scope, writer, check.markers)

    def prepare(self, branch: BranchId, rows: Sequence[EncodedRows]) -> None:
        work, xid = self._work, self._xid(branch)
        if self._attached is not None:
            # Its connection can do nothing else; others can finish the branch once it has ended.
            work.drop()
            self._attached = None
        with work.bounded(PREPARE_S_MAX):
            try:
                self._begin(branch, xid)
                self._write(rows)
                if work.change(self._marking(branch)) == 0:
                    self._abandon(xid)
                    raise self._superseded(branch)
                work.execute(f"XA END {xid}")
                work.execute(f"XA PREPARE {xid}")
            except MySQLError as error:
                self._abandon(xid)
                if blames_data(error):
                    found = work.find_refused("START TRANSACTION", rows, self._refusal)
                    raise work.refused(self._table, found or {None: error}) from error
                raise work.unavailable(error) from error
        self._attached = branch

    def commit(self, branch: BranchId) -> FinishOutcome:
        def attempt() -> FinishOutcome:
            error = self._finish("COMMIT", branch)
            if error is None:
                return FinishOutcome.DONE
            if branch in self._listed():
                raise error
            # A locking read waits for a session that is just committing this branch.
            shown = self._read_marker(branch.incarnation, " LOCK IN SHARE MODE")
            if shown is not None and shown.commit_epoch == branch.commit_epoch:
                return FinishOutcome.DONE
            if branch in self._listed():
                raise error
            return FinishOutcome.MISSING

        return self._persist(attempt, branch.incarnation)

    def roll_back(self, branch: BranchId) -> None:
        def attempt() -> None:
            error = self._finish("ROLLBACK", branch)
            if error is None:
                return
            # A PREPARE whose connection was lost may still be on its way; it is ended first.
            lock = self._lock(branch.incarnation)
            is_coming = not self._work.holds(lock) and self._side.end_holder(lock)
            if is_coming or branch in self._listed():
                raise error

        self._persist(attempt, branch.incarnation)

    def branches(self) -> list[BranchId]:
        return self._persist(self._listed)

    def marker_row(self, incarnation: Incarnation) -> MarkerRow | None:
        return self._persist(lambda: self._read_marker(incarnation, ""))

    def raise_marker(self, incarnation: Incarnation) -> None:
        scope, _, markers = self._now_open()

        def attempt() -> None:
            try:
                self._side.change(
                    f"INSERT INTO {markers} (scope, participant, incarnation, commit_epoch,"
                    f" standing) VALUES ('{scope.scope}', '{self.name}', '{incarnation}', 0,"
                    " 'raised') ON DUPLICATE KEY UPDATE standing = 'raised'"
                )
            except MySQLError as error:
                held = code_of(error) == LOCK_WAIT_TIMEOUT and any(
                    each.incarnation == incarnation for each in self._listed()
                )
                if held:
                    raise ParticipantUnavailable(
                        f"the marker row of worker instance {incarnation} in MySQL "
                        f"({self._side.where}) is locked by a prepared transaction, which must be "
                        "committed or rolled back first. The operation will be retried. See "
                        "app/docs/in-doubt.md."
                    ) from error
                raise
            # What that incarnation has begun holds locks, and can never be prepared.
            self._side.end_holder(self._lock(incarnation))

        self._persist(attempt, incarnation)

    def delete_bookkeeping(self) -> bool:
        scope, _, markers = self._now_open()
        ours = f"scope = '{scope.scope}' AND participant = '{self.name}' AND standing = 'active'"
        self._persist(lambda: self._side.change(f"DELETE FROM {markers} WHERE {ours}"))
        return True

    def close(self) -> None:
        self._work.drop()
        self._side.drop()
        self._attached = None

    def _now_open(self) -> tuple[Scope, RowWriter, str]:
        if self._opened is None:
            raise not_open(f"sink of table {self._table}")
        return self._opened

    def _xid(self, branch: BranchId) -> str:
        return f"'{gid_of(self._now_open()[0], branch, self.name)}','',{_FORMAT_ID}"

    def _lock(self, incarnation: Incarnation) -> str:
        return f"{self._now_open()[0].gid_prefix}{incarnation}.{self.name}"

    def _begin(self, branch: BranchId, xid: str) -> None:
        """Begin a branch; a connection that ended since the last one is replaced."""
        lock = self._lock(branch.incarnation)
        if not self._work.holds(lock):
            self._work.drop()  # It may hold the lock of a former incarnation, which others end.
        self._work.hold(lock)
        try:
            self._work.execute(f"XA START {xid}")
        except MySQLError:
            if not self._work.is_lost():
                raise
            self._work.hold(lock)
            self._work.execute(f"XA START {xid}")

    def _write(self, rows: Sequence[EncodedRows]) -> None:
        for statement in self._now_open()[1].statements(rows):
            if self._work.remaining_s < 0:
                self._work.drop()
                raise ParticipantUnavailable(
                    f"MySQL ({self._work.where}) took longer than {PREPARE_S_MAX} s to write the "
                    "rows of one transaction. The transaction is aborted and will be retried. "
                    "Commit more often, or find out what slows the server down."
                )
            self._work.change(statement)

    def _marking(self, branch: BranchId) -> str:
        """The compare-and-set of the marker row, which changes nothing if the row forbids it."""
        scope, _, markers = self._now_open()
        passes = "standing = 'active' AND commit_epoch < VALUES(commit_epoch)"
        return (
            f"INSERT INTO {markers} (scope, participant, incarnation, commit_epoch, standing)"
            f" VALUES ('{scope.scope}', '{self.name}', '{branch.incarnation}',"
            f" {branch.commit_epoch}, 'active') ON DUPLICATE KEY UPDATE"
            f" commit_epoch = IF({passes}, VALUES(commit_epoch), commit_epoch)"
        )

    def _superseded(self, branch: BranchId) -> Superseded:
        return Superseded(
            f"MySQL ({self._work.where}) no longer accepts epoch {branch.commit_epoch} from this "
            "worker: another worker has taken over its partitions, or the epoch is out of date. "
            "Nothing was prepared; the worker starts again as a new instance."
        )

    def _abandon(self, xid: str) -> None:
        """Roll back the open branch; drop the connection if it does not do so."""
        if self._work.is_lost():
            return
        with suppress(MySQLError):  # it may have ended; what the rollback says counts
            self._work.execute(f"XA END {xid}")
        try:
            self._work.execute(f"XA ROLLBACK {xid}")
        except MySQLError:
            self._work.drop()

    def _refusal(self, rows: Sequence[EncodedRows]) -> MySQLError | None:
        """Write rows, and return the error if they are refused for their data."""
        try:
            self._write(rows)
        except MySQLError as refused:
            if not blames_data(refused):
                raise
            return refused
        return None

    def _finish(self, verb: str, branch: BranchId) -> MySQLError | None:
        """Commit or roll back a branch; gives the error if it is not known here."""
        statement = f"XA {verb} {self._xid(branch)}"
        try:
            if branch == self._attached:
                self._attached = None
                with suppress(MySQLError):
                    self._work.execute(statement)
                    return None
                # Whatever it was, the branch is free once this connection has ended.
                self._work.drop()
            self._side.execute(statement)
        except MySQLError as error:
            if code_of(error) != XAER_NOTA:
                raise
            return error
        return None

    def _listed(self) -> list[BranchId]:
        scope = self._now_open()[0]
        found: list[BranchId] = []
        for format_id, length, rest, data in self._side.execute("XA RECOVER"):
            gid = data if isinstance(data, str) else bytes(data).decode("latin-1")
            branch = branch_of(gid, scope, self.name)
            if branch is not None and (format_id, length, rest) == (_FORMAT_ID, len(gid), 0):
                found.append(branch)
        return sorted(found)

    def _read_marker(self, incarnation: Incarnation, locking: str) -> MarkerRow | None:
        scope, _, markers = self._now_open()
        found = self._side.execute(
            f"SELECT commit_epoch, standing FROM {markers} WHERE scope = '{scope.scope}' AND"
            f" participant = '{self.name}' AND incarnation = '{incarnation}'{locking}"
        )
        return MarkerRow(CommitEpoch(found[0][0]), Standing(found[0][1])) if found else None

    def _persist(self, attempt: Callable[[], _T], incarnation: Incarnation | None = None) -> _T:
        """Repeat a call; end the connection that holds the incarnation's lock, if one is given."""

        def again(error: MySQLError) -> bool:
            if incarnation is None or code_of(error) not in {XAER_NOTA, LOCK_WAIT_TIMEOUT}:
                return False
            self._side.end_holder(self._lock(incarnation))
            return True

        with self._side.bounded(FINISH_S_MAX):
            return self._side.persist(attempt, again)
