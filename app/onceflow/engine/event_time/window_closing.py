"""Deletes due windows, timers and other rows when an epoch ends, and calls back for them, in order.

Windows, sessions, timers, histories and joins all close this way, by the clock that
`TableKind.clock` names:

- The task's clock closes windows for good, even without another record. All tables of a task close
  in the order of event time: a callback's writes have the time of its window's last moment, and may
  go into every window whose turn comes later (`decisions.event_time.firing_order`).
- Windows with ``expires=`` go by the newest record of their partition, so that a replay closes the
  same ones. If a late record makes such a window again, it is closed again.
- Timers of the wall clock fire before the task's clock closes anything, like records of the epoch.

Each row is deleted and given to its callback in one epoch: an abort undoes both. An epoch closes a
bounded number of rows and calls back for a bounded time. The remaining rows stay in the store, and
come first in the next epochs.

Each task closes by its own clock. Only at the end of a bounded run are there no more records that
hold the clocks back. Then event time advances in all tasks together, and waits wherever results
have to be processed first (`decisions.event_time.bounded_run.Closing`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from heapq import heapify, heappop, heapreplace
from itertools import chain
from typing import TYPE_CHECKING

from onceflow.decisions.event_time.bounded_run import Closing, second_after
from onceflow.decisions.event_time.firing_order import Agenda
from onceflow.decisions.upgrade.cutover import Stage
from onceflow.engine.event_time.callbacks import CallbackArguments, Callbacks
from onceflow.engine.event_time.due_rows import MORE, Due
from onceflow.engine.stores.expiry import Clock
from onceflow.engine.stores.stored_table import StoredTable
from onceflow.environment import env
from onceflow.limits import EXPIRED_ROWS_PER_EPOCH
from onceflow.observe import catalogue

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.event_time.state_view import StateView
    from onceflow.engine.event_time.task_watermarks import TaskClocks
    from onceflow.engine.stores.task import Task


async def close_due(callbacks: Callbacks, clocks: TaskClocks) -> None:
    """Delete the rows that are due by the clocks of this epoch, and call back for them.

    Raises:
        ProcessingError: a callback failed; the worker stops and nothing of the epoch is committed.
        StaleAttempt: the epoch was aborted while a callback ran.
    """
    expired = await _close_expired(callbacks)
    timers = wall_timers(callbacks.context, callbacks.state)
    by_wall = _InOrder(list(_by_wall(timers, clocks.wall_ms())))
    if by_wall.exists():
        await _close(by_wall, callbacks, callbacks.called)
    if clocks.closing is None:
        await _close_tasks(callbacks, clocks)
    else:
        await _close_together(clocks.closing, callbacks, clocks)
    for due in expired:  # rows that callbacks wrote into them since are left to the next epoch
        due.finish(callbacks)


async def _close_tasks(callbacks: Callbacks, clocks: TaskClocks) -> None:
    called_before = callbacks.called
    for task in clocks.pending():
        if callbacks.called > called_before and callbacks.is_over:
            # Searching this task would take longer than closing its windows.
            task.has_due_left = True
            continue
        due, called = _InOrder(_due_in(clocks, task)), callbacks.called
        if due.exists() and await _close(due, callbacks, called_before):
            task.has_due_left = True
        if callbacks.called > called and task.id in clocks.tasks:
            clocks.tasks[task.id] = clocks.tasks.pop(task.id)  # comes last in the next epoch


def wall_timers(context: Context, state: StateView) -> list[StoredTable]:
    """Return the wall-clock timers that may fire. Only the active version of an upgrade has any."""
    if context.succession.role.stage is not Stage.SPEAKS:
        return []
    return [each for each in state.tables() if each.kind.clock is Clock.WALL]


def is_wall_due(timers: Iterable[StoredTable], wall_ms: int) -> bool:
    """Return whether one of the wall-clock timers is due."""
    by_wall = [each.parts.values() for each in timers]
    for part in chain.from_iterable(by_wall):
        if part.is_due(wall_ms):
            return True
        part.nothing_due(wall_ms)  # else an idle worker steps over deleted timers each time
    return False


def _by_wall(tables: Iterable[StoredTable], wall_ms: int) -> Iterator[Due]:
    """Yield the timers that are due by the wall clock, per partition."""
    for table in tables:
        if table.kind.due is not None:
            for part in table.parts.values():
                yield table.kind.due(table, part, wall_ms)


async def _close_expired(callbacks: Callbacks) -> list[_InOrder]:
    """Close windows with ``expires=``; return them, to be finished when all callbacks have run."""
    found: list[_InOrder] = []
    if callbacks.context.is_settling:
        return found
    for table in callbacks.context.unfrozen(callbacks.state.tables()):
        for part in list(table.parts.values()) if table.kind.clock is Clock.PARTITION else ():
            if part.newest_ms is None:
                part.expiry.backlog = False  # An abort has emptied the table.
            if not part.is_dirty or part.newest_ms is None or table.kind.due is None:
                continue
            due = _InOrder([table.kind.due(table, part, part.newest_ms)])
            if due.exists():
                found.append(due)
                await due.close_all(callbacks, 0)
    return found


def _due_in(clocks: TaskClocks, task: Task) -> list[Due]:
    """Return the due rows of a task, per table. Aggregates close columns of windows themselves."""
    return [
        table.kind.due(table, part, clock_ms)
        for table, part in clocks.parts(task)
        if isinstance(table, StoredTable)
        and table.kind.due is not None
        and (clock_ms := clocks.reached_ms(table, task.id.number)) is not None
    ]


class _InOrder:
    """The rows of several tables that are due, each by its clock, in the order of time."""

    def __init__(self, parts: Sequence[Due]) -> None:
        self.agenda = Agenda([each.entries for each in parts])
        self.turn = self.agenda.next_turn()
        self._parts = parts
        self._judged = self.agenda.now
        self._clocks_ms: list[int] = []
        self._is_cut = False
        """Whether the store has more due rows than the epoch has read."""

    def exists(self) -> bool:
        """Return whether any alarm rings."""
        return any(each.alarms for each in self._parts)

    async def close_next(self, callbacks: Callbacks) -> bool:
        """Delete the next due row, and call back for it; return whether there was one."""
        if self.turn is None:
            return False
        now, store_key = self._parts[self.turn.rank], self.agenda.take(self.turn)
        self._is_cut = store_key == MORE
        if self._is_cut:
            return False
        taken = now.take(store_key)
        if taken is not None:
            await self._call(callbacks, now, taken)
        self.turn = self.agenda.next_turn()
        return True

    async def _call(self, callbacks: Callbacks, now: Due, taken: CallbackArguments) -> None:
        agenda, parts = self.agenda, self._parts
        if agenda.now != self._judged:
            self._judged = agenda.now
            self._clocks_ms = agenda.clocks_ms()
            for each, clock_ms in zip(parts, self._clocks_ms, strict=True):
                each.part.judge_by(min(clock_ms, each.clock_ms))
        await callbacks.call(now.table, now.part, taken, now.record_ms(taken))
        for each, clock_ms in zip(parts, self._clocks_ms, strict=True):
            each.look_again(clock_ms)

    async def close_all(self, callbacks: Callbacks, called_before: int) -> None:
        """Call back for all due rows, as far as this epoch may.

        At least one callback runs for all tasks together, besides the first ``called_before``,
        which were for other tables.
        """
        for _ in range(env.limit("due_rows", EXPIRED_ROWS_PER_EPOCH)):
            if callbacks.called > called_before and callbacks.is_over:
                break
            if not await self.close_next(callbacks):
                break

    def fire_past_timers_at(self, clock_ms: int) -> None:
        """Let timers that a callback sets for the past fire at this clock, not the epoch's."""
        for each in self._parts:
            each.fire_past_timers_at(clock_ms)

    def finish(
        self, callbacks: Callbacks, committed: Callable[[StoredTable], int | None] | None = None
    ) -> bool:
        """Leave the remaining rows to the next epoch; return whether it must follow at once."""
        turn = self.agenda.next_turn()
        is_left = self._is_cut or turn is not None
        for each, late_ms in zip(self._parts, self.agenda.clocks_ms(), strict=True):
            each.finish(is_left=is_left)
            clock_ms = None if committed is None else committed(each.table)
            if each.closed:
                closed_ms = each.clock_ms if clock_ms is None else clock_ms
                if is_left:  # The next epochs' callbacks may write into later, open windows.
                    closed_ms = min(closed_ms, late_ms)
                each.part.closes(closed_ms)
                if each.table.alone_in is not None:  # no partner may come later
                    each.table.alone_in.parts[each.part.number].closes(closed_ms)
            callbacks.context.metrics.update(catalogue.WINDOWS_CLOSED, each.closed, each.table.name)
            if clock_ms is not None:
                # Rows due after ``clock_ms`` are written where this epoch searched already.
                each.part.expiry.stop_at(each.part.horizon(clock_ms))
                is_due = turn is not None and turn.due_ms <= clock_ms
                each.part.expiry.backlog = self._is_cut or is_due
        return any(each.part.expiry.backlog for each in self._parts)


async def _close(due: _InOrder, callbacks: Callbacks, called_before: int) -> bool:
    """Close the due rows of one task; return whether some are left for the next epoch."""
    await due.close_all(callbacks, called_before)
    return due.finish(callbacks)


async def _close_together(closing: Closing, callbacks: Callbacks, clocks: TaskClocks) -> None:
    """Close the rows that are left at the end of a bounded run, as far as this epoch may."""
    due = {task: _InOrder(_due_in(clocks, task)) for task in clocks.pending()}
    closing.until_ms = max(closing.until_ms, clocks.read_ms)
    clocks.closed_to(await _close_in_order(list(due.values()), closing, callbacks))
    for task, each in due.items():
        if each.finish(callbacks, partial(clocks.reached_ms, number=task.id.number)):
            task.has_due_left = True


async def _close_in_order(tasks: Sequence[_InOrder], closing: Closing, callbacks: Callbacks) -> int:
    """Call back for the due rows of several tasks; return the clock up to which that is done."""
    sender, called_before = callbacks.sender, callbacks.called
    queue = [(each.turn, n) for n, each in enumerate(tasks) if each.turn]
    heapify(queue)
    until_ms = min([closing.until_ms, *(each.agenda.known_ms() for each in tasks)])
    for _ in range(len(tasks) * env.limit("due_rows", EXPIRED_ROWS_PER_EPOCH)):
        if not queue or queue[0][0].due_ms > until_ms:
            return until_ms
        (due_ms, _), number = queue[0]
        due = tasks[number]
        due.fire_past_timers_at(second_after(due_ms))
        if (callbacks.called > called_before and callbacks.is_over) or not await due.close_next(
            callbacks
        ):
            return due_ms
        closing.called(due_ms, sender.produced)
        until_ms = min(until_ms, closing.until_ms, due.agenda.known_ms())
        if due.turn is None:
            heappop(queue)
        else:
            heapreplace(queue, (due.turn, number))
    return min([until_ms, *(turn.due_ms for turn, _ in queue[:1])])
