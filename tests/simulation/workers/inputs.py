"""Appends the input records of a plan to the simulated cluster."""

from __future__ import annotations

import json
from functools import partial
from itertools import count, islice

from onceflow.engine.failures.dead_letters import READERS
from onceflow.kafka.partitioner import partition_for
from onceflow.simulation.kafka import Cluster
from simulation.workers.library import SENTINEL, weight
from simulation.workers.model import Plan, Record

ID = "id"
"""The header that identifies a tombstone."""

SENTINEL_AHEAD_MS = 2_500_000
"""How much later than all other records a sentinel is: longer than any chain of grace periods."""

FIRST_TRANSACTIONAL_SEED = 1_400_000
"""Lower seeds have no markers in their input, because tests and mutations rely on their runs."""


def is_transactional(seed: int) -> bool:
    """Return whether a transaction marker follows each input record of a seed."""
    return seed >= FIRST_TRANSACTIONAL_SEED and seed % 7 < 3


def append(cluster: Cluster, record: Record) -> None:
    """Append a record to the partition of its key."""
    readers = json.dumps([record.topic, record.reader]).encode()
    old_count = max(1, cluster.topics()[record.topic] // 2)
    cluster.append(
        record.topic,
        record.key.encode(),
        value_of(record),
        partition=partition_for(record.key.encode(), old_count) if record.is_misrouted else None,
        timestamp_ms=record.time_ms,
        headers=[(READERS, readers)]
        if record.reader
        else [(ID, record.id.encode())] * record.is_tombstone,
        gap=record.gap,
    )
    partition = partial(partition_for, partition_count=cluster.topics()[record.topic])
    keys = (b"other-%d" % each for each in count())
    others = (each for each in keys if partition(each) == partition(record.key.encode()))
    for key in islice(others, record.unselected):
        # It cannot be decoded, and the ledger ignores it as it does a sentinel.
        cluster.append(
            record.topic,
            key,
            b'\xff{"id": "%s"' % SENTINEL.encode(),
            timestamp_ms=record.time_ms,
            headers=[("type", b"other")],
        )


def append_sentinels(cluster: Cluster, plan: Plan, ahead_ms: int = SENTINEL_AHEAD_MS) -> None:
    """End each input partition with a record, whose default timestamp is past all windows."""
    time_ms = max((each.time_ms for each in plan.records), default=0) + ahead_ms
    for topic in plan.topics:
        for number in range(plan.partitions):
            keys = (f"{SENTINEL}-{topic}-{each}" for each in count())
            key = next(each for each in keys if partition_of(plan, each) == number)
            append(cluster, Record(SENTINEL, topic, key, key, time_ms, at_s=0))


def partition_of(plan: Plan, key: str) -> int:
    return partition_for(key.encode(), plan.partitions) or 0


def value_of(record: Record) -> bytes | None:
    if record.is_tombstone:
        return None
    fields = {"id": record.id, "key": record.key, "group": record.group}
    text = json.dumps(fields | {"time_ms": record.time_ms, "weight": weight(record.id)})
    return (text[:-1] if record.is_malformed else text).encode()
