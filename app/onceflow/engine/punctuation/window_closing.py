"""Deletes due windows, timers and similar entries before a commit, and runs their callbacks.

This applies to windows, sessions, timers, versioned tables and joins. One of three clocks
makes a table's entries due. `TableKindBehavior.time_source` selects the clock:

- The watermark of the table's *task* (one partition number across co-partitioned topics).
  The watermark closes windows permanently, even if no further record arrives.
- The time of the partition's newest record, for windows with ``expires=``. This clock
  depends only on the input, so reprocessing closes the same windows.
- The wall clock, for wall-clock timers. Like the transaction's input records, these
  timers are handled before the watermark closes anything.

The watermark closes windows in event-time order across all tables of a task. A window's
callback may write to other tables. Such a write gets the last timestamp of the closing
window, and can go into any window that closes later. See
`decisions.event_time.timer_firing_order`.

Consecutive entries of one table are closed as a run. The watermarks of a callback only decide
which of its table accesses are late, so they are not set for a callback that only sends.

Each entry is deleted and passed to its callback in the same transaction, so an abort
undoes both. A transaction closes a limited number of entries, and runs callbacks for a
limited time. Both limits grow if commits are slow. The remaining entries stay in the store,
and come first in the next transactions.

A task is searched only if one of its tables has an entry that is due, in the store or among its
uncommitted changes. Otherwise none of its callbacks runs, and those of other tasks cannot write
to it.

Each task normally uses its own watermark. The exception is the end of a bounded run
(``--until-end``), when all input has been read. Event time then advances in all tasks
together. It advances in steps, so that a downstream window receives the results of
upstream windows before it closes. See
`decisions.event_time.end_of_input.WindowClosingTargetWatermark`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from heapq import heapify, heappop, heapreplace
from itertools import chain
from typing import TYPE_CHECKING

from onceflow.decisions.event_time.end_of_input import (
    WindowClosingTargetWatermark,
    round_up_to_second,
)
from onceflow.decisions.event_time.timer_firing_order import FiringOrderKey, FiringQueue
from onceflow.decisions.event_time.watermark_holds import NO_HOLD, WatermarkHold
from onceflow.engine.event_time.due_entry_scan import MORE_DUE_KEY, DueEntryCollector
from onceflow.engine.event_time.timer_table_partition import DueTimersOrSessions
from onceflow.engine.event_time.ttl_expiry import purge_expired_entries
from onceflow.engine.event_time.ttl_partition import TtlPartition
from onceflow.engine.event_time.window_and_timer_callbacks import (
    DueCall,
    WindowAndTimerCallbackRunner,
)
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.limits import EXPIRED_ROWS_PER_EPOCH
from onceflow.observe import metric_definitions

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.stores.task import Task
    from onceflow.engine.watermarks.state_registry_protocol import EventTimeStateView
    from onceflow.engine.watermarks.task_watermarks import TaskWatermarks

_USUAL_EPOCH_S = 0.1
"""The length of the epoch for which `EXPIRED_ROWS_PER_EPOCH` was chosen."""


async def close_due_entries(
    callbacks: WindowAndTimerCallbackRunner, watermarks: TaskWatermarks
) -> None:
    """Delete the entries that are due at this epoch's watermarks, and run their callbacks.

    Raises:
        ProcessingError: a callback failed; the epoch must be aborted.
        StaleAttempt: the epoch was aborted while a callback ran.
    """
    _share_work_allowance(callbacks.state, callbacks.gate.spare_work_s)
    await callbacks.run_waiting_callbacks()
    expired = await _close_expired_windows(callbacks)
    timers = get_wall_clock_timers(callbacks.context, callbacks.state)
    by_wall = _DueWindowAndTimerCloser(
        list(_iter_due_wall_timers(callbacks, timers, callbacks.context.mode.clock.wall_ms()))
    )
    if by_wall.has_due_entries():
        await _close_due_entries_of_task(by_wall, callbacks, callbacks.call_count)
    if watermarks.closing is None:
        await _close_due_entries_of_all_tasks(callbacks, watermarks)
    else:
        await _close_entries_at_end_of_input(watermarks.closing, callbacks, watermarks)
    for due in expired:  # rows that callbacks wrote into them since are left to the next epoch
        due.finish(callbacks)
    _purge_ttl_tables(callbacks, watermarks, timers)


def _share_work_allowance(state: EventTimeStateView, spare_s: float) -> None:
    """Raise the count limits of the partitions that the last epoch left with due entries.

    Otherwise slow commits would lower the rate at which entries close. The partitions share
    the increase, so that a transaction does not grow with their number.
    """
    if spare_s <= 0:
        return
    parts = [part for source in state.list_state_sources() for part in source.parts.values()]
    behind = [part.expiry for part in parts if part.expiry.backlog]
    for expiry in behind:
        expiry.extra_rows = int(EXPIRED_ROWS_PER_EPOCH * spare_s / _USUAL_EPOCH_S / len(behind))


def _purge_ttl_tables(
    callbacks: WindowAndTimerCallbackRunner,
    watermarks: TaskWatermarks,
    wall_clock_tables: Iterable[StoredTable],
) -> None:
    """Delete the expired entries of the tables that have a TTL but no ``on_expire``.

    Window and timer callbacks may still read expired entries. So a table with an event-time
    TTL is skipped in each task that has such callbacks left to run.
    """
    context, wall_ms = callbacks.context, callbacks.context.mode.clock.wall_ms()
    due: list[tuple[StoredTable, object, int | None]] = [
        (table, part, wall_ms) for table in wall_clock_tables for part in table.parts.values()
    ]
    if any(table.kind.ttl_ms is not None for table in callbacks.state.list_tables()):
        tasks = [e for e in watermarks.tasks_with_pending_watermarks() if not e.has_due_left]
        due += [
            (table, part, watermark_ms)
            for _, tables in watermarks.iter_table_watermarks(tasks)
            for table, part, watermark_ms in tables
            if isinstance(table, StoredTable)
        ]
    purged = Counter[str]()
    for table, part, watermark_ms in due:
        if isinstance(part, TtlPartition) and table.kind.due is None and watermark_ms is not None:
            purged[table.name] += purge_expired_entries(part, watermark_ms)
    for name, count in purged.items():
        context.metrics.update(metric_definitions.WINDOWS_CLOSED, count, name)


def _select_tasks_to_search(state: EventTimeStateView, watermarks: TaskWatermarks) -> list[Task]:
    """Return the tasks in which an entry may be due, and skip the search in all others."""
    closing = {table.name: table for table in state.list_tables() if table.kind.due is not None}
    selected, tasks = list["Task"](), watermarks.tasks_with_pending_watermarks()
    for task, tables in watermarks.iter_table_watermarks(tasks):
        skipped: list[tuple[TablePartition, int]] = []
        for table, _, watermark_ms in tables:
            if watermark_ms is None or table.name not in closing:
                continue
            part = closing[table.name].parts[task.id.number]
            has_work = part.is_dirty and (part.expiry.backlog or part.has_due_changes(watermark_ms))
            if has_work or part.has_due_rows(watermark_ms):
                selected.append(task)
                break
            skipped.append((part, watermark_ms))
        else:
            for part, watermark_ms in skipped:
                part.skip_search(watermark_ms)
    return selected


async def _close_due_entries_of_all_tasks(
    callbacks: WindowAndTimerCallbackRunner, watermarks: TaskWatermarks
) -> None:
    called_before = callbacks.call_count
    for task in _select_tasks_to_search(callbacks.state, watermarks):
        if callbacks.call_count > called_before and callbacks.is_out_of_time:
            # Searching this task would take longer than closing its windows.
            task.has_backlog = True
            continue
        found, called = _collect_due_rows(watermarks, task), callbacks.call_count
        if callbacks.skipped.paused:
            found = _leave_paused_tables(found, callbacks, watermarks, task)
        due = _DueWindowAndTimerCloser(found, watermarks.stages.graph.holds)
        if due.has_due_entries() and await _close_due_entries_of_task(
            due, callbacks, called_before
        ):
            task.has_backlog = True
        if callbacks.call_count > called and task.id in watermarks.tasks:
            watermarks.tasks[task.id] = watermarks.tasks.pop(
                task.id
            )  # comes last in the next epoch


def _leave_paused_tables(
    found: Sequence[DueEntryCollector],
    callbacks: WindowAndTimerCallbackRunner,
    watermarks: TaskWatermarks,
    task: Task,
) -> list[DueEntryCollector]:
    """Record what is due in the tables whose callbacks pause, and return the other tables."""
    paused = [e for e in found if (task.id.number, e.table.name) in callbacks.skipped.paused]
    left = _DueWindowAndTimerCloser(paused)
    if left.has_due_entries() and left.finish(callbacks):
        feeds = (watermarks.feeding_topics(each.table, task) for each in paused)
        task.paused_due_topics = frozenset[str]().union(*feeds)
    return [each for each in found if each not in paused]


def get_wall_clock_timers(context: WorkerContext, state: EventTimeStateView) -> list[StoredTable]:
    """Return the tables whose timers or TTL use the wall clock instead of event time.

    In a blue/green upgrade, only the active version of the application fires such timers.
    Any other version gets an empty list. So does a worker that reads no input because of a
    rescale: the records that cancel its timers may be waiting.
    """
    if not context.upgrade_policy.is_active or context.is_shuffle_settling:
        return []
    return [each for each in state.list_tables() if each.kind.time_source is ExpiryTimeSource.WALL]


def is_wall_clock_timer_due(timers: Iterable[StoredTable], wall_ms: int) -> bool:
    """Return whether one of the wall-clock timers is due."""
    by_wall = [each.parts.values() for each in timers]
    for part in chain.from_iterable(by_wall):
        if part.has_due_rows(wall_ms):
            return True
        part.mark_nothing_due(wall_ms)  # else an idle worker steps over deleted timers each time
    return False


def _iter_due_wall_timers(
    callbacks: WindowAndTimerCallbackRunner, tables: Iterable[StoredTable], wall_ms: int
) -> Iterator[DueEntryCollector]:
    """Yield the timers that are due by the wall clock, per partition."""
    for table in tables:
        if table.kind.due is not None:
            for part in table.parts.values():
                if not callbacks.skipped.is_paused(table, part):
                    yield table.kind.due(table, part, wall_ms)


async def _close_expired_windows(
    callbacks: WindowAndTimerCallbackRunner,
) -> list[_DueWindowAndTimerCloser]:
    """Close the expired windows of tables with ``expires=``.

    Return one `_DueWindowAndTimerCloser` for each table partition that had expired windows.
    After the transaction's last callback has run, the caller must call ``finish`` on each of
    these objects.
    """
    found: list[_DueWindowAndTimerCloser] = []
    if callbacks.context.is_rescale_settling:
        return found
    tables = callbacks.context.exclude_read_only_tables(callbacks.state.list_tables())
    # A callback may read the same window of another table.
    for table in sorted(tables, key=lambda each: not each.closes_windows()):
        for part in (
            list(table.parts.values())
            if table.kind.time_source is ExpiryTimeSource.PARTITION
            else ()
        ):
            if part.newest_ms is None:
                part.expiry.backlog = False  # An abort has emptied the table.
            if not part.is_dirty or part.newest_ms is None or table.kind.due is None:
                continue
            due = _DueWindowAndTimerCloser([table.kind.due(table, part, part.newest_ms)])
            if due.has_due_entries():
                found.append(due)
                await due.close_all(callbacks, 0)
    return found


def _collect_due_rows(watermarks: TaskWatermarks, task: Task) -> list[DueEntryCollector]:
    """Return a collector of due windows and timers for each table of a stream task."""
    if task.pending is None or watermarks.tasks.get(task.id) is not task:
        return []  # The epoch or the task has ended while a callback ran.
    [(_, tables)] = watermarks.iter_table_watermarks([task])
    # Windowed aggregates are left out, because they close their windows themselves.
    return [
        table.kind.due(table, part, watermark_ms)
        for table, part, watermark_ms in tables
        if isinstance(table, StoredTable)
        and table.kind.due is not None
        and watermark_ms is not None
    ]


class _DueWindowAndTimerCloser:
    """Closes the due windows and timers of several table partitions, in time order."""

    def __init__(
        self, parts: Sequence[DueEntryCollector], holds: Mapping[str, WatermarkHold] | None = None
    ) -> None:
        self._holds: dict[int, WatermarkHold] = {}
        if holds:
            self._holds = {
                n: hold for n, e in enumerate(parts) if (hold := holds.get(e.table.name))
            }
        self.queue = FiringQueue([each.entries for each in parts], self._holds)
        self.next_position = self.queue.peek_next()
        self._parts = parts
        self._writable = [pair for pair in enumerate(parts) if pair[1].is_writable_by_callbacks]
        self._has_more_stored = False
        """Whether the state store has further due windows or timers that were not loaded."""
        self._entries_left = 0
        self._watermarks_ms: list[int] | None = None
        """The tables' watermarks for the current callback; None until they have been set."""

    def has_due_entries(self) -> bool:
        """Return whether the index of any table partition lists a due window or timer."""
        return any(each.index_entries for each in self._parts)

    async def close_all(self, callbacks: WindowAndTimerCallbackRunner, called_before: int) -> None:
        """Close the due windows and timers, within the limits of one transaction."""
        extra = sum([each.part.expiry.extra_rows for each in self._parts])
        await self.close_entries(callbacks, called_before, EXPIRED_ROWS_PER_EPOCH + extra)

    async def close_entries(
        self,
        callbacks: WindowAndTimerCallbackRunner,
        called_before: int,
        count: int,
        until: FiringOrderKey | None = None,
    ) -> int:
        """Delete up to ``count`` due entries and run their callbacks. Return how many closed.

        The time limit is ignored until at least one callback has run. ``called_before`` is the
        value of ``callbacks.call_count`` when closing began. All stream tasks share it, so this
        guarantees one callback in total. Entries that come after ``until`` are left.
        """
        self._entries_left, rank = count, None
        # A run that ends before another table's turn has reached a limit.
        while (position := self.next_position) is not None and position.rank != rank:
            if until is not None and position > until:
                break
            rank = position.rank
            rows, calls = self._parts[rank], self._pop_run(callbacks, called_before, rank, until)
            await callbacks.run_callbacks(rows.table, rows.part, calls, self._set_watermarks)
        return count - self._entries_left

    def _pop_run(
        self,
        callbacks: WindowAndTimerCallbackRunner,
        called_before: int,
        rank: int,
        until: FiringOrderKey | None,
    ) -> Iterator[DueCall]:
        """Delete one table's due entries and yield their calls, until another table is due."""
        rows, queue = self._parts[rank], self.queue
        # With a TTL or another clock, a watermark has effects that outlast the callback.
        needs_watermarks = not rows.table.follows_clock or any(
            each.table.kind.ttl_ms is not None for each in self._parts
        )
        while (
            (position := self.next_position)
            and position.rank == rank
            and (until is None or position <= until)
            and self._may_close(callbacks, called_before, rows)
        ):
            store_key, due_ms = queue.pop(position), position.due_ms
            while store_key is not None:
                if store_key == MORE_DUE_KEY:
                    self._has_more_stored = True
                    return
                self._entries_left -= 1
                arguments = rows.pop_due(store_key)
                if arguments is not None:
                    if needs_watermarks:
                        self._set_watermarks()
                    yield arguments, arguments.timestamp_ms, due_ms
                    if self._watermarks_ms is None:
                        rows.requeue_written_rows(due_ms)  # such as the key's next session
                    else:
                        self._requeue_rows_of_all_tables(self._watermarks_ms)
                may_close = self._may_close(callbacks, called_before, rows)
                store_key = rows.entries.pop_simultaneous() if may_close else None
            self.next_position = queue.peek_next()

    def _may_close(
        self, callbacks: WindowAndTimerCallbackRunner, called_before: int, rows: DueEntryCollector
    ) -> bool:
        """Return whether the transaction's limits allow one more entry of ``rows``."""
        skipped = callbacks.skipped
        may_wait = skipped.is_epoch_full or skipped.paused  # This runs for every window.
        return not (
            self._entries_left == 0
            or (may_wait and skipped.is_paused(rows.table, rows.part))
            or (callbacks.call_count > called_before and callbacks.is_out_of_time)
        )

    def _requeue_rows_of_all_tables(self, watermarks_ms: Sequence[int]) -> None:
        self._watermarks_ms = None
        for rank, each in self._writable:
            each.requeue_written_rows(watermarks_ms[rank])

    def _set_watermarks(self) -> None:
        """Give the tables the watermarks that decide which writes of this callback are late."""
        if self._watermarks_ms is None:
            self._watermarks_ms = self.queue.get_watermarks_during_callback_ms()
            for rank, each in self._writable:
                each.set_callback_watermark(self._watermarks_ms[rank])

    def set_overdue_timer_firing_time(self, watermark_ms: int) -> None:
        """Make overdue timers fire at ``watermark_ms``, instead of the transaction's watermark.

        A timer is overdue if a callback sets it for a time that has already passed.
        """
        for rank, each in enumerate(self._parts):
            hold = self._holds.get(rank, NO_HOLD)
            each.set_overdue_timer_firing_time(hold.to_table_ms(watermark_ms))

    def finish(
        self,
        callbacks: WindowAndTimerCallbackRunner,
        committed: Callable[[StoredTable], int | None] | None = None,
    ) -> bool:
        """Record how far windows and timers were closed, and return whether any are still due.

        At the end of a bounded run, a transaction may commit a lower watermark than it used for
        closing. In that case, pass ``committed``: a function that takes a table, and returns the
        watermark that will be committed for the table.
        """
        position = self.queue.peek_next()
        is_left = self._has_more_stored or position is not None
        for rank, late_ms in enumerate(self.queue.get_watermarks_during_callback_ms()):
            each = self._parts[rank]
            if isinstance(each, DueTimersOrSessions) and each.part.uses_alarms:
                # At the end of the input, the scan is rewound below, so it passes no entry.
                each.may_set_alarms = committed is None
            each.finish(is_left=is_left)
            watermark_ms = None if committed is None else committed(each.table)
            if each.closed_count:
                closed_ms = each.watermark_ms if watermark_ms is None else watermark_ms
                if is_left:  # The next epochs' callbacks may write into later, open windows.
                    closed_ms = min(closed_ms, late_ms)
                each.part.record_closed(closed_ms)
                if each.table.unmatched_join is not None:  # no match may arrive later
                    each.table.unmatched_join.parts[each.part.number].record_closed(closed_ms)
            callbacks.context.metrics.update(
                metric_definitions.WINDOWS_CLOSED, each.closed_count, each.table.name
            )
            if watermark_ms is not None:
                # Rows due after the watermark may be written into the range already scanned.
                each.part.expiry.resume_next_scan_at(each.part.horizon_key(watermark_ms))
                input_ms = self._holds.get(rank, NO_HOLD).to_input_ms(watermark_ms)
                is_due = position is not None and position.due_ms <= input_ms
                each.part.expiry.backlog = self._has_more_stored or is_due
        return any(each.part.expiry.backlog for each in self._parts)


async def _close_due_entries_of_task(
    due: _DueWindowAndTimerCloser, callbacks: WindowAndTimerCallbackRunner, called_before: int
) -> bool:
    """Close a stream task's due windows and timers, and return whether any remain due.

    Some may remain, because closing stops at a count limit or a time limit; see
    `_DueWindowAndTimerCloser.close_all`.

    ``called_before`` is the value of ``callbacks.call_count`` when closing began. The time
    limit is ignored until one more callback has run.
    """
    await due.close_all(callbacks, called_before)
    return due.finish(callbacks)


async def _close_entries_at_end_of_input(
    closing: WindowClosingTargetWatermark,
    callbacks: WindowAndTimerCallbackRunner,
    watermarks: TaskWatermarks,
) -> None:
    """Close the windows and timers that are still open when a bounded run has read all input.

    One call closes only as many as the count and time limits of a transaction allow.
    """
    due = {
        task: _DueWindowAndTimerCloser(
            _collect_due_rows(watermarks, task), watermarks.stages.graph.holds
        )
        for task in watermarks.tasks_with_pending_watermarks()
    }
    closing.until_ms = max(closing.until_ms, watermarks.max_read_watermark_ms)
    watermarks.cap_watermarks(
        await _close_entries_in_time_order(list(due.values()), closing, callbacks)
    )
    for task, each in due.items():
        if each.finish(callbacks, partial(watermarks.pending_watermark_ms, number=task.id.number)):
            task.has_backlog = True


async def _close_entries_in_time_order(
    tasks: Sequence[_DueWindowAndTimerCloser],
    closing: WindowClosingTargetWatermark,
    callbacks: WindowAndTimerCallbackRunner,
) -> int:
    """Close the due windows and fire the due timers of several tasks, earliest first.

    The goal is to reach the watermark in ``closing``, but one transaction can do only a
    limited amount of work. Return the event time that was actually reached.
    """
    sender, called_before = callbacks.sender, callbacks.call_count
    queue = [(each.next_position, n) for n, each in enumerate(tasks) if each.next_position]
    heapify(queue)
    until_ms = min([closing.until_ms, *(each.queue.complete_until_ms() for each in tasks)])
    entries_left = len(tasks) * EXPIRED_ROWS_PER_EPOCH
    while entries_left:
        if not queue or queue[0][0].due_ms > until_ms:
            return until_ms
        position, number = queue[0]
        due, due_ms = tasks[number], position.due_ms
        due.set_overdue_timer_firing_time(round_up_to_second(due_ms))
        if closed := await due.close_entries(callbacks, called_before, entries_left, position):
            closing.limit_after_callback(due_ms, sender.produced)
        if due.next_position == position:
            return min(until_ms, closing.until_ms, due_ms)  # A limit has ended the run.
        entries_left -= closed
        until_ms = min(until_ms, closing.until_ms, due.queue.complete_until_ms())
        if due.next_position is None:
            heappop(queue)
        else:
            heapreplace(queue, (due.next_position, number))
    return min([until_ms, *(turn.due_ms for turn, _ in queue[:1])])
