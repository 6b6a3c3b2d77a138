"""Makes partitions take turns when their backlogs do not fit into one fetch.

A broker fills a fetch in the order of the request. librdkafka rotates that order, but starts again
with the same partition whenever its queue has been full (``rd_kafka_broker_active_toppar_add``).
So the first few partitions with a backlog would starve all others.

A partition is *starved* if it has unread records, but delivered none during a whole turn. The
backlogs that have had their turn are then paused. If a starved partition has only a few records,
all backlogs are paused until they arrive. Pausing discards prefetched records, so turns are long.

Safety: The caller resumes a partition by seeking to its position, so a pause neither skips nor
repeats records. It cannot deadlock either: all pauses end when the starved partitions have
delivered nothing for ``_PATIENCE_S``.
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from typing import Final

from confluent_kafka import Consumer

from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.kafka.backpressure import InFlightRecordTracker
from onceflow.kafka.consumer_seeking import to_topic_partitions
from onceflow.kafka.position_watch import Positions

_TURN_MS: Final = 2_000
"""The shortest turn. A change of turns can leave the consumer idle for one empty fetch."""

_TURN_VOLUME: Final = 2
"""A turn delivers at least this many times the in-flight limit, which is more than is prefetched.

Slow agents would make such a turn long, but backpressure pauses their partitions much sooner.
"""

_BACKLOG_BYTES: Final = 1 << 20
"""The lag from which a partition takes a noticeable part of a fetch."""

_PATIENCE_S: Final = 1.0
"""How long partitions stay paused while no starved partition delivers records."""

_BLOCKED_S: Final = 30.0
"""How long a partition gets no turn after an unused one. An open transaction may block it."""


class FetchRotation:
    """Pauses partitions in favour of starved ones. Only the consumer's thread uses it."""

    def __init__(self, flight: InFlightRecordTracker) -> None:
        self._flight = flight
        self._turn_started_s = self._progress_s = env.monotonic()
        self._volume_at_turn = flight.posted
        self._offsets_at_turn: Mapping[Partition, int] = {}
        self._backlogs: set[Partition] = set()
        self._served: set[Partition] = set()
        self._paused: set[Partition] = set()
        # The offset that each starved partition should reach.
        self._targets: dict[Partition, int] = {}
        self._missing_records = 0
        self._blocked_until_s: dict[Partition, float] = {}

    def rotate(
        self, consumer: Consumer, positions: Positions, held_back: AbstractSet[Partition]
    ) -> AbstractSet[Partition]:
        """Pause the partitions that must give way, and return the started ones to resume."""
        is_turn_over = (
            self._flight.measure_volume_since(self._volume_at_turn) >= _TURN_VOLUME
            and (env.monotonic() - self._turn_started_s) * 1000 >= _TURN_MS
        )
        if not (is_turn_over or self._paused):
            return frozenset()
        offsets = {p: at for p, (at, _) in positions.items() if at >= 0 and p not in held_back}
        if is_turn_over:
            self._begin_turn(consumer, offsets)
        self._drop_finished_targets(offsets)
        giving_way = self._backlogs if self._targets.keys() - self._backlogs else self._served
        before = self._paused
        self._paused = offsets.keys() & giving_way if self._targets else set()
        if added := self._paused - before:
            consumer.pause(to_topic_partitions(sorted(added)))
        return offsets.keys() & (before - self._paused)

    def _begin_turn(self, consumer: Consumer, offsets: Mapping[Partition, int]) -> None:
        now_s = self._turn_started_s = self._progress_s = env.monotonic()
        before, self._offsets_at_turn = self._offsets_at_turn, offsets
        self._volume_at_turn = self._flight.posted
        lags = _get_cached_lags(consumer, offsets)
        starved = {
            each
            for each in lags
            if offsets[each] == before.get(each) and self._blocked_until_s.get(each, now_s) <= now_s
        }
        few_records = self._flight.record_size.count_records_in(_BACKLOG_BYTES)
        self._backlogs = {each for each, lag in lags.items() if lag > few_records}
        advances = {
            p: offsets[p] - before[p]
            for p in before.keys() & self._backlogs
            if offsets[p] > before[p]
        }
        self._served = (self._served & self._backlogs) | advances.keys()
        if starved & self._backlogs <= self._served:  # All have had a turn.
            self._served = set(advances)
        # With half of the lag left, the others resume before the consumer runs out of records.
        most = max(advances.values(), default=0)
        self._targets = {
            p: offsets[p] + max(1, min(most, lags[p] // 2)) for p in starved - self._served
        }

    def _drop_finished_targets(self, offsets: Mapping[Partition, int]) -> None:
        self._targets = {p: at for p, at in self._targets.items() if offsets.get(p, at) < at}
        missing, now_s = sum(at - offsets[p] for p, at in self._targets.items()), env.monotonic()
        if missing != self._missing_records:
            self._missing_records, self._progress_s = missing, now_s
        elif now_s - self._progress_s > _PATIENCE_S:
            if self._flight.is_below_resume_threshold():  # Otherwise, the agents caused the wait.
                unused = self._targets.keys() - self._paused
                self._blocked_until_s |= dict.fromkeys(unused, now_s + _BLOCKED_S)
            self._targets = {}


def _get_cached_lags(consumer: Consumer, offsets: Mapping[Partition, int]) -> dict[Partition, int]:
    """Return the positive lags. Every fetch reports the end offsets, also of starved partitions."""
    lags: dict[Partition, int] = {}
    # The client's position also passes transaction markers.
    for each in consumer.position(to_topic_partitions(offsets)) if offsets else ():
        partition = Partition(each.topic, each.partition)
        _, end = consumer.get_watermark_offsets(each, cached=True)
        if (lag := end - max(each.offset, offsets[partition])) > 0:
            lags[partition] = lag
    return lags
