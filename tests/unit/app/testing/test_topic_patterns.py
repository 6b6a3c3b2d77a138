"""Topic patterns in the test driver, and the declarations that reject them."""

from __future__ import annotations

import json
import re

import faust
import pytest

import onceflow
from onceflow.decisions.topic_patterns import is_reserved_topic
from onceflow.engine.context.worker_context import get_context
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver, WorkerFailed

BASE_S = 1_700_000_000


def declare(app, pattern=r"orders\.", **options):
    return app.topic(pattern=pattern, key_type=str, value_serializer="json", **options)


def add_sums(app, source, name="sums", **options):
    sums = app.Table(name, default=int)

    @app.agent(source, name=name, **options)
    async def add(stream):
        async for key, value in stream.items():
            sums[key] += value


def read(driver, topic):
    return [json.loads(each.value) for each in driver.outputs(topic)]


@pytest.mark.parametrize("pattern", [r"orders\.", re.compile(r"ORDERS\.", re.IGNORECASE)])
@pytest.mark.parametrize("policy", ["earliest", "latest"])
async def test_topics_join_and_are_read_from_their_start(tmp_path, pattern, policy):
    app = onceflow.App("shop", consumer_auto_offset_reset=policy)
    add_sums(app, declare(app, pattern))
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders.de", 1, key="ann")
        await driver.settle()
        for name, value in (("orders.fr", 10), ("orders.de", 100), ("old.orders.de", 1000)):
            await driver.feed(name, value, key="ann")
        await driver.settle()
        assert driver.table("sums") == {"ann": 111}
        assert not driver.diagnostics + driver.advice


async def test_a_topic_may_have_several_readers(tmp_path):
    app = onceflow.App("shop")
    add_sums(app, declare(app), "all")
    add_sums(app, declare(app, r".*\.de$"), "german")
    add_sums(app, app.topic("orders.de", key_type=str, value_serializer="json"), "named")
    async with TopologyDriver(app, tmp_path) as driver:
        for name, value in (("orders.de", 1), ("orders.fr", 10), ("refunds.de", 100)):
            await driver.feed(name, value, key="ann")
        await driver.settle()
        assert [driver.table(each)["ann"] for each in ("all", "german", "named")] == [11, 101, 1]


async def test_a_pattern_of_everything_skips_the_own_topics(tmp_path):
    app = onceflow.App("shop")
    seen, counts = app.topic("seen", value_serializer="json"), app.Table("counts", default=int)

    @app.agent(declare(app, ".*"), name="count", on_error="dead_letter")
    async def count(stream):
        async for value in stream.group_by(lambda _: "all", name="all"):
            counts["all"] += 1 // value
            await seen.send(value=counts["all"], partition=0)
            await app.topic(f"copy-{value}", value_serializer="json").send(value=value)

    async with TopologyDriver(app, tmp_path) as driver:
        for name, value in (("a", 1), ("b", 0), ("c", 1), ("d", 1)):
            await driver.feed(name, value)
            await driver.settle()
        assert read(driver, "seen") == [1, 2, 3]
        repartitioned = {name for name, _ in driver.arrived() if name.endswith("-repartition")}
        assert repartitioned == {"shop-count-pattern-all-repartition"}


@pytest.mark.parametrize(
    ("name", "is_internal"),
    [
        ("__consumer_offsets", True),
        ("shop-v2-sums-changelog", False),
        ("shop-mail-dead-letter", False),
        ("shop-dead-letter", True),
        ("other-__assignor-__leader", True),
        ("shop-orders", False),
        ("customer-answers", False),
    ],
)
def test_few_names_are_reserved(name, is_internal):
    assert is_reserved_topic(name, {"shop"}) is is_internal


@pytest.mark.parametrize(
    "ending", ["questions", "a-answers", "a-outbox", "a-rows", "a-pairs", "a-dead-letter"]
)
async def test_a_name_that_looks_internal_is_read(tmp_path, ending):
    app = onceflow.App("shop")
    add_sums(app, declare(app, "shop-"))
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(f"shop-{ending}", 1, key="ann")
        await driver.settle()
        assert driver.table("sums") == {"ann": 1}


async def test_a_joining_topic_gets_the_time_and_holds_the_watermark(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    closed = []
    counts = app.Table(
        "counts", default=int, on_window_close=lambda key, n: closed.append((key[1][0] - BASE_S, n))
    ).tumbling(10, grace=0)

    @app.agent(declare(app, time=lambda order: BASE_S + order["at"]))
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for name, at in (("de", 1001), ("fr", 1002), ("de", 1025), ("fr", 1003)):
            await driver.feed(f"orders.{name}", {"at": at}, key="ann")
            await driver.settle()
        assert not closed
        await driver.feed("orders.fr", {"at": 1015}, key="ann")
        await driver.settle()
        assert closed == [(1000, 3)]
        await driver.feed("orders.it", {"at": 1021}, key="ann")
        await driver.finish()
        assert closed == [(1000, 3), (1010, 1), (1020, 2)]


async def test_a_joining_topic_is_merged_by_time_and_waits_for_tables(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    rates = app.Table("rates").follow(app.topic("rates", key_type=str, value_serializer="json"))
    seen = []

    @app.agent(declare(app), after=[rates], order="time")
    async def convert(stream):
        async for key, value in stream.items():
            seen.append(value * rates[key])

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders.de", 3, key="ann", timestamp=1003)
        await driver.feed("orders.fr", 2, key="ann", timestamp=1002)
        await driver.feed("rates", 10, key="ann", timestamp=1001)
        await driver.finish()
        assert seen == [20, 30]


async def test_calls_run_ahead_for_a_joining_topic(tmp_path):
    app, seen = onceflow.App("shop"), []

    async def double(value):
        return 2 * value

    @app.agent(declare(app), ahead=double)
    async def collect(stream):
        async for pair in stream:
            seen.append(pair)  # noqa: PERF401

    async with TopologyDriver(app, tmp_path) as driver:
        for name, value in (("orders.de", 1), ("orders.fr", 2)):
            await driver.feed(name, value, key="ann")
            await driver.settle()
        assert seen == [(1, 2), (2, 4)]


class Order(faust.Record):
    cents: int


async def test_a_joining_topic_is_decoded_with_its_registered_schema(tmp_path):
    app = onceflow.App("shop", schema_registry="mock://tests", schema_registration="allow")
    seen = []

    @app.agent(app.topic(pattern="orders", value_type=Order, value_serializer="avro"))
    async def collect(stream):
        async for order in stream:
            seen.append(order.cents)  # noqa: PERF401

    async with TopologyDriver(app, tmp_path) as driver:
        for name, cents in (("orders.de", 1), ("orders.fr", 2)):
            await driver.feed(name, Order(cents))
            await driver.settle()
        assert seen == [1, 2]
    subjects = get_context(app).schemas.registry._client.get_subjects()
    assert not [each for each in subjects if "pattern" in each]


async def test_a_repartitioned_pattern_can_be_deduplicated(tmp_path):
    app = onceflow.App("shop")
    grouped = app.group_by(declare(app), lambda _: "all", name="by-nothing")
    add_sums(app, app.deduplicate(grouped, key=str, within=60, name="once"))
    async with TopologyDriver(app, tmp_path) as driver:
        for name, value in (("orders.de", 1), ("orders.fr", 1), ("orders.it", 10)):
            await driver.feed(name, value, key="ann")
            await driver.settle()
        assert driver.table("sums") == {"all": 11}


async def test_a_topic_with_another_time_stops_the_worker(tmp_path):
    app = onceflow.App("shop")
    add_sums(app, declare(app, time=lambda _: BASE_S), "first")
    add_sums(app, declare(app, r".*\.de$", time=lambda _: BASE_S + 1), "second")
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders.de", 1, key="ann")
        with pytest.raises(WorkerFailed, match=r"pattern_topic_rejected:orders\.de"):
            await driver.settle()


@pytest.mark.parametrize(
    ("use", "message"),
    [
        (lambda app: app.Table("t").follow(declare(app)), "cannot follow the pattern"),
        (lambda app: app.GlobalTable("t").follow(declare(app)), "cannot follow the pattern"),
        (lambda app: app.join(declare(app), "b", within=1, name="j"), "cannot read the pattern"),
        (lambda app: app.deduplicate(declare(app), key=str, within=1, name="d"), "the pattern"),
        (lambda app: app.Table("t", late=declare(app)).tumbling(1, grace=0), "single topic"),
        (lambda app: declare(app, "orders("), "not a regular expression"),
        (lambda app: declare(app, b"orders"), "not a regular expression"),
    ],
)
def test_declarations_that_need_named_topics_say_so(use, message):
    with pytest.raises(ConfigError, match=message):
        use(onceflow.App("shop"))


async def test_nothing_is_sent_or_fed_to_a_pattern(tmp_path):
    app = onceflow.App("shop")
    orders = declare(app)

    @app.agent(orders, on_error="stop")
    async def echo(stream):
        async for value in stream:
            await orders.send(value=value)

    async with TopologyDriver(app, tmp_path) as driver:
        with pytest.raises(ConfigError, match="is a pattern"):
            await driver.feed(orders, 1)
        await driver.feed("orders.de", 1)
        with pytest.raises(WorkerFailed, match="Nothing can be sent to the pattern"):
            await driver.settle()


def test_a_derived_topic_has_the_pattern_unless_it_has_names():
    orders = declare(onceflow.App("shop"))
    assert orders.derive(value_serializer="raw").topics is orders.topics
    assert orders.derive(topics=["a"]).get_topic_name() == "a"
