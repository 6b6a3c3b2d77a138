"""The predicted size limits are those of the real producer and broker."""

import asyncio
import json
from bisect import bisect_left
from random import Random

import pytest
from confluent_kafka import KafkaException, Producer

from onceflow.kafka.record_size import RecordSizeLimit

pytestmark = pytest.mark.kafka

HEADERS = [("name", b"value"), ("empty", None)]


def is_accepted(producer, topic, value):
    errors = []
    try:
        producer.produce(
            topic, value, b"k", headers=HEADERS, callback=lambda e, _: errors.append(e)
        )
    except KafkaException:
        return False
    producer.flush(60)
    return errors[0] is None


@pytest.mark.parametrize("codec", ["none", "lz4", "gzip", "snappy", "zstd"])
async def test_only_records_that_kafka_rejects_are_too_large(kafka, admin, unique, codec):
    topic, rng = unique("sized"), Random(1)
    await admin.create_topic(topic, 1, config={"max.message.bytes": "70000"})
    options = {"compression.type": codec, "message.max.bytes": 400_000}
    producer = Producer({"bootstrap.servers": kafka.bootstrap, **options})
    limit = RecordSizeLimit(topic, options)
    limit.set_topic_limit(70_000)
    clicks = json.dumps([{"page": rng.randrange(9999), "at": rng.random()} for _ in range(12_000)])
    for data in (rng.randbytes(400_000), clicks.encode(), rng.randbytes(20_000) * 20):
        rejected_bytes = bisect_left(
            range(len(data)),
            True,
            key=lambda size, data=data: bool(limit.describe_excess(b"k", data[:size], HEADERS)),
        )
        assert not await asyncio.to_thread(is_accepted, producer, topic, data[:rejected_bytes])
        if codec not in {"snappy", "zstd"}:
            fitting_bytes = int(rejected_bytes * 0.9) if codec == "lz4" else rejected_bytes - 1
            assert await asyncio.to_thread(is_accepted, producer, topic, data[:fitting_bytes])
