"""A bounded run closes only what is due by the wall clock, so no punctual record becomes late."""

from __future__ import annotations

import asyncio
import json
from operator import add

import pytest

import onceflow
from onceflow.decisions.event_time.end_of_input import WorkerExitCondition
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.runtime import stop_at_end_of_input
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver

HOUR = 3600
DAY = 24 * HOUR


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr(stop_at_end_of_input, "POLL_S", 0.001)
    monkeypatch.setattr(stop_at_end_of_input, "_WATERMARK_WAIT_S", 0.0)


async def run_until_end(driver):
    await driver.settle()
    runtime = get_runtime(driver._app)
    runtime.bounded_run.until = WorkerExitCondition.PRESENT
    job = asyncio.ensure_future(runtime.bounded_run.run_to_end())
    while not job.done():
        await driver._commit_current_epoch()
        await asyncio.wait({job}, timeout=0.001)
    await job
    runtime.tasks.watermarks.closing = None  # The next run is another process.


def read(driver, topic):
    return [json.loads(each.value) for each in driver.outputs(topic)]


def make_app():
    app = onceflow.App("present", topic_partitions=1)
    return app, lambda name: app.topic(name, key_type=str, value_serializer="json")


@pytest.mark.parametrize("is_regrouped", [False, True])
@pytest.mark.parametrize("kind", ["tumbling", "session", "timer"])
async def test_an_entry_of_the_present_gets_the_next_runs_record(
    tmp_path, caplog, kind, is_regrouped
):
    caplog.set_level("INFO", stop_at_end_of_input.__name__)
    app, topic = make_app()
    totals = topic("totals")

    async def report(key, cents):
        await totals.send(value=cents)

    if kind == "timer":
        table = app.Timers("open", on_due=report)
    else:
        table = app.Table("open", default=int, on_window_close=report, late="late")
        is_session = kind == "session"
        table = table.session(900, merge=add) if is_session else table.tumbling(60, grace=900)

    @app.agent(topic("orders"))
    async def count(stream):
        source = stream.group_by(lambda _: "shop", name="shop") if is_regrouped else stream
        async for event in source.events():
            if kind == "timer":
                cents = event.value + 300 * (event.value == 500)
                table.set(f"{event.timestamp}", at=event.timestamp + 900, value=cents)
            else:
                table[event.key] += event.value

    now_s = wall_ms() // 60_000 * 60
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1, key="a", timestamp=now_s - 3 * HOUR)
        await driver.feed("orders", 2, key="a", timestamp=now_s - 0.5 * HOUR)
        await driver.feed("orders", 300, key="b" if kind == "session" else "a", timestamp=now_s)
        await run_until_end(driver)
        assert read(driver, "totals") == [1, 2]
        assert any("run_left_open" in each.getMessage() for each in caplog.records)
        await driver.feed("orders", 500, key="b" if kind == "session" else "a", timestamp=now_s)
        await driver.finish()
        assert read(driver, "totals") == [1, 2, 800]
        assert not driver.outputs("late")


def declare_minutes(app, orders, report):
    minute = app.Table("minute", default=int, on_window_close=report, late="late")
    minute = minute.tumbling(60, grace=DAY)

    @app.agent(orders)
    async def count(stream):
        async for event in stream.events():
            minute[event.key] += 1


def chain_by_callback(app, topic, hour):
    def report(key, count):
        hour["all"] += count

    declare_minutes(app, topic("orders"), report)


def chain_by_topic(app, topic, hour):
    minutes = topic("minutes")

    async def report(key, count):
        await minutes.send(key=key[0], value=count)

    declare_minutes(app, topic("orders"), report)

    @app.agent(minutes)
    async def collect(stream):
        async for count in stream.group_by(lambda _: "all", name="all"):
            hour["all"] += count


def chain_by_aggregate(app, topic, hour):
    minutes = app.topic("minutes", key_type=bytes, value_serializer="json")
    output = onceflow.Output(minutes, emit="final")
    counts = app.windowed_aggregate("minute", onceflow.Windows(60, grace=DAY), output=output)

    @app.agent(topic("orders"))
    async def count(stream):
        async for batch in stream.batches():
            counts.update(batch)

    @app.agent(minutes)
    async def collect(stream):
        async for result in stream:
            hour["all"] += result["n"]


@pytest.mark.parametrize("has_open_window", [False, True])
@pytest.mark.parametrize("chain", [chain_by_callback, chain_by_topic, chain_by_aggregate])
async def test_a_downstream_window_stays_open_while_an_upstream_one_can_add_to_it(
    tmp_path, chain, has_open_window
):
    """An hour of yesterday has ended, but its minutes have a grace period of a day."""
    app, topic = make_app()
    totals = topic("totals")

    async def report_hour(key, count):
        await totals.send(value=count)

    hour = app.Table("hour", default=int, on_window_close=report_hour, late="late")
    chain(app, topic, hour.tumbling(HOUR, grace=0))
    # Of this hour, the first minute has closed a day later, and the last one has not.
    start_s = (wall_ms() // 1000 - DAY - 60) // HOUR * HOUR
    last_s = start_s + HOUR - 1
    async with TopologyDriver(app, tmp_path) as driver:
        if wall_ms() / 1000 > last_s + DAY - 120:
            get_runtime(app).context.mode.clock.ahead_ms -= 600_000
        await driver.feed("orders", 1, key="a", timestamp=start_s - HOUR)
        await driver.feed("orders", 1, key="a", timestamp=start_s)
        if has_open_window:
            await driver.feed("orders", 1, key="a", timestamp=last_s)
        await run_until_end(driver)
        assert read(driver, "totals") == [1]
        await driver.feed("orders", 1, key="a", timestamp=last_s)
        await driver.finish()
        assert read(driver, "totals") == [1, 2 + has_open_window]
        assert not driver.outputs("late")


async def test_a_record_is_not_unmatched_while_its_match_can_arrive(tmp_path):
    app, topic = make_app()
    results = topic("results")

    @app.agent(app.join(topic("orders"), topic("payments"), within=(0, 600), how="left"))
    async def report(stream):
        async for order, payment in stream:
            await results.send(value=[order, payment])

    now_s = wall_ms() // 1000
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1, key="old", timestamp=now_s - DAY)
        await driver.feed("orders", 2, key="new", timestamp=now_s)
        await run_until_end(driver)
        assert read(driver, "results") == [[1, None]]
        await driver.feed("payments", 3, key="new", timestamp=now_s + 5)
        await driver.finish()
        assert read(driver, "results") == [[1, None], [2, 3]]


async def test_a_window_of_the_future_expires_no_entry_early(tmp_path):
    app, topic = make_app()
    days = app.Table("days", default=int, on_window_close=lambda *_: None).tumbling(60, grace=DAY)
    recent = app.Table("recent", ttl=HOUR)

    @app.agent(topic("orders"))
    async def count(stream):
        async for shop, cents in stream.items():
            days[shop] += cents
            recent[shop] = cents

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1, key="a", timestamp=wall_ms() / 1000)
        await run_until_end(driver)
        assert driver.table("recent") == {"a": 1}
