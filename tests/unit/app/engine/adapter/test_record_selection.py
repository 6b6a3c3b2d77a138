"""Several event types share a topic, and ``select=`` keeps each from the other's decoder."""

from __future__ import annotations

import json
from dataclasses import dataclass
from functools import partial

import faust
import pytest

import onceflow
from onceflow.decisions.progress.tracker import PartitionProgress
from onceflow.engine.failures.dead_letters import READERS
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver

START_S = 1_700_000_040
ORDER, REFUND = {"type": b"order"}, {"type": b"refund"}


@dataclass
class Order:
    number: int
    placed: int = START_S


@dataclass
class Refund:
    cents: int
    paid: int = START_S


def is_order(_key, headers):
    return headers.get("type") == b"order"


def is_refund(_key, headers):
    return headers.get("type") == b"refund"


def make_app(select=is_order, **options):
    app = onceflow.App("shop", topic_partitions=1)
    orders = app.topic("events", key_type=str, value_type=Order, select=select, **options)
    return app, orders, app.topic("out", value_serializer="json")


async def feed_mixture(driver, count=6):
    for number in range(count):
        await driver.feed("events", b"\xff", key="other")
        await driver.feed("events", b'{"cents": 1}', key="refund", headers=REFUND)
        await driver.feed("events", b'{"number": %d}' % number, key="order", headers=ORDER)
    await driver.feed("events", None, key="other")


def sent(driver):
    return [json.loads(each.value) for each in driver.outputs("out")]


def errors(driver):
    return [dict(e.headers)["onceflow-error"].decode() for e in driver.outputs("shop-dead-letter")]


async def read_records(stream):
    async for order in stream:
        yield order.number


async def read_groups(stream):
    async for order in stream.group_by(lambda _: "all", name="all"):
        yield order.number


async def read_lists(stream):
    async for orders in stream.take(4, within=None):
        for order in orders:
            yield order.number


async def read_batches(stream):
    async for batch in stream.batches():
        assert faust.current_event().offset == batch.offsets[0]
        for value in batch.values:
            yield json.loads(value)["number"]


async def read_results(stream):
    async for _, number in stream:
        yield number


async def get_number(order):
    return order.number


async def get_numbers(orders):
    return [each.number for each in orders]


READERS_OF_ORDERS = {
    "records": (read_records, {}),
    "group_by": (read_groups, {}),
    "take": (read_lists, {}),
    "batches": (read_batches, {}),
    "ahead": (read_results, {"ahead": get_number, "in_order": "key"}),
    "ahead-batch": (read_results, {"ahead": get_numbers, "batch": 4}),
    "key-order": (read_records, {"concurrency": 3, "in_order": "key"}),
}


@pytest.mark.parametrize("style", READERS_OF_ORDERS)
async def test_select_gives_each_agent_only_its_records(tmp_path, style):
    app, orders, out = make_app()
    read, options = READERS_OF_ORDERS[style]
    app.agent(orders, sink=[out], **options)(read)
    refunded = app.Table("refunded", default=int)

    @app.agent(app.topic("events", key_type=str, value_type=Refund, select=is_refund))
    async def refund(stream):
        async for each in stream:
            refunded["refund"] += each.cents

    async with TopologyDriver(app, tmp_path) as driver:
        await feed_mixture(driver)
        await driver.finish()
        assert (sent(driver), errors(driver)) == ([*range(6)], [])
        assert driver.table("refunded") == {"refund": 6}


@pytest.mark.parametrize("style", READERS_OF_ORDERS)
async def test_select_that_raises_fails_only_that_record(tmp_path, style):
    app, orders, out = make_app(lambda _, headers: headers["type"] == b"order")
    read, options = READERS_OF_ORDERS[style]
    app.agent(orders, sink=[out], **options)(read)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed_mixture(driver, 2)
        await driver.finish()
        assert sent(driver) == [0, 1]
        assert ["select= function of events raised KeyError" in e for e in errors(driver)] == [
            True
        ] * 3


async def test_select_by_key_fills_a_table_and_a_repartition_topic(tmp_path):
    app, orders, out = make_app(lambda key, _: key == b"order")
    app.Table("latest").follow(orders)
    app.agent(app.group_by(orders, "number", name="number"), sink=[out])(read_records)
    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(3):  # Without headers, records are usually forwarded in bulk.
            await driver.feed_many(orders, [("order", Order(number)), ("other", b'{"number": 9}')])
        await driver.settle()
        assert (sent(driver), errors(driver)) == ([0, 1, 2], [])
        assert driver.table("latest") == {"order": Order(2)}


@pytest.mark.parametrize("serializer", ["avro", "json-schema"])
async def test_select_separates_registered_schemas(tmp_path, serializer):
    registry = {"schema_registry": f"mock://{serializer}", "schema_registration": "allow"}
    app = onceflow.App("shop", topic_partitions=1, schema_subjects="record", **registry)
    declare = partial(app.topic, "events", value_serializer=serializer)
    orders = declare(value_type=Order, select=is_order, time="placed")
    refunds = declare(value_type=Refund, select=is_refund, time="paid")
    out = app.topic("out", value_serializer="json")
    app.agent(orders, sink=[out])(read_records)

    @app.agent(refunds, sink=[out])
    async def refund(stream):
        async for each in stream:
            yield each.cents

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("events", b"\0\0\0\7\7 has an unknown schema")
        await driver.feed(orders, Order(1), headers=ORDER)
        await driver.feed(refunds, Refund(50), headers=REFUND)
        await driver.settle()
        assert (sorted(sent(driver)), errors(driver)) == ([1, 50], [])


async def test_select_leaves_batches_whole_and_starts_no_list(tmp_path):
    app, orders, out = make_app()

    @app.agent(orders, sink=[out])
    async def measure(stream):
        async for batch in stream.batches():
            yield len(batch)

    refunds = app.topic("refunds", value_type=Refund, select=is_refund)
    app.agent(refunds)(read_lists)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed_mixture(driver)
        await driver.feed(refunds, b"\xff")
        await driver.settle()
        assert sent(driver) == [6]


async def test_select_applies_to_a_replayed_dead_letter(tmp_path):
    app, orders, out = make_app()
    app.agent(orders, name="orders", sink=[out])(read_records)
    app.agent(orders, name="others", sink=[out])(read_records)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(orders, Order(7), headers=ORDER | {READERS: b'["events", "orders"]'})
        await driver.settle()
        assert sent(driver) == [7]


@pytest.mark.parametrize(
    "select", [lambda key, _: key != "order", lambda _, headers: headers["type"] in {"order", "a"}]
)
async def test_select_that_compares_with_text_says_so(tmp_path, select):
    app, orders, _ = make_app(select)
    app.agent(orders)(read_records)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(orders, Order(1), key="order", headers=ORDER)
        await driver.settle()
        [error] = errors(driver)
        assert "compare with b'order'" in error


@pytest.mark.parametrize(
    ("select", "problem"),
    [(ORDER, "expected a function"), (get_number, "plain `def`"), (lambda _: 1, "two arguments")],
)
def test_select_rejects_other_arguments(select, problem):
    with pytest.raises(ConfigError, match=problem):
        make_app(select)


def test_select_is_rejected_where_it_would_be_lost():
    app, orders, _ = make_app()
    refunds = app.topic("events", value_type=Refund, select=is_refund)
    with pytest.raises(ConfigError, match=r"Join app\.group_by"):
        app.join(orders, refunds, within=(0, 1))
    app.group_by(orders, "id", name="id")
    with pytest.raises(ConfigError, match="different name="):
        app.group_by(refunds, "id", name="id")


@pytest.mark.parametrize("style", ["records", "key-order"])
async def test_decode_error_in_a_topic_with_two_types_names_select(tmp_path, style):
    app, orders, _ = make_app(None)
    app.agent(orders, **READERS_OF_ORDERS[style][1])(read_records)

    @app.agent(app.topic("events", value_type=Refund), name="refund")
    async def refund(stream):
        async for _ in stream:
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("events", b'{"cents": 1}', key="a")
        await driver.settle()
        [error] = errors(driver)
        assert all(each in error for each in ("number", "Agent refund", "select="))


async def test_each_type_has_its_own_time_and_advances_the_watermark(tmp_path):
    app, orders, out = make_app(time=lambda order: order.placed)
    refunds = app.topic("events", key_type=str, value_type=Refund, select=is_refund, time="paid")

    async def close(key, count):
        await out.send(value=[key[1][0] - START_S, count])

    counts = app.Table("counts", default=int, on_window_close=close).tumbling(60, grace=0)

    @app.agent(orders)
    async def count(stream):
        async for _ in stream:
            counts["order"] += 1

    @app.agent(refunds, sink=[out])
    async def refund(stream):
        async for event in stream.events():
            yield event.timestamp - START_S

    async with TopologyDriver(app, tmp_path) as driver:
        for _ in range(2):  # The Kafka timestamp of the other record would close the window.
            await driver.feed(orders, Order(1), key="order", headers=ORDER)
            await driver.feed("events", b"\xff", key="other")
            await driver.settle()
        await driver.feed(orders, b"{}", key="order", headers=ORDER)
        await driver.feed(refunds, Refund(1, START_S + 70), key="refund", headers=REFUND)
        await driver.settle()
        assert sorted(sent(driver), key=str) == [70, [0, 2]]
        assert len(errors(driver)) == 1


async def test_reader_without_time_beside_one_with_time_is_rejected(tmp_path):
    app, orders, _ = make_app(time="placed")
    app.agent(orders, name="orders")(read_records)
    app.agent(app.topic("events", select=is_refund), name="refunds")(read_records)
    with pytest.raises(ConfigError, match="refunds reads events without time="):
        async with TopologyDriver(app, tmp_path):
            pass


def test_busy_partition_counts_as_read_only_up_to_a_proven_time():
    progress = PartitionProgress()
    for at_s, end in ((1, 10), (2, 20), (3, 30)):
        progress.on_end_reported(at_s, end)
    assert [progress.find_read_s(each) for each in (19, 20, 30)] == [None, 1, 2]
    for at_s in (4, 5):  # The end may be stale, because the consumer does not fetch.
        progress.on_end_reported(at_s, 30)
    assert progress.find_read_s(30) is None
