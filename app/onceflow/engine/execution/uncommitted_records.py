"""Tracks the records of an input partition from their arrival until their commit."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque

from onceflow.decisions.event_time.watermarks import EventTimeSummary, summarize_timestamps
from onceflow.decisions.order.sort_state import get_key_time_ms
from onceflow.engine.execution.batch_slicing import slice_record_run, split_record_run
from onceflow.kafka.records import RecordRun

_NO_EVENT_TIMES = EventTimeSummary(None, 0, None)


class UncommittedRecords:
    """The polled, uncommitted records of a partition, kept for redelivery after an abort.

    The records are counted explicitly. Subtracting offsets would give the wrong count, because
    transactions and compaction leave gaps.
    """

    __slots__ = ("_first", "_records", "_runs", "committed_ms")

    def __init__(self) -> None:
        self.committed_ms: int | None = None
        """The event time of the last record that this worker has committed."""
        self._runs: deque[RecordRun] = deque()
        self._first = 0
        """The index of the first uncommitted record in the oldest stored batch (`RecordRun`)."""
        self._records = 0
        """The number of uncommitted records. It is cached, because counting may have to visit
        thousands of `RecordRun` objects.
        """

    def __bool__(self) -> bool:
        return bool(self._runs)

    def add_run(self, run: RecordRun) -> None:
        """Remember consecutive records until they are committed."""
        self._runs.append(run)
        self._records += len(run)

    def truncate(self, offset: int) -> None:
        """Drop the records at and after ``offset``, because they will be fetched again."""
        kept = self.get_record_runs(offset)
        self._runs, self._first, self._records = deque(kept), 0, sum(map(len, kept))

    def get_record_runs(self, end: int | None = None) -> list[RecordRun]:
        """Return the uncommitted records before the offset ``end``; None means all records."""
        runs = [*self._runs]
        if runs and self._first:
            runs[0] = slice_record_run(runs[0], self._first, len(runs[0]))
        if end is not None:
            runs = [each for each in runs if each.offsets[0] < end]
        if end is not None and runs:
            runs[-1], _ = split_record_run(runs[-1], bisect_left(runs[-1].offsets, end))
        return runs

    def find_time_ms(self, offset: int) -> int:
        """Return the time at which the first record from ``offset`` on is due, or -1."""
        for run in self._runs:
            if (index := bisect_left(run.offsets, offset)) < len(run):
                return (run.merge_times or get_watermark_times(run))[index]
        return -1

    def count_records_before(self, offset: int) -> tuple[int, int | None]:
        """Count the uncommitted records before ``offset``.

        Return the count and the Kafka timestamp of the first such record, in ms. The timestamp is
        None if the count is 0.
        """
        records = self._records
        for run in reversed(self._runs):
            if run.offsets[-1] < offset:
                break
            records -= len(run) - bisect_left(run.offsets, offset)
        return max(records, 0), self._runs[0].kafka_timestamps[self._first] if records > 0 else None

    def discard_committed(self, committed: int) -> int:
        """Discard the records below a committed offset, and return their number."""
        before, runs = self._records, self._runs
        while runs and runs[0].offsets[-1] < committed:
            self.committed_ms = runs[0].event_times[-1]
            self._records -= len(runs.popleft()) - self._first
            self._first = 0
        if runs and runs[0].offsets[self._first] < committed:
            first = bisect_left(runs[0].offsets, committed)
            self._records -= first - self._first
            self._first, self.committed_ms = first, runs[0].event_times[first - 1]
        return before - self._records


class UncommittedEventTimes:
    """The event times of one partition's records that are delivered but not yet committed.

    Each time is stored with its offset, because a transaction may end in the middle of a batch.

    Attributes:
        runs: The offsets, event times and sort keys of each run. Only sorted records have keys.
    """

    __slots__ = ("runs",)

    def __init__(self) -> None:
        self.runs: list[tuple[list[int], list[int], list[bytes] | None]] = []

    def add_run(self, run: RecordRun) -> None:
        self.runs.append((run.offsets, get_watermark_times(run), run.sort_keys))

    def pop_event_time_summary(self, position: int, limit_ms: int) -> EventTimeSummary:
        """Remove the event times of the records before an offset, and return a summary of them.

        The summary is used to advance the watermark.

        Args:
            position: the offset at which the transaction ends. The records from there on belong to
                the next transaction.
            limit_ms: the highest event time that may advance the watermark.
        """
        runs, self.runs = self.runs, []
        if not runs:
            return _NO_EVENT_TIMES
        latest_ms, ahead, first_ms = None, 0, None
        for offsets, times_ms, keys in runs:
            count = bisect_left(offsets, position)
            if not count:
                self.runs.append((offsets, times_ms, keys))
            elif count < len(offsets):
                self.runs.append((offsets[count:], times_ms[count:], keys and keys[count:]))
            if count:
                found = summarize_timestamps(times_ms[:count], limit_ms)
                ahead += found.future_count
                first_ms = found.first_ms if first_ms is None else first_ms
                if found.latest_ms is not None:
                    latest_ms = max(found.latest_ms, latest_ms or 0)
        return EventTimeSummary(latest_ms, ahead, first_ms)

    def clear(self) -> None:
        """Forget the records of an aborted attempt, because they are processed again."""
        self.runs.clear()


class MaxEventTimeScanner:
    """Tracks the highest event time read so far from one partition in a transaction.

    A sorted record counts with the time of its sort key, as it does at a commit. Keys are capped,
    so its own timestamp can be later than those of the records behind it.
    """

    __slots__ = ("_index", "_limit_ms", "_rises", "_run", "_runs", "_times_ms")

    def __init__(self, times: UncommittedEventTimes, limit_ms: int) -> None:
        """Start the scan at the first record of the current transaction.

        Event times later than ``limit_ms`` are ignored.
        """
        self._runs, self._limit_ms = times.runs, limit_ms
        self._run = self._index = 0
        self._times_ms: list[int] = []
        """The times of the current run, once the scan has reached it."""
        self._rises: list[tuple[int, int]] = []
        """The offset of each record that raised the highest time, and that time before it."""

    def advance(self, position: int, latest_ms: int) -> int:
        """Continue the scan up to the offset ``position``, and return the highest event time.

        The record at ``position`` is not included. ``latest_ms`` is the highest event time so
        far. It is returned if none of the newly scanned records is later.
        """
        runs, index = self._runs, self._index
        while self._run < len(runs):
            offsets, own_ms, keys = runs[self._run]
            times_ms = self._times_ms = self._times_ms or (
                own_ms if keys is None else [*map(get_key_time_ms, keys)]
            )
            while index < len(offsets) and offsets[index] < position:
                if latest_ms < times_ms[index] <= self._limit_ms:
                    self._rises.append((offsets[index], latest_ms))
                    latest_ms = times_ms[index]
                index += 1
            if index < len(offsets):
                break
            self._run, self._times_ms, index = self._run + 1, [], 0
        self._index = index
        return latest_ms

    def look_back(self, position: int, latest_ms: int) -> int:
        """Return what `advance` would have returned for an offset that the scan has passed."""
        index = bisect_left(self._rises, (position,))
        return self._rises[index][1] if index < len(self._rises) else latest_ms

    @property
    def next_ms(self) -> int:
        """The time of the record at which the scan has stopped; -1 if it has none that counts."""
        at_ms = self._times_ms[self._index] if self._times_ms else -1
        return at_ms if at_ms <= self._limit_ms else -1


def get_watermark_times(run: RecordRun) -> list[int]:
    """Return the time that each record contributes to the watermark.

    This is normally the record's event time. The caller must ignore negative times.

    If the event times come from values or headers, a tombstone has no event time and gets -1.
    The tombstone's Kafka timestamp is no substitute, because it may be years later than the
    event times of the other records.
    """
    if run.kafka_timestamps is run.event_times or None not in run.values:
        return run.event_times
    # A deletion has no event time, and Kafka's timestamp may be years after those of the others.
    times = zip(run.values, run.event_times, strict=True)
    return [-1 if value is None else at_ms for value, at_ms in times]
