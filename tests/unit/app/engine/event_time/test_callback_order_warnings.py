"""Callbacks run before later records, and are reported if they ran before an earlier one."""

from __future__ import annotations

import pytest

import onceflow
from onceflow.engine.context.worker_context import get_context
from onceflow.testing import TopologyDriver

EARLY = ["callback_before_record:deadlines"]


def make_carts_app(action, clock):
    app = onceflow.App("shop", topic_partitions=1)
    orders, parsed = (app.topic(e, key_type=str, value_type=int) for e in ("orders", "parsed"))

    def expire(key, value):
        if action in ("renew", "merge"):
            carts[key] = value // 2 + (carts[key] if action == "merge" else 0)
        elif action in ("delete", "clean_up"):
            (carts if action == "delete" else totals).pop(key, None)
        else:
            totals[key] -= value

    carts = app.Table("carts", default=int, ttl=60, ttl_clock=clock, on_expire=expire)
    totals = app.Table("totals", default=int)

    @app.agent(orders)
    async def parse(stream):
        async for key, amount in stream.items():
            await parsed.send(key=key, value=amount)

    @app.agent(parsed)
    async def add(stream):
        async for key, amount in stream.items():
            carts[key] = amount
            totals[key] += amount
            if amount == 8 and clock == "wall":
                wall = get_context(app).mode.clock
                later_ms = wall.wall_ms() + 61_000
                wall.wall_ms = lambda at_ms=later_ms: at_ms

    return app


@pytest.mark.parametrize("clock", ["wall", "event"])
@pytest.mark.parametrize(
    ("action", "total"),
    [("renew", 108), ("delete", 108), ("clean_up", 100), ("merge", 108), ("subtract", 100)],
)
async def test_on_expire_cannot_undo_a_later_write(tmp_path, clock, action, total):
    app = make_carts_app(action, clock)
    async with TopologyDriver(app, tmp_path) as driver:
        for at, amount in (1000, 8), (1061, 100):
            await driver.feed("orders", amount, key="a", timestamp=at)
        await driver.settle()
        values = [driver.table(each).get("a") for each in ("carts", "totals")]
        assert (values, driver.advice) == ([100, total], [])


def make_deadlines_app(kind, extra_s):
    app = onceflow.App("shop", topic_partitions=1, retry_backoff_ms=1)
    missed, failures = app.topic("missed", key_type=str, value_type=int), [ValueError()]

    async def report(key, _):
        await missed.send(key=key, value=1)

    if kind == "ttl":
        deadlines = app.Table("deadlines", ttl=10 + extra_s, on_expire=report)
    else:
        deadlines = app.Timers("deadlines", on_due=report, grace=extra_s, clock=kind)

    @app.agent(app.topic("beats", key_type=str, value_type=int))
    async def watch(stream):
        async for event in stream.events():
            if kind == "ttl":
                deadlines[event.key] = 1
            else:
                deadlines.set(event.key, event.timestamp + 10)
            if event.key == "fails" and failures:
                raise failures.pop()

    return app


@pytest.mark.parametrize("kind", ["event", "ttl"])
@pytest.mark.parametrize(
    ("beats", "extra_s", "expected"),
    [
        ([("a", 0), ("b", 12), ("a", 9)], 0, (1, EARLY)),
        ([("a", 0), ("b", 12), ("a", 9)], 3, (0, [])),
        ([("a", 0), ("b", 12), ("a", 11), ("c", 9)], 0, (1, [])),
        ([("a", 0), ("b", 12), ("fails", 13)], 0, (1, [])),
    ],
    ids=["delayed", "remedy", "harmless_disorder", "abort"],
)
async def test_a_record_that_is_older_than_its_callback_is_reported(
    tmp_path, kind, beats, extra_s, expected
):
    async with TopologyDriver(make_deadlines_app(kind, extra_s), tmp_path) as driver:
        for key, at in beats:
            await driver.feed("beats", 1, key=key, timestamp=1000 + at)
        await driver.settle()
        assert (len(driver.outputs("missed")), [e.selector for e in driver.advice]) == expected


async def test_wall_clock_timers_are_not_compared_with_event_time(tmp_path):
    async with TopologyDriver(make_deadlines_app("wall", 0), tmp_path) as driver:
        for at in (1000, 1001):
            await driver.feed("beats", 1, key="a", timestamp=at)
            await driver.advance(60)
        assert (len(driver.outputs("missed")), driver.advice) == (2, [])
