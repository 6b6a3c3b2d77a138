"""Extracts the lag of a consumer's partitions from librdkafka's statistics."""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from msgspec import Struct, field
from msgspec.json import Decoder

from onceflow.ids import Partition

RESPONSE_AGE_S_MAX = 3.0
"""The maximum age of a broker's last response for a partition to count as fully read.

Clients fetch at least twice a second, and report statistics every one or two seconds.
"""


class PartitionLagStats(NamedTuple):
    """A consumer's lag in one partition; negative values mean unknown.

    Attributes:
        offset_lag: from the next offset to deliver to the last stable offset; control records that
            were passed do not count. librdkafka's own ``consumer_lag`` stays -1: it is calculated
            from offsets that the consumer commits or stores, and we commit ours in transactions.
        last_stable_offset: end of the log for committed readers.
        is_at_end: whether nothing is left to fetch, neither a record nor an open transaction,
            according to an answer of the last seconds.
        has_fetched: whether records are fetched that were not delivered yet.
        answered_s: the monotonic time of the broker's last response, which these values date from.
    """

    offset_lag: int
    last_stable_offset: int
    is_at_end: bool = False
    has_fetched: bool = False
    answered_s: float = inf


class _BrokerStats(Struct):
    nodeid: int
    state: str
    rxidle: int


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
"""Decodes only the needed fields of the statistics, out of about 40 per partition."""


def parse_consumer_stats(document: str | bytes) -> dict[Partition, PartitionLagStats]:
    """Return the lag of each assigned partition in a librdkafka statistics document.

    Called once per statistics interval. The format is in STATISTICS.md of librdkafka 2.x.
    """
    data = _decode(document)
    answering = {
        broker.nodeid: (data.ts - broker.rxidle) / 1_000_000
        for broker in data.brokers.values()
        if broker.state == "UP" and 0 <= broker.rxidle < RESPONSE_AGE_S_MAX * 1_000_000
    }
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
        )
        for topic in data.topics.values()
        for row in topic.partitions.values()
        if row.partition >= 0 and row.desired
    }


def _compute_offset_lag(row: _PartitionStats) -> int:
    # The delivered position is unset from a seek to the first record after it.
    position = row.app_offset
    if position < 0:
        # Records in the client's queue are fetched, but nobody has them yet.
        position = -1 if row.fetchq_cnt else row.next_offset
    # Until a reassigned partition is fetched again, its end offset is stale.
    return -1 if position < 0 or row.ls_offset < position else row.ls_offset - position
