"""Fires timers and closes windows between records, as soon as the watermark has passed them.

If callbacks ran only at the end of an epoch (`closing`), results would depend on where commits
fall: in a backlog, a payment would cancel a timer that was due long before it. So a reader asks the
`Punctuator` before each record. If something is due, all readers of the worker pause between two
records, and the callbacks run in the open transaction. The outcome is that of a commit after every
record, without the commits. Kafka Streams calls this punctuation.

Only tasks in which the order can be observed pay for it: those with event-time timers, or with a
window callback that uses another table. In other tasks a window's result is the same
whenever it closes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit import events as ev
from onceflow.engine.event_time.callbacks import Callbacks, GivenUp
from onceflow.engine.event_time.due_queues import DueQueue, queue_of
from onceflow.engine.event_time.reader_watermarks import (
    UNKNOWN_MS,
    ReaderTime,
    finished_position,
    slowest_ms,
)
from onceflow.engine.event_time.timer_partition import TimedPartition
from onceflow.engine.execution.effect_admission import fail_attempt
from onceflow.engine.execution.event import current_record
from onceflow.engine.execution.reader_lockstep import let_catch_up
from onceflow.engine.execution.uncommitted_records import LatestTime
from onceflow.engine.stores.stored_table import StoredTable
from onceflow.engine.topology.dataflow_graph import may_be_shared
from onceflow.environment import env
from onceflow.errors import ProcessingError, StaleAttempt
from onceflow.ids import Partition, TaskId
from onceflow.observe import catalogue

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.event_time.state_view import StateView
    from onceflow.engine.event_time.task_watermarks import TaskClocks
    from onceflow.engine.execution.gate import Cursor, Gate
    from onceflow.engine.execution.stream_reader import Batch
    from onceflow.engine.failures.failure_handler import Failures
    from onceflow.engine.output.sender import Sender
    from onceflow.engine.stores.table_partition import TablePartition
    from onceflow.engine.stores.task import Task
    from onceflow.engine.topology.dataflow_graph import Graph

_TURN_S: Final = 0.005
"""How long callbacks run before other tasks of the event loop do, and how often a paused reader
checks whether the records in flight are finished."""

_COMMIT_DELAY_SHARE: Final = 1 / 3
"""The share of ``record_bound_s`` for which callbacks between records may delay a commit."""

_CONCURRENT_EVERY: Final = 16
"""Records between two updates of the watermark while other actors of the same agent are busy. Their
order is undefined anyway, and an update has to look at each of them."""


@dataclass(slots=True, eq=False)
class _ClockedTable:
    """A table partition whose entries become due by the watermark of their task.

    Fields:
        queue: None if the table has no callback of the application.
        readers: those that move its watermark; empty if it moves only at the end of the epoch.
    """

    table: StoredTable
    part: TablePartition
    queue: DueQueue | None
    readers: Sequence[ReaderTime]
    watermark_ms: int

    def judge_by(self, clock_ms: int) -> None:
        self.part.judge_by(None if clock_ms == UNKNOWN_MS else clock_ms)


@dataclass(slots=True, eq=False)
class _Schedule:
    """The tables of one task in the order of `decisions.event_time.firing_order`, and its readers,
    for one epoch.
    """

    task: Task
    tables: Sequence[_ClockedTable]
    readers: Sequence[ReaderTime]

    def first_due(self) -> tuple[int, int] | None:
        """Return the due time of the next entry and the index of its table, if one is due."""
        first = None
        for rank, each in enumerate(self.tables):
            due_ms = None if each.queue is None else each.queue.first_due_ms(each.watermark_ms)
            if due_ms is not None and (first is None or due_ms < first[0]):
                first = due_ms, rank
        return first

    def waits_for_other_reader(self, cursor: Cursor, partition: Partition) -> bool:
        """Return whether an entry will be due once the partition's other readers have caught up."""
        for each in self.tables:
            rest = [
                reader
                for reader in each.readers
                if reader.cursor is cursor or reader.input.partition != partition
            ]
            is_shared = 0 < len(rest) < len(each.readers)
            if is_shared and each.queue and each.queue.first_due_ms(slowest_ms(rest)) is not None:
                return True
        return False


@dataclass(eq=False)
class Punctuator:
    """Runs the callbacks that become due between the records of an epoch.

    A reader calls `interrupts` before it takes a record. If that returns True, it awaits `step` and
    starts over, because anything may have happened meanwhile.

    Fields:
        cursors: returns the cursors that read a partition.
        given_up: the entries whose callbacks failed, here or at the end of an epoch.
    """

    context: Context
    state: StateView
    gate: Gate
    sender: Sender
    failures: Failures
    graph: Graph
    clocks: TaskClocks
    cursors: Callable[[Partition], list[Cursor]]

    def __post_init__(self) -> None:
        self.given_up = GivenUp()
        self._schedules: dict[Partition, _Schedule | None] = {}
        self._callbacks: Callbacks | None = None
        self._fired = asyncio.Event()
        self._delaying_since_s: float | None = None
        """Since when readers pause although the gate is closing."""
        self._due: _Schedule | None = None
        """The task for whose callbacks the readers pause."""
        self._paused: tuple[Partition, float] | None = None
        """The partition whose reader paused first, and when."""
        self._priority: tuple[Sequence[Cursor], float] | None = None
        """Readers that had to wait for a slow agent, and until when the others wait for them. Else
        they would process one record per slow call for as long as they have timers to fire."""
        self._awaits_end = False
        """Whether a commit or an abort was requested, before which no further callback runs."""

    @cached_property
    def partition_counts(self) -> frozenset[int]:
        """The partition counts of the tasks that need punctuation."""
        return frozenset([each.partition_count for each in self._observing])

    @cached_property
    def _observing(self) -> list[StoredTable]:
        """The tables whose callbacks can observe, or be observed by, the records around them."""
        return [
            table
            for table in self.state.tables()
            if _has_callback(table) and (_is_timers(table) or self.graph.used_by_callback(table))
        ]

    @property
    def is_needed(self) -> bool:
        """Whether the readers of this application have to call `interrupts`."""
        return bool(self._observing)

    def interrupts(self, cursor: Cursor, batch: Batch, index: int) -> bool:
        """Return whether a reader must await `step` before it takes a record of a batch."""
        gate = self.gate
        if gate.is_punctuating or (self._awaits_end and not gate.closed):
            return True
        is_due = (
            self._due is not None
            or (self._priority is not None and self._yields(cursor))
            or self._finds_due(cursor, batch.partition, batch.run.offsets[index], index)
        )
        return is_due and not self._is_off(batch)

    def _finds_due(self, cursor: Cursor, partition: Partition, offset: int, index: int) -> bool:
        """Advance the watermarks; return whether callbacks have to run before a record."""
        schedule = self._schedule_of(partition)
        if schedule is None or (cursor.in_progress and index % _CONCURRENT_EVERY):
            return False
        self._advance(schedule, cursor, partition, offset)
        if schedule.first_due() is not None:
            self._due, self._paused = schedule, (partition, env.monotonic())
            return True
        if len(schedule.readers) > 1 and schedule.waits_for_other_reader(cursor, partition):
            let_catch_up(cursor, partition, self.cursors(partition))
            return True
        return False

    async def step(self) -> None:
        """Run due callbacks if no record is in flight, else wait a moment.

        Must follow `interrupts` without a suspension in between.
        """
        gate, schedule = self.gate, self._due
        is_quiet = not (gate.is_punctuating or any(each.in_progress for each in gate.cursors))
        if gate.closed and self._delaying_since_s is None:
            self._delaying_since_s = env.monotonic()
        if schedule is not None and is_quiet and (gate.closed or not self._awaits_end):
            await self._fire(schedule)
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(_TURN_S):
                await self._fired.wait()

    def _is_off(self, batch: Batch) -> bool:
        """Return whether a reader takes its next record even if entries are due."""
        gate, record, since_s = self.gate, current_record(), self._delaying_since_s
        delay_s_max = self.context.settings.record_bound_s * _COMMIT_DELAY_SHARE
        return (
            gate.rejected is not None
            # A record in flight needs this one, so the pause would never end.
            or batch.partition.topic in gate.asked
            or (record is not None and not record.acked and record.batch.stamp is gate.stamp)
            # The reader has to catch up for a commit, which must not time out because of callbacks.
            or (since_s is not None and env.monotonic() - since_s > delay_s_max)
        )

    def _yields(self, cursor: Cursor) -> bool:
        """Return whether a reader leaves its turn to one that has priority."""
        if self._priority is None:
            return False
        first, until_s = self._priority
        has_records = any(each.batch or each.batches for each in first)
        if self.gate.closed or not has_records or env.monotonic() > until_s:
            self._priority = None
            return False
        return cursor not in first

    def _advance(
        self, schedule: _Schedule, cursor: Cursor, partition: Partition, offset: int
    ) -> None:
        """Move the watermarks of a task; ``cursor`` is about to take the record at ``offset``."""
        is_simple = not (cursor.in_progress or cursor.collected)
        for reader in schedule.readers:
            own = reader.input.partition
            is_here = is_simple and reader.cursor is cursor and own == partition
            reader.advance(offset if is_here else finished_position(reader.cursor, own))
        for each in schedule.tables:
            if each.readers and (reached_ms := slowest_ms(each.readers)) > each.watermark_ms:
                bounded_ms = self.clocks.bounded_ms(each.table, schedule.task, reached_ms)
                if bounded_ms is not None and bounded_ms > each.watermark_ms:
                    each.watermark_ms = bounded_ms
                    each.judge_by(bounded_ms)

    async def _fire(self, schedule: _Schedule) -> None:
        """Run the due callbacks of a task for one turn. The closing gate waits meanwhile."""
        gate, stamp, now_s = self.gate, self.gate.stamp, env.monotonic()
        if self._paused is not None and (waited_s := now_s - self._paused[1]) > _TURN_S:
            self._priority = self.cursors(self._paused[0]), now_s + waited_s
        gate.is_punctuating, self._paused = True, None
        env.reach("punctuation")
        try:
            while (first := schedule.first_due()) is not None and env.monotonic() < now_s + _TURN_S:
                await self._call_back(schedule, *first)
                if self._ends_epoch():
                    break
        except (StaleAttempt, ProcessingError, asyncio.CancelledError) as error:
            if gate.stamp is stamp:
                self._fail(error)
            if isinstance(error, asyncio.CancelledError):
                raise
            return
        finally:
            if gate.stamp is stamp:
                self._resume(schedule)
        if first is None:
            self._due = None
        else:
            await asyncio.sleep(0)

    async def _call_back(self, schedule: _Schedule, due_ms: int, rank: int) -> None:
        """Delete the first due entry of a task, and run its callback."""
        for other_rank, other in enumerate(schedule.tables):
            # As at the end of an epoch: windows whose turn comes later are still open.
            other.judge_by(min(due_ms - (other_rank > rank), other.watermark_ms))
            if isinstance(other.part, TimedPartition):
                other.part.closing_ms = other.watermark_ms
        due, context = schedule.tables[rank], self.context
        if due.queue is None:
            return
        arguments = due.queue.pop()
        due.part.closes(due_ms)
        context.metrics.update(catalogue.WINDOWS_CLOSED, 1, due.table.name)
        if self._callbacks is None:
            self._callbacks = Callbacks(
                context, self.state, self.sender, self.clocks.tasks, self.given_up
            )
        await self._callbacks.call(due.table, due.part, arguments, arguments.moment_ms)

    def _ends_epoch(self) -> bool:
        """End the epoch because of a callback that ``on_error="skip"`` skips; return whether so.

        Its effects need an abort. The next attempt commits as soon as it has left that callback
        out: if it read on, it might meet another failure each time and never commit.
        """
        if self.given_up.has_new:
            self._awaits_end = True
            self.failures.inbox.post(ev.RecordFailed(self.gate.stamp))
        elif self.given_up.has_left_out and not self._awaits_end:
            self._awaits_end = True
            self.failures.inbox.post(ev.CommitDue(ev.CommitReason.ISOLATION))
        return self._awaits_end

    def _fail(self, error: BaseException) -> None:
        """Abort an attempt in which a callback did not run to its end."""
        fail_attempt(self.gate, StaleAttempt(f"A callback did not finish. {error}"))
        self._awaits_end = True
        if isinstance(error, ProcessingError):
            self.failures.seal_failed(error)  # It is retried as at the end of an epoch.
        if self.gate.rejected is not None:
            self.failures.inbox.refused(self.gate.rejected)

    def _resume(self, schedule: _Schedule) -> None:
        """Let records be processed again, by the watermarks that the callbacks have run at."""
        for each in schedule.tables:
            each.judge_by(each.watermark_ms)
            if isinstance(each.part, TimedPartition):
                each.part.closing_ms = None
            if each.readers and each.watermark_ms != UNKNOWN_MS:
                self.clocks.punctuated(each.table, schedule.task, each.watermark_ms)
        self.gate.is_punctuating = False
        self.gate.progressed()
        self._fired.set()
        self._fired.clear()

    def _schedule_of(self, partition: Partition) -> _Schedule | None:
        """Return the schedule of a partition's task; None if the task needs no punctuation."""
        if partition not in self._schedules:
            count = self.context.partition_counts.get(partition.topic, 0)
            task = self.clocks.tasks.get(TaskId(count, partition.number))
            self._schedules[partition] = None
            if (
                task is not None
                and partition in task.clock.inputs
                and count in self.partition_counts
            ):
                self._schedules |= dict.fromkeys(task.clock.inputs, self._make_schedule(task))
        return self._schedules[partition]

    def _make_schedule(self, task: Task) -> _Schedule:
        clocks, context = self.clocks, self.context
        bound_ms = clocks.wall_ms() + context.settings.clock_ahead_ms
        times: dict[tuple[Partition, Cursor], ReaderTime] = {}

        def time_of(partition: Partition, cursor: Cursor, holding: set[Partition]) -> ReaderTime:
            at, start_ms = clocks.progress.inputs[partition], task.clock.inputs[partition].clock_ms
            latest = LatestTime(at.event_times, bound_ms) if clocks.follows_records(at) else None
            start_ms = UNKNOWN_MS if start_ms is None else start_ms
            made = ReaderTime(at, cursor, latest, start_ms, is_idle=True)
            reader = times.setdefault((partition, cursor), made)
            reader.is_idle &= partition not in holding
            return reader

        tables: list[_ClockedTable] = []
        # A record must be late for both writers of a window or for neither, so its watermark moves
        # only at commits. So do those of the other windows, which its callback may write.
        has_shared = any(each.name in self._shared for each, _ in clocks.parts(task))
        for table, _ in clocks.parts(task):
            if not isinstance(table, StoredTable) or table.kind.due is None:
                continue
            feeds, part = clocks.feeds(table, task), table.parts[task.id.number]
            read = {p: self.cursors(p) for p in task.clock.inputs if p.topic in feeds}
            readers: list[ReaderTime] = []
            if (
                _has_callback(table)
                and all(read.values())
                and (_is_timers(table) or not has_shared)
            ):
                holding = clocks.holding(task, feeds)
                readers = [time_of(p, each, holding) for p in read for each in read[p]]
            start_ms = clocks.bounded_ms(table, task, task.clock.reached_ms(feeds))
            queue = queue_of(part) if _has_callback(table) else None
            start_ms = UNKNOWN_MS if start_ms is None else start_ms
            tables.append(_ClockedTable(table, part, queue, readers, start_ms))
        return _Schedule(task, tables, [*times.values()])

    @cached_property
    def _shared(self) -> frozenset[str]:
        """The names of the windowed tables with a callback that two agents of a topic may use."""
        agents = self.context.app.agents
        return frozenset(
            each.name
            for each in self.state.tables()
            if _has_callback(each) and not _is_timers(each)
            if may_be_shared(self.graph, each, agents)
        )

    def reset(self) -> None:
        """Forget the schedules, because the next epoch or attempt begins."""
        self._schedules.clear()
        self._awaits_end = False
        self._due = self._paused = self._callbacks = self._delaying_since_s = None


def _has_callback(table: StoredTable) -> bool:
    """Return whether the application is called for the due entries of a table, in event time."""
    return table.follows_clock and table.closes_windows() and table.alone_in is None


def _is_timers(table: StoredTable) -> bool:
    return table.callback == "on_due"
