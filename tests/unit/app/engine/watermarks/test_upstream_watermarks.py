"""Windows with a grace period downstream of ``group_by`` and ``through`` close by the watermarks of
the sources.
"""

from __future__ import annotations

import asyncio
import json

import onceflow
from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.topology.dataflow_graph import get_dataflow_graph
from onceflow.errors import Unreachable
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver


def make_app(regroup=lambda stream: stream.group_by(lambda shop: shop, name="shop"), **options):
    """Count records per shop and minute, from two partitions."""
    app = onceflow.App("malls", topic_partitions=2, **options)
    totals = app.topic("totals", key_type=str, value_serializer="json")

    async def report(key, count):
        (shop, (start, _)) = key
        await totals.send(key=shop, value=[int(start), count])

    minute = app.Table(
        "minute", default=int, on_window_close=report, late="late", per_partition=True
    )
    minute = minute.tumbling(60, grace=10)

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def count(stream):
        async for shop in regroup(stream):
            minute[shop] += 1

    return app


async def feed(driver, *records):
    """Feed (partition, timestamp), and let all be processed."""
    for partition, at_s in records:
        await driver.feed("orders", "a", partition=partition, timestamp=at_s)
    await driver.settle()


def told(driver):
    return [json.loads(each.value) for each in driver.outputs("totals")]


async def test_a_lagging_source_makes_nothing_late_and_is_reported(tmp_path):
    app = make_app()
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (0, 1000.0), (1, 1000.0))
        await feed(driver, (0, 5000.0), (1, 1001.0))
        assert told(driver) == []
        get_runtime(app).measure()
        rows = get_runtime(app).context.status_board.build_document().partitions.rows
        waits_for = {row.event_time_waits_for for row in rows if row.topic.endswith("repartition")}
        assert waits_for == {"orders[1]"}
        await feed(driver, (1, 1070.0))
        assert told(driver) == [[960, 3]]
        await driver.advance(100)
        assert told(driver) == [[960, 3], [1020, 1], [4980, 1]]
        assert not driver.outputs("late")


async def test_an_idle_topic_closes_its_windows_after_two_repartitions(tmp_path):
    def regroup(stream):
        return stream.group_by(lambda _: "all", name="all").group_by(lambda shop: shop, name="shop")

    async with TopologyDriver(make_app(regroup), tmp_path) as driver:
        await feed(driver, (0, 1000.0))
        await driver.advance(29)
        assert told(driver) == []
        await driver.advance(6)
        assert told(driver) == [[960, 1]]


async def test_windows_wait_for_every_topic_of_two_repartitions(tmp_path):
    def regroup(stream):
        return stream.group_by(lambda _: "all", name="all").group_by(lambda shop: shop, name="shop")

    app = make_app(regroup)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (0, 1000.0))
        graph = get_dataflow_graph(app)
        assert len(graph.origins) == 2
        assert graph.get_topics_that_update_table(app.tables["minute"]) == {
            "orders",
            *graph.origins,
        }


async def test_downstream_windows_stay_closed_after_a_restart(tmp_path):
    def regroup(stream):
        return stream.through("orders-again")

    async with TopologyDriver(make_app(regroup), tmp_path) as first:
        await feed(first, (0, 1000.0), (1, 1000.0))
        await feed(first, (0, 1100.0), (1, 1100.0))
        assert told(first) == [[960, 1], [960, 1]]  # one of each partition
    clock = parse_marker(first._log.committed(Partition("orders-again", 0)).metadata).clock
    assert clock.clock_ms == 1_100_000
    second = TopologyDriver(make_app(regroup), tmp_path)
    second._log = first._log
    async with second:
        await feed(second, (1, 1001.0))
        assert told(second) == told(first)
        assert len(second.outputs("late")) == 1


async def test_nothing_closes_while_the_source_watermarks_are_unavailable(tmp_path, monkeypatch):
    async def look_in_vain(_):
        raise Unreachable("the leader of orders[1] does not answer")

    app = make_app(order="arrival")  # A sort would hold the record itself back.
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (0, 1000.0), (1, 1000.0))
        await driver.advance(10)
        with monkeypatch.context() as broken:
            broken.setattr(get_runtime(app).clients.admin, "fetch_end_offsets", look_in_vain)
            await feed(driver, (1, 1011.0))
            await driver.advance(600)
            assert told(driver) == []
        await driver.advance(60)
        assert told(driver) == [[960, 3]]


async def test_an_agent_that_begins_later_adds_sources(tmp_path):
    app = make_app(lambda s: s.through("all-orders"), ignore_diagnostics=["subscribed_late"])
    begin = asyncio.Event()

    @app.agent("returns")
    async def read(stream):
        async for _ in stream:
            pass

    @app.agent("returns")
    async def pass_on(stream):
        await begin.wait()
        async for _ in stream.through("all-orders"):
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (0, 1000.0), (1, 1000.0))
        await driver.advance(10)
        begin.set()
        await driver.advance(4)
        await driver.advance(60)
        await driver.advance(60)
        assert told(driver) == [[960, 1], [960, 1]]


async def test_an_empty_topic_holds_back_no_window_after_two_repartitions(tmp_path):
    app = make_app()

    @app.agent(app.topic("returns", value_serializer="json"))
    async def regroup(stream):
        async for _ in stream.group_by(str, name="all").group_by(str, name="shop"):
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (0, 1000.0))
        for _ in range(5):  # each level is seen to be quiet after the one before
            await driver.advance(30)
        assert told(driver) == [[960, 1]]


async def test_windows_wait_for_an_agent_that_will_repartition(tmp_path):
    """Until it does, the engine does not know that the windows' topic has an upstream topic."""
    app = make_app(lambda stream: stream, ignore_diagnostics=["subscribed_late"])
    is_loaded = asyncio.Event()

    @app.agent("raw-orders")
    async def pass_on(stream):
        await is_loaded.wait()
        async for _ in stream.through("orders"):
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (0, 1000.0), (1, 1000.0))
        await driver.advance(600)
        assert told(driver) == []
        get_runtime(app).measure()
        rows = get_runtime(app).context.status_board.build_document().partitions.rows
        assert {row.event_time_waits_for for row in rows} >= {f"agent {pass_on.name}"}
        await driver.feed("raw-orders", "a", partition=1, timestamp=1001.0)
        is_loaded.set()
        await driver.settle()
        for _ in range(3):
            await driver.advance(60)
        assert sorted(told(driver)) == [[960, 1], [960, 2]]
        assert not driver.outputs("late")


async def test_windows_do_not_wait_for_an_agent_that_has_ended(tmp_path):
    """Such as one that is switched off."""
    app = make_app(lambda stream: stream)

    @app.agent("raw-orders")
    async def pass_on(stream):
        if app.conf.id == "malls":
            return
        async for _ in stream.through("orders"):
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (0, 1000.0))
        await driver.advance(600)
        assert told(driver) == [[960, 1]]


async def test_time_before_an_agent_started_counts_even_if_the_next_epoch_is_aborted(tmp_path):
    app = make_app(lambda stream: stream, on_error="skip")
    is_loaded, failures = asyncio.Event(), [ValueError()]

    async def fail_once():
        raise failures.pop()

    bells = app.Timers("bells", on_due=lambda *_: fail_once(), clock="wall", per_partition=True)

    @app.agent("returns")
    async def regroup(stream):
        await is_loaded.wait()
        async for _ in stream.through("returns-again"):
            pass

    @app.agent("others")
    async def ring(stream):
        async for _ in stream:
            bells.set("a", 0)

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (0, 1000.0))
        await driver.advance(600)
        assert told(driver) == []
        await driver.feed("others", "a", partition=0, timestamp=1000.0)
        is_loaded.set()
        await driver.settle()
        await driver.advance(600)
        assert not failures
        assert told(driver) == [[960, 1]]


async def test_windows_do_not_wait_for_an_unstarted_agent_with_an_unrelated_topic(tmp_path):
    """Otherwise event times would be lost if the worker exits before that agent has started."""
    app = make_app(lambda stream: stream)

    @app.agent("returns")
    async def regroup(stream):
        await asyncio.Event().wait()
        async for _ in stream.group_by(str, name="all"):
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (0, 1000.0))
        await driver.advance(600)
        assert told(driver) == [[960, 1]]


async def test_inspecting_the_graph_before_all_topics_are_known_hides_none_later(tmp_path):
    app = onceflow.App("rides", topic_partitions=2)
    priced = app.topic("priced", key_type=str, value_serializer="json")
    minute = app.Table("minute", default=int).tumbling(60, grace=10)

    @app.agent(app.topic("rides", key_type=str, value_serializer="json"), sink=[priced])
    async def price(stream):
        async for ride in stream:
            yield ride

    @app.agent(priced)
    async def count(stream):
        async for ride in stream:
            minute[ride] += 1

    graph = get_dataflow_graph(app)
    assert not graph.find_internal_topic_sources()
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.settle()
        assert graph.find_internal_topic_sources()["priced"].topics == {"rides"}
        assert graph.get_topics_that_update_table(app.tables["minute"]) == {"priced"}
