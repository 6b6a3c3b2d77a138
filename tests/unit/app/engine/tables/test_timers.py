"""Durable timers: a timer that is not cancelled fires once, at its time, even after downtime."""

from __future__ import annotations

import json
from datetime import datetime
from types import SimpleNamespace

import pytest

import onceflow
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.event_time import window_and_timer_callbacks
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.tables.timers import Timer
from onceflow.errors import ConfigError
from onceflow.state.timer_codec import due_timers_end_key
from onceflow.testing import TopologyDriver, WorkerFailed


def make_app(**options):
    """Return an app that reminds of orders that are not paid 900 s later."""
    app = onceflow.App("shop", topic_partitions=1)
    orders = app.topic("orders", key_type=str, value_serializer="json")
    reminders = app.topic("reminders", key_type=str, value_serializer="json")

    async def remind(order, amount):
        await reminders.send(key=order, value=amount)

    unpaid = app.Timers("unpaid", on_due=remind, **options)

    @app.agent(orders)
    async def watch(stream):
        async for event in stream.events():
            if event.value is None:
                unpaid.cancel(event.key)
            else:
                unpaid.set(event.key, at=event.timestamp + 900, value=event.value)

    return app


def reminded(driver):
    return [(each.key.decode(), json.loads(each.value)) for each in driver.outputs("reminders")]


async def test_a_timer_that_is_not_cancelled_fires_at_its_time(tmp_path):
    async with TopologyDriver(make_app(grace=10), tmp_path) as driver:
        for key in "abc":
            await driver.feed("orders", 5, key=key, timestamp=1000.0)
        await driver.feed("orders", None, key="b", timestamp=1001.0)
        await driver.feed("orders", 6, key="c", timestamp=1100.0)
        await driver.advance(809.999)
        assert reminded(driver) == []
        assert driver.table("unpaid") == {"a": Timer(1900.0, 5), "c": Timer(2000.0, 6)}
        await driver.advance(0.001)
        assert reminded(driver) == [("a", 5)]
        await driver.advance(100)
        assert reminded(driver) == [("a", 5), ("c", 6)]
        assert driver.table("unpaid") == {}


def stored(driver):
    return len(driver.outputs("shop-unpaid-changelog"))


async def test_postponing_a_timer_costs_one_row_per_epoch(tmp_path):
    async with TopologyDriver(make_app(), tmp_path) as driver:
        for at in range(1000, 1100):
            await driver.feed("orders", 5, key="a", timestamp=at)
        await driver.settle()
        assert stored(driver) == 2, "its row and its alarm"
        await driver.feed("orders", 5, key="a", timestamp=1200)
        await driver.settle()
        assert stored(driver) == 3
        await driver.advance(800)
        assert stored(driver) == 6, "the alarm rang, and was moved"
        assert reminded(driver) == []
        await driver.advance(100)
        assert reminded(driver) == [("a", 5)]


async def test_timers_that_became_due_during_downtime_fire_after_the_start(tmp_path):
    async with TopologyDriver(make_app(clock="wall"), tmp_path) as first:
        now = wall_ms() / 1000
        await first.feed("orders", 5, key="a", timestamp=now)
        await first.feed("orders", 6, key="b", timestamp=now + 800)
        await first.settle()
    first._log.clock.ahead_ms = 1_000_000
    second = TopologyDriver(make_app(clock="wall"), tmp_path)
    second._log = first._log
    async with second:
        assert [key for key, _ in reminded(second)] == ["a"]
        await second.advance(800)
        assert [key for key, _ in reminded(second)] == ["a", "b"]


async def test_an_idle_worker_steps_over_deleted_timers_once(tmp_path):
    app = make_app(clock="wall")
    async with TopologyDriver(app, tmp_path) as driver:
        [part] = app.tables["unpaid"].parts.values()
        assert part.expiry.floor > due_timers_end_key(wall_ms() - 60_000)
        await driver.feed("orders", 5, key="a", timestamp=1000.0)
        await driver.settle()
        assert reminded(driver) == [("a", 5)], "it is found although it rings before that"


async def test_timers_and_windows_fire_in_time_order(tmp_path):
    app = onceflow.App("order", topic_partitions=1)
    happened = []

    async def fire(key, again):
        happened.append(key)
        minute[f"of {key}"] += 1
        if again:
            timers.set(key, at=0, value=again - 1)

    def tell(key, _):
        happened.append((key[0], key[1][0]))

    timers = app.Timers("timers", on_due=fire)
    minute = app.Table("minute", default=int, on_window_close=tell, late="late")
    minute = minute.tumbling(60, grace=0)

    @app.agent(app.topic("input", key_type=str, value_serializer="json"))
    async def act(stream):
        async for key, (at, again) in stream.items():
            timers.set(key, at=at, value=again)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("input", [1020, 0], key="b", timestamp=1000.0)
        await driver.feed("input", [1019, 0], key="a", timestamp=1000.0)
        await driver.advance(200)
        assert happened == ["a", ("of a", 960.0), "b", ("of b", 1020.0)]
        happened.clear()
        await driver.feed("input", [1030, 3], key="late", timestamp=1300.0)
        await driver.settle()
        assert happened == ["late"] * 2, "a time that is over is due at once, but not for ever"
        await driver.advance(100)
        assert happened == ["late"] * 4
        missed = [dict(each.headers)["onceflow-late-windows"] for each in driver.outputs("late")]
        assert missed[0] == b"[[1020.0,1079.9]]", "it does not open what was told"


@pytest.mark.parametrize("orders", [1, 20])
async def test_a_window_with_expires_waits_for_the_writes_of_timers(tmp_path, orders):
    app = onceflow.App("shop", topic_partitions=1)
    told = app.topic("told", key_type=str, value_serializer="json")

    async def tell(key, count):
        await told.send(key=key[0], value=[key[1][0], count])

    async def fire(key, _):
        minute[key] += 100

    minute = app.Table("minute", default=int, on_window_close=tell).tumbling(60, expires=0.1)
    timers = app.Timers("timers", on_due=fire, grace=200)

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def act(stream):
        async for event in stream.events():
            minute[event.key] += 1
            if event.value:
                timers.set(event.key, event.value)

    async with TopologyDriver(app, tmp_path) as driver:
        keys = [f"{number:02}" for number in range(orders)]
        for key in keys:
            await driver.feed("orders", 970, key=key, timestamp=960.0)
        await driver.settle()
        await driver.feed("orders", 0, key="mid", timestamp=1100.0)
        await driver.settle()
        await driver.feed("orders", 1030, key="new", timestamp=5000.0)
        await driver.settle()
        found = [(each.key.decode(), *json.loads(each.value)) for each in driver.outputs("told")]
        assert sorted(found) == sorted([*[(key, 960.0, 101) for key in keys], ("mid", 1080.0, 1)])
        assert [each.value for each in driver.outputs("shop-late")] == [b"100"]
        assert driver.table("minute") == {("new", (4980.0, 5039.9)): 1}


async def test_timers_can_be_read_and_accept_several_time_formats(tmp_path):
    app = onceflow.App("reads", topic_partitions=1)
    timers = app.Timers("timers", on_due=print, key_type=str)
    seen = []

    @app.agent(app.topic("input", key_type=str, value_serializer="json"), on_error="skip")
    async def act(stream):
        async for key, at in stream.items():
            timers.set(key, datetime.fromisoformat(at) if isinstance(at, str) else at)
            seen.append((timers.get(key), timers.get("other"), key in timers, len(timers)))
            with pytest.raises(NotImplementedError, match="set\\(\\) and cancel\\(\\)"):
                timers[key] = at

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("input", "2030-01-01T01:00:00+01:00", key="a", timestamp=1000.0)
        await driver.feed("input", 1_893_456_000_000, key="b", timestamp=1000.0)
        await driver.feed("input", "soon", key="b", timestamp=1000.0)
        await driver.settle()
        assert set(seen) == {(Timer(1_893_456_000.0, None), None, True, 1)}
        assert timers.get("a") == Timer(1_893_456_000.0, None)


async def test_a_callback_that_fails_is_named(tmp_path):
    app = onceflow.App("failing", topic_partitions=1, retries_max=0)
    timers = app.Timers("timers", on_due=lambda key, _: key.no_such_thing)

    @app.agent(app.topic("input", key_type=str, value_serializer="json"))
    async def act(stream):
        async for key, at in stream.items():
            timers.set(key, at)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("input", 5, key="a")
        with pytest.raises(WorkerFailed, match="on_due of table timers failed for 'a'"):
            await driver.settle()


async def test_a_callback_that_failed_before_any_effect_is_skipped_immediately(tmp_path):
    app = onceflow.App("skipping", topic_partitions=1, on_error="skip")
    calls = []

    async def fire(key, _):
        calls.append(key)
        raise ValueError(key)

    timers = app.Timers("timers", on_due=fire)

    @app.agent(app.topic("input", key_type=str, value_serializer="json"))
    async def act(stream):
        async for event in stream.events():
            timers.set(event.key, event.timestamp)

    async with TopologyDriver(app, tmp_path) as driver:
        for key in "ab":
            await driver.feed("input", 0, key=key, timestamp=5.0)
        await driver.settle()
        assert set(calls) == {"a", "b"}
        assert get_runtime(app).inbox.machine.attempt_id.attempt == 0


@pytest.mark.parametrize("expires", [None, 0.1])
async def test_nothing_stays_of_a_callback_that_failed_and_is_skipped(tmp_path, expires):
    app = onceflow.App("skipping", topic_partitions=1, on_error="skip")
    sent = app.topic("sent", value_serializer="json")
    totals, calls = app.Table("totals", default=int), []

    async def fire(key, _):
        calls.append(key)
        totals["calls"] += 1
        await sent.send(value=key)
        if key != "b":
            raise ValueError(key)

    async def tell(key, count):
        await fire(key[0], count)

    timers = app.Timers("timers", on_due=fire)
    minute = app.Table("minute", default=int, on_window_close=tell)
    minute = minute.tumbling(60, **({"grace": 0} if expires is None else {"expires": expires}))

    @app.agent(app.topic("input", key_type=str, value_serializer="json"))
    async def act(stream):
        async for event in stream.events():
            timers.set(event.key, event.timestamp)
            minute[event.key] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for key in "abc":
            await driver.feed("input", 0, key=key, timestamp=5.0)
        await driver.settle()
        assert [each.value for each in driver.outputs("sent")] == [b'"b"']
        await driver.feed("input", 0, key="b", timestamp=600.0)
        await driver.settle()
        assert [each.value for each in driver.outputs("sent")] == [b'"b"'] * 3
        assert driver.table("totals") == {"calls": 3}
        assert driver.table("timers") == {}
        assert [calls.count(key) for key in "ac"] == [2, 2], "each is tried once"


async def test_an_empty_timer_value_differs_from_none(tmp_path):
    app, seen = onceflow.App("empty", topic_partitions=1), {}
    timers = app.Timers("timers", on_due=seen.__setitem__, value_type=bytes)

    @app.agent(app.topic("input", key_type=str, value_serializer="json"))
    async def act(stream):
        async for _ in stream:
            timers.set("none", 5)
            timers.set("empty", 5, b"")
            timers.set("full", 5, b"x")

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("input", "a", key="a", timestamp=5.0)
        await driver.settle()
    assert seen == {"none": None, "empty": b"", "full": b"x"}


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"grace": "soon"}, "'soon' is not a valid duration"),
        ({"grace": -1}, "would fire early"),
        ({"clock": "sun"}, "clock='sun' is not a valid clock"),
    ],
)
def test_invalid_arguments_are_rejected(options, why):
    with pytest.raises(ConfigError, match=why):
        make_app(**options)


def test_timers_need_a_callback():
    with pytest.raises(ConfigError, match="on_due must be a function"):
        onceflow.App("refused").Timers("t", on_due=None)


def test_timers_have_no_windows():
    with pytest.raises(ConfigError, match="cannot be windowed"):
        onceflow.App("refused").Timers("t", on_due=print).tumbling(60)


async def test_callbacks_that_fail_slowly_do_not_keep_each_other_from_being_skipped(
    tmp_path, monkeypatch
):
    """For example, when the service that they call does not respond. Each commit skips some of
    them.
    """
    now_s, commits = [0], []
    monkeypatch.setattr(
        window_and_timer_callbacks, "env", SimpleNamespace(monotonic=lambda: now_s[0])
    )
    app = onceflow.App("shop", topic_partitions=1, on_error="skip")

    async def call(_):
        commits.append(get_runtime(app).inbox.commits)
        now_s[0] += 30
        raise TimeoutError

    timers = app.Timers("calls", on_due=lambda key, _: call(key))

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def watch(stream):
        async for order in stream:
            timers.set(order, at=1000)

    async with TopologyDriver(app, tmp_path) as driver:
        for order in "abcd":
            await driver.feed("orders", order, key=order, timestamp=1000.0 - (order != "d"))
        await driver.settle()
        assert driver.table("calls") == {}
    assert len(commits) == len(set(commits)) == 4
