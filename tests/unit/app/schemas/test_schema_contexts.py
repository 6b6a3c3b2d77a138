"""A record is read with the schema that its id has in its own context, or not at all."""

from __future__ import annotations

import json
from contextlib import closing
from dataclasses import dataclass

import pyarrow as pa
import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.serialization import SerializationContext

import onceflow
from harness.schemas.context_registry import ContextRegistry
from harness.schemas.serializers import fetch_schemas
from onceflow.errors import ConfigError
from onceflow.operate.schema_decoding import decode_key_and_value
from onceflow.schemas.reader_schemas import SchemaRequest, SchemaSource
from onceflow.schemas.registry import RegistryClient
from onceflow.schemas.schema_cache import SchemaCache, SchemaWriterSpec
from onceflow.testing import TopologyDriver, WorkerFailed


def avro(name, *fields, kind="long"):
    fields = [{"name": each, "type": kind} for each in fields]
    return json.dumps({"type": "record", "name": name, "fields": fields})


ORDER, REFUND = avro("Order", "cents", "tax"), avro("Refund", "tax", "cents")
VALUE = b"\0\0\0\0\1" + b"\x64\x0e"
AS_ORDER, AS_REFUND = {"cents": 50, "tax": 7}, {"tax": 50, "cents": 7}


@pytest.fixture
def registry():
    with ContextRegistry() as running:
        yield running


@pytest.fixture
def linked(registry):
    """The id 1 is a refund in the default context, and an order in another."""
    registry.add("refunds-value", REFUND)
    registry.add(":.eu:orders-value", ORDER)
    return registry


def read(url, value=VALUE):
    with closing(SchemaCache(lambda: RegistryClient(url))) as schemas:
        return fetch_schemas(schemas, value).read(value)


def collect(app, channel, name="collect", **options):
    """Declare an agent that adds the values of ``channel`` to the returned list."""
    seen = []

    @app.agent(channel, name=name, **options)
    async def add(stream):
        async for value in stream:
            seen.append(value)  # noqa: PERF401 - the stream does not end

    return seen


async def process(driver, topic, key="ann"):
    await driver.feed(topic, VALUE, key=key)
    await driver.settle()


def create_app(registry, **settings):
    return onceflow.App("shop", topic_partitions=1, schema_registry=registry.url, **settings)


def declare(app, *names, **options):
    return app.topic(*names, **{"key_type": str, "value_serializer": "avro", **options})


@pytest.mark.parametrize(
    "subjects",
    [
        {"refunds-value": REFUND, ":.eu:orders-value": ORDER},
        {":.eu:orders-value": ORDER, ":.at:refunds-value": REFUND},
        {"orders-value": ORDER, ":.eu:orders-value": REFUND},
        {":.eu:orders-value": ORDER, ":.us:orders-value": ORDER, "refunds-value": REFUND},
        {"Order": ORDER},
        {"Order": ORDER, ":.eu:Order": ORDER},
    ],
)
@pytest.mark.parametrize("status", [200, 404])
def test_an_id_is_read_as_confluents_deserializer_reads_it(registry, subjects, status):
    registry.contexts_status = status
    for subject, text in subjects.items():
        registry.add(subject, text)
    with SchemaRegistryClient({"url": registry.url}) as client:
        theirs = AvroDeserializer(client)(VALUE, SerializationContext("orders", "value"))
    assert read(registry.url) == theirs == AS_ORDER


@pytest.mark.parametrize(
    "subjects",
    [
        {"refunds-value": REFUND, ":.eu:renamed-value": ORDER},
        {":.at:orders-value": REFUND, ":.eu:orders-value": ORDER},
    ],
)
def test_an_id_that_could_be_either_schema_needs_the_context_in_the_url(registry, subjects):
    for subject, text in subjects.items():
        registry.add(subject, text)
    with pytest.raises(ValueError, match=r"different schemas.*'\.eu'.*/contexts/NAME.*#contexts'"):
        read(registry.url)
    assert read(f"{registry.url}/contexts/.eu") == AS_ORDER


def test_the_url_can_name_the_default_context(registry):
    registry.add("Order", ORDER)
    registry.add(":.eu:refunds-value", REFUND)
    assert read(f"{registry.url}/contexts/:.:") == AS_ORDER


def test_a_schema_that_is_not_linked_yet_is_not_taken_from_the_default_context(linked):
    other = linked.add("others-value", REFUND)
    with pytest.raises(ValueError, match="no schema with that id"):
        read(linked.url, other.prefix + VALUE[5:])


def test_without_access_to_the_contexts_only_the_topics_own_ids_are_read(linked):
    linked.contexts_status = 403
    assert read(linked.url) == AS_ORDER
    with pytest.raises(ConfigError, match=r"denied access.*/contexts/NAME"):
        read(linked.url, linked.add("others-value", REFUND).prefix + VALUE[5:])


def proto(first, second):
    return f'syntax = "proto3"; message Money {{ int64 {first} = 1; int64 {second} = 2; }}'


def json_money(kind):
    return json.dumps({"type": "object", "properties": {"cents": {"type": kind}}})


REFERENCES = {
    "AVRO": (
        avro("Order", "price", kind="Money"),
        "Money",
        avro("Money", "cents", "tax"),
        avro("Money", "tax", "cents"),
        b"\x64\x0e",
    ),
    "PROTOBUF": (
        'syntax = "proto3"; import "money.proto"; message Order { Money price = 1; }',
        "money.proto",
        proto("cents", "tax"),
        proto("tax", "cents"),
        b"\0\x0a\x04\x08\x32\x10\x07",
    ),
    "JSON": (
        json.dumps({"type": "object", "properties": {"price": {"$ref": "money.json"}}}),
        "money.json",
        json_money("integer"),
        json_money("string"),
        b'{"price": {"cents": 50, "tax": 7}}',
    ),
}


@pytest.mark.parametrize("kind", REFERENCES)
@pytest.mark.parametrize(("context", "other"), [(":.eu:", ""), ("", ":.eu:")])
def test_soft_deleted_references_resolve_in_their_schemas_context(registry, kind, context, other):
    text, name, right, wrong, payload = REFERENCES[kind]
    registry.add(f"{other}money", wrong, kind)
    money = registry.add(f"{context}money", right, kind)
    money.is_deleted = True
    order = registry.add(f"{context}orders-value", text, kind, **{name: "money"})
    by_guid = b"\1" + order.guid.bytes + payload
    spec = SchemaWriterSpec(
        "orders", "value", kind, None, None, lambda _: None, lambda v: json.dumps(v).encode()
    )
    with closing(SchemaCache(lambda: RegistryClient(registry.url))) as schemas:
        written = schemas.create_writer(spec)({"price": AS_ORDER})
        order.is_deleted = True
        reader = fetch_schemas(schemas, written, by_guid)
    assert written == order.prefix + payload
    assert reader.read(written) == reader.read(by_guid) == {"price": AS_ORDER}


def test_a_missing_reference_is_not_taken_from_another_context(registry):
    text, name, _, wrong, payload = REFERENCES["AVRO"]
    registry.add(":.eu:money", wrong)
    order = registry.add("orders-value", text, **{name: "money"})
    with pytest.raises(ValueError, match="version 1 of the subject money"):
        read(registry.url, order.prefix + payload)


async def test_each_topic_and_its_keys_have_their_own_schema_for_an_id(linked, tmp_path):
    linked.add(":.us:refunds-key", avro("Key", "shop", "till"))
    app = create_app(linked)
    orders = collect(app, declare(app, "orders"))
    refunds = []

    @app.agent(declare(app, "refunds", key_type=None, key_serializer="avro"))
    async def refund(stream):
        async for item in stream.items():
            refunds.append(item)  # noqa: PERF401 - the stream does not end

    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, "refunds", key=VALUE)
        await process(driver, "orders")
    key = {"shop": 50, "till": 7}
    assert (orders, refunds) == ([AS_ORDER], [(key, AS_REFUND)])
    shown = {"key_decoded": key, "value_decoded": AS_REFUND}
    assert decode_key_and_value(app, "refunds", VALUE, VALUE) == shown
    assert decode_key_and_value(app, "orders", None, VALUE) == {"value_decoded": AS_ORDER}


def test_a_dead_letter_behind_group_by_is_shown_with_the_schema_of_the_input(linked):
    app = create_app(linked)
    collect(app, declare(app, "orders"))
    shown = decode_key_and_value(app, "orders-tax-repartition", b"7", VALUE, ["collect"])
    assert shown == {"value_decoded": AS_ORDER}


def test_a_dead_letter_is_shown_after_its_agent_has_moved_behind_group_by(linked):
    app = create_app(linked)
    orders = declare(app, "orders")
    app.join(orders, declare(app, "refunds"), within=(-60, 60), grace=60)
    collect(app, by_tax(app, orders))
    shown = decode_key_and_value(app, "orders", None, VALUE, ["collect"])
    assert shown == {"value_decoded": AS_ORDER}


def test_a_late_failure_does_not_replace_a_fetched_schema(linked):
    with closing(SchemaCache(lambda: RegistryClient(linked.url))) as schemas:
        source = SchemaSource(("orders",), "value", ("orders",))
        reader = fetch_schemas(schemas, VALUE)
        schemas.fetched.add_unusable(SchemaRequest(source, VALUE[:5]), "a replica lacks it")
    assert reader.read(VALUE) == AS_ORDER


def by_tax(app, topic):
    return app.group_by(topic, lambda order: str(order["tax"]), name="tax")


def through_internal_topic(app, topic):
    between = declare(app, "between", internal=True)
    target = declare(app, "again")

    @app.agent(topic)
    async def forward(stream):
        async for event in stream.through(between).events():
            await target.send(key=event.key, value=event.value)

    return target


PATHS = {
    "group_by": lambda app: by_tax(app, declare(app, "orders")),
    "two topics": lambda app: declare(app, "orders", "more"),
    "pattern": lambda app: declare(app, pattern="ord.*"),
    "group_by of a pattern": lambda app: by_tax(app, declare(app, pattern="ord.*")),
    "group_by of two topics": lambda app: by_tax(app, declare(app, "orders", "refunds")),
    "deduplicate": lambda app: app.deduplicate(
        declare(app, "orders"), key="tax", within=60, name="tax"
    ),
    "through": lambda app: through_internal_topic(app, declare(app, "orders")),
}


@pytest.mark.parametrize("path", PATHS)
async def test_copied_records_keep_the_schema_of_their_first_topic(linked, tmp_path, path):
    linked.add("again-value", ORDER)
    app = create_app(linked)
    seen = collect(app, PATHS[path](app))
    refunds = [] if "two" in path else collect(app, declare(app, "refunds"), "refund")
    async with TopologyDriver(app, tmp_path) as driver:
        if "two" not in path:
            await process(driver, "refunds")
            assert refunds == [AS_REFUND]
        await process(driver, "orders")
    assert seen == [AS_ORDER]


async def test_joins_and_followed_tables_read_each_topic_with_its_own_schema(linked, tmp_path):
    app = create_app(linked)
    orders, refunds = declare(app, "orders"), declare(app, "refunds")
    latest = app.Table("latest").follow(orders)
    pairs = collect(app, app.join(orders, refunds, within=(-60, 60), grace=60))
    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, refunds)
        await process(driver, orders)
        assert driver.table(latest.name) == {"ann": AS_ORDER}
    assert pairs == [(AS_ORDER, AS_REFUND)]


async def test_a_direct_join_fetches_the_schemas_of_buffered_records(linked, tmp_path):
    pairs, log = [], None
    columns = pa.schema({"cents": pa.int64(), "tax": pa.int64()})
    for topic in ("orders", "refunds"):
        app = create_app(linked)
        join = app.join(declare(app, "orders"), declare(app, "refunds"), within=(-60, 60), grace=60)

        @app.agent(join.at_once(), name="match")
        async def match(stream):
            async for batch in stream.batches():
                sides = [each.to_arrow(columns).select(columns.names) for each in batch.sides()]
                pairs.extend(zip(*(each.to_pylist() for each in sides), strict=True))

        driver = TopologyDriver(app, tmp_path / topic)
        log = driver._log = log or driver._log
        async with driver:
            await process(driver, topic)
    assert pairs == [(AS_ORDER, AS_REFUND)]


@pytest.mark.parametrize("topic", ["orders", "renamed"])
@pytest.mark.parametrize("is_direct", [False, True])
async def test_a_buffered_record_does_not_get_the_schema_of_another_topic_of_its_side(
    linked, tmp_path, topic, is_direct
):
    lefts, dead, log = [], [], None
    columns = pa.schema({"cents": pa.int64(), "tax": pa.int64()})
    for fed in (topic, "refunds"):
        app = create_app(linked)
        sides = declare(app, "orders", "renamed"), declare(app, "refunds")
        join = app.join(*sides, within=(-60, 60), grace=60)

        @app.agent(join.at_once() if is_direct else join, name="match")
        async def match(stream):
            async for batch in stream.batches():
                lefts.extend(batch.sides()[0].to_arrow(columns).select(columns.names).to_pylist())

        driver = TopologyDriver(app, tmp_path / fed)
        log = driver._log = log or driver._log
        async with driver:
            await process(driver, fed)
            dead = driver.outputs("shop-dead-letter")
    assert (lefts, len(dead)) == (([AS_ORDER], 0) if topic == "orders" else ([], 1))


async def test_one_declaration_rejects_an_id_that_differs_between_its_topics(linked, tmp_path):
    app = create_app(linked)
    seen = collect(app, declare(app, "orders", "refunds"), on_error="stop")
    with pytest.raises(WorkerFailed, match="different schemas in orders and refunds"):  # noqa: PT012
        async with TopologyDriver(app, tmp_path) as driver:
            await process(driver, "orders")
            await process(driver, "refunds")
    assert seen == [AS_ORDER]


async def test_a_subject_that_is_named_after_the_class_decides_the_context(registry, tmp_path):
    @dataclass
    class Order:
        cents: int
        tax: int

    registry.add("Refund", REFUND)
    registry.add(":.eu:Order", ORDER)
    app = create_app(registry, schema_subjects="record")
    seen = collect(app, declare(app, "orders", value_type=Order))
    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, "orders")
    assert seen == [Order(50, 7)]


@pytest.mark.parametrize("how", ["send", "send_batch", "send_soon", "forward"])
async def test_bytes_are_not_copied_to_a_topic_in_which_their_id_differs(linked, tmp_path, how):
    app = create_app(linked)
    target = declare(app, "refunds")

    @app.agent(declare(app, "orders"))
    async def copy(stream):
        async for event in stream.events():
            if how == "send":
                await target.send(value=event.message.value)
            elif how == "send_soon":
                target.send_soon(value=event.message.value)
            elif how == "send_batch":
                await target.send_batch([event.message.value])
            else:
                await event.forward(target)

    with pytest.raises(WorkerFailed, match="cannot be copied unchanged to refunds"):
        async with TopologyDriver(app, tmp_path) as driver:
            await process(driver, "orders")


def copy_values(app, source, target):
    @app.agent(source)
    async def copy(stream):
        async for event in stream.events():
            await target.send(value=event.message.value)


async def test_bytes_of_the_default_context_are_not_copied_to_a_linked_topic(linked, tmp_path):
    app = create_app(linked)
    copy_values(app, declare(app, "refunds"), declare(app, "orders"))
    with pytest.raises(WorkerFailed, match="cannot be copied unchanged to orders"):
        async with TopologyDriver(app, tmp_path) as driver:
            await process(driver, "refunds")


@pytest.mark.parametrize("status", [200, 403])
async def test_values_of_the_default_context_are_copied_to_a_new_topic(linked, tmp_path, status):
    linked.contexts_status = status
    linked.add(":.us:refunds-key", avro("Key", "shop", "till"))
    app = create_app(linked)
    source = declare(app, "refunds", key_type=None, key_serializer="avro")
    copy_values(app, source, declare(app, "copies"))
    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, "refunds", key=VALUE)
        assert [each.value for each in driver.outputs("copies")] == [VALUE]


async def test_a_topic_recovers_once_the_other_topic_of_its_declaration_has_a_schema(
    linked, tmp_path
):
    app = create_app(linked)
    seen = collect(app, declare(app, "orders", "renamed"))
    async with TopologyDriver(app, tmp_path) as driver:
        await process(driver, "renamed")
        await process(driver, "orders")
        linked.add(":.us:renamed-value", ORDER)
        await process(driver, "orders")
        dead = driver.outputs("shop-dead-letter")
    assert (seen, len(dead)) == ([AS_ORDER], 2)
    assert "cannot be told from those of renamed" in str(dead[1].headers)
