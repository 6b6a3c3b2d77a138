"""Advice for lookups that do not see a followed table as of their record's time."""

from __future__ import annotations

import asyncio
import time

import pytest

import onceflow
from harness.commands.in_memory import RestartableApp, topic
from onceflow.engine.stores import lookup_timing
from onceflow.testing import TopologyDriver

START_S = int(time.time()) - 3600
FUTURE, STALE = ["lookup_saw_future:prices"], ["global_lookup_stale:prices"]


def declare(app, kind="Table", read=lambda table, key: table.get(key), **options):
    """Return the list of the prices that the sales see."""
    history = {"history": 60} if kind == "versioned" else {}
    table = getattr(app, "Table" if history else kind)("prices", **history)
    table.follow(topic(app, "changes"))
    seen = []

    @app.agent(topic(app, "sales"), after=[table] * bool(history), **options)
    async def value(stream):
        async for event in stream.events():
            price = read(table, event.key)
            seen.append(price)

    return seen


async def play(driver, *steps):
    """A step is the time of a sale, or a dict of times and prices. Return the advice."""
    for step in steps:
        name, records = ("changes", step) if isinstance(step, dict) else ("sales", {step: 1})
        for second, value in records.items():
            await driver.feed(name, value, key="tea", timestamp=START_S + second)
        await driver.settle()
    assert driver.diagnostics == []
    return [each.selector for each in driver.advice if "lookup" in each.name]


@pytest.fixture
def app():
    return onceflow.App("shop", topic_partitions=1, strict=True, retry_backoff_ms=1)


@pytest.mark.parametrize("kind", ["Table", "GlobalTable"])
@pytest.mark.parametrize(
    ("steps", "price", "advice"),
    [
        ([{0: 3, 20: 5}, 10], 5, FUTURE),
        ([{0: 3}, {20: 5}, 30, 0], 5, FUTURE),
        ([{0: 3, 20: None}, 10], None, FUTURE),
        ([{0: 3, 10: 5}, 10], 5, []),
        ([{15: 3, 20: 5}, 10], 5, []),  # All reference data is newer than the stream.
        ([{0: None, 20: 5}, 10], 5, []),
        ([{0: 3, 5: 5, 20: 5}, 10], 5, []),  # A snapshot repeats the value.
        ([{0: 3, 20: 5, 5: 4}, 10], 4, []),
    ],
    ids=str,
)
async def test_future_entry_is_reported_if_an_older_one_applied(
    app, tmp_path, kind, steps, price, advice
):
    seen = declare(app, kind)
    async with TopologyDriver(app, tmp_path) as driver:
        assert (await play(driver, *steps), seen[-1]) == (advice, price)


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"read": lambda table, key: table[key]}, FUTURE),
        ({"read": lambda table, key: key in table}, FUTURE),
        ({"read": lambda table, _: table.get("rum")}, []),
        ({"concurrency": 2, "in_order": "key"}, FUTURE),
        ({"order": "arrival"}, []),
    ],
)
async def test_forms_of_lookups(app, tmp_path, options, advice):
    declare(app, **options)
    async with TopologyDriver(app, tmp_path) as driver:
        assert await play(driver, {0: 3, 20: 5}, 30, 10) == advice
        assert all(e.code.startswith(__file__) for e in driver.advice if "lookup" in e.name)


async def test_temporal_join_is_the_remedy(app, tmp_path):
    seen = declare(app, "versioned", lambda table, key: table[key].value())
    async with TopologyDriver(app, tmp_path) as driver:
        assert (await play(driver, {0: 3, 20: 5}, 10), seen) == ([], [3])


@pytest.mark.parametrize(("price", "advice"), [(5, FUTURE), (3, [])])
async def test_entry_from_before_a_restart_counts_as_older(tmp_path, monkeypatch, price, advice):
    restartable = RestartableApp(tmp_path, monkeypatch, lambda app: declare(app, "GlobalTable"))
    async with restartable.start() as driver:
        await play(driver, {0: 3})
    async with restartable.start() as driver:
        assert await play(driver, {20: price}, 10) == advice


async def test_aborted_change_is_forgotten(app, tmp_path):
    table, out = app.Table("prices").follow(topic(app, "changes")), topic(app, "out")
    seen = []

    @app.agent(topic(app, "sales"))
    async def value(stream):
        async for event in stream.events():
            seen.append(table[event.key])
            await out.send(value=1)
            await asyncio.sleep(0)
            assert len(seen) != 3

    async with TopologyDriver(app, tmp_path) as driver:
        await play(driver, {0: 3}, 1)
        for name, second in ("sales", 10), ("changes", 20), ("sales", 30):
            await driver.feed(name, 5, key="tea", timestamp=START_S + second)
        assert (await play(driver, {}), seen) == ([], [3, 3, 5, 3, 5])


async def test_only_a_sample_of_keys_is_watched(app, tmp_path, monkeypatch):
    monkeypatch.setattr(lookup_timing, "WATCHED_KEYS_MAX", 1)
    declare(app)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("changes", 1, key="rum", timestamp=START_S)
        assert await play(driver, {0: 3, 20: 5}, 10) == []


@pytest.mark.parametrize(
    ("steps", "advice"),
    [
        ([{0: 3}, 1, 10, {5: 5}], STALE),
        ([{0: 3}, 10, {5: None}], STALE),
        ([{0: 3}, 10, {5: 3}], []),
        ([{0: 3}, 10, {20: 5}, 30], []),
        ([10, {5: 5}], []),  # The sale has failed, so it has no stale result.
    ],
    ids=str,
)
async def test_missed_change_of_a_global_table_is_reported(
    app, tmp_path, monkeypatch, steps, advice
):
    monkeypatch.setattr(lookup_timing, "_GLOBAL_CHECKS_MAX", 1)
    declare(app, "GlobalTable", lambda table, key: table[key], on_error="skip")
    async with TopologyDriver(app, tmp_path) as driver:
        assert await play(driver, *steps) == advice
