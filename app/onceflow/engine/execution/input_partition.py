"""The worker's state for each input partition.

One `InputPartition` holds the whole state of a partition, and is discarded when the partition is
revoked. `RecordIntake` queues the polled records and delivers them to agents. `DeliveryWaitReason`
lists the reasons why queued records may have to wait. Each reason is implemented in a separate
module, which reads and updates the `InputPartition`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from onceflow.decisions.progress.tracker import PartitionProgress, ProgressTracker
from onceflow.engine.execution.async_io_results import PartitionAsyncCalls
from onceflow.engine.execution.missed_records import MissedRecords
from onceflow.engine.execution.uncommitted_records import (
    UncommittedEventTimes,
    UncommittedRecords,
)
from onceflow.ids import MIN_OFFSET, Offset, Partition
from onceflow.kafka.records import RecordRun
from onceflow.limits import PIECE_RECORDS_FIRST


class DeliveryWaitReason(Enum):
    """The reason why a partition's queued records are not yet delivered to the agents.

    The reasons are checked in the order in which they are defined.
    """

    TABLES = "the tables of after=, or global tables, are not as far as the records"
    PAUSED = "somebody has paused an agent that reads them"
    SCHEMAS = "the registry has not sent a schema yet"
    COLUMNS = "a sink has rejected a row, and is reading the columns of its table"
    CALLS = "a call, ahead of an agent or in key order, has not returned"
    AHEAD = "the records would only wait in a sorted topic for those of other sources"
    ORDER = "another input of the task may have older records"
    OTHER_VERSION = "another version of the application is not as far, or takes over"
    SUSPECTS = "a record failed, and is to be tried alone"
    READERS = "several agents read the partition, and one has not read the piece before"
    EPOCH_SIZE = "a commit has timed out, so epochs are limited to fewer records"


class ArrivalTime(NamedTuple):
    """The time at which polled records reached the worker, on two clocks.

    Fields:
        process_ms: the time in milliseconds, from `TableWaitTracker.process_ms`. It is used to
            limit how long the records wait for the tables named in ``after=`` to catch up.
            The test driver replaces this clock with the test's time.
        monotonic_s: the time in seconds, from the monotonic clock.
    """

    process_ms: int
    monotonic_s: float


@dataclass(slots=True)
class QueuedRecordRun:
    """Consecutive polled records that wait in the queue of an input partition.

    Fields:
        run: the records.
        arrival: the time at which the records reached the worker.
        lacking: what the records still wait for. It has one entry for each schema that is not
            fetched yet, and one for each agent that was paused when the records arrived.
        held_by: the reason why the records wait. The value is `DeliveryWaitReason.TABLES` until the
            records reach the front of the queue.
    """

    run: RecordRun
    arrival: ArrivalTime
    lacking: set[Hashable]
    held_by: DeliveryWaitReason = DeliveryWaitReason.TABLES


@dataclass(slots=True, weakref_slot=True, eq=False)
class InputPartition:
    """The state of one input partition of this worker.

    If several agents read the partition, they get its records in small *slices*, so that no agent
    gets far ahead. See `reader_lockstep`.

    Fields:
        progress: how far the partition has been read, and what can still come.
        queue: the polled records that wait for delivery to the agents, in order.
        paused_at: the offset at which fetching resumes after backpressure; None while fetching.
        piece: the slice that the agents are reading, and the time in seconds at which they got it.
        piece_records: the number of records in the next slice.
        slow: the size of the last slice that was slow to process, and its duration in seconds.
        retry: the backoff timer of a failed record; None while no record waits for a retry.
        failed: maps (offset, agent) to the number of failures. A failure is counted only if
            the agent had not yet sent or written anything for the record.
        fails_since_ms: the Unix time at which the currently failing record first failed, or None.
        calls: maps each agent to its async I/O calls (``ahead=``).
        is_held_by_sink: whether the partition is paused because a sink rejects its rows, or
            because its records keep failing.
        unfinished: the records that have arrived and are not yet committed.
        delay_ms: how much older the last merged record was than its Kafka timestamp.
        lag: the number of records that the Kafka client has not delivered, and the age of the
            oldest in seconds; None before the client's first statistics.
        reported_lag: the lag including uncommitted records, as last reported to the metrics.
        end_offset: the end offset from the client's last statistics.
        timestamp_ms: the Kafka timestamp of the last delivered record, or None.
        event_ms: the event time of that record.
        event_times: the event times of the current transaction's records, if the app uses event
            time.
        withheld_ms: the highest event time that has not been applied to the watermark yet.
            An agent that has not started may still repartition records into this topic. So
            event times are withheld until all such agents have started.
        undelivered: the records that a stream would lack if it were opened now.
        moved: the progress of other partitions that this partition waits for, as the sum of
            their committed offsets. As long as the sum keeps changing, this partition is not
            reported as stalled.
    """

    partition: Partition
    progress: PartitionProgress = field(default_factory=PartitionProgress)
    queue: deque[QueuedRecordRun] = field(default_factory=deque["QueuedRecordRun"])
    paused_at: Offset | None = None
    piece: tuple[RecordRun, float] | None = None
    piece_records: int = PIECE_RECORDS_FIRST
    slow: tuple[int, float] | None = None
    retry: asyncio.TimerHandle | None = None
    failed: dict[tuple[int, str], int] = field(default_factory=dict["tuple[int, str]", int])
    fails_since_ms: int | None = None
    calls: dict[str, PartitionAsyncCalls] = field(default_factory=dict[str, "PartitionAsyncCalls"])
    is_held_by_sink: bool = False
    unfinished: UncommittedRecords = field(default_factory=UncommittedRecords)
    delay_ms: int | None = None
    lag: tuple[int, float] | None = None
    reported_lag: tuple[int, float] | None = None
    end_offset: int | None = None
    timestamp_ms: int | None = None
    event_ms: int | None = None
    event_times: UncommittedEventTimes = field(default_factory=UncommittedEventTimes)
    withheld_ms: int | None = None
    undelivered: MissedRecords = field(default_factory=MissedRecords)
    moved: int | None = None

    @property
    def held_by(self) -> DeliveryWaitReason | None:
        """The reason why the partition's queued records wait, or None if the queue is empty."""
        return self.queue[0].held_by if self.queue else None

    @property
    def queued_records(self) -> int:
        """The number of queued records. Computing it iterates over the whole queue."""
        return sum([len(each.run) for each in self.queue])

    def cancel_retry_timer(self) -> None:
        """Cancel the back-off timer of the partition's failed record, if a timer is running."""
        if self.retry is not None:
            self.retry.cancel()
            self.retry = None


class InputPartitions(dict[Partition, InputPartition]):
    """The input partitions of this worker. Entries are created on first access.

    Fields:
        busy: the partitions with uncommitted records, for fast iteration.
        backfilling: the partitions whose tables lack records that were consumed before; each with
            whether one of these tables is global.
    """

    __slots__ = ("backfilling", "busy", "tracker")

    def __init__(self) -> None:
        super().__init__()
        self.busy: dict[InputPartition, None] = {}
        self.backfilling: dict[Partition, bool] = {}
        self.tracker = ProgressTracker()

    def __missing__(self, partition: Partition) -> InputPartition:
        made = self[partition] = InputPartition(partition)
        self.tracker.partitions[partition] = made.progress
        return made

    def add_run(self, run: RecordRun) -> InputPartition:
        """Track polled records as uncommitted, and return their `InputPartition`."""
        at = self[run.partition]
        at.progress.on_queued(run.offsets[-1], run.arrived_s)
        at.unfinished.add_run(run)
        self.busy[at] = None
        return at

    def discard_committed(self, offsets: Mapping[Partition, int]) -> int:
        """Discard the records below the committed offsets, and return their number."""
        records = 0
        for at in [*self.busy]:
            records += at.unfinished.discard_committed(offsets.get(at.partition, MIN_OFFSET))
            if not at.unfinished:
                del self.busy[at]
        return records

    def drop_partitions(self, partitions: Iterable[Partition]) -> None:
        """Discard the state of partitions that this worker lost."""
        for partition in partitions:
            at = self.pop(partition, None)
            if at is not None:
                del self.tracker.partitions[partition]
                at.cancel_retry_timer()
                self.busy.pop(at, None)
                self.backfilling.pop(partition, None)
