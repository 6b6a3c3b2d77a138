"""A closed or absent window never poses as a value."""

from __future__ import annotations

import asyncio
import json
import operator
import time
from itertools import product

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ClosedWindowError, ConfigError
from onceflow.limits import STATE_ROWS_MAX
from onceflow.testing import TopologyDriver

T0 = 1_700_000_040
"""The start of a minute."""

WINDOWS = {
    "tumbling": lambda table: table.tumbling(60, grace=10),
    "expires": lambda table: table.tumbling(60, expires=10),
    "hopping": lambda table: table.hopping(120, 60, grace=10),
    "sliding": lambda table: table.sliding(60, merge=operator.add),
    "session": lambda table: table.session(60, merge=operator.add),
}
READS = {
    "value": lambda table, key: table[key].value(),
    "in": lambda table, key: key in table,
    "current": lambda table, key: table[key].current(),
    "if": lambda table, key: bool(table[key]),
    "equals": lambda table, key: table[key] == 100,
    "delta": lambda table, key: table[key].delta(0),
}


def build_app(windows="tumbling", read=READS["value"], late=None, **agent_options):
    app = onceflow.App("shop", topic_partitions=1)
    out = app.topic("out", key_type=str, value_serializer="json")
    spent = app.Table("spent", default=int)
    recent = WINDOWS[windows](app.Table("recent", default=int, late=late))

    @app.agent(app.topic("orders", key_type=str, value_type=int), **agent_options)
    async def add(stream):
        async for customer, cents in stream.items():
            spent[customer] += cents
            recent[customer] += cents
            await out.send(key=customer, value=[cents, read(recent, customer)])

    return app


async def feed(driver, *orders):
    for at, cents in orders:
        await driver.feed("orders", cents, key="ann", timestamp=T0 + at)
        await driver.settle()


def list_sent(driver):
    return [json.loads(each.value) for each in driver.outputs("out")]


def list_late(driver):
    """Return the value of each late record, and whether it had no effect at all."""
    return [
        (each.value, "onceflow-late-unprocessed" in dict(each.headers))
        for each in driver.outputs("shop-late")
    ]


ORDERS = (1, 100), (1000, 5), (2, 7), (1001, 1)


@pytest.mark.parametrize(
    ("windows", "read"),
    [*product(WINDOWS, ["value", "in"]), *product(["tumbling"], [*READS][2:])],
)
async def test_late_record_that_reads_has_no_effect(tmp_path, windows, read):
    async with TopologyDriver(build_app(windows, READS[read]), tmp_path) as driver:
        await feed(driver, *ORDERS)
        assert [cents for cents, _ in list_sent(driver)] == [100, 5, 1]
        assert driver.table("spent") == {"ann": 106}
        assert list_late(driver) == [(b"7", True)]
        assert not driver.outputs("shop-dead-letter")


@pytest.mark.parametrize(
    "options",
    [{"on_error": "stop"}, {"on_error": "wait"}, {"on_error": "skip"}, {"concurrency": 4}],
    ids=str,
)
async def test_error_policy_does_not_apply(tmp_path, options):
    async with TopologyDriver(build_app(**options), tmp_path) as driver:
        await feed(driver, *ORDERS)
        assert list_sent(driver) == [[100, 100], [5, 5], [1, 6]]
        assert list_late(driver) == [(b"7", True)]


async def test_late_false_drops_the_record(tmp_path):
    async with TopologyDriver(build_app(late=False), tmp_path) as driver:
        await feed(driver, *ORDERS)
        assert driver.table("spent") == {"ann": 106}
        assert not driver.outputs("shop-late") + driver.outputs("shop-dead-letter")


async def test_caught_error_keeps_the_other_effects(tmp_path):
    def read(table, key):
        try:
            return table[key].value()
        except ClosedWindowError as error:
            return [error.table, error.window[0] - T0]

    async with TopologyDriver(build_app(read=read), tmp_path) as driver:
        await feed(driver, *ORDERS)
        assert list_sent(driver)[2] == [7, ["recent", 0]]
        assert driver.table("spent") == {"ann": 113}
        assert list_late(driver) == [(b"7", False)]


async def test_many_late_records_abort_one_transaction(tmp_path):
    app = build_app()
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (1000, 5))
        for _ in range(20):
            await driver.feed("orders", 7, key="ann", timestamp=T0)
            await driver.feed("orders", 1, key="ann", timestamp=T0 + 1000)
        await driver.settle()
        assert driver.table("spent") == {"ann": 25}
        assert list_late(driver) == [(b"7", True)] * 20
        assert get_runtime(app).failures.aborts == 1


async def test_set_of_a_closed_window_is_not_empty(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    out = app.topic("out", key_type=str, value_serializer="json")
    seen = app.SetTable("seen").tumbling(60, expires=10)

    @app.agent(app.topic("orders", key_type=str, value_type=int))
    async def add(stream):
        async for customer, cents in stream.items():
            seen[customer].add(cents)
            await out.send(key=customer, value=len(seen[customer].value()))

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, *ORDERS)
        assert list_sent(driver) == [1, 1, 2]
        assert list_late(driver) == [(b"7", True)]


@pytest.mark.parametrize("option", ["grace", "expires"])
async def test_named_window_is_not_reopened(tmp_path, option):
    app = onceflow.App("shop", topic_partitions=1)
    minutes = app.Table("minutes", default=int).tumbling(60, **{option: 10})

    @app.agent(app.topic("orders", key_type=str, value_type=int))
    async def add(stream):
        async for customer, cents in stream.items():
            minutes[customer] += 1
            minutes[customer][float(T0), T0 + 59.9] = cents

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (1000, 5), (1001, 7))
        assert [*driver.table("minutes").values()] == [2]
        assert list_late(driver) == [(b"7", False)]


@pytest.mark.parametrize("sends_first", [False, True])
async def test_timer_of_a_late_record_has_no_effect(tmp_path, sends_first):
    app = onceflow.App("shop", topic_partitions=1)
    out = app.topic("out", key_type=str, value_serializer="json")
    minutes = app.Table("minutes", default=int).tumbling(60, grace=10)

    async def report(customer, _):
        if sends_first:
            await out.send(key=customer, value="due")
        await out.send(key=customer, value=minutes[customer].value())

    reports = app.Timers("reports", on_due=report)

    @app.agent(app.topic("orders", key_type=str, value_type=int))
    async def add(stream):
        async for event in stream.events():
            minutes[event.key] += event.value
            reports.set(event.key, at=event.timestamp + 1)

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (1, 100))
        await driver.advance(1000)
        await feed(driver, (2, 7))
        await driver.advance(10)
        assert list_sent(driver) == ["due", 100][not sends_first :]
        assert [is_unprocessed for _, is_unprocessed in list_late(driver)] == [False, True]


@pytest.mark.parametrize("option", ["grace", "expires"])
async def test_callback_that_reads_its_closed_window_is_refused(tmp_path, option):
    app = onceflow.App("shop", topic_partitions=1)
    out = app.topic("out", key_type=str, value_serializer="json")

    async def report(key, _):
        await out.send(key=key[0], value=minutes[key[0]].value())

    minutes = app.Table("minutes", default=int, on_window_close=report).tumbling(60, **{option: 10})

    @app.agent(app.topic("orders", key_type=str, value_type=int))
    async def add(stream):
        async for customer, cents in stream.items():
            minutes[customer] += cents

    driver = TopologyDriver(app, tmp_path)
    with pytest.raises(ConfigError, match="closed_window_read:minutes"):
        async with driver:
            await feed(driver, (1, 100), (1000, 5))
    assert list_sent(driver) == []


async def test_delta_beyond_expires_is_refused(tmp_path):
    app = build_app("expires", lambda table, key: table[key].delta(60))
    with pytest.raises(ConfigError, match="closed_window_read:recent"):
        async with TopologyDriver(app, tmp_path) as driver:
            await feed(driver, (1, 100), (80, 5))


LONG_WINDOWS = {
    "days": lambda table: table.tumbling(10**8, grace=10**9),
    "hopping": lambda table: table.hopping(2 * 10**7, 10**7, grace=10**9),
    "sliding": lambda table: table.sliding(3600, merge=operator.add, grace=10**9),
    "session": lambda table: table.session(3600, merge=operator.add, grace=10**9),
}


@pytest.mark.parametrize("windows", LONG_WINDOWS)
async def test_lookup_has_the_value_of_the_present(tmp_path, windows):
    app = onceflow.App("shop", topic_partitions=1)
    recent = LONG_WINDOWS[windows](app.Table("recent", default=int))

    @app.agent(app.topic("orders", key_type=str, value_type=int))
    async def add(stream):
        async for customer, cents in stream.items():
            recent[customer] += cents

    long_ago = time.time() - 2 * 10**8
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 300, key="ann", timestamp=long_ago)
        await driver.settle()
        found = await driver.until(recent.lookup("ann"))
        assert (found.value, found.rows[0].value) == (None, 300)
        assert (await driver.until(recent.lookup("ann", window=long_ago))).value == 300
        await driver.feed("orders", 1, key="ann", timestamp=time.time())
        await driver.settle()
        assert (await driver.until(recent.lookup("ann"))).value == 1


def build_lookup_app(size):
    app = onceflow.App("shop", topic_partitions=1)
    recent = app.Table("recent", default=int).tumbling(size, grace=10**9)

    @app.agent(app.topic("orders", key_type=str, value_type=int))
    async def add(stream):
        async for customer, cents in stream.items():
            recent[customer] += cents

    return app, recent


async def test_lookup_follows_the_test_clock(tmp_path):
    app, recent = build_lookup_app(3600)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.advance(86400)
        for ahead in (0, 3600):  # The hour may end meanwhile.
            await driver.feed("orders", 3, key="ann", timestamp=time.time() + 86400 + ahead)
        await driver.settle()
        assert (await driver.until(recent.lookup("ann"))).value == 3


async def test_lookup_finds_the_present_beyond_the_row_limit(tmp_path):
    app, recent = build_lookup_app(3600)
    now = time.time()
    async with TopologyDriver(app, tmp_path) as driver:
        for hour in range(-STATE_ROWS_MAX - 5, 2):
            await driver.feed(
                "orders", 3 if hour >= 0 else 1, key="ann", timestamp=now + hour * 3600
            )
        await driver.settle()
        assert (await driver.until(recent.lookup("ann"))).value == 3


@pytest.mark.parametrize("in_timer", [False, True])
async def test_read_in_a_task_group_is_late_too(tmp_path, in_timer):
    app = onceflow.App("shop", topic_partitions=1, on_error="stop")
    out = app.topic("out", key_type=str, value_serializer="json")
    minutes = app.Table("minutes", default=int).tumbling(60, grace=10)

    async def send(customer):
        await out.send(key=customer, value=minutes[customer].value())

    async def report(customer, _=None):
        async with asyncio.TaskGroup() as group:
            group.create_task(send(customer))

    reports = app.Timers("reports", on_due=report)

    @app.agent(app.topic("orders", key_type=str, value_type=int))
    async def add(stream):
        async for event in stream.events():
            minutes[event.key] += event.value
            if in_timer:
                reports.set(event.key, at=event.timestamp + 1)
            else:
                await report(event.key)

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (1, 100))
        await driver.advance(1000)
        await feed(driver, (2, 7))
        await driver.advance(10)
        assert list_sent(driver) == [100]
        assert sum(is_unprocessed for _, is_unprocessed in list_late(driver)) == 1


@pytest.mark.parametrize("windows", WINDOWS)
async def test_formatted_entry_is_its_value(tmp_path, windows):
    app = build_app(windows, lambda table, key: f"{table[key]} {table[key]:.1f} {table[key]!s}")
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, (1, 100))
        assert list_sent(driver) == [[100, "100 100.0 100"]]


@pytest.mark.parametrize("method", ["clear", "copy", "update"])
async def test_method_of_an_entry_never_reaches_other_keys(tmp_path, method):
    def read(table, key):
        with pytest.raises(TypeError, match=r"recent\[key\]\.value\(\)"):
            getattr(table[key], method)()
        return table[key].value()

    async with TopologyDriver(build_app(read=read, on_error="stop"), tmp_path) as driver:
        await feed(driver, (1, 100))
        assert list_sent(driver) == [[100, 100]]
