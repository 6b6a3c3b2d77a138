"""Fires timers and closes windows between records, as soon as the watermark has passed them.

Kafka Streams calls this *punctuation*. Without it, callbacks would run only before a commit (see
`window_closing`), and results would depend on when commits happen. For example, in a backlog, a
payment could cancel a timer that was due long before the payment.

So each stream asks the `DueCallbackPunctuator` before it delivers a record. If a callback is due,
all streams of the worker pause between two records, and the callback runs in the open transaction.
The results are the same as if the worker committed after every record.

The check costs time, so it runs only for partitions where the order of callbacks and records
matters. That is the case with event-time timers, and with a window callback that uses another
table, and with sessions that ``close()`` ends. Otherwise a window's result does not depend on when
the window closes.

The callbacks of sessions that a record has closed with ``close()`` run in such a pause too, before
any that are due.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.dataflow import AGENT, CALLBACK, Access
from onceflow.decisions.event_time.watermark_holds import NO_HOLD
from onceflow.decisions.order.order_plan import DisorderCause
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.event_time.timer_queues import DueTimeQueue, TimerQueue, WindowQueue
from onceflow.engine.event_time.timer_table_partition import TimerOrSessionPartition
from onceflow.engine.event_time.ttl_expiry import TtlQueue
from onceflow.engine.event_time.ttl_partition import TtlCallbackPartition
from onceflow.engine.event_time.window_and_timer_callbacks import (
    FailedCallbackTracker,
    WindowAndTimerCallbackRunner,
    WindowOrTimerCallbackArgs,
    get_record_time_ms,
)
from onceflow.engine.execution.reader_lockstep import let_other_readers_catch_up
from onceflow.engine.execution.record_event import RecordEvent, current_record
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.engine.execution.uncommitted_records import MaxEventTimeScanner
from onceflow.engine.metadata import kinds
from onceflow.engine.ordering.order_reports import is_disorder_accepted, report_disorder
from onceflow.engine.punctuation.callback_schedules import (
    TableCallbackSchedule,
    TaskCallbackSchedule,
)
from onceflow.engine.punctuation.overdue_entries import OverdueEntryFinder
from onceflow.engine.punctuation.overdue_windows import OverdueWindowFinder
from onceflow.engine.punctuation.shared_windows import (
    check_readers_take_turns,
    is_close_order_visible,
)
from onceflow.engine.punctuation.wall_clock_expiry import (
    WallClockExpiryFinder,
    has_wall_clock_expiry,
)
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.watermarks.per_record_watermarks import (
    UNKNOWN_MS,
    ReaderWatermark,
    get_finished_offset,
    min_reader_watermark_ms,
)
from onceflow.engine.watermarks.stage_waits import derive_table_watermark_ms, iter_idle_writers
from onceflow.environment import env
from onceflow.errors import ProcessingError, StaleAttempt
from onceflow.ids import MIN_OFFSET, Partition, TaskId
from onceflow.kafka.records import RecordRun
from onceflow.observe import metric_definitions

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.execution.stream_reader import InFlightBatch
    from onceflow.engine.failures.failure_handler import FailureHandler
    from onceflow.engine.output.sender import OutputRecordSender
    from onceflow.engine.stores.table_partition import TablePartition
    from onceflow.engine.stores.task import Task
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.engine.watermarks.state_registry_protocol import EventTimeStateView
    from onceflow.engine.watermarks.task_watermarks import TaskWatermarks

_TURN_S: Final = 0.005
"""How long timer and window callbacks may run before they yield to the event loop.

A stream that is paused for callbacks also checks at this interval whether it can continue.
"""

_OVERDUE_COMMITS_MAX: Final = 3
"""How often a slow reader may delay one commit. A single delay may be a paused process."""

_COMMIT_DELAY_SHARE: Final = 1 / 3
"""How long timer and window callbacks may delay a commit.

The value is a fraction of the processing timeout, ``record_timeout_s``.
"""

_CONCURRENT_EVERY: Final = 16
"""For an agent with concurrency, the watermark is updated once per this many records.

Each update is costly, because it inspects every instance of the agent. An agent that keeps its
order skips updates only while nothing is due by the record's time.
"""


@dataclass(eq=False)
class DueCallbackPunctuator:
    """Pauses processing between two records to run due timer and window callbacks.

    A stream calls `must_pause` before it delivers a record. If the result is True, the stream
    awaits `fire_callbacks_or_wait`. The stream must then look up its next record again,
    because that record may no longer be the next one after the wait.

    Fields:
        cursors: A function that takes a partition, and returns the read position (cursor) of
            each subscription to it.
        skipped: Tracks the timer and window callbacks that have failed, so that a retry can
            skip them. It also covers the callbacks that run just before a commit.
    """

    context: WorkerContext
    state: EventTimeStateView
    gate: RecordDeliveryGate
    sender: OutputRecordSender
    failures: FailureHandler
    graph: DataflowGraph
    watermarks: TaskWatermarks
    backup: OffsetBackup
    cursors: Callable[[Partition], list[SubscriptionCursor]]
    skipped: FailedCallbackTracker

    def __post_init__(self) -> None:
        self._schedules: dict[Partition, TaskCallbackSchedule | None] = {}
        self._callbacks: WindowAndTimerCallbackRunner | None = None
        self._closed_on_request: set[str] = set()
        """The tables in which ``close()`` has ended a session since the worker started."""
        self._fired = asyncio.Event()
        self._delaying_since_s: float | None = None
        """The monotonic time since which timer or window callbacks have delayed a commit.

        The value is None if no commit is being delayed.
        """
        self._overdue_commits: dict[Partition, tuple[int | None, int]] = {}
        """The committed offset at which a partition last delayed a commit, and how often."""
        self._wall_expiries: WallClockExpiryFinder | None = None
        self._due: TaskCallbackSchedule | None = None
        """The schedule whose timer or window callbacks are due now, or None.

        While it is set, all streams pause so that the callbacks can run.
        """
        self._paused: tuple[Partition, float] | None = None
        """Where and when a stream paused to let due callbacks run: (partition, monotonic time).

        If several streams pause, only the first is recorded.
        """
        self._priority: tuple[Sequence[SubscriptionCursor], float] | None = None
        """The subscriptions that currently have priority, and the time when the priority ends.

        Timer and window callbacks wait until no agent is processing a record, so a slow agent
        can delay the callbacks of another partition. That partition's subscriptions then run
        before all others for a while. Otherwise they would process only one record for each
        record of the slow agent.
        """
        self._awaits_end = False
        """Whether the transaction was asked to commit or abort because a callback failed.

        No more timer or window callbacks run until the transaction ends.
        """

    @cached_property
    def partition_counts(self) -> frozenset[int]:
        """The partition counts of the tables whose callbacks must run between records.

        A topic with any other partition count cannot be co-partitioned with these tables. Its
        records therefore need no check for due callbacks.
        """
        return frozenset([each.partition_count for each in self.order_sensitive_tables])

    @cached_property
    def order_sensitive_tables(self) -> list[StoredTable]:
        """The tables whose due callbacks must run before the next input record.

        For some event-time callbacks, the results depend on whether the callback runs before or
        after a record. This is the case if the callback's table holds timers or has a TTL, or if
        the callback uses another table. Where ``close()`` ends sessions, their order depends on it.
        """
        return [
            table
            for table in self.state.list_tables()
            if _has_event_time_callback(table)
            and (
                has_timers_or_ttl(table)
                or table.name in self.graph.flow.tables_using_others
                or table.name in self._closed_on_request
            )
        ]

    @property
    def is_needed(self) -> bool:
        """Whether the application has timer or window callbacks that must run between records.

        If it has none, streams can skip their calls to `must_pause`.
        """
        return bool(self.order_sensitive_tables or self._wall_ttl_tables)

    @cached_property
    def _wall_ttl_tables(self) -> list[StoredTable]:
        return [*filter(has_wall_clock_expiry, self.state.list_tables())]

    def on_session_closed(self, table: StoredTable, record: RecordEvent) -> None:
        """Note that ``record`` ends a session with ``close()``, which makes order matter.

        A table is known to be used in this way only from the first call on. So its watermark may
        have yet to advance to the record.
        """
        if table.name not in self._closed_on_request:
            self._closed_on_request.add(table.name)
            self.backup.store.put(kinds.CLOSED_ON_REQUEST, table.name, 1)
            self.on_graph_changed()
            self._schedules = {p: each for p, each in self._schedules.items() if each is not None}
        run, index = record.batch.run, record.index
        is_new = record.channel.is_read and run.partition not in self._schedules
        if is_new and (schedule := self._get_task_schedule(run.partition)):
            cursor, record_ms = record.channel.cursor, get_record_time_ms(record)
            record_ms = UNKNOWN_MS if record_ms > schedule.limit_ms else record_ms
            self._advance_watermarks(schedule, cursor, run.partition, run.offsets[index], record_ms)

    def must_pause(self, cursor: SubscriptionCursor, batch: InFlightBatch, index: int) -> bool:
        """Return whether a stream must pause so that window or timer callbacks can run first.

        A stream asks before it delivers the record at ``index`` in ``batch``. If the result is
        True, the stream must await `fire_callbacks_or_wait` instead of delivering the record.
        """
        gate = self.gate
        if cursor.gate is not gate:
            return False  # It reads replies, for which a record or a callback may be waiting.
        if gate.is_read_only:
            is_catching_up = gate.closed and not gate.is_punctuating
            return not (is_catching_up or batch.partition.topic in gate.awaited_topics)
        if gate.is_punctuating or (self._awaits_end and not gate.closed):
            return True
        if gate.closed_sessions.closers and self._due is None:
            self._schedule_closed_sessions(batch.partition)
        is_due = (
            self._due is not None
            or (self._priority is not None and self._should_yield_to_priority_readers(cursor))
            or (cursor.turns is not None and self._must_await_task(cursor, batch.run, index))
            or self._is_callback_due_before_record(cursor, batch.run, index)
            or (bool(self._wall_ttl_tables) and self._is_wall_expiry_due(batch.partition))
        )
        return is_due and not self._must_skip_pause(batch)

    def has_entry_due_by(self, partition: Partition, time_ms: int) -> bool:
        """Return whether a callback may have to precede a record of ``partition`` at that time."""
        schedule = self._get_task_schedule(partition)
        return schedule is not None and schedule.has_entry_due_by(time_ms)

    def _may_follow_callback(self, cursor: SubscriptionCursor, run: RecordRun, index: int) -> bool:
        """Return whether a concurrent record keeps its order, and a callback may precede it."""
        return (
            cursor.turns is not None
            and cursor.turns.keeps_order
            and (
                bool(self.gate.closed_sessions.closers)
                or self.has_entry_due_by(run.partition, run.event_times[index])
            )
        )

    def _must_await_task(self, cursor: SubscriptionCursor, run: RecordRun, index: int) -> bool:
        """Return whether the task's unfinished records decide which callbacks precede a record."""
        is_busy = cursor.turns is not None and cursor.turns.is_busy(run.number)
        return is_busy and self._may_follow_callback(cursor, run, index)

    def _may_skip_check(self, cursor: SubscriptionCursor, run: RecordRun, index: int) -> bool:
        return bool(index % _CONCURRENT_EVERY) and not self._may_follow_callback(cursor, run, index)

    def _is_wall_expiry_due(self, partition: Partition) -> bool:
        self._wall_expiries = self._wall_expiries or WallClockExpiryFinder(
            self.context, self.gate, self.graph, self._wall_ttl_tables
        )
        if (found := self._wall_expiries.find(partition, self.skipped.paused)) is None:
            return False
        table, queue, now_ms = found
        due = TableCallbackSchedule(table, queue.part, queue, (), now_ms, NO_HOLD)
        task = self.watermarks.tasks[TaskId(table.partition_count, partition.number)]
        self._due = TaskCallbackSchedule(task, [due], (), 0)
        self._paused = partition, env.monotonic()
        return True

    def _schedule_closed_sessions(self, partition: Partition) -> None:
        """Make the callbacks of closed sessions due, once their records have finished.

        Concurrent records have no defined order, so their sessions can gather and share a pause.
        """
        closed = self.gate.closed_sessions
        for cursor, task_id in closed.closers:
            if not cursor.in_progress or len(closed.waiting) >= _CONCURRENT_EVERY:
                self._due = TaskCallbackSchedule(self.watermarks.tasks[task_id], (), (), 0)
                read = (each for each in sorted(self._due.task.partitions) if each in cursor.done)
                self._paused = next(read, partition), env.monotonic()
                return

    def _is_callback_due_before_record(
        self, cursor: SubscriptionCursor, run: RecordRun, index: int
    ) -> bool:
        """Return whether a stream must pause for a callback before the record at ``index``.

        The watermarks are first advanced up to that record. The result is True in two cases:

        - A timer or window callback is now due.
        - A callback would be due, but slower readers of the partition hold back the watermark.
          These readers are woken, so that they catch up.

        While the agent is processing other records concurrently, the check may be skipped; see
        `_CONCURRENT_EVERY`.
        """
        partition = run.partition
        schedule = self._get_task_schedule(partition)
        if schedule is None or (cursor.in_progress and self._may_skip_check(cursor, run, index)):
            return False
        closers = self.gate.closed_sessions.closers
        if closers and any(task_id == schedule.task.id for _, task_id in closers):
            self._due = schedule  # A higher watermark could make their callbacks late.
            return True
        if self.skipped.paused or schedule.all_tables:
            schedule.exclude_paused(self.skipped.paused)
        record_ms = run.event_times[index]
        if record_ms > schedule.limit_ms or (
            run.values[index] is None and run.event_times is not run.kafka_timestamps
        ):
            record_ms = UNKNOWN_MS
        if schedule.find_first_due_entry(ahead_ms=1) is not None:
            # What the previous record has made due fires at its watermark, as it would at a commit.
            self._advance_watermarks(schedule, cursor, partition, run.offsets[index], UNKNOWN_MS)
            record_ms = UNKNOWN_MS if schedule.find_first_due_entry() else record_ms
        self._advance_watermarks(schedule, cursor, partition, run.offsets[index], record_ms)
        if schedule.find_first_due_entry() is None:
            # This comes first, because the callback that waits may precede an overdue entry.
            if len(schedule.readers) > 1 and schedule.waits_for_other_reader(cursor, partition):
                let_other_readers_catch_up(cursor, partition, self.cursors(partition))
                return True
            has_entry = schedule.find_overdue_entry(cursor, run, index, record_ms)
            if not (
                self._reach_overdue_window(schedule, cursor, run, index, record_ms) or has_entry
            ):
                return False
        self._due, self._paused = schedule, (partition, env.monotonic())
        return True

    def _reach_overdue_window(
        self,
        schedule: TaskCallbackSchedule,
        cursor: SubscriptionCursor,
        run: RecordRun,
        index: int,
        record_ms: int,
    ) -> bool:
        """Make the first overdue window due, unless a timer precedes it. Return whether it did."""
        first = None
        for rank, each in enumerate(schedule.tables):
            finder = each.overdue_windows
            due_ms = finder.find_due_ms(cursor, run, index, record_ms) if finder else None
            if due_ms is not None and (first is None or due_ms < first[0]):
                first = due_ms, rank
        if first is None or (schedule.overdue is not None and schedule.overdue[:2] < first):
            return False
        for each in self._list_chain(schedule.tables, schedule.tables[first[1]].table):
            self._raise_watermark(each, schedule.task, first[0])
        if schedule.find_first_due_entry() is None:
            return False  # The active version has yet to close it.
        env.reach("overdue_window_closed")
        schedule.overdue = None
        return True

    def _list_chain(
        self, tables: Sequence[TableCallbackSchedule], last: StoredTable
    ) -> list[TableCallbackSchedule]:
        """Return ``last`` and the tables whose callbacks write it, which must not be behind it."""
        written = self.graph.flow.downstream_tables
        return [e for e in tables if e.table is last or last.name in written[e.table.name]]

    async def fire_callbacks_or_wait(self, partition: Partition) -> None:
        """Run the due timer and window callbacks if possible, or else wait briefly.

        A stream calls this method when `must_pause` returns True, with no ``await`` between the
        two calls. Callbacks cannot start while an agent is processing a record, or while other
        callbacks are running. The stream must check `must_pause` again afterwards.

        If callbacks send requests to the stream's ``partition``, it leaves them to another stream
        or to the commit, because it could not answer while it runs them.
        """
        gate = self.gate
        is_answering = gate.is_read_only or partition.topic in gate.answering_topics
        schedule = None if is_answering else self._due
        is_idle = not (gate.is_punctuating or any(each.in_progress for each in gate.cursors))
        if gate.closed and self._delaying_since_s is None:
            self._delaying_since_s = env.monotonic()
        if schedule is not None and is_idle and (gate.closed or not self._awaits_end):
            await self._fire_due_entries(schedule)
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(_TURN_S):
                await self._fired.wait()

    def _must_skip_pause(self, batch: InFlightBatch) -> bool:
        """Return whether a stream must deliver its next record even though callbacks are due.

        Normally, a stream pauses until the due window and timer callbacks have run. It must not
        pause in these cases:

        - A record in flight is waiting for the next record, so a pause would deadlock.
        - Callbacks have delayed a commit for so long that the commit could time out.
        - A send or write was rejected, so the transaction cannot commit anyway.
        """
        gate, record = self.gate, current_record()
        return (
            gate.rejected is not None
            # A record in flight needs this one, so the pause would never end.
            or batch.partition.topic in gate.awaited_topics
            or (
                record is not None
                and not record.acked
                and record.batch.attempt_id is gate.attempt_id
            )
            # The reader has to catch up for a commit, which must not time out because of callbacks.
            or self._check_commit_overdue(batch.partition)
        )

    def _check_commit_overdue(self, partition: Partition) -> bool:
        """Return whether a reader of ``partition`` must overtake due callbacks.

        Its epoch is then given up, unless the program accepts any order.
        """
        since_s = self._delaying_since_s
        delay_s_max = self.context.settings.record_timeout_s * _COMMIT_DELAY_SHARE
        if since_s is None or env.monotonic() - since_s <= delay_s_max:
            return False
        diagnostics = self.context.diagnostics
        topic = partition.topic
        if topic not in self.graph.order.requested_topics or is_disorder_accepted(
            diagnostics, topic
        ):
            return True
        meaning = (
            f"a reader of {topic} and its callbacks have delayed a commit by a third of "
            "record_timeout_s, so its records would go ahead of due timers, and could cancel them"
        )
        offset = self.failures.inbox.machine.committed_offsets.get(partition)
        last_offset, count = self._overdue_commits.get(partition, (offset, 0))
        count = count + 1 if offset == last_offset else 1
        self._overdue_commits[partition] = offset, count
        if count < _OVERDUE_COMMITS_MAX:
            error = StaleAttempt(f"The transaction is repeated, because {meaning}.")
            mark_attempt_uncommittable(self.gate, error)
        else:
            report_disorder(
                diagnostics,
                topic,
                DisorderCause.SLOW,
                meaning=meaning,
                action="raise record_timeout_s, or read the topic in only one agent",
                is_refused=True,
            )
        return True

    def _should_yield_to_priority_readers(self, cursor: SubscriptionCursor) -> bool:
        """Return whether a topic subscription must wait, because others have priority.

        Timer and window callbacks run only after all agents have paused between records. So a
        slow agent can hold up a partition that has callbacks due. The subscriptions that read
        this partition then get priority for a while, to catch up. The priority ends early if
        they run out of records, or if a commit begins.
        """
        if self._priority is None:
            return False
        first, until_s = self._priority
        has_records = any(each.batch or each.batches for each in first)
        if self.gate.closed or not has_records or env.monotonic() > until_s:
            self._priority = None
            return False
        return cursor not in first

    def _advance_watermarks(
        self,
        schedule: TaskCallbackSchedule,
        cursor: SubscriptionCursor,
        partition: Partition,
        offset: int,
        record_ms: int,
    ) -> None:
        """Advance the watermarks of a task's tables before a record is delivered.

        ``cursor`` is about to deliver the record at ``offset`` of ``partition``, whose time is
        ``record_ms``. ``schedule`` lists the task's tables.
        """
        is_simple = not (cursor.in_progress or cursor.collected)
        for reader in schedule.readers:
            own = reader.input.partition
            is_here = is_simple and reader.cursor is cursor and own == partition
            reader.advance(
                offset if is_here else get_finished_offset(reader.cursor, own),
                record_ms if not reader.peers or partition.topic in reader.peers else UNKNOWN_MS,
            )
        for each in schedule.tables:
            if (
                each.readers
                and (reached_ms := min_reader_watermark_ms(each.readers)) > each.watermark_ms
            ):
                self._raise_watermark(each, schedule.task, reached_ms)

    def _raise_watermark(self, due: TableCallbackSchedule, task: Task, reached_ms: int) -> None:
        bounded_ms: int | None = reached_ms
        if due.hold.stages or self.context.upgrade.policy.is_shadow:
            bounded_ms = derive_table_watermark_ms(self.watermarks, due.table, task, reached_ms)
        if bounded_ms is not None and bounded_ms > due.watermark_ms:
            due.watermark_ms = bounded_ms
            due.set_watermark(bounded_ms)

    async def _fire_due_entries(self, schedule: TaskCallbackSchedule) -> None:
        """Run the due timer and window callbacks of ``schedule``, for at most `_TURN_S` seconds.

        If a commit is requested during that time, the commit waits.
        """
        gate, attempt_id, now_s = self.gate, self.gate.attempt_id, env.monotonic()
        if self._paused is not None and (waited_s := now_s - self._paused[1]) > _TURN_S:
            self._priority = self.cursors(self._paused[0]), now_s + waited_s
        gate.is_punctuating, self._paused = True, None
        env.reach("punctuation")
        try:
            if gate.closed_sessions.closers:
                await self._get_callback_runner().run_waiting_callbacks()
                self._end_epoch_if_callback_skipped()
            await self._fire_overdue_entry(schedule)
            while (
                first := schedule.find_first_due_entry()
            ) is not None and env.monotonic() < now_s + _TURN_S:
                await self._fire_first_due_callback(schedule, *first)
                if self._end_epoch_if_callback_skipped():
                    break
        except (StaleAttempt, ProcessingError, asyncio.CancelledError) as error:
            if gate.attempt_id is attempt_id:
                self._abort_attempt(error)
            if isinstance(error, asyncio.CancelledError):
                raise
            return
        finally:
            if gate.attempt_id is attempt_id:
                self._resume_record_processing(schedule)
        if first is None:
            self._due = None
        else:
            await asyncio.sleep(0)

    async def _fire_overdue_entry(self, schedule: TaskCallbackSchedule) -> None:
        if schedule.overdue is None:
            return
        (due_ms, rank, store_key, record_ms), schedule.overdue = schedule.overdue, None
        due = schedule.tables[rank]
        if due.queue is None or due.queue.get_due_ms(store_key) != due_ms:
            return
        env.reach("overdue_entry_fired")
        for each in schedule.tables:  # A timer that is set in the past waits for the record.
            if each.overdue and isinstance(each.part, TimerOrSessionPartition):
                each.part.watermark_ms, each.part.closing_ms = due_ms - (each is not due), record_ms
        await self._run_callback(due, due.queue.delete_entry(store_key), due_ms)
        self._end_epoch_if_callback_skipped()

    async def _fire_first_due_callback(
        self, schedule: TaskCallbackSchedule, due_ms: int, rank: int
    ) -> None:
        """Delete the earliest due timer or window of ``schedule``, and run its callback.

        ``due_ms`` is its due time, and ``rank`` is the index of its table in ``schedule``.

        An agent may have overwritten expired TTL entries before their ``on_expire`` callbacks
        ran. In that case, this call runs those callbacks instead, and leaves the timer or
        window for a later call.
        """
        # Expired entries that an agent has overwritten come first, as they do before a commit.
        replaced = [
            (arguments.timestamp_ms, each_rank)
            for each_rank, each in enumerate(schedule.tables)
            if isinstance(each.part, TtlCallbackPartition)
            for arguments in each.part.overwritten
        ]
        due_ms, rank = min(replaced, default=(due_ms, rank))
        due, own_ms = schedule.tables[rank], due_ms
        if replaced:
            due_ms = due.hold.to_input_ms(own_ms)
        elif due.hold.stages and due.queue is not None:
            own_ms = due.queue.first[0]
        for other_rank, other in enumerate(schedule.tables):
            # As at the end of an epoch: windows whose turn comes later are still open.
            at_ms = own_ms if other is due else other.hold.to_table_ms(due_ms - (other_rank > rank))
            other.set_watermark(min(at_ms, other.watermark_ms))
            if isinstance(other.part, TimerOrSessionPartition):
                other.part.closing_ms = other.watermark_ms
        if replaced:
            await self._get_callback_runner().run_waiting_callbacks()
        elif due.queue is not None:
            arguments = due.queue.pop()
            due.part.record_closed(own_ms)
            await self._run_callback(due, arguments, due_ms)

    def _get_callback_runner(self) -> WindowAndTimerCallbackRunner:
        self._callbacks = self._callbacks or WindowAndTimerCallbackRunner(
            self.context, self.state, self.sender, self.watermarks.tasks, self.skipped
        )
        return self._callbacks

    async def _run_callback(
        self, due: TableCallbackSchedule, arguments: WindowOrTimerCallbackArgs, due_ms: int
    ) -> None:
        self.context.metrics.update(metric_definitions.WINDOWS_CLOSED, 1, due.table.name)
        await self._get_callback_runner().run_callbacks(
            due.table, due.part, [(arguments, arguments.timestamp_ms, due_ms)]
        )

    def _end_epoch_if_callback_skipped(self) -> bool:
        """End the transaction if a timer or window callback failed under ``on_error="skip"``.

        If the failed callback has already sent or written something, skipping it takes two
        attempts at the transaction:

        1. The callback fails. This method requests an abort, to undo the callback's effects.
        2. The retry skips the callback. This method requests an immediate commit.

        Return whether an abort or a commit has been requested.
        """
        if self.skipped.has_new_failure:
            self._awaits_end = True
            # Only an abort undoes the callback's effects.
            self.failures.inbox.post(ev.RecordFailed(self.gate.attempt_id))
        elif self.skipped.should_commit_now and not self._awaits_end:
            self._awaits_end = True
            # Commit the retry immediately. A longer transaction could hit a new failure on every
            # retry, and never commit.
            self.failures.inbox.post(ev.CommitDue(ev.CommitReason.ISOLATION))
        return self._awaits_end

    def _abort_attempt(self, error: BaseException) -> None:
        """Abort the current transaction, because a timer or window callback did not finish."""
        mark_attempt_uncommittable(self.gate, StaleAttempt(f"A callback did not finish. {error}"))
        self._awaits_end = True
        if isinstance(error, ProcessingError):
            self.failures.on_epoch_results_failed(error)  # It is retried as at the end of an epoch.
        if self.gate.rejected is not None:
            self.failures.inbox.on_send_rejected(self.gate.rejected)

    def _resume_record_processing(self, schedule: TaskCallbackSchedule) -> None:
        """Let the paused streams continue, after the timer and window callbacks have run.

        While a callback runs, the watermarks of the tables are held back to that callback's
        due time. This method sets each table to its full watermark again.
        """
        for each in schedule.tables:
            each.set_watermark(each.watermark_ms)
            if isinstance(each.part, TimerOrSessionPartition):
                each.part.closing_ms = None
            if each.readers and each.watermark_ms != UNKNOWN_MS:
                self.watermarks.record_punctuation(each.table, schedule.task, each.watermark_ms)
        self.gate.is_punctuating = False
        self.gate.signal_progress()
        self._fired.set()
        self._fired.clear()

    def _get_task_schedule(self, partition: Partition) -> TaskCallbackSchedule | None:
        """Return the schedule of timer and window callbacks for the task of ``partition``.

        All input partitions of a task share one schedule. Return None if no callback has to run
        between the records of this partition.
        """
        if partition not in self._schedules:
            count = self.context.topology.partition_counts.get(partition.topic, 0)
            task = self.watermarks.tasks.get(TaskId(count, partition.number))
            self._schedules[partition] = None
            if (
                task is not None
                and partition in task.watermarks.inputs
                and count in self.partition_counts
            ):
                self._schedules |= dict.fromkeys(
                    task.watermarks.inputs, self._build_task_schedule(task)
                )
        return self._schedules[partition]

    def _build_task_schedule(self, task: Task) -> TaskCallbackSchedule:
        watermarks, context = self.watermarks, self.context
        limit_ms = context.mode.clock.wall_ms() + context.settings.clock_ahead_ms
        times: dict[tuple[Partition, SubscriptionCursor], ReaderWatermark] = {}

        def get_reader_watermark(
            partition: Partition, cursor: SubscriptionCursor, holding: set[Partition]
        ) -> ReaderWatermark:
            at, start_ms = (
                watermarks.progress.inputs[partition],
                task.watermarks.inputs[partition].watermark_ms,
            )
            latest = (
                MaxEventTimeScanner(at.event_times, limit_ms)
                if watermarks.is_watermark_record_driven(at)
                else None
            )
            start_ms = UNKNOWN_MS if start_ms is None else start_ms
            made = ReaderWatermark(at, cursor, latest, start_ms, is_idle=True)
            made.peers = self.graph.order.graph.peers.get(partition.topic, ())
            position = self.failures.inbox.machine.committed_offsets.get(partition, MIN_OFFSET)
            sorted_ms = watermarks.upstream.get_sorted_limit_ms(partition, position)
            if sorted_ms and not context.is_event_time_frozen:
                made.latest = MaxEventTimeScanner(at.event_times, limit_ms)
                made.limit_ms = sorted_ms
            if scanned_ms := watermarks.upstream.scans.get_limit_ms(partition.topic):
                made.limit_ms = min(made.limit_ms, scanned_ms)
            reader = times.setdefault((partition, cursor), made)
            reader.is_idle &= partition not in holding
            return reader

        tables: list[TableCallbackSchedule] = []
        timed = [
            each
            for each, _ in watermarks.event_time_tables(task)
            if isinstance(each, StoredTable) and each.kind.due is not None
        ]
        has_shared = self._must_close_windows_at_commits(task, timed)
        for table in timed:
            hold, part = watermarks.stages.get_hold(table), table.parts[task.id.number]
            read = self._map_readers(table, task)
            readers: list[ReaderWatermark] = []
            if (
                all(read.values())
                and (has_timers_or_ttl(table) or not has_shared)
                and (_has_event_time_callback(table) or self._must_follow_callback(table, task))
            ):
                holding = self._find_awaited_inputs(table, task, limit_ms)
                readers = [get_reader_watermark(p, each, holding) for p in read for each in read[p]]
            start_ms = watermarks.compute_table_watermark_ms(table, task, task.watermarks)
            queue = _create_due_queue(part) if _has_event_time_callback(table) else None
            start_ms = UNKNOWN_MS if start_ms is None else start_ms
            tables.append(TableCallbackSchedule(table, part, queue, readers, start_ms, hold))
            if queue is not None and readers:
                tables[-1].overdue = self._create_overdue_finder(table, queue, readers)
        for each in tables:
            each.overdue_windows = self._create_window_finder(task, each, tables)
        return TaskCallbackSchedule(task, tables, [*times.values()], limit_ms)

    def _find_awaited_inputs(self, table: StoredTable, task: Task, limit_ms: int) -> set[Partition]:
        watermarks = self.watermarks
        found = watermarks.find_blocking_partitions(task, watermarks.feeding_topics(table, task))
        for writer, idle in iter_idle_writers(watermarks, table, task, task.watermarks):
            if writer.parts[task.id.number].has_pending_rows(limit_ms):
                found.update(idle)
        return found

    def _map_readers(
        self, table: StoredTable, task: Task
    ) -> dict[Partition, list[SubscriptionCursor]]:
        feeds = self.watermarks.feeding_topics(table, task)
        return {each: self.cursors(each) for each in task.watermarks.inputs if each.topic in feeds}

    def _can_advance_between_records(self, table: StoredTable, task: Task) -> bool:
        return table.name not in self.graph.flow.shared_tables or check_readers_take_turns(
            table.name, self._map_readers(table, task), self.graph.order, self.context.diagnostics
        )

    def _must_close_windows_at_commits(self, task: Task, tables: Sequence[StoredTable]) -> bool:
        """Return whether a shared window holds back all windows, which its callback may write."""
        flow, timers = self.graph.flow, [each.name for each in tables if has_timers_or_ttl(each)]
        windows = [each for each in tables if each.name not in timers]
        shared = [
            e for e in windows if e.name in flow.shared_tables and _has_event_time_callback(e)
        ]
        return bool(shared) and not (
            is_close_order_visible(flow, [each.name for each in windows], timers)
            and all(self._can_advance_between_records(each, task) for each in shared)
        )

    def _must_follow_callback(self, table: StoredTable, task: Task) -> bool:
        """Return whether a window must reject the records that a callback could no longer see."""
        return (
            (table.windows is not None or table.kind.window_type.gap_ms > 0)
            and any(table.name in used for used in self.graph.flow.downstream_tables.values())
            and self._can_advance_between_records(table, task)
        )

    def _list_ordered_cursors(self, table: StoredTable, number: int) -> list[SubscriptionCursor]:
        """Return the subscriptions that a callback affects, if it may precede the watermark."""
        return [] if self._is_frozen(table) else self._list_cursors_in_order(table, number)

    def _list_cursors_in_order(self, table: StoredTable, number: int) -> list[SubscriptionCursor]:
        inputs = self.graph.order.ordered_inputs.get(table.name, ())
        cursors = [
            cursor
            for topic in sorted({each.topic for each in inputs})
            for cursor in self.cursors(Partition(topic, number))
            if (topic, cursor.owner) in inputs
        ]
        return cursors if all(each.is_ordered for each in cursors) else []

    def _is_frozen(self, table: StoredTable) -> bool:
        context = self.context
        return context.is_event_time_frozen or table.name in context.upgrade_policy.frozen_tables

    def _is_direct(self, table: StoredTable) -> bool:
        """Return whether a table has one external input, so that its watermark is at the record."""
        graph = self.graph
        topic, *others = {each.topic for each in graph.order.ordered_inputs[table.name]}
        is_sent = topic in graph.flow.sources or graph.flow.get_processors(Access.SENDS, topic)
        may_get_others = topic in self.watermarks.upstream.scans.topics
        return not (others or may_get_others or is_sent or topic in graph.origins)

    def _create_window_finder(
        self, task: Task, due: TableCallbackSchedule, tables: Sequence[TableCallbackSchedule]
    ) -> OverdueWindowFinder | None:
        if due.queue is None or has_timers_or_ttl(due.table):
            return None
        stages, name = self.watermarks.stages.graph, due.table.name
        flow = stages.flow
        gets_results = flow.result_topics & flow.find_upstream_topics(flow.get_feeds(name))
        if gets_results and not stages.is_closed_by_records(name):
            return None  # Older results can follow a record, and no agent needs the window first.
        chain = self._list_chain(tables, due.table)
        ordered = [self._list_ordered_cursors(each.table, task.id.number) for each in chain]
        cursors = [cursor for each in ordered for cursor in each]
        readers = [each for each in due.readers if each.cursor in cursors]
        if not (readers and all(ordered)) or all(self._is_direct(each.table) for each in chain):
            return None
        return OverdueWindowFinder(
            self.context,
            self.graph,
            self.watermarks,
            task,
            due.table.name,
            due.queue,
            cursors,
            readers,
        )

    def _create_overdue_finder(
        self, table: StoredTable, queue: DueTimeQueue, readers: Sequence[ReaderWatermark]
    ) -> OverdueEntryFinder | None:
        is_split = self.context.is_rescale_settling and self.context.upgrade_policy.is_active
        if has_timers_or_ttl(table) and is_split:
            # Records that wait in the new partitions may cancel the entries of other keys.
            cursors = self._list_cursors_in_order(table, queue.part.number)
            return OverdueEntryFinder(table, queue, cursors, self.backup, False, False)
        if not has_timers_or_ttl(table) or self._is_frozen(table):
            return None
        flow, stages = self.graph.flow, self.watermarks.stages.graph
        cursors = self._list_ordered_cursors(table, queue.part.number)
        fires_all = bool(cursors) and self._is_direct(table)
        used = flow.get_targets(CALLBACK + table.name, Access.USES)
        if table.name in stages.receiving:
            # An early callback can miss results, and later stages wait for it anyway.
            used = used.difference(stages.timings)
        unordered = () if cursors else readers
        if table.name in stages.holds:
            # A hold must not change what a record sees, but other records fire nothing.
            users = {e for t in (table.name, *used) for e in flow.get_processors(Access.USES, t)}
            fires_all = bool(used) and (fires_all or not cursors)
            cursors = cursors or [each.cursor for each in readers]
            cursors = [each for each in cursors if not each.owner or AGENT + each.owner in users]
        elif fires_all and table.kind.ttl_ms is None:
            return None
        if not cursors:
            return None
        finder = OverdueEntryFinder(
            table, queue, cursors, self.backup, fires_all, bool(used), unordered
        )
        finder.watch_keys()
        return finder

    def on_graph_changed(self) -> None:
        """Discard everything that was derived from the dataflow graph."""
        for name in ("partition_counts", "order_sensitive_tables"):
            vars(self).pop(name, None)

    def reset(self) -> None:
        """Discard the cached callback schedules, because a new transaction begins."""
        self._schedules.clear()
        self._wall_expiries = None
        self._awaits_end = False
        self._due = self._paused = self._callbacks = self._delaying_since_s = None


def _has_event_time_callback(table: StoredTable) -> bool:
    """Return whether a table has a user-defined callback that is triggered by event time."""
    return table.follows_clock and table.closes_windows() and table.unmatched_join is None


def has_timers_or_ttl(table: StoredTable) -> bool:
    """Return whether a table holds timers or has a TTL.

    An entry with a TTL behaves like a timer: an input record can cancel or postpone its
    callback.
    """
    return table.callback == "on_due" or table.kind.ttl_ms is not None


def _create_due_queue(part: TablePartition) -> DueTimeQueue:
    """Return a queue that orders a table partition's entries by the time they become due.

    The entries can be timers, sessions, windows, or entries with a TTL.
    """
    if isinstance(part, TtlCallbackPartition):
        return TtlQueue(part)
    return TimerQueue(part) if isinstance(part, TimerOrSessionPartition) else WindowQueue(part)
