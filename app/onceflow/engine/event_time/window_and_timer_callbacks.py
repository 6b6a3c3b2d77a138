"""Runs the application's callbacks for closed windows and due timers.

A callback's sends and table writes belong to the current transaction, like those of an agent. If a
callback raises, no input record can be blamed. The transaction is retried up to ``retries_max``
times, and then the worker stops. For outages and timeouts, see `callback_outages`.

With ``on_error="skip"``, the failure is logged instead, and the window or timer is deleted. If the
failed callback has sent or written anything, the transaction is aborted and repeated without that
callback. All due callbacks run before the abort, so one abort covers all failures.

A callback that fails because a send or write is too large for Kafka is skipped in the same way, and
its window or timer is dead-lettered; see `oversized_results`. So is a callback whose service fails
for it alone; see `callback_evidence`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator, Hashable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from hashlib import sha256
from types import CoroutineType, coroutine
from typing import TYPE_CHECKING, Any, Final, cast

from faust.tables.base import Collection
from mode.utils.futures import maybe_async
from msgspec import Struct

from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.event_time.callback_evidence import CallbackEvidence
from onceflow.engine.execution.callback_requests import finish_requests
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.record_event import (
    CurrentRecordWeakRef,
    RecordEvent,
    current_event_ref,
    current_record,
)
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.engine.execution.stream_reader import InFlightBatch
from onceflow.engine.execution.task_interruption_check import reraise_interruption
from onceflow.engine.failures.error_origin import find_closed_read
from onceflow.engine.failures.service_errors import find_failure_cause
from onceflow.engine.output.oversized_records import RecordTooLarge
from onceflow.engine.stores.oversized_results import OversizedResultHandler
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.environment import env
from onceflow.errors import (
    ClosedWindowError,
    Fenced,
    OutcomeUnknown,
    ProcessingError,
    StaleAttempt,
    TransactionAborted,
)
from onceflow.ids import AttemptId, OnRetriesExhausted, Partition, TaskId
from onceflow.kafka.records import RecordRun
from onceflow.limits import CLOSING_S_MAX, CLOSING_SHARE, CLOSING_TIMES_BOUNDED
from onceflow.observe import metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.settings import OnError
from onceflow.text_sanitizing import format_error

if TYPE_CHECKING:
    from onceflow.engine.output.sender import OutputRecordSender
    from onceflow.engine.stores.task import OpenTasks
    from onceflow.engine.watermarks.state_registry_protocol import EventTimeStateView


log = EventLogger(__name__)

NO_TIMESTAMP = -1
"""The timestamp that Kafka reports for a record without one."""

_FINISHED = object()

_TIMEOUT_SHARE_WITH_SINKS: Final = 1.1
"""A function in ``sink=`` times out before its callback, so that only its row fails."""

_CHAINED_CLOSINGS_MAX: Final = 1_000
"""How often in a row a closed session's callback may close another. A longer chain is a loop."""


class WindowOrTimerId(Struct, frozen=True, gc=False):
    """Identifies the window or timer for which a callback runs."""

    table: str
    number: int
    key: bytes
    timestamp_ms: int = 0
    closing_id: bytes = b""


class WindowOrTimerCallbackArgs(Struct, frozen=True):
    """The arguments of a window or timer callback, in decoded and in encoded form.

    The encoded form is used to build the callback's synthetic input record. ``closing_id``
    identifies the call of ``close()`` that ended a session, because such sessions can have the same
    key and bounds.
    """

    key: Any
    value: Any
    timestamp_ms: int
    text: bytes
    row: bytes | None
    set_ms: int = 0
    closing_id: bytes = b""

    def identify(self, table: str, number: int) -> WindowOrTimerId:
        return WindowOrTimerId(table, number, self.text, self.set_ms, self.closing_id)


type DueCall = tuple[WindowOrTimerCallbackArgs, int, int]
"""A callback's arguments, the event time at which it runs, and the time at which it became due."""


type _Callback = Callable[[Any, Any], Any]


def _get_callback(table: StoredTable) -> _Callback:
    """Return a table's callback without Faust's coroutine around it, unless that is overridden."""
    is_inherited = getattr(table.on_window_close, "__func__", None) is Collection.on_window_close
    return table.callback_function if is_inherited else table.on_window_close


def _do_nothing() -> None:
    """Stand in for ``prepare_tables`` if the tables are prepared already."""


class CallbackBatch(InFlightBatch):
    """A batch with one synthetic input record, for running a window or timer callback.

    The record has no real offset. ``due_ms`` is the time at which the callback became due.
    ``prepare_tables`` must be called before the callback first uses a table. ``entry_id`` tells
    the window or timer from others of its table partition that have the same time.
    ``suspended_s`` is when the callback first waited for something.
    """

    __slots__ = ("_arguments", "due_ms", "prepare_tables", "suspended_s", "table")

    def __init__(
        self,
        run: RecordRun,
        attempt_id: AttemptId,
        table: StoredTable,
        arguments: WindowOrTimerCallbackArgs,
        due_ms: int,
        prepare_tables: Callable[[], None],
    ) -> None:
        super().__init__(run, attempt_id, 1)
        self.prepare_tables = prepare_tables
        self.due_ms = due_ms
        self.table = table
        self._arguments = arguments
        self.suspended_s: float | None = None

    @property
    def entry_id(self) -> bytes:
        return self._arguments.text + self._arguments.closing_id

    def get_callback_entry(self) -> tuple[StoredTable, Any]:
        key = self._arguments.key
        return self.table, key[0] if self.table.callback == "on_window_close" else key

    def identify_call(self) -> Hashable:
        """Leave out the time of a wall-clock timer, which a reprocessed record may change."""
        is_wall = self.table.kind.time_source is ExpiryTimeSource.WALL
        at_ms = None if is_wall else self.run.kafka_timestamps[0]
        return self.table.name, self.number, self.entry_id, at_ms

    def format_record_id(self, origin: tuple[int, int], prefixes: Mapping[str, str]) -> str:
        """Return an id for the synthetic input record with which the callback runs.

        That record does not come from Kafka, so ``origin`` is ignored. The id is built from the
        table, partition, key and due time instead.
        """
        del origin, prefixes
        arguments = self._arguments
        key = sha256(self.entry_id).hexdigest()[:32]
        # The timestamp of a session that was closed on request can depend on the watermark.
        at_ms = arguments.set_ms if arguments.closing_id else arguments.timestamp_ms
        return f"{self.table.changelog_topic_name}-{self.number}-{key}-{at_ms}"


def get_record_time_ms(record: RecordEvent) -> int:
    """Return a record's event time, or `NO_TIMESTAMP` if it has none.

    A tombstone has no event time if its topic takes event times from the record values.
    """
    run, index = record.batch.run, record.index
    if run.values[index] is None and run.event_times is not run.kafka_timestamps:
        return run.event_times[index] if record.batch.__class__ is CallbackBatch else NO_TIMESTAMP
    return run.event_times[index]


def get_input_time_ms() -> int | None:
    """Return the event time of the current record or callback; None if it has none."""
    record = current_record()
    if record is None:
        return None
    at_ms = get_record_time_ms(record)
    return None if at_ms == NO_TIMESTAMP else at_ms


class FailedCallbackTracker(EpochListener):
    """Remembers failed window and timer callbacks, so that a retry can skip them.

    With ``on_error="skip"``, a callback may fail after it has already sent or written
    something. The transaction must then be aborted, and retried without that callback. The
    other due callbacks still run before the abort, so that many failures cost only one retry.

    Fields:
        has_new_failure: whether a callback failed in the current attempt. That attempt cannot
            be committed.
        ran_out_of_time: whether the last attempt ran out of time before all callbacks had run.
            The retry then runs as few callbacks as possible. Any further callback could also
            be slow and fail, which would abort the retry too.
        failed: the callbacks to skip.
        diverted: the errors of the skipped callbacks whose window or timer goes to the
            dead-letter queue or the late topic.
        paused: the partition numbers and table names whose callbacks wait for a sink.
        try_wait: returns whether a failed callback waits for a service, and pauses it if so.
        evidence: tells when such a callback has waited for long enough.
        is_epoch_full: whether the transaction should commit before further callbacks run.
        last_calls: this transaction's latest finished call of each table partition.
        predecessors: by table partition, the call before one that waits. The transaction commits
            after it, or each retry of the waiting call would abort and repeat it.
    """

    def __init__(self, paused: AbstractSet[tuple[int, str]]) -> None:
        self.has_new_failure = False
        self.ran_out_of_time = self.is_epoch_full = False
        self.paused = paused
        self.try_wait: Callable[[CallbackBatch, BaseException], bool] = lambda *_: False
        self.failed: set[WindowOrTimerId] = set()
        self.diverted: dict[WindowOrTimerId, BaseException] = {}
        self.evidence = CallbackEvidence()
        self.last_calls: dict[tuple[int, str], CallbackBatch] = {}
        self.predecessors: dict[tuple[int, str], Hashable] = {}
        self._skipped: set[WindowOrTimerId] = set()

    def add(self, target: WindowOrTimerId) -> None:
        self.has_new_failure = True
        self.failed.add(target)

    def note_retry(self, batch: CallbackBatch) -> None:
        """Have the transaction aborted, because a call or one of its rows is to be retried."""
        self.has_new_failure = True
        place = batch.number, batch.table.name
        if (before := self.last_calls.get(place)) is not None:
            self.predecessors[place] = before.identify_call()

    def precedes_retry(self, batch: CallbackBatch) -> bool:
        return self.predecessors.get((batch.number, batch.table.name)) == batch.identify_call()

    @property
    def should_commit_now(self) -> bool:
        """Whether this transaction is full, or has skipped a callback that failed before."""
        return self.is_epoch_full or bool(self._skipped)

    def is_paused(self, table: StoredTable, part: TablePartition) -> bool:
        """Return whether a table partition's due entries must wait for a later transaction."""
        return self.is_epoch_full or (part.number, table.name) in self.paused

    def skip_if_failed_before(self, target: WindowOrTimerId) -> bool:
        """Return whether to skip a callback because it failed in an earlier attempt.

        If so, record the skip, so that `on_commit` can forget the failure.
        """
        if target not in self.failed:
            return False
        self._skipped.add(target)
        return True

    def on_commit(self, ended: EpochEnded) -> None:
        """After a commit, forget the failed callbacks that the transaction skipped.

        The commit has deleted their windows and timers, so these callbacks cannot run again.
        """
        del ended
        self.failed -= self._skipped
        for target in self._skipped:
            self.diverted.pop(target, None)
        self._skipped.clear()
        for place, batch in self.last_calls.items():
            if self.predecessors and self.precedes_retry(batch):
                del self.predecessors[place]
        self.last_calls.clear()
        if self.evidence.observers:
            self.evidence.forget_finished_calls()
        self.ran_out_of_time = self.is_epoch_full = False

    def on_abort(self, ended: EpochEnded) -> None:
        """Reset the state of the aborted attempt, but remember which callbacks to skip."""
        del ended
        self.has_new_failure = self.is_epoch_full = False
        self._skipped.clear()
        self.last_calls.clear()


class WindowAndTimerCallbackRunner:
    """Runs the window and timer callbacks of one transaction, within a time budget.

    Fields:
        context: the worker's context.
        gate: controls record delivery. Its ``attempt_id`` shows whether the transaction was
            aborted.
        tasks: the worker's open stream tasks.
        skipped: tracks the callbacks that failed earlier and must be skipped.
        call_count: the number of callbacks run so far. The first callback ignores the time budget,
            so that every transaction makes progress.
    """

    def __init__(
        self,
        context: WorkerContext,
        state: EventTimeStateView,
        sender: OutputRecordSender,
        tasks: OpenTasks,
        skipped: FailedCallbackTracker,
    ) -> None:
        self.context = context
        self.state = state
        self.sender = sender
        self.gate = gate = sender.gate
        self.tasks = tasks
        self.skipped = skipped
        self.attempt_id = gate.attempt_id
        begun_s, is_bounded = env.monotonic(), context.is_bounded
        budget_s = CLOSING_S_MAX * (CLOSING_TIMES_BOUNDED if is_bounded else 1)
        budget_s += max(0.0, gate.spare_work_s) if gate.closed else 0.0
        self._until_s = begun_s + budget_s
        is_awaited = not is_bounded and any(each.batch or each.batches for each in gate.cursors)
        self._enough_s = begun_s + budget_s * (CLOSING_SHARE if is_awaited else 1)
        self.call_count = 0
        self._timeout: asyncio.Timeout | None = None
        """The timeout of the last call that has suspended."""
        closing = [each for each in state.list_tables() if each.closes_windows()]
        self._changed = sum([len(part.dirty) for each in closing for part in each.parts.values()])
        self._ttl_tables = [each for each in closing if each.kind.ttl_ms is not None]
        self._sources: dict[TablePartition, tuple[Partition, Any]] = {}

    def _choose_partition_for_callback(
        self, table: StoredTable, part: TablePartition
    ) -> tuple[Partition, Any]:
        """Return the input partition, and its topic, that a callback is attributed to.

        A window or timer callback has no input record, so the engine creates a synthetic record
        for it. That record needs a partition. This method picks one of the input partitions of the
        task that ``part`` belongs to.
        """
        source = self._sources.get(part)
        if source is None:
            inputs = self.tasks[TaskId(table.partition_count, part.number)].partitions
            # Avoid topics that joined a running task: tables with grace reject their records, and
            # the window may belong to another topic.
            avoided = self.context.topology.joined_topics
            partition = min([each for each in inputs if each.topic not in avoided] or inputs)
            topics, names = self.context.callback_topics, (table.name, partition.topic)
            if names not in topics:
                topics[names] = self.context.app.topic(partition.topic)
            source = self._sources[part] = partition, topics[names]
        return source

    @property
    def is_out_of_time(self) -> bool:
        """Whether this transaction's time budget for window and timer callbacks is used up.

        The remaining callbacks then wait for the next transaction.
        """
        if self.call_count == 0:
            return False
        until_s = self._until_s if self.call_count < self._changed else self._enough_s
        return self.skipped.ran_out_of_time or env.monotonic() > until_s

    def has_failed(self) -> bool:
        """Return whether a failed callback requires the transaction to be aborted.

        With ``on_error='skip'``, a failed callback may already have sent or written something.
        Only an abort undoes that. The retry of the transaction then skips the callback for the
        window or timer that failed.
        """
        self.skipped.ran_out_of_time = self.is_out_of_time
        return self.skipped.has_new_failure

    async def run_callbacks(
        self,
        table: StoredTable,
        part: TablePartition,
        calls: Iterable[DueCall],
        prepare_tables: Callable[[], None] = _do_nothing,
        *,
        runs_waiting: bool = True,
    ) -> None:
        """Run a table's window, timer or expiry callback once for each item of ``calls``.

        Each call runs as if it were processing an input record, subject to the processing timeout.
        Its sends and writes therefore join the current transaction.

        Args:
            table: the table whose callback runs.
            part: the partition that the due entries belong to.
            calls: an item is taken only after the previous call has ended.
            prepare_tables: runs, possibly more than once, before a call uses a table or lets other
                code run. It does not run for a callback that only sends.
            runs_waiting: whether `run_waiting_callbacks` follows each call.
        """
        source = None
        function = _get_callback(table)
        is_observed = table.name in self.skipped.evidence.observers
        invoke = self._invoke_observed_callback if is_observed else self._invoke_callback
        may_skip = self.context.mode.recorded_failures is not None
        for arguments, timestamp_ms, due_ms in calls:
            self.call_count += 1
            if not (
                (self.skipped.failed or may_skip)
                and await self._skip_if_failed(table, part, arguments)
            ):
                source = source or self._choose_partition_for_callback(table, part)
                partition, topic = source
                # Only a topic's first use of a table is reported, and sinks use another topic.
                if topic.used_tables or table.rows is not None:
                    prepare_tables()
                run = RecordRun(
                    partition, [0], [arguments.text], [arguments.row], [timestamp_ms], None, 0, 0
                )
                batch = CallbackBatch(
                    run, self.attempt_id, table, arguments, due_ms, prepare_tables
                )
                event: RecordEvent = RecordEvent(topic, batch, 0, None)
                token = current_event_ref.set(CurrentRecordWeakRef(event))
                try:
                    failure = await invoke(function, event, batch, arguments)
                finally:
                    event.live = False
                    current_event_ref.reset(token)
                if failure is not None or self.gate.oversized:
                    await self._check_outcome(table, arguments, event, failure)
                else:
                    self.skipped.last_calls[part.number, table.name] = batch
                    if self.skipped.predecessors and self.skipped.precedes_retry(batch):
                        self.skipped.is_epoch_full = True
            if self._ttl_tables and runs_waiting:
                await self._expire_overwritten_entries()
            if self.gate.closed_sessions.waiting and runs_waiting:
                await self.run_waiting_callbacks()

    async def run_waiting_callbacks(self) -> None:
        """Run the callbacks of the entries that records or callbacks have removed from a table.

        These are overwritten entries with a TTL, and then the sessions that were closed on request.
        """
        closed = self.gate.closed_sessions
        await self._expire_overwritten_entries()
        rounds = 0
        while closed.waiting:
            sessions, closed.waiting, rounds = closed.waiting, [], rounds + 1
            if rounds > _CHAINED_CLOSINGS_MAX:
                raise ProcessingError(
                    f"on_window_close of table {sessions[0][0].name} keeps starting sessions and "
                    "closing them, so it would never end. The current transaction was not "
                    "committed. Call close() in the callback only under a condition."
                )
            for table, part, call in sessions:
                await self.run_callbacks(table, part, [call], runs_waiting=False)
                await self._expire_overwritten_entries()
        closed.closers.clear()

    async def _expire_overwritten_entries(self) -> None:
        """Run ``on_expire`` for expired entries that were overwritten in this transaction.

        An agent may write a key whose entry has expired, before ``on_expire`` has run for that
        entry. The old value then remains only in memory, so its callback cannot wait for a later
        transaction.
        """
        while waiting := [
            (table, part)
            for table in self._ttl_tables
            for part in table.parts.values()
            if part.overwritten
        ]:
            for table, part in waiting:
                arguments = part.overwritten.popleft()
                self.context.metrics.update(metric_definitions.WINDOWS_CLOSED, 1, table.name)
                call = arguments, arguments.timestamp_ms, arguments.timestamp_ms
                await self.run_callbacks(table, part, [call], runs_waiting=False)

    async def _skip_if_failed(
        self, table: StoredTable, part: TablePartition, arguments: WindowOrTimerCallbackArgs
    ) -> bool:
        """Return whether a call is skipped, because it failed in an earlier attempt or run."""
        target = arguments.identify(table.name, part.number)
        recorded = self.context.mode.recorded_failures
        if recorded and recorded.has_call(table.name, arguments.text, arguments.row, target):
            return True
        is_skipped = self.skipped.skip_if_failed_before(target)
        error = self.skipped.diverted.get(target) if is_skipped else None
        if isinstance(error, ClosedWindowError) and error.set_aside:
            partition = self._choose_partition_for_callback(table, part)[0]
            at_ms = arguments.timestamp_ms
            run = RecordRun(partition, [0], [arguments.text], [arguments.row], [at_ms], None, 0, 0)
            error.set_aside(
                CallbackBatch(run, self.attempt_id, table, arguments, at_ms, _do_nothing), 0
            )
        elif error is not None and not isinstance(error, ClosedWindowError):
            await self._divert(table, arguments, error)
        elif is_skipped and error is None:
            self._record_skip(table, arguments)
        return is_skipped

    def _record_skip(self, table: StoredTable, arguments: WindowOrTimerCallbackArgs) -> None:
        handler = OversizedResultHandler(self.context, self.sender, table)
        handler.record_skip(arguments.text, arguments.row)

    async def _check_outcome(
        self,
        table: StoredTable,
        arguments: WindowOrTimerCallbackArgs,
        event: RecordEvent,
        failure: BaseException | None,
    ) -> None:
        """Apply the error policy if a call has failed, or has left an oversized entry."""
        target = arguments.identify(table.name, event.batch.number)
        if self.gate.oversized and (oversized := self.gate.oversized.pop_failure()):
            if failure is None or isinstance(failure, RecordTooLarge):
                failure = oversized[1]
            await self._handle_failure(table, arguments, target, event, failure)
            # Abort now, or later callbacks would fail because of this one's oversized value.
            self.skipped.ran_out_of_time = self.is_out_of_time
            aborted = StaleAttempt(str(oversized[1]))
            mark_attempt_uncommittable(self.gate, aborted)
            raise aborted
        if failure is not None:
            await self._handle_failure(table, arguments, target, event, failure)

    async def _handle_failure(
        self,
        table: StoredTable,
        arguments: WindowOrTimerCallbackArgs,
        target: WindowOrTimerId,
        event: RecordEvent,
        failure: BaseException,
    ) -> None:
        self.context.diagnostics.raise_if_refused()
        if (closed := find_closed_read(failure)) and closed.set_aside:
            if event.has_no_sends_or_writes:
                closed.set_aside(event.batch, 0)
            else:
                self.skipped.add(target)
                self.skipped.diverted[target] = closed.with_traceback(None)
            return
        action = OversizedResultHandler(self.context, self.sender, table).action
        batch = cast("CallbackBatch", event.batch)
        has_hung = self._timeout is not None and self._timeout.expired()
        may_wait = not has_hung or self.context.mode.outage_failures_max is None
        is_at_fault = may_wait and self._is_at_fault(batch, failure)
        if (is_at_fault and action is not OnRetriesExhausted.STOP) or (
            isinstance(failure, RecordTooLarge) and action is OnRetriesExhausted.DEAD_LETTER
        ):
            if event.has_no_sends_or_writes:
                await self._divert(table, arguments, failure)
                self.skipped.is_epoch_full |= is_at_fault  # A later failure would undo the verdict.
            else:
                self.skipped.add(target)
                self.skipped.diverted[target] = failure.with_traceback(None)
                self.skipped.evidence.forget_finished_calls()
            return
        if may_wait and not is_at_fault and self.skipped.try_wait(batch, failure):
            self.skipped.note_retry(batch)
            return
        if self.context.settings.on_error is not OnError.SKIP:
            advice = (
                "Fix the callback, or set on_error='skip' to skip failed calls and discard their "
                "effects."
            )
            raise ProcessingError(
                f"{table.callback} of table {table.name} failed for {arguments.key!r}: "
                f"{format_error(failure).reason}. The current transaction was not committed, so "
                f"the callback will be called again. {advice}"
            ) from failure
        log.error(
            LogEvent.WINDOW_CLOSE_FAILED,
            table=table.name,
            key=repr(arguments.key),
            meaning="the call was skipped (on_error='skip'); its effects are discarded and it is "
            "not retried",
            exc_info=failure,
        )
        if event.has_no_sends_or_writes:
            self._record_skip(table, arguments)
        else:
            self.skipped.add(target)

    def _is_at_fault(self, batch: CallbackBatch, failure: BaseException) -> bool:
        """Return whether an error that is typical of an outage is caused by this call alone."""
        return (
            self.context.settings.on_error is OnError.RETRY
            and find_failure_cause(failure) is not None
            and self.skipped.evidence.judge_failure(
                batch.table.name, batch.identify_call(), failure
            )
        )

    async def _divert(
        self, table: StoredTable, arguments: WindowOrTimerCallbackArgs, error: BaseException
    ) -> None:
        """Dead-letter or skip a window or timer whose callback can never succeed."""
        transaction = self.sender.transaction
        if transaction is None or self.gate.attempt_id is not self.attempt_id:
            raise _build_aborted_error(table)
        handler = OversizedResultHandler(self.context, self.sender, table)
        try:
            await handler.divert(transaction, arguments.text, arguments.row, error)
        except (TransactionAborted, Fenced, OutcomeUnknown) as lost:
            mark_attempt_uncommittable(self.gate, lost)
            raise _build_aborted_error(table) from lost

    async def _invoke_observed_callback(
        self,
        function: _Callback,
        event: RecordEvent,
        batch: CallbackBatch,
        arguments: WindowOrTimerCallbackArgs,
    ) -> BaseException | None:
        """Run the callback, whose outcome is evidence about the table's failing calls."""
        if (observer := self.skipped.evidence.observers.get(batch.table.name)) is None:
            return await self._invoke_callback(function, event, batch, arguments)
        call = observer.begin(batch.identify_call())
        try:
            failure = await self._invoke_callback(function, event, batch, arguments)
            observer.conclude(call, failure)
        finally:
            observer.end(call)
        return failure

    async def _invoke_callback(
        self,
        function: _Callback,
        event: RecordEvent,
        batch: CallbackBatch,
        arguments: WindowOrTimerCallbackArgs,
    ) -> BaseException | None:
        """Run the callback, and return its exception, or None if it succeeded."""
        failure: BaseException | None = None
        table = batch.table
        try:
            running = function(arguments.key, arguments.value)
            if running is not None and running.__class__ is not CoroutineType:
                running = maybe_async(running)
            # Start the timeout only if the callback suspends. Most never do, and a timeout costs as
            # much as the callback itself.
            waited_for = _FINISHED if running is None else next(running.__await__(), _FINISHED)
            if running is not None and waited_for is not _FINISHED:
                batch.prepare_tables()
                batch.suspended_s = env.monotonic()
                share = 1 if table.rows is None else _TIMEOUT_SHARE_WITH_SINKS
                self._timeout = asyncio.timeout(self.context.settings.record_timeout_s * share)
                async with self._timeout:
                    await _resume_coroutine(running, waited_for)
            if event.held_values:
                event.held_values.store_changes(event)
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) is None or task.cancelling():
                raise
            failure = error  # The callback awaited something that was cancelled elsewhere.
        except BaseException as error:  # noqa: BLE001 - loop root: the app's own code
            reraise_interruption(error)
            failure = error
        if self.gate.is_read_only and self.gate.attempt_id is self.attempt_id:
            batch.prepare_tables()
            await finish_requests(self.gate, self.context.settings.record_timeout_s)
        if self.gate.attempt_id is not self.attempt_id or self.gate.rejected is not None:
            raise _build_aborted_error(table)
        return failure


def _build_aborted_error(table: StoredTable) -> StaleAttempt:
    return StaleAttempt(
        f"The transaction in which {table.callback} of {table.name} ran was aborted. The "
        "callback is called again at the end of the next transaction. No action is needed."
    )


@coroutine
def _resume_coroutine(running: Coroutine[Any, Any, None], waited_for: Any) -> Generator[Any, Any]:
    """Await the rest of a coroutine that was started manually.

    ``waited_for`` is what it yielded, usually the future on which the coroutine is
    suspended. It must be passed on to the event loop, which a plain ``await`` would not do.
    """
    with suppress(StopIteration):
        while True:
            try:
                result = yield waited_for
            except BaseException as error:  # noqa: BLE001 - the coroutine gets it
                waited_for = running.throw(error)
            else:
                waited_for = running.send(result)
