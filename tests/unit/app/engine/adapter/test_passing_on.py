"""The engine preserves key, value or tombstone, headers and timestamp on every forwarding path."""

from __future__ import annotations

import json
import re

import faust
import pytest

import onceflow
from onceflow.testing import TopologyDriver

HEADERS = {"trace": b"t1", "empty": None}
TIMESTAMP = 1714557600.123
VALUES = [b'{"n": 1}', None]


async def forward(stream, out):
    async for event in stream.events():
        await event.forward(out)


async def send(stream, out):
    async for event in stream.events():
        await event.send(out)


async def through(stream, out):
    async for _ in stream.through(out):
        pass


async def group_by(stream, out):
    async for _ in stream.group_by(lambda _: b"k", name="key", topic=out):
        pass


async def echo(stream, out):
    async for _ in stream.echo(out):
        pass


async def sink(stream, _):
    async for value in stream:
        yield value


def app_that(way):
    """Return an application that hands the records of ``in`` on to ``out`` in one way."""
    app = onceflow.App("passing", topic_partitions=1, on_error="dead_letter")
    out = app.topic("out", value_serializer="json")
    if way is sink:
        app.agent(app.topic("in", value_serializer="json"), sink=[out])(
            lambda stream: sink(stream, out)
        )
    else:

        @app.agent(app.topic("in", value_serializer="json"))
        async def hands_on(stream):
            await way(stream, out)

    return app


@pytest.mark.parametrize("way", [forward, send, through, group_by, echo, sink])
async def test_a_forwarded_record_is_preserved_completely(way, tmp_path):
    async with TopologyDriver(app_that(way), tmp_path) as driver:
        for value in VALUES:
            await driver.feed("in", value, key=b"k", timestamp=TIMESTAMP, headers=HEADERS)
        await driver.settle()
        got = driver.outputs("out")
        assert driver.outputs("passing-dead-letter") == []
    assert [json.loads(each.value) if each.value else each.value for each in got] == [
        {"n": 1},
        None,
    ]
    assert {(each.key, each.timestamp) for each in got} == {(b"k", TIMESTAMP)}
    assert [dict(each.headers) for each in got] == [HEADERS, HEADERS]


async def test_an_agent_as_sink_gets_key_and_time_of_each_record_and_the_time_of_a_list(tmp_path):
    app = onceflow.App("passing", topic_partitions=1)
    seen = []

    @app.agent()
    async def follows(stream):
        async for event in stream.events():
            seen.append((event.value, event.key, event.timestamp))  # noqa: PERF401 - endless

    @app.agent(app.topic("in", value_serializer="json"), sink=[follows])
    async def one(stream):
        async for value in stream:
            yield value

    @app.agent(app.topic("in", value_serializer="json"), sink=[follows], order="arrival")
    async def several(stream):
        async for values in stream.take(2, within=10):
            yield values

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", 1, key=b"a", timestamp=1000.0)
        await driver.feed("in", 2, key=b"b", timestamp=2000.0)
        await driver.settle()
    assert sorted(seen, key=str) == [(1, b"a", 1000.0), (2, b"b", 2000.0), ([1, 2], None, 2000.0)]


async def test_none_is_sent_as_a_tombstone_on_every_path(tmp_path):
    app = onceflow.App("passing", topic_partitions=1)
    out = app.topic("out", key_type=str, value_serializer="json")

    @app.agent(app.topic("in", value_serializer="json"))
    async def deletes(stream):
        async for _ in stream:
            await out.send(key="send", value=None)
            await out.send(key="serializer", value=None, value_serializer="json")
            await app.send(out, "app", None)
            out.send_soon(key="soon", value=None)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", 1)
        await driver.until(out.send(key="task", value=None))
        await driver.settle()
        got = {record.key: record.value for record in driver.outputs("out")}
    assert got == dict.fromkeys((b"send", b"serializer", b"app", b"soon", b"task"))


class Order(faust.Record):
    number: int


async def sends_a_number_as_key(stream, out):
    async for value in stream:
        await out.send(key=value["id"], value=1)


async def groups_by_a_missing_field(stream, _):
    async for _ in stream.group_by(lambda value: value["country"], name="country"):
        pass


async def reads(stream, _):
    async for _ in stream:
        pass


@pytest.mark.parametrize(
    ("agent", "options", "value", "advice"),
    [
        (sends_a_number_as_key, {}, b'{"id": 17}', b'SerializationError: The key .*="json"'),
        (groups_by_a_missing_field, {}, b'{"id": 17}', b"KeyError: 'country'"),
        (reads, {"value_type": Order}, None, b"allow_empty=True"),
        (reads, {}, b'{"__faust": {"ns": "elsewhere.Order"}}', b"'elsewhere.Order'.* value_type="),
    ],
)
async def test_a_dead_letter_says_what_to_change(agent, options, value, advice, tmp_path):
    app = onceflow.App("passing", topic_partitions=1, on_error="dead_letter")
    out = app.topic("out", value_serializer="json")

    @app.agent(app.topic("in", value_serializer="json", **options))
    async def fails(stream):
        await agent(stream, out)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", value, key=b"k")
        await driver.settle()
        [letter] = driver.outputs("passing-dead-letter")
    assert re.search(advice, dict(letter.headers)["onceflow-error"])
