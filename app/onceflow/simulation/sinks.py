"""A simulated database, with a two-phase-commit sink and an outbox sink that write to it.

The database outlives the workers. Every call is a request with a simulated network delay in each
direction. The request takes effect atomically when it arrives, even if its client has been killed
or has timed out. A PREPARE can therefore arrive after another worker has taken over.

As in the PostgreSQL sink, each worker instance has a marker row. That row stores the instance's
last commit and whether the instance is fenced. A prepared transaction locks the row.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Literal, cast, overload

import msgspec

from onceflow.decisions.outbox_progress import Progress
from onceflow.errors import (
    LaterVersion,
    ParticipantUnavailable,
    RowsRefused,
    SerializationError,
    Superseded,
    Unreachable,
)
from onceflow.ids import BranchId, CommitEpoch, Incarnation
from onceflow.limits import OUTBOX_UNTOLD_MAX, PREPARE_S_MAX
from onceflow.serialization.models.plain_data_conversion import json_default
from onceflow.sinks.gid import Scope
from onceflow.sinks.outbox import (
    OnRefused,
    OutboxRun,
    OutboxSink,
    ProgressChanges,
    ProgressMoved,
    RefusedMessage,
)
from onceflow.sinks.participant import EncodedRows, FinishOutcome, MarkerRow, Participant, Standing
from onceflow.sinks.row_conversion import (
    Delete,
    omit_optional_fields,
    to_rows_or_deletions,
)
from onceflow.sinks.sql_outbox import decode_outbox_message, encode_outbox_messages

if TYPE_CHECKING:
    from onceflow.simulation.scheduler import Scheduler


_LATENCIES_S: Final = (0.0002, 0.0005, 0.001, 0.001, 0.002, 0.005, 0.02, 0.1)
"""The possible one-way network latencies between a worker and the simulated database.

The long latencies let faults happen in the middle of a call.
"""

_LATE_S: Final = (0.05, 0.5, 2.0, 12.0)
"""The possible delays of a database request that arrives after its client is gone.

The client was killed or has disconnected. The longest delay is longer than a rebalance.
"""

_NO_MARKER: Final = MarkerRow(CommitEpoch(0), Standing.ACTIVE)


@dataclass(slots=True)
class _DatabaseRequest[T]:
    """A request that a sink sends to the simulated database.

    If ``can_be_late`` is set, the request may arrive after its client was killed or has
    disconnected. ``rows`` is the number of rows that the request writes.
    """

    effect: Callable[[], T]
    can_be_late: bool = False
    rows: int = 0
    timeout_s: float = PREPARE_S_MAX
    is_cancelled: bool = False
    result: T | None = None
    error: Exception | None = None


@dataclass(slots=True)
class _SinkBookkeepingTables:
    """The internal tables that one application's sink keeps in the simulated database.

    They hold the sink's state for two-phase commit and for the outbox.
    """

    prepared: dict[BranchId, list[Any]] = field(default_factory=dict[BranchId, list[Any]])
    preparing: dict[BranchId, _DatabaseRequest[None]] = field(default_factory=dict[BranchId, Any])
    markers: dict[Incarnation, MarkerRow] = field(default_factory=dict[Incarnation, MarkerRow])
    progress: dict[int, Progress] = field(default_factory=dict[int, Progress])
    rejected: list[RefusedMessage] = field(default_factory=list[RefusedMessage])
    """The rejected outbox messages that are not in the dead-letter queue yet."""

    def check_marker_is_unlocked(self, incarnation: Incarnation) -> None:
        if any(each.incarnation == incarnation for each in self.prepared):
            raise ParticipantUnavailable("a prepared transaction locks the marker row")

    def copy_durable_state(self) -> _SinkBookkeepingTables:
        """Return a copy of these tables, without the requests in flight."""
        return _SinkBookkeepingTables(
            dict(self.prepared), {}, dict(self.markers), dict(self.progress), list(self.rejected)
        )

    def revert_to(self, earlier: _SinkBookkeepingTables) -> None:
        """Replace the durable state in place, because the sinks keep a reference to this object."""
        self.prepared, self.markers = earlier.prepared, earlier.markers
        self.progress, self.rejected = earlier.progress, earlier.rejected


@dataclass(frozen=True, slots=True)
class _DatabaseSnapshot:
    """The durable state of the simulated database between two requests."""

    row_count: int
    tables: dict[tuple[str, str], _SinkBookkeepingTables]


class SimulatedDatabase:
    """A simulated database with one append-only table, for two-phase-commit and outbox sinks.

    Args:
        scheduler: The scheduler of the simulation.
        name: The name of the database, and the default name of its sinks.
        rejects: A function that returns whether a row violates a constraint of the table.
        columns: The columns of the table. By default, a row may have any columns.

    Attributes:
        is_available: Set this to False to simulate an outage. A sink's ``open`` then raises
            `Unreachable`, and its other requests raise `ParticipantUnavailable`.
        loss: The probability that the connection breaks during a call. The call still takes effect
            in the database.
        row_s: The time to write one row. A write that would exceed `PREPARE_S_MAX` fails after that
            time and has no effect, as with a statement timeout.
        has_lost_commits: Whether `lose_last_commits` has undone anything.
        rows: The committed rows in order, as dicts of plain values or as `Delete` objects.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        name: str = "db",
        rejects: Callable[[Any], bool] | None = None,
        columns: Collection[str] | None = None,
    ) -> None:
        self.name = name
        self.is_available = True
        self.loss = 0.0
        self.has_lost_commits = False
        self.row_s = 0.0
        self.rows: list[Any] = []
        self._scheduler = scheduler
        self._random = scheduler.get_random(f"database.{name}")
        self._rejects = rejects
        self._columns = columns
        self._tables: dict[tuple[str, str], _SinkBookkeepingTables] = {}
        self._undo_log: list[_DatabaseSnapshot] = []

    @property
    def prepared(self) -> dict[BranchId, list[Any]]:
        """The rows of all prepared transactions."""
        found: dict[BranchId, list[Any]] = {}
        for tables in self._tables.values():
            for branch, rows in tables.prepared.items():
                found.setdefault(branch, []).extend(rows)
        return found

    def lose_last_commits(self, count: int) -> list[Any]:
        """Undo the last ``count`` durable changes, as a failover to a lagging replica does.

        A commit, a PREPARE, a rollback and a fence are one change each. So a two-phase transaction
        that loses only its commit is prepared again. Return the rows that are no longer visible.
        """
        count = min(count, len(self._undo_log))
        if not count:
            return []
        snapshot = self._undo_log[-count]
        lost = self.rows[snapshot.row_count :]
        del self._undo_log[-count:], self.rows[snapshot.row_count :]
        for key, tables in self._tables.items():
            tables.revert_to(snapshot.tables.get(key, _SinkBookkeepingTables()))
        self.has_lost_commits = True
        if lost:
            self._scheduler.count_path(f"sink.rows_lost.{self.name}")
        return lost

    def count_path(self, path: str) -> None:
        """Record that a request of a sink has reached a rare path."""
        self._scheduler.count_path(f"sink.{path}")

    def _take_snapshot(self) -> _DatabaseSnapshot:
        tables = {key: each.copy_durable_state() for key, each in self._tables.items()}
        return _DatabaseSnapshot(len(self.rows), tables)

    def has_fenced(self, incarnation: Incarnation) -> bool:
        """Return whether any sink has fenced this worker instance in the database."""
        rows = (each.markers.get(incarnation, _NO_MARKER) for each in self._tables.values())
        return any(row.raised is Standing.RAISED for row in rows)

    @overload
    def sink(
        self, delivery: Literal["two_phase"], name: str | None = None
    ) -> SimulatedTwoPhaseSink: ...
    @overload
    def sink(self, delivery: Literal["outbox"], name: str | None = None) -> SimulatedOutboxSink: ...
    def sink(
        self, delivery: str, name: str | None = None
    ) -> SimulatedTwoPhaseSink | SimulatedOutboxSink:
        """Return a new sink that writes to this database, for ``@app.agent(sink=[...])``.

        ``delivery`` is ``"two_phase"`` or ``"outbox"``. ``name`` defaults to the database's name.
        """
        kind = SimulatedTwoPhaseSink if delivery == "two_phase" else SimulatedOutboxSink
        return kind(self, name or self.name)

    def connect(self, scope: Scope, sink_name: str) -> _SinkBookkeepingTables:
        """Simulate connecting a sink to the database, and return the sink's internal tables.

        The call takes one network round trip of virtual time.
        """
        self._scheduler.sleep(2 * self._draw_latency_s())
        if not self.is_available:
            raise Unreachable(f"The simulated database {self.name} is unavailable.")
        return self._tables.setdefault((scope.scope, sink_name), _SinkBookkeepingTables())

    def encode(self, value: object) -> EncodedRows:
        """Convert a value that an agent yielded to encoded rows for a sink.

        The two-phase-commit sink and the outbox sink both encode rows as outbox messages.
        """
        rows: list[tuple[tuple[str, ...], bool, tuple[Any, ...]]] = []
        for item in to_rows_or_deletions(value):
            if isinstance(item, Delete):
                rows.append((("key",), True, (_to_builtin(item.key),)))
                continue
            row = omit_optional_fields(item, self._columns or item)
            if self._columns is None or all(name in self._columns for name in row):
                rows.append((tuple(map(str, row)), False, tuple(map(_to_builtin, row.values()))))
            else:
                raise SerializationError(f"table {self.name} has only the columns {self._columns}")
        return encode_outbox_messages(rows)

    def decode_and_check_rows(self, messages: Sequence[bytes], culprit: int | None) -> list[Any]:
        """Decode outbox messages into rows, and check the rows against the table's constraint.

        Raise `RowsRefused` if a message cannot be decoded, or if a row violates the constraint.
        The error carries ``culprit``, the index by which the caller knows these messages.

        At random, some constraint errors omit the index. This simulates a deferred constraint,
        for which a database does not say which row failed.
        """
        try:
            rows = [
                Delete(values[0])
                if piece.is_delete
                else dict(zip(piece.columns, values, strict=True))
                for message in messages
                for piece in decode_outbox_message(message)
                for values in piece.rows
            ]
        except SerializationError as error:
            raise RowsRefused(str(error), culprit=culprit) from error
        if self._rejects is not None and any(map(self._rejects, rows)):
            self._scheduler.count_path("sink.rows_refused")
            # A deferred constraint does not identify the row.
            is_deferred = self._random.random() < 1 / 3
            raise RowsRefused(
                f"a row violates a constraint of table {self.name}",
                culprit=None if is_deferred else culprit,
            )
        return rows

    def call[T](self, request: _DatabaseRequest[T]) -> T:
        """Send a request, and block until its response arrives or the connection breaks."""
        scheduler, client = self._scheduler, self._scheduler.current
        if work_s := request.rows * self.row_s:
            scheduler.sleep(min(work_s, request.timeout_s))
            if work_s > request.timeout_s:
                scheduler.count_path(f"sink.timeout.{self.name}")
                raise ParticipantUnavailable(f"a statement in database {self.name} timed out")
        responded = scheduler.create_event()
        is_lost = self.loss > 0 and self._random.random() < self.loss

        def on_request_arrival() -> None:
            is_abandoned = is_lost or not client.is_alive
            if request.can_be_late and is_abandoned and self._random.random() < 1 / 2:
                scheduler.count_path("sink.request_late")
                scheduler.call_later(self._random.choice(_LATE_S), self._execute_request, request)
            else:
                self._execute_request(request)
            scheduler.call_later(self._draw_latency_s(), responded.set)

        scheduler.call_later(self._draw_latency_s(), on_request_arrival)
        if not responded.wait(PREPARE_S_MAX) or is_lost:
            scheduler.count_path("sink.response_lost")
            raise ParticipantUnavailable(f"the connection to database {self.name} broke")
        if request.error is not None:
            raise request.error
        return cast("T", request.result)

    def _execute_request(self, request: _DatabaseRequest[Any]) -> None:
        if request.is_cancelled:
            request.error = ParticipantUnavailable("another worker ended the session")
        elif not self.is_available:
            self._scheduler.count_path("sink.unavailable")
            request.error = ParticipantUnavailable(f"database {self.name} is unavailable")
        else:
            before = self._take_snapshot()
            try:
                request.result = request.effect()
            except (ParticipantUnavailable, Superseded, RowsRefused, LaterVersion) as error:
                request.error = error
            if self._take_snapshot() != before:
                self._undo_log.append(before)

    def _draw_latency_s(self) -> float:
        return self._random.choice(_LATENCIES_S)


class SimulatedTwoPhaseSink(Participant):
    """A sink that prepares transactions in a `SimulatedDatabase`."""

    system = "a simulated database"

    def __init__(self, database: SimulatedDatabase, name: str) -> None:
        self.name = self.label = name
        self._database = database
        self._tables = _SinkBookkeepingTables()

    def encode(self, value: object) -> EncodedRows:
        return self._database.encode(value)

    def open(self, scope: Scope) -> None:
        self._tables = self._database.connect(scope, self.name)

    def prepare(self, branch: BranchId, rows: Sequence[EncodedRows]) -> None:
        database, tables = self._database, self._tables
        payloads = [each.payload for each in rows]

        def prepare_in_database() -> None:
            tables.preparing.pop(branch, None)
            written = [
                row
                for index, messages in enumerate(payloads)
                for row in database.decode_and_check_rows(messages, index)
            ]
            tables.check_marker_is_unlocked(branch.incarnation)
            marker = tables.markers.get(branch.incarnation, _NO_MARKER)
            if marker.raised is Standing.RAISED or marker.commit_epoch >= branch.commit_epoch:
                raise Superseded(f"the marker row in {database.name} does not allow this epoch")
            tables.prepared[branch] = written
            if not written:
                database.count_path("empty_prepare")

        request = tables.preparing[branch] = _DatabaseRequest(prepare_in_database, can_be_late=True)
        request.rows = sum(map(_count_rows, payloads))
        database.call(request)

    def commit(self, branch: BranchId) -> FinishOutcome:
        database, tables = self._database, self._tables

        def commit_in_database() -> FinishOutcome:
            if branch in tables.prepared:
                database.rows.extend(tables.prepared.pop(branch))
                tables.markers[branch.incarnation] = MarkerRow(branch.commit_epoch, Standing.ACTIVE)
            marker = tables.markers.get(branch.incarnation)
            is_done = marker is not None and marker.commit_epoch == branch.commit_epoch
            return FinishOutcome.DONE if is_done else FinishOutcome.MISSING

        return database.call(_DatabaseRequest(commit_in_database))

    def roll_back(self, branch: BranchId) -> None:
        tables = self._tables

        def roll_back_in_database() -> None:
            # The PostgreSQL sink first ends the session whose PREPARE may still be in flight.
            if branch in tables.preparing:
                tables.preparing.pop(branch).is_cancelled = True
            tables.prepared.pop(branch, None)

        self._database.call(_DatabaseRequest(roll_back_in_database))

    def branches(self) -> list[BranchId]:
        return self._database.call(_DatabaseRequest(lambda: list(self._tables.prepared)))

    def marker_row(self, incarnation: Incarnation) -> MarkerRow | None:
        return self._database.call(_DatabaseRequest(lambda: self._tables.markers.get(incarnation)))

    def raise_marker(self, incarnation: Incarnation) -> None:
        tables = self._tables

        def fence_worker_in_database() -> None:
            tables.check_marker_is_unlocked(incarnation)
            marker = tables.markers.get(incarnation, _NO_MARKER)
            tables.markers[incarnation] = MarkerRow(marker.commit_epoch, Standing.RAISED)

        self._database.call(_DatabaseRequest(fence_worker_in_database))

    def delete_bookkeeping(self) -> bool:
        markers = self._tables.markers

        def delete_unfenced_marker_rows() -> None:
            for each in [each for each in markers if markers[each].raised is Standing.ACTIVE]:
                del markers[each]

        self._database.call(_DatabaseRequest(delete_unfenced_marker_rows))
        return True

    def close(self) -> None:
        """Do nothing, because the sink keeps no connection between calls."""


class SimulatedOutboxSink(OutboxSink):
    """A sink that writes the rows from its Kafka outbox topic to a `SimulatedDatabase`.

    Along with the rows, the database stores the sink's progress: one offset per outbox
    partition. The sink takes no locks. Instead, each write and each commit checks these
    offsets, and raises `ProgressMoved` if another worker has changed them.
    """

    system = "a simulated database"

    def __init__(self, database: SimulatedDatabase, name: str) -> None:
        self.name = self.label = name
        self.where = f"the simulated database {database.name}"
        self.on_error = OnRefused.DEAD_LETTER
        self._database = database
        self._tables = _SinkBookkeepingTables()
        self._transaction: tuple[Sequence[OutboxRun], list[Any]] | None = None

    def encode(self, value: object) -> EncodedRows:
        return self._database.encode(value)

    def open(self, scope: Scope) -> str:
        self._tables = self._database.connect(scope, self.name)
        return f"identity-of-{self._database.name}"

    def progress(self) -> Mapping[int, Progress]:
        return self._database.call(_DatabaseRequest(lambda: dict(self._tables.progress)))

    def replace_progress(self, number: int, expected: Progress | None, new: Progress) -> bool:
        return self.replace_many_progress({number: (expected, new)})

    def replace_many_progress(self, changes: ProgressChanges) -> bool:
        def compare_and_set() -> None:
            for number, (expected, new) in changes.items():
                if self._tables.progress.get(number) == expected:
                    self._tables.progress[number] = new

        self._database.call(_DatabaseRequest(compare_and_set))
        return True

    def is_target_empty(self) -> bool:
        return self._database.call(_DatabaseRequest(lambda: not self._database.rows))

    def write(self, runs: Sequence[OutboxRun]) -> None:
        self._transaction = None
        database, runs = self._database, list(runs)

        def check_progress_and_decode_rows() -> list[Any]:
            self._compute_next_progress(runs)
            return [
                row
                for run in runs
                if run.refusal is None
                for index, message in enumerate(run.messages)
                for row in database.decode_and_check_rows(
                    [message], index if len(runs) == 1 else None
                )
            ]

        request = _DatabaseRequest(check_progress_and_decode_rows)
        request.rows = sum(_count_rows(run.messages) for run in runs)
        request.timeout_s = max((run.timeout_s for run in runs), default=PREPARE_S_MAX)
        self._transaction = (runs, database.call(request))

    def commit(self) -> None:
        if self._transaction is None:
            raise ParticipantUnavailable("the transaction was rolled back")
        (runs, rows), self._transaction = self._transaction, None
        database, tables = self._database, self._tables

        def commit_in_database() -> None:
            tables.progress = self._compute_next_progress(runs)
            database.rows.extend(rows)
            tables.rejected.extend(
                RefusedMessage(run.topic_id, run.number, run.offsets[0], why, run.messages[0])
                for run in runs
                if (why := run.refusal) is not None
            )

        database.call(_DatabaseRequest(commit_in_database, can_be_late=True))

    def untold(self, numbers: AbstractSet[int]) -> list[RefusedMessage]:
        def select_rejected_messages() -> list[RefusedMessage]:
            wanted = [each for each in self._tables.rejected if each.number in numbers]
            return sorted(wanted, key=lambda each: (each.number, each.offset))[:OUTBOX_UNTOLD_MAX]

        return self._database.call(_DatabaseRequest(select_rejected_messages))

    def told(self, messages: Sequence[RefusedMessage]) -> None:
        tables, places = self._tables, {each.place for each in messages}

        def remove_rejected_messages() -> None:
            tables.rejected = [each for each in tables.rejected if each.place not in places]

        self._database.call(_DatabaseRequest(remove_rejected_messages))

    def delete_bookkeeping(self) -> bool:
        self._database.call(_DatabaseRequest(self._tables.progress.clear))
        return True

    def close(self) -> None:
        self._transaction = None

    def _compute_next_progress(self, runs: Sequence[OutboxRun]) -> dict[int, Progress]:
        """Return the offsets that the sink must store after writing ``runs``, by outbox partition.

        Each run is a batch of messages from one outbox partition, and says which stored offset it
        expects. Raise `ProgressMoved` if the stored offset differs, which means that another
        worker has changed it. This method stores nothing.
        """
        progress = dict(self._tables.progress)
        for run in runs:
            expected = None if run.expected is None else Progress(run.topic_id, run.expected)
            if progress.get(run.number) != expected:
                raise ProgressMoved(f"another worker applies partition {run.number} of the outbox")
            progress[run.number] = Progress(run.topic_id, run.next_offset)
        return progress


def _count_rows(messages: Sequence[bytes]) -> int:
    try:
        return sum(len(piece.rows) for each in messages for piece in decode_outbox_message(each))
    except SerializationError, LaterVersion:  # The request itself reports these errors.
        return 0


def _to_builtin(value: object) -> Any:
    """Convert a column's value to types that msgpack stores unchanged."""
    return msgspec.to_builtins(value, builtin_types=(bytes,), enc_hook=_to_json_or_str)


def _to_json_or_str(value: object) -> Any:
    try:
        return json_default(value)
    except TypeError:
        return str(value)
