"""Schemas with custom load and dump methods receive the same arguments as in Faust."""

from __future__ import annotations

import json

import faust
import pytest

import onceflow
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver


@pytest.fixture
def app():
    return onceflow.App("shop", topic_partitions=1, web_enabled=False)


class Signed(faust.Schema):
    """Says in a header who wrote a value, and needs the whole message to read one."""

    def loads_key(self, app, message, *, loads=None, serializer=None):
        del app, loads, serializer
        return message.key.decode().upper()

    def loads_value(self, app, message, *, loads=None, serializer=None):
        value = super().loads_value(app, message, loads=loads, serializer=serializer)
        return [message.topic, message.offset, dict(message.headers)["by"].decode(), value]

    def dumps_value(self, app, value, *, serializer=None, headers):
        return super().dumps_value(app, {"of": value}, serializer=serializer, headers=headers)

    def on_dumps_value_prepare_headers(self, value, headers):
        return {**dict(headers), "by": str(len(value)).encode()}


async def one_by_one(stream):
    async for key, value in stream.items():
        yield key, value


async def in_lists(stream):
    async for events in stream.take_events(1, within=1):
        yield events[0].key, events[0].value


@pytest.mark.parametrize("read", [one_by_one, in_lists])
async def test_a_schema_reads_messages_and_writes_headers(app, tmp_path, read):
    orders = app.topic("orders", schema=Signed())
    out = app.topic("out", schema=Signed())

    @app.agent(orders)
    async def copy(stream):
        async for key, value in read(stream):
            await out.send(key=key, value=value, headers={"kept": b"yes"})

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", "tea", key=b"ann")
        await driver.settle()
        (record,) = driver.outputs("out")
    assert record.key == b"ANN"
    assert json.loads(record.value) == {"of": ["orders", 0, "1", {"of": "tea"}]}
    assert dict(record.headers) == {"kept": b"yes", "by": b"1"}


async def test_a_schema_that_needs_whole_messages_cannot_be_used_for_columns(app):
    with pytest.raises(ConfigError, match=r"Signed of topic orders .* value_serializer="):
        _ = app.topic("orders", schema=Signed()).codecs
