"""Correct programs of 0.3.0 that newer rules for order would change, or make wait."""

from __future__ import annotations

import asyncio
import json
import time

import pytest

import onceflow
from harness.sinks.sqlite_participant import SqliteParticipant, committed_rows
from onceflow.testing import TopologyDriver

START_S = int(time.time()) // 60 * 60 - 600


@pytest.fixture
def app():
    return onceflow.App(
        "shop", topic_partitions=1, retry_backoff_ms=1, compatibility="0.3.0", record_timeout_s=90
    )


def declare_topics(app, *names):
    return [app.topic(each, key_type=str, value_serializer="json") for each in names]


async def feed(driver, *rows):
    """Feed (topic, second) pairs. The value is the second."""
    for topic, second in rows:
        await driver.feed(topic, second, key="k", timestamp=START_S + second)


def outputs(driver, topic="out"):
    return [json.loads(each.value) for each in driver.outputs(topic)]


async def commit_until_output(driver):
    """Unlike ``settle()``, this ends while an input is stuck."""
    async with asyncio.timeout(60):
        while not outputs(driver):
            await driver._commit_current_epoch()
            await asyncio.sleep(0.002)
    return outputs(driver)


async def test_a_retry_sees_no_entry_from_the_future(app, tmp_path, caplog):
    orders, coupons, out = declare_topics(app, "orders", "coupons", "out")
    discounts, errors = app.Table("discounts"), [TimeoutError(), TimeoutError()]

    @app.agent(coupons)
    async def grant(stream):
        async for key, percent in stream.items():
            discounts[key] = percent

    @app.agent(orders, sink=[out])
    async def bill(stream):
        async for event in stream.events():
            percent = discounts.get(event.key, 0)
            if errors:
                raise errors.pop()
            yield percent

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, ("orders", 0), ("coupons", 30))
        await driver.settle()
        assert outputs(driver) == [0]
    assert "retry_blocks_table" in caplog.text


def add_sender(app, source, target, outages=()):
    @app.agent(source, name=source.get_topic_name(), on_error="wait")
    async def forward(stream):
        async for key, value in stream.items():
            if outages:
                raise outages[0]
            await target.send(key=key, value=value)


async def test_an_offset_behind_a_send_finds_its_record(app, tmp_path, caplog):
    a, b, mid, out = declare_topics(app, "a", "b", "mid", "out")
    add_sender(app, a, mid)
    add_sender(app, b, mid)

    @app.agent(mid, order="time", sink=[out])
    async def index(stream):
        async for event in stream.events():
            yield [event.offset, event.value]

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, *[("ab"[n % 2], n) for n in range(6)])
        await driver.settle()
        assert dict(outputs(driver)) == dict(enumerate(outputs(driver, "mid")))
    assert "order_not_guaranteed" in caplog.text
    assert "ONCEFLOW_COMPATIBILITY" in caplog.text


def add_lookup(app, kind="Table", outages=(), *, waits=False):
    refreshes, prices, orders, out = declare_topics(app, "refreshes", "prices", "orders", "out")
    table = getattr(app, kind)("cache").follow(prices)
    add_sender(app, refreshes, prices, outages)

    @app.agent(orders, sink=[out], after=[table] * waits)
    async def look_up(stream):
        async for event in stream.events():
            yield table.get(event.key, "list price")


async def test_a_send_to_a_followed_topic_has_the_current_time(app, tmp_path):
    add_lookup(app)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, ("refreshes", 0))
        await driver.settle()
        [record] = driver.outputs("prices")
        assert record.timestamp > START_S + 300


@pytest.mark.parametrize(
    ("kind", "waits"), [("Table", False), ("Table", True), ("GlobalTable", False)]
)
async def test_lookups_go_on_while_the_sender_is_stuck(app, tmp_path, caplog, kind, waits):
    outages = [ConnectionError]
    add_lookup(app, kind, outages, waits=waits)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, ("refreshes", 0), ("orders", 1))
        assert await commit_until_output(driver) == ["list price"]
        outages.clear()
    assert "order_not_guaranteed" in caplog.text


async def test_an_input_goes_on_while_the_row_of_its_timer_is_rejected(tmp_path):
    app = onceflow.App(
        "shop", topic_partitions=1, retry_backoff_ms=1, compatibility="0.3.0", on_error="wait"
    )
    orders, out = declare_topics(app, "orders", "out")
    sink = SqliteParticipant(tmp_path / "sink.db", refuse="x")
    timers = app.Timers("timers", on_due=lambda *_: [{"word": "x"}], sink=sink)

    @app.agent(orders, sink=[out])
    async def confirm(stream):
        async for second in stream:
            if second:
                yield second
            else:
                timers.set("k", at=START_S + 1)

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await feed(driver, ("orders", 0), ("orders", 100))
        assert await commit_until_output(driver) == [100]
        sink.refuse = None
        await driver.settle()
    assert committed_rows(tmp_path / "sink.db") == [{"word": "x"}]


async def double(stream):
    async for number in stream:
        yield 2 * number


async def test_ignored_key_order_keeps_the_input_and_the_concurrency(tmp_path, caplog):
    app = onceflow.App("shop", topic_partitions=1, compatibility="0.3.0", strict=True)
    seen = {}
    listed = app.agent(app.topic("b", "c"), concurrency=2, in_order="key")(double)

    @app.agent(*declare_topics(app, "a"), concurrency=2, in_order="key")
    async def store(stream):
        async for event in stream.events():
            seen[event.value] = event.message.topic, event.offset

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, ("a", 1), ("a", 2))
        await driver.settle()
    assert seen == {1: ("a", 0), 2: ("a", 1)}
    assert listed.concurrency == 2
    assert "key_order_ignored" in caplog.text


async def test_a_record_in_key_order_keeps_a_long_record_timeout(app, tmp_path):
    agent = app.agent(*declare_topics(app, "a"), concurrency=2, in_order="key", rate_limit=9)(
        double
    )
    async with TopologyDriver(app, tmp_path):
        assert agent.key_order._runner.timeout_s == 90


@pytest.mark.parametrize("rival", ["agent", "table"])
async def test_key_order_needs_no_unique_name(tmp_path, rival):
    app = onceflow.App("shop", topic_partitions=1)
    a, b, out = declare_topics(app, "a", "b", "out")
    app.agent(a, name="orders.process", concurrency=2, in_order="key", sink=[out])(double)
    if rival == "agent":
        app.agent(b, name="refunds.process", concurrency=2, in_order="key")(double)
    else:
        app.Table("process-finished")
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, ("a", 1))
        await driver.settle()
        assert outputs(driver) == [2]


@pytest.mark.parametrize(
    "options", [{}, {"in_order": "key"}, {"in_order": "key", "concurrency": 2, "order": "time"}]
)
async def test_an_agent_in_key_order_answers_a_service_object(tmp_path, options):
    app = onceflow.App("shop", topic_partitions=1)
    a, b, out = declare_topics(app, "a", "b", "out")

    class Service:
        def __init__(self, agent):
            self.agent = agent

        async def call(self, number):
            return await self.agent.ask(number, delivery="at_least_once")

    service = Service(app.agent(b, concurrency=2, in_order="key")(double))

    @app.agent(a, sink=[out], **options)
    async def request(stream):
        async for number in stream:
            yield await service.call(number)

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, ("a", 1))
        await driver.settle()
        assert outputs(driver) == [2]
