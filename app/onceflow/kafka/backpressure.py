"""Counts the records that the event loop has received but not finished, for backpressure.

Decides when the poll thread must stop fetching and when it may resume. Two threads share the
counters without a lock: only the poll thread adds to *posted*, only the event loop adds to
*finished*, and their difference is in flight. ``PollLimits`` has the poll thread's sizes and
timeouts.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from onceflow import limits
from onceflow.ids import Partition


class BackpressureState(Enum):
    """The backpressure state of the poll thread.

    OPEN becomes HELD when too much is in flight, and HELD becomes PAUSED if that lasts. Both return
    to OPEN at the low mark. While PAUSED, only partitions with many records in flight are paused;
    the others are still read.
    """

    OPEN = "open"
    HELD = "held"
    PAUSED = "paused"


class _RecordCounter:
    """One thread's counts of records and bytes, in total and by partition."""

    def __init__(self) -> None:
        self.records = self.size_bytes = 0
        self._by_partition: dict[Partition, tuple[int, int]] = {}

    def add(self, partition: Partition, records: int, size_bytes: int) -> None:
        self.records += records
        self.size_bytes += size_bytes
        before = self.get_counts(partition)
        self._by_partition[partition] = before[0] + records, before[1] + size_bytes

    def get_counts(self, partition: Partition) -> tuple[int, int]:
        return self._by_partition.get(partition, (0, 0))


class InFlightTracker:
    """Counts the fetched records and bytes that are not processed yet. Fetching stops at a limit
    (the high mark) and resumes at half of it (the low mark).
    """

    def __init__(self, records_max: int, bytes_max: int) -> None:
        self._records_max = records_max
        self._bytes_max = bytes_max
        self._posted, self._finished = _RecordCounter(), _RecordCounter()

    def count_posted_records(self, partition: Partition, records: int, size_bytes: int) -> None:
        """Count records handed to the event loop. Poll thread only."""
        self._posted.add(partition, records, size_bytes)

    def count_finished_records(self, partition: Partition, records: int, size_bytes: int) -> None:
        """Count records that were processed or dropped. Event loop only."""
        self._finished.add(partition, records, size_bytes)

    @property
    def records(self) -> int:
        return self._posted.records - self._finished.records

    @property
    def size_bytes(self) -> int:
        return self._posted.size_bytes - self._finished.size_bytes

    def get_in_flight(self, partition: Partition) -> tuple[int, int]:
        """Return the records and bytes of a partition that are in flight."""
        posted, finished = self._posted.get_counts(partition), self._finished.get_counts(partition)
        return posted[0] - finished[0], posted[1] - finished[1]

    def is_partition_over_share(self, partition: Partition, partitions: int) -> bool:
        """Return whether a partition has so many records in flight that it should be paused.

        The threshold is half of the partition's equal share of the limit. When the limit is
        reached, such partitions together hold at least half of the records or bytes in flight.
        """
        records, size_bytes = self.get_in_flight(partition)
        return max(records / self._records_max, size_bytes / self._bytes_max) * partitions > 1 / 2

    def is_full(self) -> bool:
        """Whether the high mark is reached."""
        return self.records >= self._records_max or self.size_bytes >= self._bytes_max

    def is_below_low_mark(self) -> bool:
        """Return whether both records and bytes are at or below half of their high mark."""
        return self.records * 2 <= self._records_max and self.size_bytes * 2 <= self._bytes_max


@dataclass(frozen=True, slots=True)
class PollLimits:
    """The poll thread's size limits and timeouts; ``limits`` explains the defaults."""

    run_records_max: int = limits.RUN_RECORDS_MAX
    poll_records_max: int = limits.POLL_RECORDS_MAX
    poll_linger_s: float = limits.POLL_LINGER_S
    poll_idle_s: float = limits.POLL_IDLE_S
    flight_records_max: int = limits.FLIGHT_RECORDS_MAX
    flight_bytes_max: int = limits.FLIGHT_BYTES_MAX
    hold_s: float = limits.HOLD_S
    hold_others_s: float = limits.HOLD_OTHERS_S
    revoke_s: float = limits.REVOKE_S_MAX
    lost_s: float = limits.LOST_S_MAX


DEFAULT_POLL_LIMITS = PollLimits()
