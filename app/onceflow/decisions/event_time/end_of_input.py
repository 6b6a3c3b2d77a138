"""Decides when a worker that was started with ``--until-end`` has finished its input.

Such a *bounded run* is complete when all input is read, and no window or timer is pending.

The application may write to its own input topics, so the end offsets can advance while
the worker reads. The worker therefore reads in rounds. Each round reads up to the end
offsets that the partitions had when the round began. Reading is finished when no end
offset has advanced during a round.

External producers may never stop, so the number of rounds is limited to the number of
topics plus one. That is enough for a record to pass through every topic, because each
round moves it one topic downstream.

An agent may also keep sending work to itself. So a round does not count towards the limit
if the application itself writes to every topic that has grown.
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

    More records may arrive while the worker reads. So it works in rounds: it fetches the end
    offsets, reads up to them, and then checks whether they have moved.
    """

    def __init__(self) -> None:
        self._previous_ends: Mapping[Partition, int] = {}
        self._rounds = 0

    def is_complete(self, ends: Mapping[Partition, int], sent_to: AbstractSet[str]) -> bool:
        """Return whether the worker has read all its input.

        The input is complete if no end offset has advanced since the previous call. If the
        result is False, read up to ``ends`` and call again.

        External producers may never stop, so the result is also True after a limited number of
        such rounds.

        Args:
            ends: the current end offsets of all input partitions. It must not be empty.
            sent_to: the topics that the application itself has produced to. A round in which
                only these topics grew does not count towards the limit.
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
        """Return the last millisecond before the first closing time that follows ``due_ms``.

        For example, if windows close at 0, 1000 and 2000, the result for 1000 or 1500 is 1999.
        The watermark can advance that far without closing a window that is open at ``due_ms``.
        """
        return due_ms + self.step_ms - (due_ms - self.origin_ms) % self.step_ms - 1


EACH_SECOND = WindowClosingSchedule(1, _SECOND_MS)
"""A schedule that closes windows once per second of event time.

It is used for sessions, timers and joins, which can end at any time.
"""


@dataclass(slots=True)
class WindowClosingTargetWatermark:
    """How far the watermark may advance in one step of closing windows at the end of the input.

    A worker that was started with ``--until-end`` closes the remaining windows by advancing its
    watermark. A window may send its result through a topic to a downstream window, which must
    stay open until that result arrives. So the watermark advances in steps, and each step stops
    before such a downstream window would close.

    Attributes:
        until_ms: the watermark at which this step ends.
        awaited: maps each topic that can carry such results to the closing times of the
            windows that read the topic.
        limits_ms: upper limits for the watermarks of downstream tables, keyed by each
            table's input topics. A table has a limit while an upstream table can still
            emit later results.
    """

    until_ms: int
    awaited: Mapping[str, frozenset[WindowClosingSchedule]]
    limits_ms: Mapping[FeedingTopics, int] = field(default_factory=dict["FeedingTopics", "int"])

    def get_watermark_limit_ms(self, feeds: FeedingTopics) -> int:
        """Return how far this step may advance the watermark of a table that reads ``feeds``.

        The result is ``until_ms``, unless ``limits_ms`` has a lower limit for these input topics.
        """
        return min(self.until_ms, self.limits_ms.get(feeds, self.until_ms))

    def limit_after_callback(self, due_ms: int, sent_to: Iterable[str]) -> None:
        """Lower the target watermark, so that a callback's result does not arrive late.

        A window or timer callback that was due at ``due_ms`` has sent a result to the topics in
        ``sent_to``. Other windows may read these topics. They must stay open until the result has
        arrived, so the target is lowered to just before they would close.
        """
        for topic in self.awaited.keys() & sent_to:
            watermarks_ms = [
                each.get_time_before_next_close_ms(due_ms) for each in self.awaited[topic]
            ]
            self.until_ms = min([self.until_ms, *watermarks_ms])
