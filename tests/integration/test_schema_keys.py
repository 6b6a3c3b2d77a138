"""Keys that contain a Schema Registry id: their partitioning, and their use in tables and joins."""

from __future__ import annotations

import json
from typing import Any

import faust
import pytest
from faust.serializers.codecs import Codec, codecs

import onceflow
from onceflow.engine.adapter.joins import SchemaPairCodec
from onceflow.errors import ConfigError
from onceflow.schemas.registered_schema import encode_schema_prefix
from onceflow.schemas.registry import RegistryClient
from onceflow.state.join_buffer_codec import pack_joined_values
from onceflow.testing import TopologyDriver, WorkerFailed


@pytest.fixture
def numbers(schema_registry, unique):
    """Numbers of two schemas for the same keys, which are whole numbers."""
    client = RegistryClient(schema_registry.url)
    texts = ('"long"', '{"type": "long", "doc": "of a customer"}')
    yield [client.register(unique("keys"), "AVRO", text) for text in texts]
    client.close()


async def test_a_table_follows_keys_in_the_order_of_their_changes(
    schema_registry, numbers, unique, tmp_path
):
    app = onceflow.App(unique("app"), schema_registry=schema_registry.url)
    changes = app.topic(unique("changes"), key_serializer="avro", value_type=int)
    latest = app.Table("latest", per_partition=True).follow(changes)
    old, new = numbers
    assert old != new
    async with TopologyDriver(app, tmp_path) as driver:
        for value, number in enumerate((old, new, old), 1):
            await driver.feed(
                changes, value, key=encode_schema_prefix(number) + b"\x0e", partition=0
            )
        await driver.settle()
        assert driver.table(latest.name) == {7: 3}


async def test_a_new_key_of_a_stream_needs_no_schema(schema_registry, numbers, unique, tmp_path):
    app = onceflow.App(unique("app"), schema_registry=schema_registry.url)
    orders = app.topic(unique("orders"), key_serializer="avro")
    seen: list[Any] = []

    @app.agent(orders)
    async def group(stream):
        async for event in stream.group_by(
            lambda order: order["customer"], name="customer"
        ).events():
            seen.append((event.key, event.value["cents"]))  # noqa: PERF401 - it never ends

    async with TopologyDriver(app, tmp_path) as driver:
        for cents, number in enumerate(numbers):
            order = json.dumps({"customer": "ann", "cents": cents}).encode()
            await driver.feed(orders, order, key=encode_schema_prefix(number) + b"\x0e")
        await driver.settle()
    assert sorted(seen) == [("ann", 0), ("ann", 1)]


def test_the_schemas_of_pairs_are_those_of_their_values(unique):
    app = onceflow.App(unique("app"))
    left, right = (app.topic(unique(name), value_serializer="avro") for name in ("a", "b"))
    pairs = SchemaPairCodec(left=left, right=right)
    values = [pack_joined_values(b"1", b"2"), pack_joined_values(b"3", None), None]
    assert sorted(filter(None, list_payloads(pairs, values))) == [b"1", b"2", b"3"]
    nested = SchemaPairCodec(left=app.topic(unique("c"), value_serializer=pairs), right=right)
    assert {*list_payloads(nested, [pack_joined_values(values[0], b"4")])} == {
        b"1",
        b"2",
        b"4",
    }


async def test_a_foreign_key_join_rejects_keys_with_a_schema_id(schema_registry, unique, tmp_path):
    app = onceflow.App(unique("app"), schema_registry=schema_registry.url)
    changes = app.topic(unique("customers"), key_serializer="avro", value_type=int)
    customers = app.Table("customers").follow(changes)
    orders = app.Table("orders").follow(app.topic(unique("orders"), key_type=str))

    @app.agent(orders.join(customers, by="customer"))
    async def see(stream):
        async for _ in stream:
            pass

    with pytest.raises(WorkerFailed, match="contain a Schema Registry id"):
        await TopologyDriver(app, tmp_path).__aenter__()


async def test_an_application_may_have_a_codec_of_the_same_name(unique, tmp_path, monkeypatch):
    app = onceflow.App(unique("app"))
    words = app.topic(unique("words"), value_serializer="avro")
    seen: list[Any] = []

    @app.agent(words)
    async def see(stream):
        async for word in stream:
            seen.append(word)  # noqa: PERF401 - it never ends

    class Reversed(Codec):
        def _loads(self, s):
            return s.decode()[::-1]

    monkeypatch.setitem(codecs, "avro", Reversed())
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(words, b"abc")
        await driver.settle()
    assert seen == ["cba"]


def test_a_send_that_cannot_wait_for_the_registry_is_rejected(unique):
    app = onceflow.App(unique("app"), schema_registry="http://registry:8081")
    orders = app.topic(unique("orders"), value_serializer="avro")
    with pytest.raises(ConfigError, match=r"send_soon\(\) \(which cannot wait"):
        orders.send_soon(value={"customer": "ann"})


async def test_a_table_rejects_registry_serializers_and_leaves_topic_schemas_unchanged(
    unique, tmp_path
):
    class Order(faust.Record, serializer="avro"):
        cents: int

    for given in ({"schema": faust.Schema(value_serializer="avro")}, {"value_type": Order}):
        app = onceflow.App(unique("app"), schema_registry="mock://tests")
        app.Table("latest", **given)
        with pytest.raises(WorkerFailed, match="Tables do not support these serializers"):
            await TopologyDriver(app, tmp_path).__aenter__()
    shared = faust.Schema(value_type=bytes, value_serializer="raw")
    table = app.Table("other", schema=shared)
    assert table.changelog_topic.value_serializer == "json"
    assert shared.value_serializer == "raw"


def list_payloads(codec, values):
    return [each for _, payloads in codec.iter_schema_payloads(values) for each in payloads]
