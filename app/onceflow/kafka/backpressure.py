"""Counts the work that the event loop has received and not finished: the measure of back-pressure.

Decides when the poll thread must stop fetching and when it may go on. Two threads share it without
a lock: *handed over* is only added to by the poll thread, *finished* only by the event loop, and
what is in flight is their difference. ``Bounds`` are the sizes and times that the thread keeps to.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from onceflow import limits
from onceflow.ids import Partition


class Flow(Enum):
    """State of the back-pressure.

    OPEN -> HELD (too much in flight) -> OPEN (half done) or PAUSED (it lasts) -> OPEN (half done).
    While PAUSED, the partitions with much in flight are paused, and the others are read.
    """

    OPEN = "open"
    HELD = "held"
    PAUSED = "paused"


class _Counted:
    """Records and bytes that one thread has counted, in all and by partition."""

    def __init__(self) -> None:
        self.records = self.size_bytes = 0
        self._of: dict[Partition, tuple[int, int]] = {}

    def add(self, partition: Partition, records: int, size_bytes: int) -> None:
        self.records += records
        self.size_bytes += size_bytes
        before = self.of(partition)
        self._of[partition] = before[0] + records, before[1] + size_bytes

    def of(self, partition: Partition) -> tuple[int, int]:
        return self._of.get(partition, (0, 0))


class Flight:
    """Records and bytes in flight, with a high mark and its half as the low one."""

    def __init__(self, records_max: int, bytes_max: int) -> None:
        self._records_max = records_max
        self._bytes_max = bytes_max
        self._posted, self._finished = _Counted(), _Counted()

    def post(self, partition: Partition, records: int, size_bytes: int) -> None:
        """Count what is handed over. Poll thread only."""
        self._posted.add(partition, records, size_bytes)

    def finish(self, partition: Partition, records: int, size_bytes: int) -> None:
        """Count what is finished or dropped. Event loop only."""
        self._finished.add(partition, records, size_bytes)

    @property
    def records(self) -> int:
        return self._posted.records - self._finished.records

    @property
    def size_bytes(self) -> int:
        return self._posted.size_bytes - self._finished.size_bytes

    def of(self, partition: Partition) -> tuple[int, int]:
        """Return the records and bytes of a partition that are in flight."""
        posted, finished = self._posted.of(partition), self._finished.of(partition)
        return posted[0] - finished[0], posted[1] - finished[1]

    def is_crowded_by(self, partition: Partition, partitions: int) -> bool:
        """Whether a partition has more than half of its equal part of the high mark in flight.

        If the flight is full, those partitions together have at least half of it.
        """
        records, size_bytes = self.of(partition)
        return max(records / self._records_max, size_bytes / self._bytes_max) * partitions > 1 / 2

    def is_full(self) -> bool:
        """Whether the high mark is reached."""
        return self.records >= self._records_max or self.size_bytes >= self._bytes_max

    def is_half_done(self) -> bool:
        """Whether there is room again: both measures at or below half of their mark."""
        return self.records * 2 <= self._records_max and self.size_bytes * 2 <= self._bytes_max


@dataclass(frozen=True, slots=True)
class Bounds:
    """Sizes and times of the poll thread; the reasons of the defaults stand in ``limits``."""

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


DEFAULT_BOUNDS = Bounds()
