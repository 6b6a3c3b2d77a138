"""Fills topics, and reads them as a ``read_committed`` consumer does."""

from __future__ import annotations

import asyncio
import functools
import time
from typing import NamedTuple

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig

UNLIMITED_RETENTION = {"retention.ms": "-1"}
"""Settings of a topic that gets old timestamps, which Kafka's default retention would delete."""


@functools.cache
def keep_history(bootstrap, topic):
    """Wait until a topic exists, then apply `UNLIMITED_RETENTION` to it."""
    entries = [
        ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
        for name, value in UNLIMITED_RETENTION.items()
    ]
    admin = AdminClient({"bootstrap.servers": bootstrap, "log_level": 0})
    while topic not in admin.list_topics(timeout=60).topics:
        time.sleep(0.1)
    resource = ConfigResource("topic", topic, incremental_configs=entries)
    admin.incremental_alter_configs([resource])[resource].result()


class Record(NamedTuple):
    """One record as a ``read_committed`` consumer sees it."""

    number: int
    offset: int
    key: bytes | None
    value: bytes | None
    timestamp_ms: int
    headers: list[tuple[str, bytes | None]]


def read_committed_records(bootstrap, topic, partitions=1):
    """All committed records of a topic's first partitions, in order of partition and offset."""
    return [
        Record(run.number, *row)
        for number in range(partitions)
        for runs, _ in read_to_end(ClientConfig(bootstrap), Partition(topic, number))
        for run in runs
        for row in zip(
            run.offsets,
            run.keys,
            run.values,
            run.kafka_timestamps,
            [each or [] for each in run.headers or [None] * len(run)],
            strict=True,
        )
    ]


def committed_values(bootstrap, topic, partitions=1):
    """Return the values of all committed records in a topic's first partitions."""
    return [record.value for record in read_committed_records(bootstrap, topic, partitions)]


def produce(bootstrap, topic, records):
    """Produce records, each given as keyword arguments for ``Producer.produce``."""
    producer = Producer(
        {
            "bootstrap.servers": bootstrap,
            "enable.idempotence": True,
            "max.in.flight": 1,
            "linger.ms": 5,
            "partitioner": "murmur2_random",
            "queue.buffering.max.messages": 1_000_000,
        }
    )
    for record in records:
        producer.produce(topic, **record)
    assert producer.flush() == 0


async def fill(bootstrap, topic, records, partitions, *, start=0, padding=0):
    """Produce ``records`` evenly; values are ``partition:sequence``, counted from ``start``."""
    rows = (
        {"key": b"k%d" % i, "value": b"%d:%d" % (n, i) + b"." * padding, "partition": n}
        for n in range(partitions)
        for i in range(start, start + records // partitions)
    )
    await asyncio.to_thread(produce, bootstrap, topic, rows)
