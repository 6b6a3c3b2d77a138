"""Tracks the read position and the consumer lag of this worker's partitions.

The lag is the sum of two counts. The first is the records that the Kafka client has not delivered
yet; its statistics provide this count every second or two. The second is the records that the
worker has polled but not finished.
"""

from __future__ import annotations

from collections.abc import Callable
from collections.abc import Set as AbstractSet
from typing import TYPE_CHECKING

from onceflow.engine.context.worker_context import WorkerContext, wall_ms
from onceflow.engine.execution.input_partition import InputPartition, InputPartitions
from onceflow.engine.execution.uncommitted_records import get_watermark_times
from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.kafka.consumer_lag_stats import RESPONSE_AGE_S_MAX, PartitionLagStats
from onceflow.kafka.consumer_lag_stats import parse_consumer_stats as parse_statistics
from onceflow.kafka.records import RecordRun
from onceflow.observe import metric_definitions

if TYPE_CHECKING:
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.kafka.client_protocols import PollThreadProtocol


class ReadProgress:
    """Tracks the read position and the consumer lag of each input partition.

    Fields:
        inputs: the input partitions of this worker.
        moved_numbers: the partition numbers with a new position since the last epoch ended.
    """

    def __init__(
        self,
        context: WorkerContext,
        inbox: CommitEventInbox,
        inputs: InputPartitions,
        poll_thread: Callable[[], PollThreadProtocol | None],
    ) -> None:
        """Create the tracker. ``poll_thread`` returns the current poll thread, or None."""
        self.inputs = inputs
        self.moved_numbers: set[int] = set()
        self._context = context
        self._inbox = inbox
        self._poll_thread = poll_thread

    def on_records_delivered(self, at: InputPartition, run: RecordRun) -> None:
        """Update a partition's latest timestamp and event time when agents receive records."""
        if self._context.topology.has_watermarks:
            at.event_times.add_run(run)
        at.timestamp_ms = run.kafka_timestamps[-1]
        event_ms = get_watermark_times(run)[-1]
        if event_ms >= 0:
            at.event_ms = event_ms

    def get_last_event_time_s(self, partition: Partition) -> float | None:
        """Return the event time of the last delivered record in Unix seconds, or None."""
        at = self.inputs.get(partition)
        return None if at is None or at.event_ms is None else at.event_ms / 1000

    @property
    def fetched_partitions(self) -> AbstractSet[Partition]:
        """A view of the partitions that the poll thread is currently fetching."""
        poll = self._poll_thread()
        return frozenset[Partition]() if poll is None else poll.started_partitions

    def is_caught_up(self, at: InputPartition, position: int) -> bool:
        """Return whether a partition is processed to its end. ``position`` is its next offset.

        A paused partition is not caught up.
        """
        # This is also False during a broker outage or an open transaction, because the client's end
        # offset is then out of date.
        is_idle = at.progress.is_idle(position, env.monotonic() - RESPONSE_AGE_S_MAX)
        return is_idle and at.partition in self.fetched_partitions

    def check_idleness(
        self, at: InputPartition, position: int, latest_ms: int | None
    ) -> tuple[bool, int]:
        """Return whether a partition is caught up, and for how many ms that is unconfirmed.

        ``latest_ms`` is the highest event time of the epoch's records. Unselected records have
        none, and a steady stream of them must not keep the partition from becoming idle.
        """
        is_caught_up, now_s = self.is_caught_up(at, position), env.monotonic()
        confirmed_s = at.progress.confirmed_s if at.progress.at_end_s > 0 else now_s
        read_s = (
            None if is_caught_up or latest_ms is not None else at.progress.find_read_s(position)
        )
        if read_s and at.partition in self.fetched_partitions:
            is_caught_up, confirmed_s = True, read_s
        return is_caught_up, round(max(0, now_s - confirmed_s) * 1000)

    def on_statistics(self, document: str) -> None:
        """Handle a librdkafka statistics report. Runs on the poll thread."""
        self._context.metrics.statistics.update("consumer", document)
        poll = self._poll_thread()
        if poll is not None:
            behind = parse_statistics(document)
            poll.post_after_records(self._update_lag, (env.monotonic(), poll.held_back, behind))

    def _update_lag(
        self, statistics: tuple[float, frozenset[Partition], dict[Partition, PartitionLagStats]]
    ) -> None:
        """Update each partition's consumer lag and lag metrics from a librdkafka report.

        The report treats polled records as consumed. So the poll thread schedules this call to
        run after the worker has received all records polled so far.

        Args:
            statistics: the monotonic time of the report, the partitions that were paused for
                backpressure, and the lag statistics of each partition.
        """
        (measured_s, held_back, behind), mine = statistics, self._inbox.machine.committed_offsets
        at_ms, update = wall_ms(), self._context.metrics.update
        for partition, measured in behind.items():
            # Statistics from before a partition was lost may come after that.
            if partition not in mine:
                continue
            lag = measured.offset_lag
            if lag < 0 and measured.has_fetched:  # and none was delivered since it was positioned
                lag = measured.last_stable_offset - mine[partition]
            if mine[partition] < 0 and (backlog := self._context.backlogs.get(partition)):
                # The statistics are those of the paused partition behind the backlog.
                lag = backlog.count_lag(mine[partition], measured.last_stable_offset)
                self.inputs[partition].lag = lag, 0.0
                update(metric_definitions.OFFSET_LAG, lag, *partition)
                continue
            if lag < 0:
                continue
            at = self.inputs[partition]
            at.end_offset = measured.last_stable_offset
            is_at_end = measured.is_at_end and partition not in held_back
            at_end_s = min(measured_s, measured.answered_s)
            at.progress.on_consumer_report(at_end_s if is_at_end else None)
            if partition.topic in self._context.topology.selectively_timed_topics:
                at.progress.on_end_reported(measured_s, measured.high_offset)
            behind_s = 0.0
            if lag > 0 and at.timestamp_ms is not None:
                behind_s = max(0.0, (at_ms - at.timestamp_ms) / 1000)
            at.lag = lag, behind_s
            total_lag = at.lag
            if lag or at.unfinished:
                total_lag = compute_lag(at, mine[partition]) or total_lag
            if total_lag != at.reported_lag:
                at.reported_lag = total_lag
                update(metric_definitions.OFFSET_LAG, total_lag[0], *partition)
                update(metric_definitions.TIME_LAG, total_lag[1], *partition)


def compute_lag(at: InputPartition, committed: int | None) -> tuple[int, float] | None:
    """Return a partition's lag as (unprocessed records, age of the oldest in seconds).

    Queued and in-flight records count as unprocessed. Return None if the lag is unknown.
    """
    known, end = at.lag, at.end_offset
    if known is None or committed is None or end is None:
        return known
    lag, behind_s = known
    handed_over = end - lag
    in_flight, first_ms = at.unfinished.count_records_before(handed_over)
    lag = in_flight + max(0, end - max(handed_over, committed))
    if first_ms is not None:
        behind_s = max(0.0, (wall_ms() - first_ms) / 1000)
    return lag, behind_s if lag else 0.0
