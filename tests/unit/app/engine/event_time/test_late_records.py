"""A record or write that misses its window is kept in the late topic, unless ``late=False``."""

from __future__ import annotations

import json
import operator

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver

NOON = 1_767_182_400

WINDOWS = {
    "tumbling": lambda table: table.tumbling(60, grace=10),
    "hopping": lambda table: table.hopping(60, 30, grace=10),
    "calendar": lambda table: table.tumbling("day", zone="UTC", grace=10),
    "sliding": lambda table: table.sliding(60, merge=operator.add, grace=10),
    "session": lambda table: table.session(60, merge=operator.add, grace=10),
}
AGGREGATES = {
    "aggregate": lambda **late: onceflow.Windows(60, grace=10, **late),
    "session aggregate": lambda **late: onceflow.Sessions(60, grace=10, **late),
}
KINDS = [*WINDOWS, *AGGREGATES, "join"]


def json_topic(app, name):
    return app.topic(name, key_type=str, value_serializer="json")


def make_app(kind, **late):
    app = onceflow.App("shop", topic_partitions=1)
    orders = json_topic(app, "orders")
    if kind in WINDOWS:
        table = WINDOWS[kind](app.Table("t", default=int, **late))

        @app.agent(orders)
        async def add(stream):
            async for key, cents in stream.items():
                table[key] += cents
                table[key] += cents

    elif kind in AGGREGATES:
        aggregate = app.windowed_aggregate("t", AGGREGATES[kind](**late))

        @app.agent(orders)
        async def count(stream):
            async for batch in stream.batches():
                aggregate.update(batch)

    else:
        app.join(orders, json_topic(app, "payments"), within=(0, 60), grace=10, name="t", **late)
    return app


async def feed_late_order(driver):
    await driver.feed("orders", 1, key="a", timestamp=NOON)
    await driver.advance(3 * 86_400)
    await driver.feed("orders", 42, key="b", timestamp=NOON + 5)
    await driver.settle()


def get_late_headers(record):
    return {name.removeprefix("onceflow-late-"): value.decode() for name, value in record.headers}


def render_metrics(app):
    return get_runtime(app).context.metrics.render_prometheus().decode()


@pytest.mark.parametrize("kind", KINDS)
async def test_a_late_record_goes_to_the_default_topic_once(tmp_path, kind):
    app = make_app(kind)
    async with TopologyDriver(app, tmp_path) as driver:
        assert 'onceflow_late_records_total{store="t"} 0.0' in render_metrics(app)
        await feed_late_order(driver)
        [late] = driver.outputs("shop-late")
        assert (late.key, late.value, late.timestamp) == (b"b", b"42", NOON + 5)
        headers = get_late_headers(late)
        assert json.loads(headers.pop("windows"))
        assert headers == {"table": "t", "topic": "orders", "partition": "0", "offset": "1"}
        assert driver.diagnostics == []


@pytest.mark.parametrize("kind", KINDS)
async def test_late_false_only_counts(tmp_path, kind):
    app = make_app(kind, late=False)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed_late_order(driver)
        assert "shop-late" not in get_runtime(app).topic_creator.existing
        assert 'onceflow_late_records_total{store="t"} 1.0' in render_metrics(app)


def test_only_tables_that_can_miss_records_have_a_late_topic():
    app = onceflow.App("shop")
    tables = [
        app.Table("plain"),
        app.Table("ttl", ttl=60),
        app.Table("versions", history=60),
        app.Timers("timers", on_due=print),
        app.Table("forever").tumbling(60).table,
        app.windowed_aggregate("sums", 60),
    ]
    assert [each.late for each in tables] == [None] * len(tables)
    assert get_runtime(app).context.default_late_topic is None
    assert app.Table("a").tumbling(60, expires=60).table.late == "shop-late"
    assert app.Table("b", late="own").tumbling(60, expires=60).table.late == "own"
    assert app.windowed_aggregate("c", onceflow.Windows(60, expires=60)).late == "shop-late"


def test_the_default_topic_is_no_output_of_the_dataflow():
    assert get_runtime(make_app("tumbling")).graph.get_all_output_topics() == set()


@pytest.mark.parametrize("kind", ["tumbling", "sliding", "session"])
async def test_each_late_write_of_a_callback_is_kept(tmp_path, kind):
    app = onceflow.App("shop", topic_partitions=1)
    table = WINDOWS[kind](app.Table("t", default=int, per_partition=True))

    async def book(key, _):
        table[key] += 7
        table["fees"] = 2

    timers = app.Timers("due", on_due=book)

    @app.agent(json_topic(app, "orders"))
    async def schedule(stream):
        async for key, at_s in stream.items():
            table[key] += 0
            if at_s:
                timers.set(key, at_s)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 0, key="z", timestamp=NOON + 3600)
        await driver.settle()
        await driver.feed("orders", NOON, key="a", timestamp=NOON + 3600)
        await driver.feed("orders", NOON, key="b", timestamp=NOON)
        await driver.advance(1)
        found = [(e.key, e.value, get_late_headers(e)) for e in driver.outputs("shop-late")]
    writes = [(k, v, h["operation"]) for k, v, h in found if h.get("callback") == "due"]
    assert writes[-2:] == [(b'"b"', b"7", "add"), (b'"fees"', b"2", "set")]


async def test_a_record_of_the_late_topic_does_not_circle(tmp_path):
    app = make_app("tumbling")
    again = app.Table("again", default=int).tumbling(60, grace=0)

    @app.agent(json_topic(app, "shop-late"))
    async def retry(stream):
        async for key, cents in stream.items():
            again[key] += cents

    async with TopologyDriver(app, tmp_path) as driver:
        await feed_late_order(driver)
        await driver.advance(3600)
        await driver.feed("orders", 43, key="b", timestamp=NOON - 3600)
        await driver.settle()
        assert [each.value for each in driver.outputs("shop-late")] == [b"42", b"43"]
        assert 'onceflow_late_records_total{store="again"} 1.0' in render_metrics(app)


@pytest.mark.parametrize("is_named", [False, True])
async def test_an_output_with_the_default_name_is_shared_only_on_request(tmp_path, is_named):
    app = make_app("tumbling", **({"late": "shop-late"} if is_named else {}))

    @app.agent(json_topic(app, "deliveries"), sink=[json_topic(app, "shop-late")])
    async def find_delays(stream):
        async for delivery in stream:
            yield delivery

    if is_named:
        async with TopologyDriver(app, tmp_path) as driver:
            await feed_late_order(driver)
            assert len(driver.outputs("shop-late")) == 1
    else:
        with pytest.raises(ConfigError, match="also its default topic for late records"):
            async with TopologyDriver(app, tmp_path):
                pass
