"""Tracks the input partitions and callbacks that wait until their rows can be written."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

from onceflow.engine.execution.input_partition import InputPartitions
from onceflow.ids import Offset, Partition, TaskId
from onceflow.limits import PARTICIPANT_RETRY_S, PARTICIPANT_RETRY_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

log = EventLogger(__name__)


class SinkPausedPartitions:
    """Tracks the input partitions that are paused because a sink cannot accept their rows.

    Without the pause, rows from these partitions would abort every transaction, and so stall
    all other partitions too. Once all sinks respond again, a backoff delay starts. The paused
    partitions resume after that delay.

    Fields:
        is_due: whether the backoff delay has passed. If it has, the partitions resume as soon
            as no abort is in progress.
        tasks: the tasks whose callbacks are paused. They resume with the partitions.
    """

    def __init__(self, inputs: InputPartitions, on_due: Callable[[], None]) -> None:
        """Start with no paused partitions.

        ``on_due`` is called whenever a pause has elapsed and the partitions may resume.
        """
        self.is_due = False
        self.tasks: set[TaskId] = set()
        self._pinned: dict[TaskId, frozenset[Partition]] = {}
        self._inputs = inputs
        self._on_due = on_due
        self._wait_s = PARTICIPANT_RETRY_S
        self._timer: asyncio.TimerHandle | None = None

    @property
    def partitions(self) -> frozenset[Partition]:
        """The partitions that are paused because of a failing sink or failing records.

        Fetching normally resumes after an abort. These partitions stay paused until `release` is
        called.
        """
        return frozenset([each for each, at in self._inputs.items() if at.is_held_by_sink])

    @property
    def _unpinned(self) -> frozenset[Partition]:
        return self.partitions.difference(*self._pinned.values())

    def pin(self, task: TaskId, partitions: frozenset[Partition]) -> None:
        """Pause a task's callbacks, and partitions that are not fetched yet, until `unpin`."""
        self.tasks.add(task)
        self._pinned[task] = partitions.union(self._pinned.get(task, ()))
        self._mark_paused(partitions)

    def unpin(self, task: TaskId) -> None:
        """Resume a pinned task, immediately or at the end of a running backoff."""
        del self._pinned[task]
        if self._timer is None:
            self._on_backoff_elapsed()

    def include_idle_partitions(self) -> None:
        """Make the current abort also stop fetching the paused partitions that have no records."""
        if self.tasks:
            self._inputs.busy.update({self._inputs[each]: None for each in sorted(self._unpinned)})

    def _mark_paused(self, partitions: frozenset[Partition]) -> None:
        for each in partitions:
            self._inputs[each].is_held_by_sink = True

    def pause_until_available(self, partitions: frozenset[Partition]) -> None:
        """Pause input partitions until the sinks respond again.

        This method only marks the partitions. The pause takes effect at the next transaction
        abort, which discards their uncommitted records and leaves the partitions paused. So call
        this method only if the current transaction is about to be aborted.
        """
        if not partitions:
            return
        self._mark_paused(partitions)
        self.is_due = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        log.error(
            LogEvent.PARTITIONS_HELD_BACK,
            partitions=sorted(f"{each.topic}-{each.number}" for each in self.partitions),
            meaning="these partitions are paused because a sink is not accepting their rows; "
            "other partitions continue",
        )

    def pause_for(self, partitions: frozenset[Partition], for_s: float) -> None:
        """Pause ``partitions`` for ``for_s`` seconds, because their records keep failing.

        A failing record can abort the transaction, and the records of all other partitions in
        that transaction must then be reprocessed too. The pause lets the other partitions make
        progress.

        If some partitions are already waiting for an unavailable sink, ``for_s`` is ignored,
        and all paused partitions resume together.
        """
        is_sink_down = bool(self._unpinned) and self._timer is None and not self.is_due
        self._mark_paused(partitions)
        if not is_sink_down:
            self.is_due = False
            if self._timer is not None:
                self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_later(for_s, self._on_backoff_elapsed)

    def start_backoff(self) -> None:
        """Start the backoff timer that resumes the paused partitions.

        Partitions are paused when a sink does not accept their rows. Call this method once
        all sink transactions have been committed or rolled back, because the sinks are then
        known to respond.

        The delay doubles each time the timer starts, up to `PARTICIPANT_RETRY_S_MAX`.
        `reset_backoff` resets the delay.
        """
        is_paused = self._unpinned or self.tasks - self._pinned.keys()
        if is_paused and self._timer is None and not self.is_due:
            self._timer = asyncio.get_running_loop().call_later(
                self._wait_s, self._on_backoff_elapsed
            )
            self._wait_s = min(self._wait_s * 2, PARTICIPANT_RETRY_S_MAX)

    def reset_backoff(self) -> None:
        """Reset the backoff delay to its minimum.

        Call this when all sinks have prepared a transaction, which shows that they work again.
        """
        self._wait_s = PARTICIPANT_RETRY_S

    def _on_backoff_elapsed(self) -> None:
        self._timer = None
        self.is_due = True
        self._on_due()

    def release(self, committed: Mapping[Partition, Offset]) -> dict[Partition, Offset]:
        """Resume all paused partitions, and return the offsets from which to fetch them again.

        ``committed`` holds the committed offsets of the partitions that this worker owns. A paused
        partition that the worker no longer owns is left out of the result.
        """
        held, self.is_due = self._unpinned, False
        self.tasks.intersection_update(self._pinned)
        for each in held:
            self._inputs[each].is_held_by_sink = False
        return {partition: at for partition, at in committed.items() if partition in held}
