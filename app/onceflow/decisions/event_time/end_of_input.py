"""Decides when a worker that was started with ``--until-end`` has finished its input.

Such a *bounded run* is complete when all input is read, and no window or timer is due.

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

from onceflow.decisions.dataflow import Dataflow
from onceflow.decisions.event_time.watermarks import FeedingTopics
from onceflow.decisions.event_time.window_grid import FixedGrid, WindowGrid
from onceflow.ids import Partition


class WorkerExitCondition(StrEnum):
    """The condition on which a worker exits by itself."""

    STOPPED = "stopped"
    """The worker never exits by itself. It runs until it is stopped."""
    READ = "read"
    """The worker exits when all input is read.

    Windows that are still open stay open, and another worker can close them later.
    """
    PRESENT = "present"
    """Exit when all input is read, and the windows that are due by the wall clock are closed."""
    CLOSED = "closed"
    """Exit when all input is read and all windows are closed."""

    @property
    def closes_windows(self) -> bool:
        """Whether the worker advances its watermarks at the end of the input."""
        return self in (WorkerExitCondition.PRESENT, WorkerExitCondition.CLOSED)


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


def compute_topic_lag_ms(flow: Dataflow, topics: Iterable[str], seen: AbstractSet[str]) -> int:
    """Return how far the watermark of ``topics`` stays behind that of the external input.

    A topic with the results of an aggregate, for example, lags by the aggregate's grace period.
    ``seen`` has the topics that were passed on the way, which ends a cycle.
    """
    lags_ms = [0]
    for topic in set(topics) - seen:
        source = flow.sources.get(topic)
        earlier = [*flow.origins.get(topic, ()), *(source.topics if source else ())]
        own_ms = source.later_ms if source else 0
        lags_ms.append(own_ms + compute_topic_lag_ms(flow, earlier, {topic, *seen}))
    return max(lags_ms)


_SECOND_MS = 1_000


def round_up_to_second(due_ms: int) -> int:
    """Round a due time up to a whole second."""
    return -(-due_ms // _SECOND_MS) * _SECOND_MS


class WindowClosingSchedule(NamedTuple):
    """The times at which windows may close: ``grace_ms`` after each end in ``grid``."""

    grace_ms: int
    grid: WindowGrid

    def get_time_before_next_close_ms(self, due_ms: int) -> int:
        """Return how far the watermark can advance from ``due_ms`` without closing a window.

        The result is one millisecond before the next closing time. For example, if windows close
        at 0, 1000 and 2000, the result is 1999 for a ``due_ms`` of 1000 or 1500.
        """
        first_open_ms = self.grid.find_closed_bounds(due_ms - self.grace_ms).first_open_ms
        return self.grid.get_end_ms(first_open_ms) + self.grace_ms - 1


EACH_SECOND = WindowClosingSchedule(1, FixedGrid(_SECOND_MS, _SECOND_MS))
"""A schedule that closes windows once per second of event time.

It is used for sessions, timers and joins, which can end at any time.
"""


@dataclass(slots=True)
class WindowClosingTargetWatermark:
    """The target of one watermark step, when windows are closed at the end of the input.

    A worker that was started with ``--until-end`` closes the remaining windows by advancing its
    watermark. A window may send its result through a topic to a downstream window, which must
    stay open until that result arrives. So the watermark advances in steps, and each step stops
    before such a downstream window would close.

    Attributes:
        until_ms: the watermark at which this step ends.
        awaited: the topics that can carry results to downstream windows. Each topic maps to
            the closing times of those windows.
        limits_ms: maps a downstream table's input topics to an upper limit for the table's
            watermark. The limit is just before the earliest result that may still arrive.
    """

    until_ms: int
    awaited: Mapping[str, frozenset[WindowClosingSchedule]]
    limits_ms: Mapping[FeedingTopics, int] = field(default_factory=dict["FeedingTopics", "int"])

    def get_watermark_limit_ms(self, feeds: FeedingTopics) -> int:
        """Return how far a table's watermark may advance in this step of closing windows.

        ``feeds`` holds the table's input topics. The result is ``until_ms``, unless ``limits_ms``
        has a lower limit for these topics.
        """
        return min(self.until_ms, self.limits_ms.get(feeds, self.until_ms))

    def limit_after_callback(self, due_ms: int, sent_to: Iterable[str]) -> None:
        """Lower the target watermark, so that a callback's result does not arrive late.

        A window or timer callback that was due at ``due_ms`` has sent a result to the topics in
        ``sent_to``. The downstream windows that read these topics must stay open until the result
        arrives. So the target, ``until_ms``, is lowered to just before the first of those windows
        would close.
        """
        for topic in self.awaited.keys() & sent_to:
            watermarks_ms = [
                each.get_time_before_next_close_ms(due_ms) for each in self.awaited[topic]
            ]
            self.until_ms = min([self.until_ms, *watermarks_ms])
