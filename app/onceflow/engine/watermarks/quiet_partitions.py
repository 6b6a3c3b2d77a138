"""Collects the evidence about partitions without new records that a task cannot see itself."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

from onceflow.decisions.event_time.topic_delay import SiblingSnapshot, TopicDelayEstimator
from onceflow.decisions.event_time.topic_peers import (
    DORMANT_AFTER_MS,
    get_dormant_after_ms,
    map_peers,
    map_result_sources,
)
from onceflow.decisions.event_time.watermarks import (
    CURRENT_AGE_MS_MAX,
    HOLD_MS_MAX,
    PartitionIdleTimeout,
    max_ignoring_none,
)
from onceflow.engine.context.worker_context import WorkerContext, wall_ms
from onceflow.engine.watermarks.idle_timeout import get_idle_timeout
from onceflow.ids import Partition

if TYPE_CHECKING:
    from onceflow.decisions.commit.offset_metadata_codec import CommittedOffset, OffsetBackupRecord
    from onceflow.decisions.dataflow import Dataflow
    from onceflow.decisions.event_time.watermarks import InputWatermark

type _IdlePeriod = tuple[Partition, int | None]
"""A partition, and the time at which it became idle."""


class _Watch(NamedTuple):
    """An estimator, and the topics whose partitions it sees."""

    topics: frozenset[str]
    estimator: TopicDelayEstimator[Partition]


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

    The rules are in `decisions.event_time.topic_delay` and `topic_peers`. It sends no request.
    """

    def __init__(self, context: WorkerContext, timed_by_value: Container[str]) -> None:
        self._context = context
        self._timed_by_value = timed_by_value
        self._inputs: Mapping[Partition, InputWatermark] = {}
        self._topic_watches: dict[_IdlePeriod, _Watch] = {}
        self._peer_watches: dict[_IdlePeriod, _Watch] = {}
        self._flow: Dataflow | None = None
        self._peers: Mapping[str, frozenset[str]] = {}
        self._result_sources: Mapping[str, frozenset[str]] = {}
        self._loaded_ms: dict[str, int] = {}
        """When a poll has last shown that a topic got old records."""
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
        flow: Dataflow,
        is_awaited: Callable[[str], bool],
    ) -> None:
        """Select the partitions, among this worker's ``inputs``, that may have to follow others."""
        context = self._context
        now_ms = context.mode.clock.process_ms()
        minimum = PartitionIdleTimeout(context.settings.idle_after_ms)
        if flow is not self._flow:
            self._flow = flow
            self._peers = map_peers(flow)
            self._result_sources = map_result_sources(flow, self._timed_by_value)

        @cache  # Partitions that begin together would see the same polls.
        def create(topics: frozenset[str], *, has_own_samples: bool, has_senders: bool) -> _Watch:
            estimator = TopicDelayEstimator[Partition](
                minimum, has_own_samples=has_own_samples, has_senders=has_senders
            )
            return _Watch(topics, estimator)

        self._inputs = inputs
        topic_watches: dict[_IdlePeriod, _Watch] = {}
        peer_watches: dict[_IdlePeriod, _Watch] = {}
        for each, at in inputs.items():
            topic = each.topic
            period = each, at.idle_since_ms
            is_exact = get_idle_timeout(context, topic).is_exact
            is_behind = at.is_left_behind(
                now_ms, minimum.idle_after_ms, context.mode.clock.age_ms, is_exact=is_exact
            )
            has_siblings = context.topology.partition_counts[topic] > 1
            if is_behind and has_siblings and not is_exact and is_awaited(topic):
                topic_watches[period] = self._topic_watches.get(period) or create(
                    frozenset([topic]),
                    has_own_samples=bool(at.ages_ms),
                    has_senders=topic in flow.sources,
                )
            peers = self._find_peers(topic, at)
            has_peers = len(peers) > 1 or (is_exact and has_siblings and bool(peers))
            if is_behind and has_peers:
                known = self._peer_watches.get(period)
                peer_watches[period] = (
                    known._replace(topics=peers)
                    if known
                    else create(peers, has_own_samples=False, has_senders=False)
                )
        self._topic_watches = topic_watches
        self._peer_watches = peer_watches

    def _find_peers(self, topic: str, at: InputWatermark) -> frozenset[str]:
        """Return a topic's peers. If its results are history, their inputs are among them."""
        peers = self._peers.get(topic, frozenset())
        sources = self._result_sources.get(topic)
        return peers | sources if peers and sources and at.delay_ms > HOLD_MS_MAX else peers

    def can_be_followed(self, topic: str) -> bool:
        """Return whether a partition of ``topic`` has siblings or peers."""
        has_siblings = self._context.topology.partition_counts[topic] > 1
        return has_siblings or len(self._peers.get(topic, ())) > 1

    def _list_watches(self) -> set[_Watch]:
        return {*self._topic_watches.values(), *self._peer_watches.values()}

    def _list_partitions(self, topics: frozenset[str]) -> frozenset[Partition]:
        counts = self._context.topology.partition_counts
        return frozenset(Partition(e, number) for e in topics for number in range(counts.get(e, 0)))

    def list_wanted_partitions(self) -> frozenset[Partition]:
        """Return the partitions whose commit markers `add_poll` needs. It needs no end offsets."""
        groups = {each.topics for each in self._list_watches()}
        return self._list_partitions(frozenset[str]().union(*groups))

    def add_poll(self, markers: Mapping[Partition, CommittedOffset], now_ms: int) -> None:
        """Update the estimates. Call this about once a second."""
        self._track_commits(markers, now_ms)
        results = self._flow.result_topics if self._flow else ()

        @cache
        def describe(topics: frozenset[str]) -> dict[Partition, SiblingSnapshot]:
            return {
                each: SiblingSnapshot(
                    markers[each].offset, self._get_reached_ms(each, topics), each.topic in results
                )
                for each in markers.keys() & self._list_partitions(topics)
            }

        for topics, estimator in self._list_watches():
            estimator.add_poll(describe(topics), now_ms, wall_ms())

    def _get_reached_ms(self, partition: Partition, topics: frozenset[str]) -> int | None:
        # The watermark of an idle partition may be committed only once a minute.
        if (own := self._inputs.get(partition)) is None:
            return self._polled[partition].watermark_ms or None
        # A live peer may wait for the dormant topic, because that is one of its senders.
        return own.highest_ms if len(topics) > 1 else own.watermark_ms

    def _track_commits(self, markers: Mapping[Partition, CommittedOffset], now_ms: int) -> None:
        before, self._polled = self._polled, {}
        for each, commit in markers.items():
            offset, marker = commit.offset or 0, commit.marker
            at_ms = marker.clock.clock_ms if marker and marker.clock else 0
            known = before.get(each) or _PolledPartition(offset, at_ms, now_ms, at_ms)
            has_records = offset != known.offset and at_ms != known.watermark_ms
            if has_records and wall_ms() - at_ms > CURRENT_AGE_MS_MAX:
                self._loaded_ms[each.topic] = now_ms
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
        period = partition, at.idle_since_ms
        watches = [self._topic_watches.get(period)]
        if period in self._peer_watches and self._is_dormant(partition.topic, at, unconfirmed_ms):
            watches.append(self._peer_watches[period])
        idle_until_ms = wall_ms() - unconfirmed_ms
        return max_ignoring_none(
            *[each.estimator.get_watermark_ms(idle_until_ms) for each in watches if each]
        )

    def _is_dormant(self, topic: str, at: InputWatermark, unconfirmed_ms: int) -> bool:
        now_ms = self._context.mode.clock.process_ms() - unconfirmed_ms
        timeout = get_idle_timeout(self._context, topic)
        has_senders = self._flow is not None and topic in self._flow.sources
        since_ms = at.idle_since_ms if timeout.is_exact else at.quiet_since_ms
        wait_ms = get_dormant_after_ms(at, timeout, has_senders=has_senders)
        if since_ms is None or now_ms - since_ms < wait_ms:
            return False
        # A load may write one partition after the other.
        loaded_ms = None if timeout.is_exact or has_senders else self._loaded_ms.get(topic)
        return loaded_ms is None or now_ms - loaded_ms >= DORMANT_AFTER_MS
