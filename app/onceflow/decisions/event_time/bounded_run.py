"""When a bounded run is over: all input is read, and no window or timer is left to wait for.

A run reads to the ends that all partitions had at its start, and then to their new ends, because
the application may have written there. Each round brings its records one topic further, so the run
is over when nothing was added. Other programs may write without end. So the run is also over after
as many rounds with additions as there are topics: all that followed from the first ends is read.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from onceflow.decisions.event_time.watermarks import Feeds
from onceflow.ids import Partition


class RunUntil(StrEnum):
    """When a worker ends by itself."""

    STOPPED = "stopped"
    """Never."""
    READ = "read"
    """When all input is read. Another worker of the run closes the windows."""
    CLOSED = "closed"
    """When all windows are closed as well."""


class ReadingOn:
    """Decides whether a run has to read on to new ends."""

    def __init__(self) -> None:
        self._before: Mapping[Partition, int] = {}
        self._times = 0

    def is_over(self, ends: Mapping[Partition, int], sent_to: AbstractSet[str]) -> bool:
        """Return whether the run is over, once it has read to the ends of the last call.

        Args:
            ends: the present ends of all partitions that the application reads, at least one; the
                run reads to them next.
            sent_to: topics that the application has sent to: an agent may send to itself, as long
                as it finds more to do.
        """
        grown = {each.topic for each, end in ends.items() if self._before.get(each) != end}
        self._before = ends
        self._times += not grown <= sent_to
        return not grown or self._times > len({partition.topic for partition in ends}) + 1


class Dues(NamedTuple):
    """When the first and the last stored entry is due, in ms of event time."""

    first_ms: int
    last_ms: int


_SECOND_MS = 1_000


def second_after(due_ms: int) -> int:
    """Return the end of the second in which an entry is due."""
    return -(-due_ms // _SECOND_MS) * _SECOND_MS


class Closings(NamedTuple):
    """When windows may close: at a moment, and every ``step_ms`` before and after it."""

    moment_ms: int
    step_ms: int

    def before_next(self, due_ms: int) -> int:
        """Return the last clock after ``due_ms`` at which no further window closes."""
        return due_ms + self.step_ms - (due_ms - self.moment_ms) % self.step_ms - 1


EACH_SECOND = Closings(1, _SECOND_MS)
"""For sessions, timers and joins, which may end at any time: those that are due within a second are
closed together."""


@dataclass(slots=True)
class Closing:
    """The clock up to which windows are closed next.

    Results may be sent to a topic of the application, and count in a window that is due later. So
    closing goes on only until such a window may close, and waits there until all that was sent is
    processed. It does not wait for topics whose records count in no window.

    Attributes:
        until_ms: the clock.
        awaited: per topic the moments at which a window may close that counts its records.
        limits_ms: per set of input topics, how far its tables may advance at most, because an
            upstream table can still emit results with later timestamps.
    """

    until_ms: int
    awaited: Mapping[str, frozenset[Closings]]
    limits_ms: Mapping[Feeds, int] = field(default_factory=dict["Feeds", "int"])

    def until_ms_of(self, feeds: Feeds) -> int:
        """Return the clock up to which the tables with these input topics are closed."""
        return min(self.until_ms, self.limits_ms.get(feeds, self.until_ms))

    def called(self, due_ms: int, sent_to: Iterable[str]) -> None:
        """Update ``until_ms`` after a result, by the topics that the epoch has sent to so far."""
        for topic in self.awaited.keys() & sent_to:
            clocks_ms = [each.before_next(due_ms) for each in self.awaited[topic]]
            self.until_ms = min([self.until_ms, *clocks_ms])
