"""Computes watermarks for partitions that the application itself produces to.

After a ``group_by``, a downstream partition mixes records from all upstream partitions. So the
timestamps in the downstream partition do not show how far event time has advanced. Its watermark
comes from the upstream partitions instead, which are called its *sources*.

Each source's watermark is stored in the offset metadata, and is committed together with the
forwarded records. The reader of a downstream partition repeats these steps:

1. Read the committed watermarks of all sources. The lowest one is the *combined watermark*.
2. Read the end offset (read_uncommitted) of the downstream partition. All records that the sources
   sent up to their watermarks lie before this offset.
3. Read up to that offset, and then adopt the combined watermark. The end offset can move back if
   Kafka loses the end of the log. Reading up to the new end offset is then enough.

An idle source's watermark may advance even without records. The worker that owns the source then
commits the watermark once a second, while anything waits for it (`engine.watermarks.idle_mode`).

A dormant source follows the live ones (`topic_peers`). If none is live, a source whose watermark
stands still, or advances far behind the wall clock, holds back the combined watermark. So a source
is ignored once it has been fully read and has had no record for `HOLD_MS_MAX`, or for its idle
timeout if that is longer. There are three exceptions:

- A source that never had a record is ignored after its idle timeout. Unless its topic declares
  one, that follows from the delay of the other sources.
- A source may itself be downstream of a ``group_by``. It may then look idle just because its own
  sources are slow. So once it has a watermark, it is never ignored.
- A source may cause output without a new record, for example through its timers. It is ignored only
  if its watermark has stood still for that time.

An alternative design would send watermarks as control records. But each worker would have to send
one record per partition every second, and every consumer would have to understand these records.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from onceflow.decisions.event_time.watermarks import (
    CURRENT_AGE_MS_MAX,
    HOLD_MS_MAX,
    IDLE_LAG_FACTOR,
    PartitionIdleTimeout,
    UpstreamWatermarkProgress,
    WatermarkBlockingPartition,
    max_ignoring_none,
)
from onceflow.ids import Partition

_PENDING_MAX = 64
"""The maximum number of upstream watermarks that are queued for one partition.

Beyond this limit, every second watermark is dropped, so the watermark advances in larger steps.
"""


class SourcePartitionSnapshot(NamedTuple):
    """The committed offset and watermark of one upstream partition, as read in one poll.

    Fields:
        offset: the committed offset; None before the first commit.
        watermark_ms: the watermark that was committed with the offset, or None. Offsets that
            were committed before onceflow supported event time have no watermark.
        is_read: whether the partition has been read to its end, and may therefore become
            idle. The end offset is fetched after the committed offset. For a partition of a
            ``group_by`` or ``through`` topic, two more conditions must hold. The partition
            has no watermark, and the topics that feed it have always been empty.
        has_due_left: whether windows or timers are due at ``watermark_ms``, but have not sent
            their results yet. If so, downstream partitions keep using this partition's
            previous watermark.
        quiet_ms: for how long the offset backup shows the partition at ``offset``. It is None if
            an unchanged offset is no reason to ignore the partition.
    """

    offset: int | None
    watermark_ms: int | None
    is_read: bool
    has_due_left: bool = False
    quiet_ms: int | None = None

    def limit_to(self, limit_ms: int | None) -> SourcePartitionSnapshot:
        """Return a copy whose watermark is at most ``limit_ms``, if there is such a limit."""
        if limit_ms is None or self.watermark_ms is None:
            return self
        return self._replace(watermark_ms=min(self.watermark_ms, limit_ms))


class _SourcePartitionState(NamedTuple):
    """Tracks the watermark of one upstream partition, and how long the partition has been idle.

    Fields:
        snapshot: the partition's committed offset and watermark at the last poll.
        since_ms: the time since which the partition has been idle and ``snapshot`` has not
            changed. It is None while the partition has unread records, or has windows or
            timers that are due.
        is_idle_advancing: whether the watermark has advanced without a new record.
        active_ms: the last time when the offset moved, or the watermark kept up with the wall
            clock.
        read_since_ms: the time since which every poll has found the partition read to its end.
    """

    snapshot: SourcePartitionSnapshot
    since_ms: int | None
    is_idle_advancing: bool = False
    active_ms: int = 0
    read_since_ms: int | None = None

    def get_idle_since_ms(self, now_ms: int, idle_timeout: PartitionIdleTimeout) -> int | None:
        """Return the time from which the partition's hold on the combined watermark counts."""
        has_reached_limit = (
            self.snapshot.quiet_ms is not None
            and self.read_since_ms is not None
            and now_ms - self.read_since_ms >= idle_timeout.idle_after_ms
            and now_ms - self.active_ms >= HOLD_MS_MAX
        )
        return self.active_ms if has_reached_limit else self.since_ms


@dataclass(frozen=True, slots=True)
class SourceWatermarks:
    """The combined watermark of the source partitions that feed one topic.

    For example, the sources of a repartition topic are the input partitions from which its
    records come. Their committed watermarks are polled regularly.

    Attributes:
        watermark_ms: the watermark of the slowest source; None if unknown, or if no source
            ever had a record.
        holder: the slowest source, which holds the watermark back; None if no source does.
        idle_since_ms: the time when all sources became idle; None if more records may arrive.
        polled_ms: the time when the sources were last polled.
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
        idle_timeout: Callable[[str], PartitionIdleTimeout],
    ) -> SourceWatermarks:
        """Return a copy that is updated with newly polled watermarks of the source partitions.

        Args:
            snapshots: the committed offset and watermark of each source partition.
            now_ms: the current monotonic time.
            age_ms: returns how far a given event time is behind the wall clock.
            idle_timeout: returns the idle timeout of a source topic.
        """
        sources = {
            each: self._next_source_state(each, snapshot, now_ms, age_ms)
            for each, snapshot in snapshots.items()
        }
        ages_ms = [
            age_ms(at.snapshot.watermark_ms) // (IDLE_LAG_FACTOR if at.is_idle_advancing else 1)
            for at in sources.values()
            if at.snapshot.watermark_ms is not None
        ]
        delay_ms = max(ages_ms, default=0)
        timeouts = {topic: idle_timeout(topic) for topic in {each.topic for each in sources}}
        idle = {p: at.get_idle_since_ms(now_ms, timeouts[p.topic]) for p, at in sources.items()}
        marks = [
            WatermarkBlockingPartition(partition, at.snapshot.watermark_ms)
            for partition, at in sorted(sources.items())
        ]
        holding = [
            each
            for each in marks
            if (since_ms := idle[each.partition]) is None
            or now_ms - since_ms
            < timeouts[each.partition.topic].max_upstream_hold_back_ms(each.watermark_ms, delay_ms)
        ] or [each for each in marks if sources[each.partition].is_idle_advancing]
        holder = min(holding, key=lambda each: each.watermark_ms or -1, default=None)
        times_ms = [since_ms for since_ms in idle.values() if since_ms is not None]
        return SourceWatermarks(
            max_ignoring_none(self.watermark_ms, None if holder is None else holder.watermark_ms),
            holder,
            max(times_ms) if len(times_ms) == len(sources) else None,
            now_ms,
            sources,
        )

    def held_by(
        self, senders: SourceWatermarks, later_ms: int, before: SourceWatermarks
    ) -> SourceWatermarks:
        """Return a copy that waits for the ``senders`` of a source, which have a backlog.

        That source may look idle, and so have been left out. ``before`` is the previous result.
        """
        limit_ms = min(self.watermark_ms or 0, (senders.watermark_ms or 0) - later_ms)
        at_ms = max_ignoring_none(before.watermark_ms, limit_ms if limit_ms > 0 else None)
        return replace(self, watermark_ms=at_ms, idle_since_ms=None)

    def awaiting_first_watermark(self, earlier: Iterable[SourceWatermarks]) -> SourceWatermarks:
        """Return a copy that is not idle while an empty source holds back those with records.

        That source may also be further upstream, among the ``earlier`` ones.
        """
        is_held = any(each.is_held_by_empty_source for each in (self, *earlier))
        return replace(self, idle_since_ms=None) if is_held and self.watermark_ms is None else self

    @property
    def is_held_by_empty_source(self) -> bool:
        """Whether some sources have a watermark, but an empty one keeps this one unknown."""
        is_held = self.watermark_ms is None and self.holder is not None
        return is_held and any(at.snapshot.watermark_ms for at in self._sources.values())

    def _next_source_state(
        self,
        partition: Partition,
        snapshot: SourcePartitionSnapshot,
        now_ms: int,
        age_ms: Callable[[int], int],
    ) -> _SourcePartitionState:
        before = self._sources.get(partition)
        if snapshot.has_due_left:
            watermark_ms = None if before is None else before.snapshot.watermark_ms
            snapshot = SourcePartitionSnapshot(snapshot.offset, watermark_ms, is_read=False)
        if before is None or before.snapshot.offset != snapshot.offset:
            active_ms = now_ms - (snapshot.quiet_ms or 0)
            before = _SourcePartitionState(snapshot, None, active_ms=active_ms)
        has_moved = before.snapshot.watermark_ms != snapshot.watermark_ms
        is_current = has_moved and age_ms(snapshot.watermark_ms or 0) <= CURRENT_AGE_MS_MAX
        active_ms = now_ms if is_current else before.active_ms
        if not snapshot.is_read or before.since_ms is None:
            since_ms = now_ms if snapshot.is_read else None
            return _SourcePartitionState(
                snapshot, since_ms, active_ms=active_ms, read_since_ms=since_ms
            )
        since_ms = now_ms if has_moved else before.since_ms
        is_advancing = has_moved or (before.is_idle_advancing and now_ms - since_ms < HOLD_MS_MAX)
        return _SourcePartitionState(
            snapshot, since_ms, is_advancing, active_ms, before.read_since_ms
        )

    def find_blocking_source(self) -> WatermarkBlockingPartition | None:
        """Return the source partition that keeps the combined watermark from advancing.

        Return None if there is no such partition. Also return None if that partition is idle, and
        its watermark is advancing even without records.
        """
        holder = self.holder
        return (
            None if holder is None or self._sources[holder.partition].is_idle_advancing else holder
        )

    def with_failed_poll(self) -> SourceWatermarks:
        """Return a copy in which no upstream partition counts as idle.

        It is used when polling these partitions has failed, because they may have new records.
        """
        sources = {
            each: _SourcePartitionState(at.snapshot, None, active_ms=at.active_ms)
            for each, at in self._sources.items()
        }
        return replace(self, idle_since_ms=None, _sources=sources)


class PendingWatermarks:
    """Holds back upstream watermarks until a downstream partition is read far enough.

    The downstream partition belongs to an intermediate topic, such as that of a ``group_by``.
    When an upstream watermark advances, records that were forwarded earlier may still be
    unread in this partition. Applying the watermark immediately could make them late.

    So each watermark is queued together with the partition's end offset. The watermark takes
    effect once the partition has been read up to that offset.
    """

    def __init__(self) -> None:
        self._pending: list[tuple[int, int]] = []
        """The queued (offset, watermark) pairs. Invariant: both increase along the list."""
        self._idle: tuple[int, int] | None = None
        """An (offset, time) pair if all upstream partitions are known to be idle, or else None.

        The upstream partitions are those that feed this partition. The offset is the last known
        end offset of this partition. The time is when the upstream partitions became idle.
        """

    def add(self, end: int, sources: SourceWatermarks) -> None:
        """Queue an upstream watermark, which applies once this partition is read up to ``end``.

        Args:
            end: this partition's read_uncommitted end offset. It must have been fetched after the
                upstream watermarks were read.
            sources: the combined watermark of the upstream partitions that feed this partition.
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
        """Stop treating the upstream partitions as idle, after a failed attempt to poll them.

        They may have received records since the last successful poll.
        """
        self._idle = None

    def progress_at(self, position: int) -> UpstreamWatermarkProgress:
        """Return the upstream watermark that applies when this partition reaches ``position``.

        The upstream partitions are those that feed this partition. In this partition, all
        records below the offset ``position`` must have been processed.

        The result also says since when the upstream partitions have been idle. That time is set
        only if all of them are idle, and ``position`` is past every record that they sent here.
        """
        idle, reached_ms = self._idle, None
        for end, at_ms in self._pending:
            if end <= position:
                reached_ms = at_ms
        return UpstreamWatermarkProgress(
            reached_ms,
            idle[1] if idle is not None and position >= idle[0] else None,
        )

    def discard_reached_watermarks(self, watermark_ms: int | None) -> None:
        """Remove the queued watermarks that are at or below ``watermark_ms``.

        ``watermark_ms`` is the watermark that the partition has already committed.
        """
        if watermark_ms is not None:
            self._pending = [mark for mark in self._pending if mark[1] > watermark_ms]
