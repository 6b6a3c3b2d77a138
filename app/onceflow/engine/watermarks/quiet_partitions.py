"""Collects the evidence about partitions without new records that a task cannot see itself."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING

from onceflow.decisions.event_time.topic_delay import SiblingSnapshot, TopicDelayEstimator
from onceflow.engine.context.worker_context import WorkerContext, wall_ms
from onceflow.engine.watermarks.idle_timeout import get_idle_timeout
from onceflow.ids import Partition

if TYPE_CHECKING:
    from onceflow.decisions.commit.offset_metadata_codec import CommittedOffset, OffsetBackupRecord
    from onceflow.decisions.event_time.watermarks import InputWatermark


@dataclass(slots=True)
class _PolledPartition:
    """What the polls have shown of a partition's commits.

    Fields:
        changed_ms: When the offset or the watermark last changed.
        base_ms: The watermark as of the last records.
        moved_ms: When the offset last moved.
        resumed: When it last moved after a pause, and ``base_ms`` during that pause.
    """

    offset: int
    watermark_ms: int
    changed_ms: int
    base_ms: int
    moved_ms: float = float("-inf")
    resumed: tuple[float, int] = (float("-inf"), 0)


class QuietPartitions:
    """Knows since when offsets have not moved, and how far the topics of idle partitions are.

    `decisions.event_time.topic_delay` has the rules. The class sends no request.
    """

    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        self._inputs: Mapping[Partition, InputWatermark] = {}
        self._estimators: dict[tuple[Partition, int | None], TopicDelayEstimator] = {}
        """The estimators by partition and start of its idle period."""
        self._offsets: dict[Partition, tuple[int, int]] = {}
        """The last backed-up offset of each partition, and the time of its first backup."""
        self._polled: dict[Partition, _PolledPartition] = {}
        self._polled_ms = 0

    def restore(self, backups: Mapping[Partition, OffsetBackupRecord]) -> None:
        """Take over the times from the offset backup, also for partitions of other workers."""
        self._offsets |= {
            each: (at.offset, at.since_ms)
            for each, at in backups.items()
            if at.since_ms is not None
        }

    def record_backup(self, partition: Partition, offset: int) -> int | None:
        """Note that an offset is being backed up, and return its `OffsetBackupRecord.since_ms`."""
        if not self._context.topology.has_event_time:
            return None
        known = self._offsets.get(partition)
        if known is None or known[0] != offset:
            known = self._offsets[partition] = offset, wall_ms()
        return known[1]

    def get_quiet_ms(self, partition: Partition, offset: int | None) -> int:
        """Return for how long a partition is known to have been at ``offset``."""
        known = self._offsets.get(partition)
        return 0 if known is None or known[0] != offset else max(0, wall_ms() - known[1])

    def watch(
        self,
        inputs: Mapping[Partition, InputWatermark],
        own_topics: Container[str],
        should_follow: Callable[[str, InputWatermark], bool],
    ) -> None:
        """Select the partitions, among this worker's ``inputs``, that follow their topics."""

        @cache  # Partitions that begin together would see the same polls.
        def create(topic: str, *, has_own_samples: bool) -> TopicDelayEstimator:
            return TopicDelayEstimator(
                get_idle_timeout(self._context, topic),
                has_own_samples=has_own_samples,
                has_senders=topic in own_topics,
            )

        self._inputs = inputs
        self._estimators = {
            (each, at.idle_since_ms): self._estimators.get((each, at.idle_since_ms))
            or create(each.topic, has_own_samples=bool(at.ages_ms))
            for each, at in inputs.items()
            if self._context.topology.partition_counts[each.topic] > 1
            and should_follow(each.topic, at)
        }

    def list_wanted_partitions(self) -> frozenset[Partition]:
        """Return the partitions whose commit markers `add_poll` needs. It needs no end offsets."""
        return frozenset(
            Partition(topic, number)
            for topic in {each.topic for each, _ in self._estimators}
            for number in range(self._context.topology.partition_counts.get(topic, 0))
        )

    def add_poll(self, markers: Mapping[Partition, CommittedOffset], now_ms: int) -> None:
        """Update the estimates. Call this about once a second."""
        self._track_commits(markers, now_ms)
        topics: dict[str, dict[int, SiblingSnapshot]] = {}
        for each in markers.keys() & self.list_wanted_partitions():
            marker, own = markers[each].marker, self._inputs.get(each)
            committed_ms = marker.clock.clock_ms if marker and marker.clock else None
            # The watermark of an idle partition may be committed only once a minute.
            topics.setdefault(each.topic, {})[each.number] = SiblingSnapshot(
                markers[each].offset, committed_ms if own is None else own.watermark_ms
            )
        for estimator, topic in {e: p.topic for (p, _), e in self._estimators.items()}.items():
            estimator.add_poll(topics.get(topic, {}), now_ms, wall_ms())

    def _track_commits(self, markers: Mapping[Partition, CommittedOffset], now_ms: int) -> None:
        before, self._polled = self._polled, {}
        for each, commit in markers.items():
            offset, marker = commit.offset or 0, commit.marker
            at_ms = marker.clock.clock_ms if marker and marker.clock else 0
            known = before.get(each) or _PolledPartition(offset, at_ms, now_ms, at_ms)
            if (offset, at_ms) != (known.offset, known.watermark_ms):
                known.changed_ms, known.watermark_ms = now_ms, at_ms
            if offset != known.offset:
                if known.moved_ms < self._polled_ms:
                    known.resumed = now_ms, known.base_ms
                known.offset, known.base_ms, known.moved_ms = offset, at_ms, now_ms
            self._polled[each] = known
        self._polled_ms = now_ms

    def find_delayed_topics(self, limit_ms: int, since_ms: int) -> set[str]:
        """Return the topics in which a partition not past ``limit_ms`` has recently had records."""
        return {
            each.topic
            for each, known in self._polled.items()
            for moved_ms, base_ms in (known.resumed, (known.moved_ms, known.base_ms))
            if moved_ms >= since_ms and base_ms <= limit_ms
        }

    def get_unchanged_ms(self, partition: Partition) -> int:
        """Return for how long the polls have shown the same offset and watermark."""
        known = self._polled.get(partition)
        return 0 if known is None else self._polled_ms - known.changed_ms

    def get_topic_watermark_ms(
        self, partition: Partition, at: InputWatermark, unconfirmed_ms: int
    ) -> int | None:
        """Return a partition's `Progress.topic_watermark_ms`."""
        estimator = self._estimators.get((partition, at.idle_since_ms))
        return None if estimator is None else estimator.get_watermark_ms(wall_ms() - unconfirmed_ms)
