"""Sending a batch is equivalent to sending its records one by one."""

from __future__ import annotations

import random

import faust
import pytest

import onceflow
from harness.kafka.fake_clients import SmallQueueProducer
from onceflow.engine.adapter.topic import Topic
from onceflow.engine.output.sender import OutputRecordSender
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import SerializationError
from onceflow.testing import TopologyDriver

TEXTS = [b"bytes", None, b""]
PLAIN = [*TEXTS, "text", 7, 1.5, {"a": [1]}, ["b"]]


def drawn(seed, entries, count=50):
    return random.Random(seed).choices(entries, k=count)


def copier(send, **options):
    """An app whose agent sends, by ``send(topic, batch)``, to a topic with these options."""
    app = onceflow.App("copier", topic_partitions=1, on_error="stop")
    out = app.topic("out", **options)

    @app.agent(app.topic("in", key_type=bytes, value_type=bytes))
    async def copy(stream):
        async for batch in stream.batches():
            await send(out, batch)

    return app


async def outputs(app, directory, records=1):
    async with TopologyDriver(app, directory) as driver:
        await driver.feed_many("in", [(None, b"%d" % number) for number in range(records)])
        await driver.settle()
        return [(each.key, each.value, each.timestamp) for each in driver.outputs("out")]


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    ("options", "keys", "values"),
    [
        ({"value_serializer": "raw"}, TEXTS, TEXTS),
        ({"value_serializer": "json", "key_type": str}, [None, "k", b"k"], PLAIN),
        ({"value_serializer": "json", "key_serializer": "json"}, PLAIN, PLAIN),
        ({"value_serializer": "json|binary"}, TEXTS, PLAIN),
    ],
    ids=["raw", "json", "keys", "codecs"],
)
async def test_sending_a_batch_equals_sending_its_records(tmp_path, options, keys, values, seed):
    keys, values = drawn(seed, keys), drawn(-seed, values)
    times_ms = [1_700_000_000_000 + number for number in range(50)]

    async def together(out, _):
        await out.send_batch(values, keys=keys, timestamps=times_ms)

    async def singly(out, _):
        for key, value, at_ms in zip(keys, values, times_ms, strict=True):
            await out.send(key=key, value=value, timestamp=at_ms / 1000)

    sent = await outputs(copier(together, **options), tmp_path / "together")
    assert sent == await outputs(copier(singly, **options), tmp_path / "singly")
    assert len(sent) == 50


class Customer(faust.Record):
    number: int


@pytest.mark.parametrize(
    ("options", "keys"),
    [
        ({"key_type": Customer, "key_serializer": "avro"}, [Customer(n) for n in range(20)]),
        ({"key_type": str}, [f"{n}" for n in range(20)]),
    ],
    ids=["with keys", "without"],
)
async def test_records_with_schemas_go_where_single_ones_go(tmp_path, options, keys):
    """A key's partition does not depend on the schema that it names."""
    app = onceflow.App(
        "schemas",
        topic_partitions=4,
        schema_registry="mock://tests",
        schema_registration="allow",
        on_error="stop",
    )
    together, singly = (
        app.topic(name, value_type=Customer, value_serializer="avro", **options)
        for name in ("together", "singly")
    )

    @app.agent(app.topic("in", value_type=bytes))
    async def copy(stream):
        async for _ in stream.batches():
            await together.send_batch([Customer(1)] * 20, keys=keys)
            for key in keys:
                await singly.send(key=key, value=Customer(1))

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", b"1")
        await driver.settle()
        found, wanted = (
            # The schemas of the two topics have numbers of their own.
            [
                (each.partition, each.key[5:] if options["key_type"] is Customer else each.key)
                for each in driver.outputs(name)
            ]
            for name in ("together", "singly")
        )
        assert found == wanted
        assert len({partition for partition, _ in found}) > 1


async def test_columns_of_a_batch_are_sent_as_they_are(tmp_path, monkeypatch):
    """No single record is sent."""
    monkeypatch.delattr(OutputRecordSender, "send")

    async def copy(out, batch):
        sent = await out.send_batch(batch.values, keys=batch.keys, timestamps=batch.timestamps)
        assert [(await each).topic for each in sent] == ["out"] * len(batch)

    found = await outputs(copier(copy, value_serializer="raw"), tmp_path, 5)
    assert [value for _, value, _ in found] == [b"0", b"1", b"2", b"3", b"4"]


async def test_a_full_queue_accepts_a_batch_in_parts(tmp_path):
    async def copy(out, batch):
        await out.send_batch(batch.values, timestamps=batch.timestamps)

    app = copier(copy, value_serializer="raw")
    async with TopologyDriver(app, tmp_path) as driver:
        clients = get_runtime(app).clients
        clients.transaction.__class__ = SmallQueueProducer
        await driver.feed_many("in", [(None, b"%d" % number) for number in range(10)])
        await driver.settle()
        assert [each.value for each in driver.outputs("out")] == [b"%d" % n for n in range(10)]


async def test_without_a_record_each_is_sent_with_the_next_commit(tmp_path):
    app = copier(Topic.maybe_declare)
    async with TopologyDriver(app, tmp_path) as driver:
        sent = await app.topic("out").send_batch([{"a": 1}, {"a": 2}], keys=[b"x", b"y"])
        await driver.settle()
        assert [(await each).offset for each in sent] == [0, 1]
        assert [each.value for each in driver.outputs("out")] == [b'{"a":1}', b'{"a":2}']


@pytest.mark.parametrize(
    ("error", "options", "arguments"),
    [
        (ValueError, {}, {"keys": [b"k"]}),
        (ValueError, {}, {"timestamps": [1, 2, 3]}),
        (SerializationError, {"compacting": True}, {}),
        (SerializationError, {}, {"timestamps": [1, 99_999_999_999_999]}),
        (SerializationError, {"value_serializer": "json"}, {"values": [1, object()]}),
        (SerializationError, {"value_serializer": "raw"}, {"values": [b"1", 2]}),
    ],
    ids=["keys", "timestamps", "compacted", "ahead", "no JSON", "no bytes"],
)
async def test_an_unsendable_batch_raises_before_any_record_is_sent(
    tmp_path, error, options, arguments
):
    told = []

    async def send(out, _):
        with pytest.raises(error) as caught:
            await out.send_batch(**{"values": [b"1", b"2"], **arguments})
        told.append(str(caught.value))

    assert await outputs(copier(send, **options), tmp_path) == []
    assert "othing" in told[0]
