"""Chains of event-time tables whose grace period or session gap is shortened at a restart."""

from __future__ import annotations

import operator

import pytest

import onceflow
from onceflow.testing import TopologyDriver

CHAINS = [
    *((kind, link) for kind in ("session", "gap", "timer") for link in ("table", "topic")),
    ("join", "topic"),
    ("aggregate", "topic"),
]


def declare_first(app, kind, delay, callback, results):
    """Declare the first table, and return the agent that writes it."""

    async def collect(stream):
        async for key, at in stream.items():
            if kind == "timer":
                first.set(key, at)
            else:
                first[key] += 1

    async def aggregate(stream):
        async for batch in stream.batches():
            first.update(batch)

    if kind == "aggregate":
        windows, output = onceflow.Sessions(4, grace=delay), onceflow.Output(results, emit="final")
        first = app.windowed_aggregate("first", windows, aggregates=("count",), output=output)
    elif kind == "timer":
        first = app.Timers("first", on_due=callback, grace=delay)
    else:
        gap, grace = (delay, 2) if kind == "gap" else (4, delay)
        first = app.Table("first", default=int, on_window_close=callback)
        first = first.session(gap, grace=grace, merge=operator.add)
    return aggregate if kind == "aggregate" else collect


def make_chain(kind, link, delay, totals_grace):
    app = onceflow.App("chain", topic_partitions=1)
    left, right, results = (
        app.topic(each, key_type=str, value_serializer="json")
        for each in ("left", "right", "results")
    )
    totals = app.Table("totals", default=int, late="lost").tumbling(100, grace=totals_grace)

    async def to_table(*_):
        totals["a"] += 1

    async def to_topic(*_):
        await results.send(key="a", value=1)

    async def add_up(stream):
        async for _ in stream:
            totals["a"] += 1

    callback = to_table if link == "table" else to_topic
    if kind == "join":
        results = app.join(left, right, within=(0, 1), how="left", grace=delay, name="first")
    else:
        app.agent(left)(declare_first(app, kind, delay, callback, results))
    if link == "topic":
        app.agent(results)(add_up)
    return app


async def redeploy(directory, kind, link, delay, totals_grace):
    """Replace a delay of 500 s. Return the warnings and the number of late results."""
    log = None
    for app, times in (
        (make_chain(kind, link, 500, 500), [1010, 1020]),
        (make_chain(kind, link, delay, totals_grace), [1200, 1300, 1400, 3000]),
    ):
        driver = TopologyDriver(app, directory)
        driver._log = log = log or driver._log
        async with driver:
            for at in times:
                await driver.feed("left", at, key=str(at), timestamp=at)
                if kind == "join":
                    await driver.feed("right", at, key="other", timestamp=at)
                await driver.settle()
            found = [each for each in driver.diagnostics if each.name == "grace_shortened"]
            lost = len(driver.outputs("lost"))
    return found, lost


@pytest.mark.parametrize(("kind", "link"), CHAINS)
async def test_the_warning_names_both_tables_and_its_fix_keeps_all_results(tmp_path, kind, link):
    [warning], lost = await redeploy(tmp_path, kind, link, 2, 500)
    assert (warning.subject, warning.is_error_if_strict, lost) == ("first", False, 0)
    assert "498.0 s later" in warning.message
    assert warning.message.endswith("late for totals")


@pytest.mark.parametrize(("kind", "link"), [("session", "table"), *CHAINS[-3:]])
async def test_an_unchanged_grace_is_not_reported(tmp_path, kind, link):
    assert await redeploy(tmp_path, kind, link, 500, 500) == ([], 0)


async def test_a_table_that_feeds_no_windows_is_not_reported(tmp_path):
    assert await redeploy(tmp_path, "session", None, 2, 2) == ([], 0)
