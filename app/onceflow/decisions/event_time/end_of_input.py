"""Decides when a worker that was started with ``--until-end`` has finished its input.

Such a *bounded run* is complete when all input is read, and no window or timer is pending. The
worker reads in rounds. The first round reads up to the end offsets that the partitions had at the
start. Each later round reads up to the new end offsets, because the application may have written to
its own input topics. Reading is finished when no end offset has advanced.

External producers may never stop, so the number of rounds is limited to the number of topics plus
one. Each round moves the records one topic downstream. A round does not count towards the limit if
only topics that the application writes to have grown.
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
    """The worker never exits by itself. It runs until it is stopped."""
    READ = "read"
    """The worker exits when all input is read.

    It leaves open windows for another worker to close.
    """
    CLOSED = "closed"
    """Exit when all input is read and all windows are closed."""


class BoundedRunTracker:
    """Decides whether a worker that was started with ``--until-end`` has read all its input.

    The worker reads in rounds, because the end offsets may advance while it reads.
    """

    def __init__(self) -> None:
        self._previous_ends: Mapping[Partition, int] = {}
        self._rounds = 0

    def is_complete(self, ends: Mapping[Partition, int], sent_to: AbstractSet[str]) -> bool:
        """Return whether the worker has read all input, and remember the current end offsets.

        If the result is False, read up to ``ends`` and call again. The number of such rounds is
        limited, because external producers may never stop.

        Args:
            ends: the current end offsets of all input partitions. It must not be empty.
            sent_to: the topics that the application itself has produced to.
        """
        advanced_topics = {
            each.topic for each, end in ends.items() if self._previous_ends.get(each) != end
        }
        self._previous_ends = ends
        # Do not count a round in which only the app's own topics grew: an agent may keep sending
        # work to itself.
        self._rounds += not advanced_topics <= sent_to
        return (
            not advanced_topics or self._rounds > len({partition.topic for partition in ends}) + 1
        )


class DueTimeRange(NamedTuple):
    """The earliest and the latest event time at which a stored window or timer is due, in ms."""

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
        """Return the next window closing time after ``due_ms``, minus one millisecond."""
        return due_ms + self.step_ms - (due_ms - self.origin_ms) % self.step_ms - 1


EACH_SECOND = WindowClosingSchedule(1, _SECOND_MS)
"""A schedule that closes windows once per second of event time.

It is used for sessions, timers and joins, which can end at any time.
"""


@dataclass(slots=True)
class WindowClosingTargetWatermark:
    """The target of one step in closing the windows that are open at the end of the input.

    A worker that was started with ``--until-end`` advances its watermark in steps, because one
    window can feed another through a topic. Each step stops before the downstream window would
    close.

    Attributes:
        until_ms: the watermark at which this step ends.
        awaited: for each topic, the closing times of the windows that read the topic.
        limits_ms: upper limits for the watermarks of tables, keyed by a table's input topics. A
            table has a limit while an upstream table can still emit later results.
    """

    until_ms: int
    awaited: Mapping[str, frozenset[WindowClosingSchedule]]
    limits_ms: Mapping[FeedingTopics, int] = field(default_factory=dict["FeedingTopics", "int"])

    def get_watermark_limit_ms(self, feeds: FeedingTopics) -> int:
        """Return the highest watermark allowed for the tables that read the topics ``feeds``."""
        return min(self.until_ms, self.limits_ms.get(feeds, self.until_ms))

    def limit_after_callback(self, due_ms: int, sent_to: Iterable[str]) -> None:
        """Lower the target watermark, so that downstream windows stay open for a new result.

        A window or timer callback was due at ``due_ms``, and has sent its result to the topics in
        ``sent_to``. Windows that read these topics must not close before the result arrives.
        """
        for topic in self.awaited.keys() & sent_to:
            watermarks_ms = [
                each.get_time_before_next_close_ms(due_ms) for each in self.awaited[topic]
            ]
            self.until_ms = min([self.until_ms, *watermarks_ms])
