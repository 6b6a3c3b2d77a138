"""Detects partitions that a consumer no longer fetches, although their leader is available.

During a broker's restart, librdkafka 2.16 can store a leader epoch that never existed. It then
ignores the partition's real metadata as outdated, and retries forever without reporting an error.
Only a new client fetches the partition again.

The probable cause is librdkafka's issue 5280. One Fetch response can name a new leader for some
partitions and none for others (KIP-951). ``rd_kafka_handle_Fetch_metadata_update`` counts all these
partitions, fills in only those with a leader, and applies the rest from uninitialized memory. That
can also crash the process.

A partition is *stalled* if its position stays the same over three checks, its leader answers a
ListOffsets request at the last two, and there is evidence that fetching has stopped:

- The group consumer's statistics show that fetches fail. While they do not, no request delays it.
- A reader has no statistics, because they would pile up in memory while it is not polled. Its
  evidence is that the leader has records after the position.

During an outage or without a leader, the request fails, so no client is replaced.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from confluent_kafka import OFFSET_END, OFFSET_INVALID, Consumer, KafkaException, TopicPartition

from onceflow.ids import Partition
from onceflow.kafka.configuration import Settings
from onceflow.kafka.consumer_lag_stats import find_failing_fetches
from onceflow.kafka.consumer_seeking import to_topic_partitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

log = EventLogger(__name__)

CHECK_INTERVAL_S: Final = 10.0
"""The least time between two checks."""

REPEAT_AFTER_S: Final = 600.0
"""How long a stall that a new client has not fixed is ignored."""

_REQUEST_TIMEOUT_S: Final = 2.0
"""Allows for three attempts. The first request has the wrong epoch too, and only after its last
attempt does librdkafka drop that epoch from the cache that later requests use.
"""

_RESPONDING_TIMEOUT_S: Final = 5.0
"""The same for a broker that is known to respond. Each attempt may wait behind a long fetch."""


class _Offsets(NamedTuple):
    position: int
    high_watermark: int


class StalledFetchDetector:
    """Decides when to replace a consumer. Use it on the thread that polls the consumer."""

    def __init__(self) -> None:
        self._checked_s: float | None = None
        self._statistics: str | None = None
        self._offsets: dict[Partition, _Offsets] = {}
        self._suspects: set[tuple[Partition, int]] = set()
        self._ignored_until_s: dict[tuple[Partition, int], float] = {}

    def watch_statistics(self, settings: Settings) -> Settings:
        """Return consumer settings whose statistics, if enabled, also reach this detector."""
        if (forward := settings.get("stats_cb")) is None:
            return settings

        def on_statistics(document: str) -> None:
            self._statistics = document
            forward(document)

        return {**settings, "stats_cb": on_statistics}

    def reset(self) -> None:
        """Discard the earlier checks, because the consumer starts fetching again."""
        self._offsets, self._suspects = {}, set()

    def is_due(self, now_s: float) -> bool:
        """Return whether it is time to call `check`."""
        if self._checked_s is None:
            self._checked_s = now_s
        return now_s - self._checked_s >= CHECK_INTERVAL_S

    def check(self, consumer: Consumer, positions: Mapping[Partition, int], now_s: float) -> bool:
        """Return whether the consumer must be replaced, and log a warning if so. This may block.

        Call it only after a poll has emptied the consumer's queue, because a full queue also stops
        fetching. ``positions`` has the next offset of each partition that is not paused.
        """
        self._checked_s = now_s
        try:
            suspects = self._find_suspects(consumer, positions)
        except KafkaException:  # Polls report the errors that matter.
            suspects = set[tuple[Partition, int]]()
        self._ignored_until_s = {at: s for at, s in self._ignored_until_s.items() if s > now_s}
        stalled = (suspects & self._suspects) - self._ignored_until_s.keys()
        self._suspects = suspects
        if stalled:
            self._ignored_until_s |= dict.fromkeys(stalled, now_s + REPEAT_AFTER_S)
            self.reset()
            names = [f"{each.topic}[{each.number}]" for each, _ in sorted(stalled)]
            log.warning(
                LogEvent.FETCH_STALLED,
                partitions=names,
                meaning="the Kafka client stopped fetching and is replaced; no data is lost",
            )
        return bool(stalled)

    def _find_suspects(
        self, consumer: Consumer, positions: Mapping[Partition, int]
    ) -> set[tuple[Partition, int]]:
        """Return the partitions that seem stalled since the last check, with their positions."""
        failing = frozenset[Partition]()
        if self._statistics is not None:
            failing = find_failing_fetches(self._statistics)
            positions = {each: at for each, at in positions.items() if each in failing}
        before, self._offsets = self._offsets, _get_cached_offsets(consumer, positions, failing)
        unmoved: dict[Partition, int] = {}
        for each in before.keys() & self._offsets.keys():
            position = self._offsets[each].position
            if position == before[each].position:
                unmoved[each] = position
            elif position < before[each].high_watermark:
                return set()  # This partition's backlog may starve the others.
        timeout_s = _RESPONDING_TIMEOUT_S if failing else _REQUEST_TIMEOUT_S
        ends = _fetch_end_offsets(consumer, unmoved, timeout_s) if unmoved else {}
        return {(p, unmoved[p]) for p, end in ends.items() if p in failing or end > unmoved[p]}


def _get_cached_offsets(
    consumer: Consumer, positions: Mapping[Partition, int], failing: Collection[Partition]
) -> dict[Partition, _Offsets]:
    """Return the offsets of the partitions that are failing, or have had any fetch response."""
    found: dict[Partition, _Offsets] = {}
    # The client's position also passes transaction markers.
    for each in consumer.position(to_topic_partitions(positions)) if positions else ():
        partition = Partition(each.topic, each.partition)
        low, high = consumer.get_watermark_offsets(each, cached=True)
        if (low != OFFSET_INVALID or partition in failing) and positions[partition] >= 0:
            found[partition] = _Offsets(max(each.offset, positions[partition]), high)
    return found


def _fetch_end_offsets(
    consumer: Consumer, partitions: Collection[Partition], timeout_s: float
) -> dict[Partition, int]:
    """Ask the leaders how far the consumer can read at its isolation level."""
    lookups = [TopicPartition(*each, OFFSET_END) for each in partitions]
    return {
        Partition(each.topic, each.partition): each.offset
        for each in consumer.offsets_for_times(lookups, timeout_s)
        if each.error is None and each.offset >= 0
    }
