"""What librdkafka's statistics say about the partitions that a consumer reads."""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from msgspec import Struct, field
from msgspec.json import Decoder

from onceflow.ids import Partition

ANSWER_AGE_S_MAX = 3.0
"""How old a broker's last answer may be for its partitions to count as read to their ends. Clients
ask at least twice a second, and report their statistics every one or two seconds."""


class Behind(NamedTuple):
    """How far a consumer is behind in a partition; negative numbers are not known yet.

    Attributes:
        offset_lag: from the next offset to deliver to the last stable offset; control records that
            were passed do not count. librdkafka's own ``consumer_lag`` stays -1: it is calculated
            from offsets that the consumer commits or stores, and we commit ours in transactions.
        last_stable_offset: end of the log for committed readers.
        is_at_end: whether nothing is left to fetch, neither a record nor an open transaction,
            according to an answer of the last seconds.
        has_fetched: whether records are fetched that were not delivered yet.
        answered_s: when the broker answered last, by the monotonic clock. All this is as old as
            that, and a busy process learns of it later.
    """

    offset_lag: int
    last_stable_offset: int
    is_at_end: bool = False
    has_fetched: bool = False
    answered_s: float = inf


class _Broker(Struct):
    nodeid: int
    state: str
    rxidle: int


class _Row(Struct, gc=False):
    partition: int
    desired: bool
    broker: int = -1
    fetch_state: str = ""
    fetchq_cnt: int = 0
    app_offset: int = -1
    next_offset: int = -1
    ls_offset: int = -1
    hi_offset: int = -1


class _Topic(Struct):
    topic: str
    partitions: dict[str, _Row]


class _Document(Struct):
    topics: dict[str, _Topic]
    brokers: dict[str, _Broker] = field(default_factory=dict[str, _Broker])
    ts: float = inf


_decode = Decoder(_Document).decode
"""Makes only what is needed: a document has some 40 fields for each partition."""


def parse(document: str | bytes) -> dict[Partition, Behind]:
    """Read the assigned partitions in a document of a consumer (STATISTICS.md of librdkafka 2.x).

    Called once per statistics interval.
    """
    data = _decode(document)
    answering = {
        broker.nodeid: (data.ts - broker.rxidle) / 1_000_000
        for broker in data.brokers.values()
        if broker.state == "UP" and 0 <= broker.rxidle < ANSWER_AGE_S_MAX * 1_000_000
    }
    return {
        Partition(topic.topic, row.partition): Behind(
            lag := _offset_lag(row),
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


def _offset_lag(row: _Row) -> int:
    # The delivered position is unset from a seek to the first record after it.
    position = row.app_offset
    if position < 0:
        # Records in the client's queue are fetched, but nobody has them yet.
        position = -1 if row.fetchq_cnt else row.next_offset
    # Until a partition that was away is fetched again, its end is that of the time before.
    return -1 if position < 0 or row.ls_offset < position else row.ls_offset - position
