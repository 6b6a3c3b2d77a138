"""Extracts a consumer's lag and known brokers from librdkafka's statistics."""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from msgspec import Struct, field
from msgspec.json import Decoder

from onceflow.ids import Partition

RESPONSE_AGE_S_MAX = 3.0
"""How long a broker's end offsets are trusted after its last response, in seconds.

After that, the broker's partitions do not count as fully read. The limit leaves enough time
for newer end offsets to arrive: a client fetches at least twice a second, and reports the
offsets in its statistics every one or two seconds.
"""


class PartitionLagStats(NamedTuple):
    """A consumer's lag in one partition. Negative values mean unknown.

    Attributes:
        offset_lag: The last stable offset minus the consumer's position. Control records that the
            consumer has passed do not count. librdkafka's ``consumer_lag`` cannot be used: it stays
            -1 because onceflow commits offsets in transactions, not through the consumer.
        last_stable_offset: The end of the log for read_committed consumers.
        is_at_end: Whether a recent broker response showed no unread records and no open
            transaction.
        has_fetched: Whether the client has prefetched records that it has not delivered yet.
        answered_s: The monotonic time of the broker response that these values are based on.
        high_offset: The end of the log, including open transactions.
    """

    offset_lag: int
    last_stable_offset: int
    is_at_end: bool = False
    has_fetched: bool = False
    answered_s: float = inf
    high_offset: int = -1


class _BrokerStats(Struct):
    nodeid: int
    state: str
    rxidle: int
    source: str = "learned"


class _PartitionStats(Struct, gc=False):
    partition: int
    desired: bool
    broker: int = -1
    fetch_state: str = ""
    fetchq_cnt: int = 0
    app_offset: int = -1
    next_offset: int = -1
    ls_offset: int = -1
    hi_offset: int = -1


class _TopicStats(Struct):
    topic: str
    partitions: dict[str, _PartitionStats]


class _StatsDocument(Struct):
    topics: dict[str, _TopicStats]
    brokers: dict[str, _BrokerStats] = field(default_factory=dict[str, _BrokerStats])
    ts: float = inf


_decode = Decoder(_StatsDocument).decode
"""Decodes librdkafka's statistics JSON, keeping only the fields needed for consumer lag.

The full document has about 40 fields per partition.
"""


def parse_consumer_stats(document: str | bytes) -> dict[Partition, PartitionLagStats]:
    """Return the lag of each assigned partition in a librdkafka statistics document.

    Called once per statistics interval. The format is in STATISTICS.md of librdkafka 2.x.
    """
    data = _decode(document)
    answering = _find_answering_brokers(data)
    return {
        Partition(topic.topic, row.partition): PartitionLagStats(
            lag := _compute_offset_lag(row),
            row.ls_offset,
            lag == 0
            and row.ls_offset == row.hi_offset
            and row.fetchq_cnt == 0
            and row.fetch_state == "active"
            and row.broker in answering,
            row.fetchq_cnt > 0,
            answering.get(row.broker, inf),
            row.hi_offset,
        )
        for topic in data.topics.values()
        for row in topic.partitions.values()
        if row.partition >= 0 and row.desired
    }


def _find_answering_brokers(data: _StatsDocument) -> dict[int, float]:
    """Return the time of the last response of each broker that has responded recently."""
    return {
        broker.nodeid: (data.ts - broker.rxidle) / 1_000_000
        for broker in data.brokers.values()
        if broker.state == "UP" and 0 <= broker.rxidle < RESPONSE_AGE_S_MAX * 1_000_000
    }


def find_failing_fetches(document: str | bytes) -> frozenset[Partition]:
    """Return the partitions that cannot be fetched at present, although their broker responds."""
    data = _decode(document)
    answering = _find_answering_brokers(data)
    return frozenset(
        Partition(topic.topic, row.partition)
        for topic in data.topics.values()
        for row in topic.partitions.values()
        if row.broker >= 0 and row.broker in answering
        # A fetch response with an error has the high watermark -1.
        if row.fetch_state in {"validate-epoch-wait", "offset-query", "offset-wait"}
        or (row.fetch_state == "active" and row.hi_offset == -1)
    )


class _KnownBrokers(Struct):
    brokers: dict[str, _BrokerStats]


_decode_brokers = Decoder(_KnownBrokers).decode


def has_forgotten_brokers(document: str | bytes) -> bool:
    """Return whether a statistics document lists no broker from which to request metadata.

    A broker that was paused beyond its session may report that there are no live brokers.
    librdkafka then forgets all brokers permanently (issue 5301, seen with 2.16). Brokers that are
    merely down remain listed.
    """
    brokers = _decode_brokers(document).brokers.values()
    return not any(each.source in {"learned", "configured"} for each in brokers)


def _compute_offset_lag(row: _PartitionStats) -> int:
    # The delivered position is unset from a seek to the first record after it.
    position = row.app_offset
    if position < 0:
        # Records in the client's queue are fetched, but nobody has them yet.
        position = -1 if row.fetchq_cnt else row.next_offset
    # Until a reassigned partition is fetched again, its end offset is stale.
    return -1 if position < 0 or row.ls_offset < position else row.ls_offset - position
