"""Propagates watermarks to partitions that the application itself produces to.

After a ``group_by`` the records of all source partitions are interleaved, so their timestamps do
not show which timestamps are still to come. The source watermarks do. They are stored in the commit
markers, which are committed together with the forwarded records. The reader of a downstream
partition therefore repeats two steps, in this order: it reads the commit markers of all source
partitions, and then the read_uncommitted end offset of its own partition. Every record that the
sources sent up to these watermarks lies before that offset. Once the reader has passed the offset,
its partition takes the sources' watermark. If Kafka lost the end of the log, the remaining records
lie before the new end offset.

The combined watermark is that of the slowest source. The source owners know the delay of their
data, and commit an advancing watermark once a second while idle. A source whose watermark is
stalled thus holds the others back until it has been fully read and idle for `HOLD_MS_MAX`. A source
without any record may be excluded sooner if the other sources have live data. A source that is
itself downstream of a ``group_by`` is never excluded once it has a watermark: it may be idle only
because its own sources are slow.

Control records in the partition would carry the same information, but would cost each worker one
record per partition and second, and every consumer would have to understand them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from onceflow.decisions.event_time.watermarks import (
    HOLD_MS_MAX,
    PartitionIdleTimeout,
    UpstreamWatermarkProgress,
    WatermarkBlockingPartition,
    max_ignoring_none,
)
from onceflow.ids import Partition

_PENDING_MAX = 64
"""The maximum number of upstream watermarks that are queued for one partition.

A partition that is read slowly can exceed this limit. Every second watermark is then dropped, so
the partition's watermark advances in larger steps.
"""


class SourcePartitionSnapshot(NamedTuple):
    """The committed offset and watermark of one upstream partition, at one poll.

    Fields:
        offset: the committed offset; None before the first commit.
        watermark_ms: the watermark that was committed with the offset, or None. Offsets from before
            onceflow supported event time have no watermark.
        is_read: whether the partition is fully read. The end offset for this check is fetched after
            the committed offset. For a partition downstream of a ``group_by``, the flag is False if
            any of its own sources has a watermark.
        has_due_left: whether some results that are due at this watermark have not been sent yet.
            The previous watermark then still applies.
    """

    offset: int | None
    watermark_ms: int | None
    is_read: bool
    has_due_left: bool = False


class _SourcePartitionState(NamedTuple):
    """The tracked state of one source partition.

    Fields:
        snapshot: the latest snapshot.
        since_ms: the time when the snapshot last changed; None if there are unread records.
        is_idle_advancing: whether the watermark has advanced without a record.
    """

    snapshot: SourcePartitionSnapshot
    since_ms: int | None
    is_idle_advancing: bool = False


@dataclass(frozen=True, slots=True)
class SourceWatermarks:
    """The combined watermark of all source partitions that feed one topic.

    Attributes:
        watermark_ms: the watermark of the slowest source; None if unknown, or if no source ever had
            a record.
        holder: the source that holds the watermark back.
        idle_since_ms: the time when all sources became idle; None if more records may arrive.
        polled_ms: the time of the last poll.
    """

    watermark_ms: int | None
    holder: WatermarkBlockingPartition | None
    idle_since_ms: int | None
    polled_ms: int
    _sources: Mapping[Partition, _SourcePartitionState]

    @classmethod
    def initial(cls) -> SourceWatermarks:
        """Return the state before the first poll."""
        return cls(None, None, None, 0, {})

    def with_poll_result(
        self,
        snapshots: Mapping[Partition, SourcePartitionSnapshot],
        now_ms: int,
        age_ms: Callable[[int], int],
        idle_timeout: PartitionIdleTimeout,
    ) -> SourceWatermarks:
        """Return the state after another poll of all source partitions.

        Args:
            snapshots: the result of the poll, by partition.
            now_ms: the current monotonic time.
            age_ms: returns the age of an event time.
            idle_timeout: applies to sources that never had a record.
        """
        sources = {
            each: self._next_source_state(each, snapshot, now_ms)
            for each, snapshot in snapshots.items()
        }
        ages_ms = [
            age_ms(snapshot.watermark_ms)
            for snapshot in snapshots.values()
            if snapshot.watermark_ms is not None
        ]
        unused_ms = idle_timeout.max_hold_back_ms(max(ages_ms, default=0))
        holding = [
            WatermarkBlockingPartition(partition, snapshot.watermark_ms)
            for partition, (snapshot, since_ms, _) in sorted(sources.items())
            if since_ms is None
            or now_ms - since_ms < (unused_ms if snapshot.watermark_ms is None else HOLD_MS_MAX)
        ]
        holder = min(holding, key=lambda each: each.watermark_ms or -1, default=None)
        times_ms = [since_ms for _, since_ms, _ in sources.values() if since_ms is not None]
        return SourceWatermarks(
            max_ignoring_none(self.watermark_ms, None if holder is None else holder.watermark_ms),
            holder,
            max(times_ms) if len(times_ms) == len(sources) else None,
            now_ms,
            sources,
        )

    def _next_source_state(
        self, partition: Partition, snapshot: SourcePartitionSnapshot, now_ms: int
    ) -> _SourcePartitionState:
        before = self._sources.get(partition)
        if snapshot.has_due_left:
            watermark_ms = None if before is None else before.snapshot.watermark_ms
            return _SourcePartitionState(
                SourcePartitionSnapshot(snapshot.offset, watermark_ms, is_read=False), None
            )
        if not snapshot.is_read:
            return _SourcePartitionState(snapshot, None)
        if before is None or before.since_ms is None or before.snapshot.offset != snapshot.offset:
            return _SourcePartitionState(snapshot, now_ms)
        if before.snapshot != snapshot:
            return _SourcePartitionState(snapshot, now_ms, is_idle_advancing=True)
        return _SourcePartitionState(snapshot, before.since_ms, before.is_idle_advancing)

    def find_blocking_source(self) -> WatermarkBlockingPartition | None:
        """Return the source partition that holds the watermark back. Return None if there is no
        such partition, or if its watermark advances without records.
        """
        holder = self.holder
        return (
            None if holder is None or self._sources[holder.partition].is_idle_advancing else holder
        )

    def with_failed_poll(self) -> SourceWatermarks:
        """Return a copy of the state in which no source counts as idle.

        This method is called when a poll fails, because idle sources may have received records by
        now.
        """
        sources = {
            each: _SourcePartitionState(at.snapshot, None) for each, at in self._sources.items()
        }
        return replace(self, idle_since_ms=None, _sources=sources)


class PendingWatermarks:
    """Queues the upstream watermarks of a partition until they apply. A watermark applies once the
    partition has been read up to the offset recorded with it.
    """

    def __init__(self) -> None:
        self._pending: list[tuple[int, int]] = []
        """(end offset, watermark) pairs. Invariant: both increase."""
        self._idle: tuple[int, int] | None = None
        """Set while all sources are idle, and None otherwise.

        The pair holds the partition's last end offset, and the time when the sources became idle.
        """

    def add(self, end: int, sources: SourceWatermarks) -> None:
        """Queue the sources' watermark, to apply once the partition is read up to ``end``.

        Args:
            end: the partition's read_uncommitted end offset. It must be fetched after the sources'
                watermarks.
            sources: the combined watermark of the source partitions.
        """
        watermark_ms, since_ms = sources.watermark_ms, sources.idle_since_ms
        last_end, last_ms = self._pending[-1] if self._pending else (0, -1)
        if end < last_end:
            self._pending = [mark for mark in self._pending if mark[0] < end] + [(end, last_ms)]
            last_end = end
        self._idle = None if since_ms is None else (end, since_ms)
        if watermark_ms is None or watermark_ms <= last_ms:
            return  # An earlier end offset has at least this watermark.
        if self._pending and end == last_end:
            del self._pending[-1]
        self._pending.append((end, watermark_ms))
        if len(self._pending) > _PENDING_MAX:
            del self._pending[1:-1:2]

    def clear_idle_state(self) -> None:
        """Record that it is unknown whether the sources are still idle."""
        self._idle = None

    def progress_at(self, position: int) -> UpstreamWatermarkProgress:
        """Return the upstream watermark and idle time that apply at offset ``position``.

        All records below ``position`` must have been processed.
        """
        idle = self._idle
        return UpstreamWatermarkProgress(
            max((at_ms for end, at_ms in self._pending if end <= position), default=None),
            idle[1] if idle is not None and position >= idle[0] else None,
        )

    def discard_reached_watermarks(self, watermark_ms: int | None) -> None:
        """Discard the queued watermarks up to the partition's committed watermark."""
        if watermark_ms is not None:
            self._pending = [mark for mark in self._pending if mark[1] > watermark_ms]
