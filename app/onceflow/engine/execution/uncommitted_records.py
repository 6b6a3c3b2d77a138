"""The records of an input partition from their arrival until an epoch has committed them."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from typing import Any, NamedTuple

from onceflow.columns.batch import RecordBatch
from onceflow.decisions.event_time.watermarks import Latest, latest_of
from onceflow.engine.execution.batch_slicing import part_of, split
from onceflow.kafka.records import Run


class Unfinished:
    """Records that arrived and are not committed: after an abort agents get them again from here.

    They are counted, because the difference of two offsets is not their number: transactions and
    compaction leave gaps.
    """

    __slots__ = ("_first", "_records", "_runs")

    def __init__(self) -> None:
        self._runs: deque[Run] = deque()
        self._first = 0
        """Index of the first of these records in the first run."""
        self._records = 0
        """Number of these records; stored, because there may be thousands of short runs."""

    def __bool__(self) -> bool:
        return bool(self._runs)

    def arrived(self, run: Run) -> None:
        """Remember consecutive records until they are committed."""
        self._runs.append(run)
        self._records += len(run)

    def cut(self, offset: int) -> None:
        """Forget the records from an offset on, because they are read again."""
        kept = self.runs(offset)
        self._runs, self._first, self._records = deque(kept), 0, sum(map(len, kept))

    def runs(self, end: int | None = None) -> list[Run]:
        """Return the records below an offset, or all."""
        runs = [*self._runs]
        if runs and self._first:
            runs[0] = part_of(runs[0], self._first, len(runs[0]))
        if end is not None:
            runs = [each for each in runs if each.offsets[0] < end]
        if end is not None and runs:
            runs[-1], _ = split(runs[-1], bisect_left(runs[-1].offsets, end))
        return runs

    def below(self, offset: int) -> tuple[int, int | None]:
        """Count the records below an offset; also return the first one's timestamp in ms."""
        records = self._records
        for run in reversed(self._runs):
            if run.offsets[-1] < offset:
                break
            records -= len(run) - bisect_left(run.offsets, offset)
        return max(records, 0), self._runs[0].kafka_timestamps[self._first] if records > 0 else None

    def take(self, committed: int) -> int:
        """Count the records below a committed offset, each only once, and forget them."""
        before, runs = self._records, self._runs
        while runs and runs[0].offsets[-1] < committed:
            self._records -= len(runs.popleft()) - self._first
            self._first = 0
        if runs and runs[0].offsets[self._first] < committed:
            first = bisect_left(runs[0].offsets, committed)
            self._records -= first - self._first
            self._first = first
        return before - self._records


class Piece(NamedTuple):
    """Consecutive records, and the readers that they are for; an empty set means all readers.

    ``untimed`` counts those that were left out, as they have no event time.
    """

    only: frozenset[str]
    batch: RecordBatch
    untimed: int


class Missed(NamedTuple):
    """Earlier records that some tables lack."""

    tables: list[Any]
    pieces: list[Piece]


class EventTimes:
    """The event times of the records that agents got, until an epoch has ended with them.

    Only applications with event time need them. They are noted once per run, and read once per
    epoch. An epoch may end in the middle of a run, so the offsets are kept beside the times.
    """

    __slots__ = ("runs",)

    def __init__(self) -> None:
        self.runs: list[tuple[list[int], list[int]]] = []

    def handed_out(self, run: Run) -> None:
        self.runs.append((run.offsets, moving_times(run)))

    def take(self, position: int, bound_ms: int) -> Latest:
        """Remove the records below an offset; return how far they move the clock.

        Args:
            position: where the epoch ends; later records belong to the next epoch.
            bound_ms: a record with a later time moves no clock.
        """
        latest_ms, ahead, first_ms = None, 0, None
        runs, self.runs = self.runs, []
        for offsets, times_ms in runs:
            count = bisect_left(offsets, position)
            if not count:
                self.runs.append((offsets, times_ms))
            elif count < len(offsets):
                self.runs.append((offsets[count:], times_ms[count:]))
            if count:
                found = latest_of(times_ms[:count], bound_ms)
                ahead += found.ahead
                first_ms = found.first_ms if first_ms is None else first_ms
                if found.latest_ms is not None:
                    latest_ms = max(found.latest_ms, latest_ms or 0)
        return Latest(latest_ms, ahead, first_ms)

    def drop(self) -> None:
        """Forget the records of an aborted attempt, because they are processed again."""
        self.runs.clear()


class LatestTime:
    """The largest event time below a position that moves forward through one epoch."""

    __slots__ = ("_bound_ms", "_index", "_run", "_runs")

    def __init__(self, times: EventTimes, bound_ms: int) -> None:
        """Begin at the first record of the epoch; times beyond ``bound_ms`` do not count."""
        self._runs, self._bound_ms = times.runs, bound_ms
        self._run = self._index = 0

    def advance(self, position: int, latest_ms: int) -> int:
        """Return ``latest_ms``, raised by the records between the last position and this one."""
        runs, index = self._runs, self._index
        while self._run < len(runs):
            offsets, times_ms = runs[self._run]
            while index < len(offsets) and offsets[index] < position:
                if latest_ms < times_ms[index] <= self._bound_ms:
                    latest_ms = times_ms[index]
                index += 1
            if index < len(offsets):
                break
            self._run, index = self._run + 1, 0
        self._index = index
        return latest_ms


def moving_times(run: Run) -> list[int]:
    """Return the times by which records move clocks; negative for those that move none."""
    if run.kafka_timestamps is run.event_times or None not in run.values:
        return run.event_times
    # A deletion has no event time, and Kafka's timestamp may be years after those of the others.
    times = zip(run.values, run.event_times, strict=True)
    return [-1 if value is None else at_ms for value, at_ms in times]
