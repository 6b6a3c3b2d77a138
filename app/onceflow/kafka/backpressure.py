"""Counts fetched but unprocessed records, so that the consumer knows when to pause.

The consumer runs on the poll thread, which counts the records that it hands to the event loop. The
event loop counts the records that it has finished. The difference is the number of records *in
flight*. Each counter has a single writer, so no lock is needed.

``PollLimits`` holds the poll thread's size limits and timeouts.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum

from onceflow import limits
from onceflow.ids import Partition

POLL_LINGER_S = 0.002
"""How long a consumer poll waits for more records after the first record has arrived.

The wait adds 2 ms of latency, but wakes the event loop less often at moderate rates. A poll that
has reached its record limit returns immediately.
"""

POLL_IDLE_S = 0.05
"""The consumer's poll timeout when no records arrive.

A command sent to the poll thread may be delayed by up to this long.
"""

HOLD_OTHERS_S = 0.5
"""A shorter ``HOLD_S``, which applies if only some of the partitions are congested.

Under backpressure, the poll thread stops fetching and waits for the agents to catch up.
That wait also starves the partitions that are not congested. So after this time, the
thread pauses the congested partitions. It then polls the other partitions until the
backlog of unprocessed records exceeds its limit by 50 %.

With this value, an agent that processes 200,000 records a second loses no throughput.
"""

REVOKE_S_MAX = 10.0
"""The default for how long the poll thread waits for a revocation to be handled.

When this time is up, the thread drops the partitions without a clean handover, and the
broker rejects any later commit. The engine's own timeout (``revoke_timeout_s``, 5 s by
default) must expire first, so a worker replaces this value with twice that timeout.
"""

LOST_S_MAX = 1.0
"""Timeout for handling lost partitions. It is short because nothing can be committed anymore."""

_POLL_SHARE = 1 / 8
"""The part of the in-flight bytes that one poll may take. A poll briefly holds two copies."""

_PAUSED_POLL_SHARE = 0.6
"""The part of a partition's equal share that one poll may take while others are paused.

That is just enough to make the partition congested, so that it is paused too.
"""

_RECORD_BYTES_MIN = 256
"""The memory that even a tiny record takes, as Python objects."""


class BackpressureState(Enum):
    """Whether the thread that polls Kafka is slowing down to let processing catch up.

    A record is *in flight* if it was fetched but is not processed yet.

    - OPEN: The normal state, in which the thread polls freely.
    - HELD: Too many records are in flight, so the thread waits.
    - PAUSED: HELD has lasted too long. The partitions with many records in flight are paused, and
      the other partitions are still read.

    The state returns to OPEN when the records in flight drop to half of the limit.

    A paused partition also resumes as soon as none of its own records is in flight. This
    prevents a deadlock. The records of other partitions may be waiting for records from the
    paused partition, and the number in flight would then never drop.
    """

    OPEN = "open"
    HELD = "held"
    PAUSED = "paused"


class RecordSizeEstimate:
    """Converts bytes to records, because a poll can be limited only by its number of records.

    The estimate follows larger records at once, and smaller ones gradually. If it is too low, one
    poll takes at most what the client has prefetched.
    """

    def __init__(self) -> None:
        self._size_bytes = _RECORD_BYTES_MIN

    def observe(self, records: int, size_bytes: int) -> None:
        """Take account of polled records with this decompressed size."""
        mean_bytes = size_bytes // (records or 1)
        self._size_bytes = max(mean_bytes, self._size_bytes * 3 // 4, _RECORD_BYTES_MIN)

    def count_records_in(self, size_bytes: float) -> int:
        """Return the number of records that fill ``size_bytes``, which is at least 1."""
        return int(size_bytes // self._size_bytes) + 1


class _RecordCounter:
    """Counts records and their bytes, in total and per partition. One thread updates it."""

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


class InFlightRecordTracker:
    """Counts the records and bytes that were fetched but are not processed yet.

    Fetching stops at a limit (the high mark), and resumes at half of that limit (the low mark).
    """

    def __init__(self, records_max: int, bytes_max: int) -> None:
        self._records_max = records_max
        self._bytes_max = bytes_max
        self._posted, self._finished = _RecordCounter(), _RecordCounter()
        self.record_size = RecordSizeEstimate()

    def count_posted_records(self, partition: Partition, records: int, size_bytes: int) -> None:
        """Add records to the in-flight count when they are handed to the event loop.

        Only the consumer's poll thread may call this method.
        """
        self._posted.add(partition, records, size_bytes)
        self.record_size.observe(records, size_bytes)

    def count_finished_records(self, partition: Partition, records: int, size_bytes: int) -> None:
        """Subtract processed or dropped records from the in-flight count.

        Only the event loop may call this method.
        """
        self._finished.add(partition, records, size_bytes)

    @property
    def records(self) -> int:
        return self._posted.records - self._finished.records

    @property
    def size_bytes(self) -> int:
        return self._posted.size_bytes - self._finished.size_bytes

    @property
    def posted(self) -> tuple[int, int]:
        """The count and total bytes of all records that were handed to the event loop."""
        return self._posted.records, self._posted.size_bytes

    def measure_volume_since(self, posted: tuple[int, int]) -> float:
        """Return the growth of `posted` since an earlier value, as a multiple of the limit."""
        return max(
            (self._posted.records - posted[0]) / self._records_max,
            (self._posted.size_bytes - posted[1]) / self._bytes_max,
        )

    def limit_poll(self, records_max: int, flow: BackpressureState, partitions: int) -> int:
        """Return how many records the next poll may take, when ``partitions`` are being read.

        In the state PAUSED, each partition can add a poll, so they share the room for it.
        """
        share = _POLL_SHARE
        if flow is BackpressureState.PAUSED:
            room = 1 - self.size_bytes / self._bytes_max
            share = min(share, max(room / 2, _PAUSED_POLL_SHARE / (partitions or 1)))
        return min(records_max, self.record_size.count_records_in(share * self._bytes_max))

    def get_in_flight(self, partition: Partition) -> tuple[int, int]:
        """Return the count and total bytes of a partition's fetched but unprocessed records."""
        posted, finished = self._posted.get_counts(partition), self._finished.get_counts(partition)
        return posted[0] - finished[0], posted[1] - finished[1]

    def is_partition_congested(self, partition: Partition, partitions: int) -> bool:
        """Return whether a partition has so many unprocessed records that it should be paused.

        ``partitions`` is the number of partitions being read.
        """
        records, size_bytes = self.get_in_flight(partition)
        # The threshold is half of an equal share. When a limit is reached, the congested partitions
        # therefore account for at least half of it.
        return max(records / self._records_max, size_bytes / self._bytes_max) * partitions > 1 / 2

    def find_drained_partitions(self, partitions: Iterable[Partition]) -> frozenset[Partition]:
        """Return the given partitions whose fetched records have all been processed."""
        return frozenset(each for each in partitions if not self.get_in_flight(each)[0])

    def is_full(self) -> bool:
        """Whether the records or bytes in flight have reached their limit."""
        return self.records >= self._records_max or self.size_bytes >= self._bytes_max

    def is_below_resume_threshold(self) -> bool:
        """Return whether both the records and the bytes in flight are at most half their limit."""
        return self.records * 2 <= self._records_max and self.size_bytes * 2 <= self._bytes_max


@dataclass(frozen=True, slots=True)
class PollLimits:
    """The size limits and timeouts of the thread that polls the Kafka consumer.

    The module `onceflow.limits` explains the defaults.
    """

    run_records_max: int = limits.RUN_RECORDS_MAX
    poll_records_max: int = limits.POLL_RECORDS_MAX
    poll_linger_s: float = POLL_LINGER_S
    poll_idle_s: float = POLL_IDLE_S
    flight_records_max: int = limits.FLIGHT_RECORDS_MAX
    flight_bytes_max: int = limits.FLIGHT_BYTES_MAX
    hold_s: float = limits.HOLD_S
    hold_others_s: float = HOLD_OTHERS_S
    revoke_s: float = REVOKE_S_MAX
    lost_s: float = LOST_S_MAX


DEFAULT_POLL_LIMITS = PollLimits()
