"""A bounded run closes what is left in the order of event time, and says why it cannot end."""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager
from operator import add

import pytest

import onceflow
from harness.driver.rebalancing import RebalanceDriver
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.decisions.event_time.end_of_input import WorkerExitCondition
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.runtime import stop_at_end_of_input
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import StandsStill
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver


def make_app():
    """Count orders per minute, and what is told of them per hour, through a topic."""
    app = onceflow.App("bounded", topic_partitions=1)
    minutes = app.topic("minutes", key_type=str, value_serializer="json")
    hours = app.topic("hours", key_type=str, value_serializer="json")

    async def report(key, count):
        await minutes.send(key=key[0], value=count, timestamp=key[1][1])

    async def report_hour(key, counts):
        await hours.send(key=key[0], value=counts)

    minute = app.Table("minute", default=int, on_window_close=report).tumbling(60, grace=0)
    hour = app.Table("hour", default=list, on_window_close=report_hour, late="late")
    hour = hour.tumbling(3600, grace=10)

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def count(stream):
        async for event in stream.events():
            minute[event.key] += 1

    @app.agent(minutes)
    async def collect(stream):
        async for shop, counted in stream.items():
            hour[shop] = [*hour[shop].value(), counted]

    return app


@asynccontextmanager
async def committing(driver):
    """End epochs all the time, as a worker does."""
    inbox = get_runtime(driver._app).inbox

    async def commit():
        while True:
            await asyncio.sleep(0.001)
            if inbox.is_open:
                inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))

    task = asyncio.create_task(commit())
    yield
    task.cancel()


async def move(group):
    """Take a partition away, and give it back."""
    orders = Partition("orders", 0)
    for _ in range(5):
        await asyncio.sleep(0.01)
        await group.revoke(orders)
        await asyncio.sleep(0.01)
        group.assign(orders)


@pytest.mark.parametrize("is_moved", [False, True])
async def test_all_windows_close_and_include_the_results_of_upstream_windows(
    tmp_path, monkeypatch, is_moved
):
    monkeypatch.setattr(stop_at_end_of_input, "POLL_S", 0.001)
    app = make_app()
    group = RebalanceDriver(app)
    async with TopologyDriver(app, tmp_path) as driver:
        for at_s in (3000.0, 3010.0, 3400.0, 3599.0, 3700.0):
            await driver.feed("orders", 1, key="a", timestamp=at_s)
        await driver.feed("orders", 1, key="a", timestamp=wall_ms() / 1000 + 86_400)
        run = get_runtime(app).bounded_run
        run.until = WorkerExitCondition.CLOSED
        async with committing(driver):
            moving = asyncio.ensure_future(move(group)) if is_moved else asyncio.sleep(0)
            await run.run_to_end()
            await moving  # The moves may outlast the run.
            await run._wait_for_all_partitions()
        assert run.is_over
        told = [json.loads(each.value) for each in driver.outputs("hours")]
        assert told == [[2, 1, 1], [1]]
        assert not driver.outputs("late")
        assert len(driver.table("minute")) == 1  # of the wrong time
        clock = parse_marker(driver._log.committed(Partition("orders", 0)).metadata).clock
        assert clock.clock_ms == 3_700_000  # tables know themselves what they have closed


async def test_sessions_close_and_timers_fire_except_future_ones(tmp_path, monkeypatch):
    monkeypatch.setattr(stop_at_end_of_input, "POLL_S", 0.001)
    app = onceflow.App("visits", topic_partitions=1)
    ended, fired = (app.topic(name, value_serializer="json") for name in ("ended", "fired"))

    async def tell(key, count):
        await ended.send(value=[key[0], count])

    async def ring(key, value):
        await fired.send(value=[key, value])

    visits = app.Table("visits", default=int, on_window_close=tell).session(60, merge=add)
    bells = app.Timers("bells", on_due=ring)

    @app.agent(app.topic("clicks", key_type=str, value_serializer="json"))
    async def follow(stream):
        async for event in stream.events():
            visits[event.key] += 1
            bells.set(event.key, at=event.timestamp + event.value, value=event.value)

    async with TopologyDriver(app, tmp_path) as driver:
        for key, after_s in (("a", 900), ("a", 1800), ("b", 4e9)):
            await driver.feed("clicks", after_s, key=key, timestamp=1000.0)
        get_runtime(app).bounded_run.until = WorkerExitCondition.CLOSED
        async with committing(driver):
            await get_runtime(app).bounded_run.run_to_end()
        assert [json.loads(each.value) for each in driver.outputs("ended")] == [["a", 2], ["b", 1]]
        assert [json.loads(each.value) for each in driver.outputs("fired")] == [["a", 1800]]
        assert list(driver.table("bells")) == ["b"]


async def test_unmatched_records_are_processed_too(tmp_path, monkeypatch):
    monkeypatch.setattr(stop_at_end_of_input, "POLL_S", 0.001)
    app = onceflow.App("joined", topic_partitions=1)
    unpaid = app.topic("unpaid", value_serializer="json")

    @app.agent(app.join("orders", "payments", within=(0, 900), how="left"))
    async def match(stream):
        async for pair in stream:
            await unpaid.send(value=pair)

    async with TopologyDriver(app, tmp_path) as driver:
        assert not get_runtime(app).bounded_run._may_have_chained_tables(), (
            "it would close second by second"
        )
        await driver.feed("orders", 1, key="a", timestamp=1000.0)
        get_runtime(app).bounded_run.until = WorkerExitCondition.CLOSED
        async with committing(driver):
            await get_runtime(app).bounded_run.run_to_end()
            assert [json.loads(each.value) for each in driver.outputs("unpaid")] == [[1, None]]


async def test_results_reach_downstream_windows_though_the_first_windows_emit_none(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(stop_at_end_of_input, "POLL_S", 0.001)
    app = onceflow.App("large", topic_partitions=1)
    large, told = (app.topic(name, value_serializer="json") for name in ("large", "told"))

    async def report(key, cents):
        if cents > 10:
            await large.send(key=key[0], value=cents, timestamp=key[1][0])

    async def report_large(key, cents):
        await told.send(value=[key[1][0], cents])

    minute = app.Table("minute", default=int, on_window_close=report).tumbling(60, grace=3600)
    ten = app.Table("ten", default=int, on_window_close=report_large, late="late")
    ten = ten.tumbling(600, grace=3700)

    @app.agent(app.topic("orders", value_serializer="json"))
    async def count(stream):
        async for cents in stream:
            minute["a"] += cents

    @app.agent(large)
    async def count_large(stream):
        async for cents in stream:
            ten["a"] += cents

    async with TopologyDriver(app, tmp_path) as driver:
        for at_s, cents in ((6000.0, 1), (6600.0, 20), (7200.0, 30), (7800.0, 40)):
            await driver.feed("orders", cents, key="a", timestamp=at_s)
        get_runtime(app).bounded_run.until = WorkerExitCondition.CLOSED
        async with committing(driver):
            await get_runtime(app).bounded_run.run_to_end()
        assert not driver.outputs("late")
        results = [json.loads(each.value) for each in driver.outputs("told")]
        assert results == [[6600, 20], [7200, 30], [7800, 40]]


async def test_one_epoch_closes_all_windows_that_send_nothing_to_the_applications_inputs(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(stop_at_end_of_input, "POLL_S", 0.001)
    monkeypatch.setattr(
        "onceflow.engine.event_time.window_and_timer_callbacks.CLOSING_S_MAX", 3600.0
    )
    app = onceflow.App("visitors", topic_partitions=2)
    ended, hours = (app.topic(name, value_serializer="json") for name in ("ended", "hours"))

    async def tell(key, clicks):
        await ended.send(value=[key[0], clicks])
        hour["all"] += clicks

    async def tell_hour(key, clicks):
        await hours.send(value=clicks)

    visits = app.Table("visits", default=int, on_window_close=tell).session(1800, merge=add)
    hour = app.Table("hour", default=int, on_window_close=tell_hour, per_partition=True)
    hour = hour.tumbling(3600, grace=1800)

    @app.agent(app.topic("clicks", key_type=str, value_serializer="json"))
    async def follow(stream):
        async for event in stream.events():
            visits[event.key] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for second in range(200):
            await driver.feed("clicks", 1, key=f"{second}", timestamp=7200.0 + second)
        await driver.settle()
        runtime = get_runtime(app)
        runtime.bounded_run.until, before = WorkerExitCondition.CLOSED, runtime.inbox.commits
        async with committing(driver):
            await runtime.bounded_run.run_to_end()
        assert len(driver.outputs("ended")) == 200
        assert sum(json.loads(each.value) for each in driver.outputs("hours")) == 200
        # The hours came into being in the first one.
        assert runtime.inbox.commits - before == 2


async def commits_to_close(driver, app):
    """Close everything; return how many epochs that took."""
    await driver.settle()
    runtime = get_runtime(app)
    runtime.bounded_run.until, before = WorkerExitCondition.CLOSED, runtime.inbox.commits
    async with committing(driver):
        await runtime.bounded_run.run_to_end()
    return runtime.inbox.commits - before


async def test_results_that_agents_only_pass_on_hold_nothing_up(tmp_path, monkeypatch):
    monkeypatch.setattr(stop_at_end_of_input, "POLL_S", 0.001)
    monkeypatch.setattr(
        "onceflow.engine.event_time.window_and_timer_callbacks.CLOSING_S_MAX", 3600.0
    )
    app = onceflow.App("passing", topic_partitions=2)
    names = ("ended", "minutes", "told")
    ended, minutes, told = (app.topic(n, key_type=str, value_serializer="json") for n in names)
    last = app.Table("last", default=int)

    async def tell(key, clicks):
        await ended.send(key=key[0], value=clicks)

    async def tell_minute(key, clicks):
        await minutes.send(key=key[0], value=clicks)

    visits = app.Table("visits", default=int, on_window_close=tell).session(60, merge=add)
    minute = app.Table("minute", default=int, on_window_close=tell_minute).tumbling(60, grace=30)

    @app.agent(app.topic("clicks", key_type=str, value_serializer="json"))
    async def follow(stream):
        async for event in stream.events():
            visits[event.key] += 1
            minute[event.key] += 1

    @app.agent(ended)
    async def pass_on(stream):
        async for key, clicks in stream.items():
            last[key] = clicks
            await told.send(key=key, value=clicks)

    @app.agent(minutes, sink=[told])
    async def yield_on(stream):
        async for clicks in stream:
            yield clicks

    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(100):
            await driver.feed("clicks", 1, key=f"{number}", timestamp=7200.0 + 97 * number)
        assert await commits_to_close(driver, app) < 20
        assert len(driver.outputs("told")) == 200


async def test_hour_windows_wait_for_their_minute_windows_one_hour_at_a_time(tmp_path, monkeypatch):
    monkeypatch.setattr(stop_at_end_of_input, "POLL_S", 0.001)
    app = make_app()
    async with TopologyDriver(app, tmp_path) as driver:
        for minute in range(240):
            await driver.feed("orders", 1, key="a", timestamp=7200.0 + 60 * minute)
        assert await commits_to_close(driver, app) < 60
        assert [json.loads(each.value) for each in driver.outputs("hours")] == [[1] * 60] * 4
        assert not driver.outputs("late")


async def test_records_that_an_agent_sends_to_itself_are_read_to_the_end(tmp_path, monkeypatch):
    monkeypatch.setattr(stop_at_end_of_input, "POLL_S", 0.001)
    app = onceflow.App("links", topic_partitions=1)
    pages, seen = app.topic("pages", value_serializer="json"), []

    @app.agent(pages)
    async def follow(stream):
        async for depth in stream:
            seen.append(depth)
            if depth:
                await pages.send(value=depth - 1)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("pages", 30)
        async with committing(driver):
            await get_runtime(app).bounded_run.run_to_end()
            assert seen[-1] == 0


async def test_a_run_that_cannot_end_reports_the_remaining_work(tmp_path, monkeypatch):
    monkeypatch.setattr(stop_at_end_of_input, "STALL_TIMEOUT_S", 0.0)
    app = make_app()
    async with TopologyDriver(app, tmp_path) as driver:
        runtime = get_runtime(app)
        runtime.intake.poll.pause([Partition("orders", 0)])
        await driver.feed("orders", 1, key="a", timestamp=3000.0)
        with pytest.raises(StandsStill, match=r"Waiting for: orders\[0\]: 1"):
            await runtime.bounded_run.run_to_end()
        assert not runtime.bounded_run.is_over
        await runtime.intake.poll.start_at({Partition("orders", 0): 0})


async def test_a_waiting_run_names_the_paused_agents(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(stop_at_end_of_input, "STALL_TIMEOUT_S", 0.0)
    monkeypatch.setattr(stop_at_end_of_input, "LOG_INTERVAL_S", -1.0)
    caplog.set_level("INFO", stop_at_end_of_input.__name__)
    app = make_app()
    async with TopologyDriver(app, tmp_path) as driver:
        runtime, (name, *_) = get_runtime(app), app.agents
        runtime.set_up.set_paused_agents(frozenset({name}))
        runtime.intake.poll.pause([Partition("orders", 0)])
        await driver.feed("orders", 1, key="a", timestamp=3000.0)
        with pytest.raises(StandsStill) as raised:
            await runtime.bounded_run.run_to_end()
        for text in (str(raised.value), caplog.text):
            assert name in text
            assert "onceflow agent resume" in text
        runtime.set_up.set_paused_agents(frozenset())
        await runtime.intake.poll.start_at({Partition("orders", 0): 0})


async def test_results_of_columnar_aggregates_are_final_too_and_count_downstream(tmp_path):
    app = onceflow.App("columns", topic_partitions=1)
    minutes = app.topic("minutes", key_type=bytes, value_serializer="raw")
    hours = app.topic("hours", key_type=bytes, value_serializer="raw")
    counts = [
        app.windowed_aggregate(
            f"per-{size}",
            onceflow.Windows(size, grace=0),
            output=onceflow.Output(topic, emit="final"),
        )
        for size, topic in ((60, minutes), (3600, hours))
    ]

    @app.agent(app.topic("orders", key_type=bytes, value_type=bytes))
    async def count(stream):
        async for batch in stream.batches():
            counts[0].update(batch)

    @app.agent(minutes)
    async def count_minutes(stream):
        async for batch in stream.batches():
            counts[1].update(batch)

    async with TopologyDriver(app, tmp_path) as driver:
        for at_s in (3000.0, 3010.0, 3400.0, 3700.0):
            await driver.feed("orders", b"1", key=b"a", timestamp=at_s)
        run = get_runtime(app).bounded_run
        run.until = WorkerExitCondition.CLOSED
        async with committing(driver):
            await run.run_to_end()
        assert [each.key for each in driver.outputs("minutes")] == [
            b"a@3000000",
            b"a@3360000",
            b"a@3660000",
        ]
        assert sum(json.loads(each.value)["n"] for each in driver.outputs("hours")) == 3


async def test_a_run_continues_while_a_foreign_key_join_propagates_a_change(tmp_path, monkeypatch):
    monkeypatch.setattr("onceflow.engine.joins.foreign_key_join.RESPONSE_BYTES_MAX", 300)
    app = onceflow.App("bounded", topic_partitions=1)
    orders, customers = (
        app.Table(name).follow(app.topic(name, key_type=str, value_serializer="json"))
        for name in ("orders", "customers")
    )
    orders.join(customers, by="customer")
    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(50):
            await driver.feed("orders", {"customer": "a"}, key=str(number))
        await driver.settle()
        await driver.feed("customers", 2, key="a")
        run = get_runtime(app).bounded_run
        for _ in range(3):
            await driver._wait_for_processing()
            await driver._commit_current_epoch()
        left = await run._count_unread_records(await run._fetch_end_offsets())
        assert left["join orders-customers"] == 1
        await driver.settle()
        assert await run._count_unread_records(await run._fetch_end_offsets()) == {}


DAY_S = 86_400


def by_session(app, orders, done):
    """Count visits that last until a day has passed."""

    async def tell(key, count):
        await done.send(value=count)

    visits = app.Table("visits", default=int, on_window_close=tell).session(DAY_S, merge=add)

    @app.agent(orders)
    async def count(stream):
        async for order in stream:
            visits[order] += 1


def by_columns(app, orders, done):
    """Do the same by columns."""
    final = onceflow.Output(done, emit="final")
    visits = app.windowed_aggregate("visits", onceflow.Sessions(DAY_S), output=final)

    @app.agent(orders)
    async def count(stream):
        async for batch in stream.batches():
            visits.update(batch)


def by_join(app, orders, done):
    """Wait a day for payments."""

    @app.agent(app.join(orders, app.topic("payments"), within=(0, DAY_S), how="left"))
    async def match(stream):
        async for _ in stream:
            await done.send(value=1)


def by_timer(app, orders, done):
    """Wait a day for records that are late."""

    async def tell(key):
        await done.send(value=1)

    timers = app.Timers("waiting", on_due=lambda key, _: tell(key), grace=DAY_S)

    @app.agent(orders)
    async def wait(stream):
        async for event in stream.events():
            timers.set(event.key, event.timestamp)


@pytest.mark.parametrize("declare", [by_session, by_columns, by_join, by_timer])
async def test_all_current_state_is_closed_however_far_off_its_due_time_is(
    tmp_path, monkeypatch, declare
):
    monkeypatch.setattr(stop_at_end_of_input, "POLL_S", 0.001)
    app = onceflow.App("bounded", topic_partitions=1)
    orders = app.topic("orders", key_type=str, value_serializer="json")
    declare(app, orders, app.topic("done", value_serializer="json"))
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", "a", key="a")
        await driver.finish()
        assert len(driver.outputs("done")) == 1


VISITS = {"one user": (12, 1), "more than a row takes": (150, 1), "many users": (12, 7)}


@pytest.mark.parametrize(("hours", "users"), VISITS.values(), ids=VISITS)
async def test_all_sessions_of_a_key_are_emitted(tmp_path, hours, users):
    app = onceflow.App("visits", topic_partitions=1)
    ended = app.topic("ended", value_serializer="json")

    async def tell(key, count):
        await ended.send(value=[key[0], key[1][0], count])

    visits = app.Table("visits", default=int, on_window_close=tell)
    visits = visits.session(60, merge=add, grace=30 * DAY_S)

    @app.agent(app.topic("clicks", key_type=str, value_serializer="json"))
    async def follow(stream):
        async for event in stream.events():
            visits[event.key] += 1

    every = [[f"{n}", 1e9 + 3600 * hour + n, 1] for n in range(users) for hour in range(hours)]
    async with TopologyDriver(app, tmp_path) as driver:
        for user, at_s, _ in every:
            await driver.feed("clicks", 1, key=user, timestamp=at_s)
        await driver.finish()
        told = [json.loads(each.value) for each in driver.outputs("ended")]
        assert sorted(told) == sorted(every)
        assert not driver.table("visits")
