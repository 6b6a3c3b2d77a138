"""The progress tracker, which merges, sorts, ``after=``, initial loads and watermarks all read.

A partition's *frontier* is a lower bound for the sort keys that have yet to arrive in it. It always
refers to the input that existed at some time, usually the arrival of the record that waits. Later
input is not waited for, so every wait ends. Only a poll that began after that time is evidence:
the worker may have been cut off since an earlier one.

`engine.ordering.progress_poller` supplies the polls, and the Kafka consumer the positions.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from onceflow.decisions.order.sort_state import LAST_KEY
from onceflow.decisions.order.wait_graph import Upstream
from onceflow.decisions.progress.bounds import (
    Bound,
    BoundQueue,
    Poll,
    find_highest_key,
    reduce_bounds,
)
from onceflow.decisions.progress.initial_load import InitialLoad
from onceflow.decisions.progress.source_progress import PartitionSnapshot, SourceProgress
from onceflow.ids import MIN_OFFSET, Partition

if TYPE_CHECKING:
    from onceflow.decisions.event_time.watermark_propagation import PendingWatermarks


_RECENT_ENDS_MAX: Final = 3
"""A reader that has not reached the end of any of so many consumer reports is lagging."""


class Scope(Enum):
    """The records that a wait includes."""

    COMMITTED = auto()
    """Those before the partition's last stable offset."""
    WRITTEN = auto()
    """Also those of open transactions."""
    UPSTREAM = auto()
    """Also those that the application has yet to send there."""


class Target(NamedTuple):
    """A topic to which the input is followed; if ``is_processed``, through its readers too."""

    topic: str
    is_processed: bool = False


class PartitionProgress:
    """How far this worker has read a partition, and what can still come.

    Attributes:
        reached: The offset after the last record that was queued.
        polled_to: The offset after the last record that was polled, but dropped or held.
        fetched_to: The offset that the consumer has passed, including transaction markers.
        at_end_s: The monotonic time at which the consumer last reported nothing to fetch.
        confirmed_s: The time at which that was certainly true. It is one report older, because a
            process that was paused takes an old response of the broker for a new one.
        first_arrival_s: When the first record was queued.
        restarted_s: When the partition's queued records were last dropped, as after a fence.
        first_end: The offset after the input that the first poll since then has found.
        materialized_ms: The highest event time that the agent of each followed table has applied.
        marks: The watermarks of the sources, if the application writes the topic.
    """

    def __init__(self) -> None:
        self.reached = self.polled_to = self.fetched_to = MIN_OFFSET
        self.at_end_s, self.confirmed_s = -math.inf, 0.0
        self.first_arrival_s, self.restarted_s = math.inf, -math.inf
        self.first_end: int | None = None
        self.materialized_ms: dict[str, int] = {}
        self.marks: PendingWatermarks | None = None
        self.load = InitialLoad()
        self.bounds = defaultdict[Scope, BoundQueue](BoundQueue)
        self._last_report: tuple[float, int] | None = None
        self._recent_ends = deque[tuple[float, int]](maxlen=_RECENT_ENDS_MAX)

    def on_queued(self, last_offset: int, now_s: float) -> None:
        self.reached, self.first_arrival_s = last_offset + 1, min(self.first_arrival_s, now_s)

    def restart(self, now_s: float) -> None:
        """Forget what the tables have applied, because the partition is read again."""
        self.materialized_ms.clear()
        self.restarted_s, self.first_end = now_s, None
        self._recent_ends.clear()

    def on_set_aside(self, last_offset: int) -> None:
        """Note that polled records are held for sorting, or have to be fetched again."""
        self.polled_to = max(self.polled_to, last_offset + 1)

    def on_consumer_report(self, at_end_s: float | None) -> None:
        """Note until when the consumer had nothing to fetch; infinity means the next report."""
        if at_end_s is not None:
            is_lasting = at_end_s == math.inf
            self.confirmed_s = at_end_s if is_lasting else max(self.confirmed_s, self.at_end_s)
        self.at_end_s = -math.inf if at_end_s is None else at_end_s

    def on_end_reported(self, now_s: float, end: int) -> None:
        """Note the end of the log in a consumer report. Call `on_consumer_report` first."""
        last, self._last_report = self._last_report, (now_s, end)
        if self.at_end_s > -math.inf:
            self._recent_ends.append((self.confirmed_s, max(self.reached, self.polled_to)))
        elif last is not None and end > last[1] >= 0:
            # Only a change proves that the broker has answered since the last report.
            self._recent_ends.append((last[0], end))
        elif self._recent_ends:
            self._recent_ends.popleft()

    def find_read_s(self, position: int) -> float | None:
        """Return a recent time at which all records were before ``position``, if one is known.

        Unlike `is_idle`, this also has an answer while records keep arriving.
        """
        return max((at_s for at_s, end in self._recent_ends if end <= position), default=None)

    def has_records_from(self, position: int) -> bool:
        """Return whether a record at or after ``position`` has been polled."""
        return max(self.reached, self.polled_to) > position

    def is_idle(self, position: int, since_s: float) -> bool:
        """Return whether no record followed ``position`` at a time after ``since_s``."""
        return self.at_end_s > since_s and not self.has_records_from(position)

    def skip_markers(self, position: int) -> int:
        """Return how far the consumer has read if no queued record follows, or ``position``."""
        return position if self.reached > position else max(position, self.fetched_to)

    def find_drained_s(self, position: int) -> float:
        """Return the time of the last poll that found no committed record from ``position`` on."""
        bounds = self.bounds[Scope.COMMITTED].get_bounds(self.skip_markers(position))
        return bounds[0].poll.at_s if bounds else -math.inf

    def find_frontier(self, scope: Scope, offset: int, since_s: float) -> bytes:
        """Return a lower bound for the keys from ``offset`` on, among the input at ``since_s``."""
        return find_highest_key(self.bounds[scope].get_bounds(offset), since_s)


class ProgressTracker:
    """The progress of a worker's partitions and of their sources.

    Attributes:
        snapshots: The result of the last poll of sources.
    """

    def __init__(self) -> None:
        self.partitions: dict[Partition, PartitionProgress] = {}
        self.sources: dict[Target, SourceProgress] = {}
        self.snapshots: Mapping[Partition, PartitionSnapshot] = {}
        self._bounds = defaultdict[str, list[Bound]](list)
        """The bounds of each topic, which outlast a change of its sources."""

    def add_ends(self, scope: Scope, poll: Poll, ends: Mapping[Partition, int]) -> None:
        """Take the end offsets of partitions, without regard to their sources."""
        for partition in ends.keys() & self.partitions.keys():
            at = self.partitions[partition]
            at.bounds[scope].add(ends[partition], [Bound(poll, LAST_KEY)], at.fetched_to)

    def add_sources(
        self,
        poll: Poll,
        targets: Mapping[Target, Upstream],
        snapshots: Mapping[Partition, PartitionSnapshot],
        quiet_s: Callable[[Target, str], float],
    ) -> None:
        """Take a poll of some topics and of all partitions that lead to them."""
        self.snapshots = snapshots
        for target, upstream in targets.items():
            if target not in self.sources or self.sources[target].upstream != upstream:
                self.sources[target] = SourceProgress(upstream, partial(quiet_s, target))
            self.sources[target].add_poll(poll, snapshots)
        self._queue_bounds(targets)

    def add_oldest_times(self, oldest_ms: Mapping[Target, Mapping[Partition, int]]) -> None:
        """Take the oldest event times of the input that the last polls have found uncommitted."""
        for target, times_ms in oldest_ms.items():
            self.sources[target].add_oldest_times(times_ms)
        self._queue_bounds(oldest_ms)

    def _queue_bounds(self, targets: Iterable[Target]) -> None:
        sources = {each.topic: self.sources[each] for each in targets if not each.is_processed}
        for topic, known in sources.items():
            self._bounds[topic] = reduce_bounds([*known.bounds, *self._bounds[topic]])
        for partition, at in self.partitions.items():
            if (known := sources.get(partition.topic)) and partition in known.snapshots:
                end = known.snapshots[partition].end
                at.bounds[Scope.UPSTREAM].add(end, self._bounds[partition.topic], at.fetched_to)

    def find_processed_s(self, topic: str) -> float:
        """Return a time whose input all workers have processed, as far as it reaches ``topic``."""
        known = self.sources.get(Target(topic, is_processed=True))
        times_s = [poll.at_s for poll, key in known.bounds if key == LAST_KEY] if known else []
        return max(times_s, default=-math.inf)

    def find_slowest_source(self, target: Target) -> Partition | None:
        return self.sources[target].slowest if target in self.sources else None
