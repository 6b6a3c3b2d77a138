"""Decides when a bounded run (``--until-end``) is complete.

A run is complete when all input is read, and no window or timer is pending. The run works in
rounds. The first round reads up to the end offsets that the partitions had at the start. Each later
round reads up to the new end offsets, because the application may have written to its own input
topics. The run is complete when no end offset has advanced.

External producers may never stop, so the number of rounds with new records is limited to the number
of topics. Each round moves the records one topic downstream. After that many rounds, every record
derived from the initial input has been read.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from onceflow.decisions.event_time.watermarks import FeedingTopics
from onceflow.ids import Partition


class WorkerExitCondition(StrEnum):
    """The condition on which a worker exits by itself."""

    STOPPED = "stopped"
    """The worker runs until it is stopped."""
    READ = "read"
    """Exit when all input is read. A different worker closes the windows."""
    CLOSED = "closed"
    """Exit when all input is read and all windows are closed."""


class BoundedRunTracker:
    """Decides whether a bounded run is complete or must continue to new end offsets."""

    def __init__(self) -> None:
        self._previous_ends: Mapping[Partition, int] = {}
        self._rounds = 0

    def is_complete(self, ends: Mapping[Partition, int], sent_to: AbstractSet[str]) -> bool:
        """Record the current end offsets and return whether the run is complete. Call this after
        reading to the end offsets of the previous call.

        Args:
            ends: the current end offsets of all input partitions (at least one). The run reads to
                these offsets next.
            sent_to: the topics that the application has produced to. Their growth does not count
                towards the round limit, since an agent may keep sending work to itself.
        """
        advanced_topics = {
            each.topic for each, end in ends.items() if self._previous_ends.get(each) != end
        }
        self._previous_ends = ends
        self._rounds += not advanced_topics <= sent_to
        return (
            not advanced_topics or self._rounds > len({partition.topic for partition in ends}) + 1
        )


class DueTimeRange(NamedTuple):
    """The earliest and latest due time of stored windows or timers, in ms of event time."""

    first_ms: int
    last_ms: int


_SECOND_MS = 1_000


def round_up_to_second(due_ms: int) -> int:
    """Round a due time up to a whole second."""
    return -(-due_ms // _SECOND_MS) * _SECOND_MS


class WindowClosingSchedule(NamedTuple):
    """The times at which windows may close: ``origin_ms`` plus any multiple of ``step_ms``."""

    origin_ms: int
    step_ms: int

    def get_time_before_next_close_ms(self, due_ms: int) -> int:
        """Return the last millisecond before the next window closes after ``due_ms``."""
        return due_ms + self.step_ms - (due_ms - self.origin_ms) % self.step_ms - 1


EACH_SECOND = WindowClosingSchedule(1, _SECOND_MS)
"""The closing schedule for sessions, timers and joins, which may end at any time. Entries that are
due within the same second are closed together.
"""


@dataclass(slots=True)
class WindowClosingTargetWatermark:
    """The watermark up to which a bounded run (``--until-end``) closes windows next.

    The result of a window may be sent to one of the application's own topics, and count in a later
    window. That later window must stay open until the result has been processed. The target
    watermark therefore stops before the later window would close. Topics that feed no window do not
    limit the target.

    Attributes:
        until_ms: the target watermark.
        awaited: for each topic, the closing schedules of the windows that the topic feeds.
        limits_ms: for each set of input topics, the highest watermark that their tables may reach.
            The limit exists because an upstream table can still emit results with later timestamps.
    """

    until_ms: int
    awaited: Mapping[str, frozenset[WindowClosingSchedule]]
    limits_ms: Mapping[FeedingTopics, int] = field(default_factory=dict["FeedingTopics", "int"])

    def get_watermark_limit_ms(self, feeds: FeedingTopics) -> int:
        """Return the highest watermark allowed for the tables that read the topics ``feeds``."""
        return min(self.until_ms, self.limits_ms.get(feeds, self.until_ms))

    def limit_after_callback(self, due_ms: int, sent_to: Iterable[str]) -> None:
        """Lower the target watermark after a callback has emitted a result.

        The callback sent the result to the topics in ``sent_to``. Windows that read these topics
        must stay open until the result arrives.
        """
        for topic in self.awaited.keys() & sent_to:
            watermarks_ms = [
                each.get_time_before_next_close_ms(due_ms) for each in self.awaited[topic]
            ]
            self.until_ms = min([self.until_ms, *watermarks_ms])
