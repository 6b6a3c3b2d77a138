"""Tracks the input partitions and callbacks that wait until their rows can be written."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

from onceflow.engine.execution.input_partition import InputPartitions
from onceflow.ids import Offset, Partition
from onceflow.limits import PARTICIPANT_RETRY_S, PARTICIPANT_RETRY_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

log = EventLogger(__name__)


class TableCallbacks(NamedTuple):
    """The window, timer or expiry callbacks of one partition of a table.

    The number comes first, so that this never equals a `Partition` of a topic with the same name.
    """

    number: int
    table: str


type Pause = frozenset[Partition | TableCallbacks]
"""The input partitions and callbacks that pause for one cause."""


class SinkPausedPartitions:
    """Tracks the input partitions and callbacks that pause because their rows cannot be written.

    Without the pause, their rows would abort every transaction, and so stall all other partitions
    too. Each cause has a pause of its own, and whatever no pause includes any longer resumes.

    Fields:
        is_due: whether a pause has ended. Call `release` as soon as no abort is in progress.
        callbacks: the paused callbacks.
    """

    def __init__(self, inputs: InputPartitions, on_due: Callable[[], None]) -> None:
        """Start with no paused partitions.

        ``on_due`` is called whenever a pause has elapsed and the partitions may resume.
        """
        self.is_due = False
        self.callbacks: set[TableCallbacks] = set()
        self._pinned: dict[Partition, Pause] = {}
        self._timed: dict[object, Pause] = {}
        self._awaiting_sinks: Pause = frozenset()
        self._is_backoff_over = False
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

    def pin(self, cause: Partition, pause: Pause) -> None:
        """Pause callbacks, and partitions that are not fetched yet, until `unpin`."""
        self._pinned[cause] = pause.union(self._pinned.get(cause, ()))
        self._mark_paused(pause)

    def unpin(self, cause: Partition) -> None:
        self._pinned.pop(cause, None)
        self._request_release()

    def include_idle_partitions(self) -> None:
        """Make the current abort also stop fetching the paused partitions that have no records."""
        if self.callbacks:
            unpinned = sorted(self.partitions.difference(*self._pinned.values()))
            self._inputs.busy.update({self._inputs[each]: None for each in unpinned})

    def _mark_paused(self, pause: Pause) -> None:
        self.callbacks.update(each for each in pause if isinstance(each, TableCallbacks))
        for each in sorted(each for each in pause if isinstance(each, Partition)):
            self._inputs[each].is_held_by_sink = True

    def pause_until_available(self, pause: Pause) -> None:
        """Pause input partitions and callbacks until the sinks respond again.

        This method only marks the partitions. The pause takes effect at the next transaction
        abort, which discards their uncommitted records and leaves the partitions paused. So call
        this method only if the current transaction is about to be aborted.
        """
        if not pause:
            return
        self._mark_paused(pause)
        self._awaiting_sinks |= pause
        self._is_backoff_over = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        log.error(
            LogEvent.PARTITIONS_HELD_BACK,
            partitions=sorted(f"{each.topic}-{each.number}" for each in self.partitions),
            meaning="these partitions are paused because a sink is not accepting their rows; "
            "other partitions continue",
        )

    def pause_for(self, pause: Pause, for_s: float) -> Callable[[], None]:
        """Pause for ``for_s`` seconds, or until the returned function is called.

        A failing record can abort the transaction, and the records of all other partitions in
        that transaction must then be reprocessed too. The pause lets the other partitions make
        progress.
        """
        self._mark_paused(pause)
        self._timed[token := object()] = pause
        asyncio.get_running_loop().call_later(for_s, self._end_timed_pause, token)
        return partial(self._end_timed_pause, token)

    def _end_timed_pause(self, token: object) -> None:
        if self._timed.pop(token, None) is not None:
            self._request_release()

    def start_backoff(self) -> None:
        """Start the backoff timer that resumes the paused partitions.

        Partitions are paused when a sink does not accept their rows. Call this method once
        all sink transactions have been committed or rolled back, because the sinks are then
        known to respond.

        The delay doubles each time the timer starts, up to `PARTICIPANT_RETRY_S_MAX`.
        `reset_backoff` resets the delay.
        """
        if self._awaiting_sinks and self._timer is None and not self._is_backoff_over:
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
        self._timer, self._is_backoff_over = None, True
        self._request_release()

    def _request_release(self) -> None:
        self.is_due = True
        self._on_due()

    def release(self, committed: Mapping[Partition, Offset]) -> dict[Partition, Offset]:
        """Resume what no pause includes, and return the offsets from which to fetch again.

        ``committed`` holds the committed offsets of the partitions that this worker owns. A paused
        partition that the worker no longer owns is left out of the result.
        """
        if self._is_backoff_over:
            self._awaiting_sinks, self._is_backoff_over = frozenset(), False
        remaining = self._awaiting_sinks.union(*self._timed.values(), *self._pinned.values())
        held, self.is_due = self.partitions - remaining, False
        self.callbacks.intersection_update(remaining)
        for each in held:
            self._inputs[each].is_held_by_sink = False
        return {partition: at for partition, at in committed.items() if partition in held}
