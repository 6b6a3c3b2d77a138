"""Results of one table are never late for a downstream table, wherever the commits fall."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from operator import add

import pytest

import onceflow
from harness.driver.intents import CHOSEN_PARTITIONS
from harness.driver.rebalancing import RebalanceDriver
from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.engine.event_time.grace_window_table import GraceWindowPartition
from onceflow.engine.runtime import stop_at_end_of_input
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver

NOON = 1_766_232_000


@pytest.fixture(autouse=True)
def no_waits(monkeypatch):
    monkeypatch.setattr(stop_at_end_of_input, "POLL_S", 0.001)
    monkeypatch.setattr(stop_at_end_of_input, "_WATERMARK_WAIT_S", 0.0)


@pytest.fixture
def one_callback_per_epoch(monkeypatch):
    monkeypatch.setattr("onceflow.engine.event_time.window_and_timer_callbacks.CLOSING_S_MAX", -1.0)


@pytest.fixture(params=[3600.0, -1.0], ids=["all callbacks in one epoch", "one callback per epoch"])
def any_pace(request, monkeypatch):
    monkeypatch.setattr(
        "onceflow.engine.event_time.window_and_timer_callbacks.CLOSING_S_MAX", request.param
    )


def topic(app, name):
    return app.topic(name, key_type=str, value_serializer="json")


def sending_to(target):
    async def send(key, count):
        await target.send(key=key[0] if isinstance(key, tuple) else key, value=count)

    return send


def count_into(app, source, table):
    @app.agent(source, name=f"count-{source}")
    async def count(stream):
        async for key, value in stream.items():
            table[key] += value


# Each upstream stage returns a function from the time of a lone order to that of its result.


def windows(app, source, target, grace=10, size=60):
    table = app.Table(f"of-{source}", default=int, on_window_close=sending_to(target), late="late")
    count_into(app, source, table.tumbling(size, grace=grace))
    return lambda at_s: at_s // size * size + size - 1


def sessions(app, source, target, grace):
    table = app.Table("visits", default=int, on_window_close=sending_to(target), late="late")
    count_into(app, source, table.session(5, merge=add, grace=grace))
    return lambda at_s: at_s + 5


def timers(app, source, target, grace):
    table = app.Timers("reminders", on_due=sending_to(target), grace=grace)

    @app.agent(source)
    async def remind(stream):
        async for event in stream.events():
            table.set(event.key, event.timestamp + 5, value=event.value)

    return lambda at_s: at_s + 5


def count_of(value):
    """Return the count in a number, in a result of an aggregate, or in a pair of a join."""
    if isinstance(value, int):
        return value
    return value["n"] if isinstance(value, dict) else value[0]


def ten_minutes(app, source, grace, partitions=None):
    """Add up the values of a topic per ten minutes, over all keys of a partition."""
    totals = topic(app, "totals")

    async def send(key, count):
        await totals.send(value=[int(key[1][0]) - NOON, count])

    table = app.Table(
        "ten",
        default=int,
        on_window_close=send,
        late="late",
        partitions=partitions,
        per_partition=True,
    )
    table = table.tumbling(600, grace=grace)

    @app.agent(source)
    async def add_up(stream):
        async for value in stream:
            table["all"] += count_of(value)


def totals(driver):
    assert not driver.outputs("late")
    found = Counter()
    for start_s, count in (json.loads(each.value) for each in driver.outputs("totals")):
        found[start_s] += count
    return dict(found)


async def order(driver, times_s, partition=None):
    for at_s in times_s:
        await driver.feed(
            "orders", 1, key=f"key {at_s}", timestamp=NOON + at_s, partition=partition
        )


def marker_of_orders(driver, number=0):
    return parse_marker(driver._log.committed(Partition("orders", number)).metadata)


def per_ten_minutes(times_s):
    return dict(Counter(at_s // 600 * 600 for at_s in times_s))


@pytest.mark.usefixtures("any_pace")
@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.parametrize(("grace", "downstream_grace"), [(10, 10), (0, 0), (10, 0), (1500, 10)])
@pytest.mark.parametrize("upstream", [windows, sessions, timers])
async def test_a_bounded_run_counts_the_last_results(
    tmp_path, upstream, grace, downstream_grace, partitions
):
    app = onceflow.App("chained", topic_partitions=partitions)
    results = topic(app, "results")
    result_s = upstream(app, topic(app, "orders"), results, grace)
    ten_minutes(app, results, downstream_grace)
    times_s = [10, 500, 590, 594, 700, 1100, 1150, 1190, 1194]
    async with TopologyDriver(app, tmp_path) as driver:
        await order(driver, times_s)
        await driver.finish()
        assert totals(driver) == per_ten_minutes(map(result_s, times_s))


@pytest.mark.usefixtures("any_pace")
async def test_a_bounded_run_closes_three_stages_in_order(tmp_path):
    app = onceflow.App("chained", topic_partitions=2)
    minutes, fives = topic(app, "minutes"), topic(app, "fives")
    ten_minutes(app, fives, grace=0)
    windows(app, minutes, fives, grace=5, size=300)
    windows(app, topic(app, "orders"), minutes, grace=400)
    async with TopologyDriver(app, tmp_path) as driver:
        await order(driver, [10, 290, 590, 610, 1190])
        await driver.finish()
        assert totals(driver) == {0: 3, 600: 2}


async def test_a_bounded_run_counts_results_downstream_of_group_by(tmp_path):
    app = onceflow.App("chained", topic_partitions=2)
    minutes, regrouped = topic(app, "minutes"), topic(app, "regrouped")
    windows(app, topic(app, "orders"), minutes)
    ten_minutes(app, regrouped, grace=0)

    @app.agent(minutes)
    async def regroup(stream):
        async for count in stream.group_by(lambda _: "all", name="all"):
            await regrouped.send(key="all", value=count)

    async with TopologyDriver(app, tmp_path) as driver:
        await order(driver, [10, 500, 590])
        await driver.finish()
        assert totals(driver) == {0: 3}


async def test_a_bounded_run_counts_the_last_results_of_an_aggregate(tmp_path):
    app = onceflow.App("chained", topic_partitions=1)
    minutes, output = topic(app, "minutes"), onceflow.Output
    counts = app.windowed_aggregate(
        "counts", onceflow.Windows(60, grace=10), output=output(minutes, emit="final")
    )
    ten_minutes(app, minutes, grace=10)

    @app.agent(topic(app, "orders"))
    async def count(stream):
        async for batch in stream.batches():
            counts.update(batch)

    async with TopologyDriver(app, tmp_path) as driver:
        await order(driver, [10, 500, 590])
        await driver.finish()
        assert totals(driver) == {0: 3}


async def test_downstream_timers_fire_between_the_results_of_a_bounded_run(tmp_path):
    app = onceflow.App("chained", topic_partitions=1)
    minutes, fired = topic(app, "minutes"), []
    windows(app, topic(app, "orders"), minutes, grace=3600)
    idle = app.Timers("idle", on_due=lambda _, at_s: fired.append(at_s))

    @app.agent(minutes)
    async def watch(stream):
        async for event in stream.events():
            idle.set("all", event.timestamp + 90, value=int(event.timestamp) - NOON)

    async with TopologyDriver(app, tmp_path) as driver:
        await order(driver, [10, 70, 500, 560])
        await driver.finish()
        assert fired == [119, 599]


@pytest.mark.usefixtures("one_callback_per_epoch")
@pytest.mark.parametrize("upstream", [windows, sessions, timers])
async def test_downstream_windows_wait_for_a_backlog_of_due_results(tmp_path, upstream):
    app = onceflow.App("chained", topic_partitions=2, ignore_diagnostics=CHOSEN_PARTITIONS)
    results = app.topic("results", key_type=str, value_serializer="json", partitions=1)
    upstream(app, topic(app, "orders"), results, grace=10)
    ten_minutes(app, results, grace=0, partitions=1)
    async with TopologyDriver(app, tmp_path) as driver:
        # Partition 1 emits its result for 700 s while partition 0 still has many earlier ones.
        await order(driver, [*range(0, 500, 25), 900], partition=0)
        await order(driver, [700, 900], partition=1)
        await driver.settle()
        assert totals(driver) == {0: 20}


@pytest.mark.usefixtures("one_callback_per_epoch")
async def test_windows_after_an_outer_join_wait_for_a_backlog_of_unmatched_records(tmp_path):
    app = onceflow.App("chained", topic_partitions=1)
    pairs = app.join(topic(app, "orders"), topic(app, "payments"), within=(0, 5), how="left")
    ten_minutes(app, pairs, grace=20)

    async with TopologyDriver(app, tmp_path) as driver:
        await order(driver, range(0, 1900, 50))
        await driver.feed("payments", 1, key="other", timestamp=NOON + 1900)
        await driver.settle()
        assert totals(driver) == {0: 12, 600: 12, 1200: 12}


@pytest.mark.usefixtures("one_callback_per_epoch")
async def test_a_takeover_keeps_the_backlog_flag_until_the_backlog_is_gone(tmp_path):
    app = onceflow.App("chained", topic_partitions=1)
    minutes, orders = topic(app, "minutes"), Partition("orders", 0)
    windows(app, topic(app, "orders"), minutes)
    ten_minutes(app, minutes, grace=0)
    group = RebalanceDriver(app)
    async with TopologyDriver(app, tmp_path) as driver:
        await order(driver, range(0, 1900, 50))
        await driver._wait_for_processing()
        await driver._commit_current_epoch()
        await group.revoke(orders, Partition("minutes", 0))
        released = marker_of_orders(driver)
        group.assign(orders, Partition("minutes", 0))
        while marker_of_orders(driver) == released:  # noqa: ASYNC110 - no event signals the claim
            await asyncio.sleep(0.001)
        assert marker_of_orders(driver).clock.has_due_left
        await driver.settle()
        assert not marker_of_orders(driver).clock.has_due_left
        assert totals(driver) == {0: 12, 600: 12}


@pytest.mark.usefixtures("one_callback_per_epoch")
async def test_the_backlog_flag_is_cleared_if_nothing_was_left_after_all(tmp_path, monkeypatch):
    # Some kinds of tables cannot tell without a search whether their changes are due.
    monkeypatch.setattr(GraceWindowPartition, "has_due_changes", lambda *_: True)
    app = onceflow.App("chained", topic_partitions=2, ignore_diagnostics=CHOSEN_PARTITIONS)
    windows(app, topic(app, "orders"), topic(app, "minutes"))
    async with TopologyDriver(app, tmp_path) as driver:
        await order(driver, [10, 100], partition=0)
        await order(driver, [100], partition=1)
        await driver._wait_for_processing()
        await driver._commit_current_epoch()  # It has no time left to search partition 1.
        assert marker_of_orders(driver, 1).clock.has_due_left
        await driver.settle()
        assert not marker_of_orders(driver, 1).clock.has_due_left


async def test_a_table_that_two_chained_callbacks_write_ignores_unrelated_topics(tmp_path):
    app, closed = onceflow.App("shop", topic_partitions=1), []
    rollup = app.Table("rollup", default=int, on_window_close=lambda _, n: closed.append(n))
    totals = rollup.tumbling(100, grace=0)

    def add_reminder(key, _):
        totals[key] += 1

    def add_window(key, count):
        totals[key[0]] += count
        reminders.set(key[0], at=key[1][1] + 1)

    counts = app.Table("counts", default=int, on_window_close=add_window).tumbling(10, grace=0)
    reminders = app.Timers("reminders", on_due=add_reminder)

    @app.agent(app.topic("orders", key_type=str, value_type=int))
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1

    @app.agent(app.topic("unrelated", value_type=int))
    async def ignore(stream):
        async for _ in stream:
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("unrelated", 1, timestamp=1_700_000_000)
        for at_s in (0, 500):
            await driver.feed("orders", 1, key="ann", timestamp=1_700_000_000 + at_s)
            await driver.settle()
        assert closed == [2]
