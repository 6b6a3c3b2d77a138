"""Chains of event-time tables whose grace period or session gap is shortened at a restart."""

from __future__ import annotations

import operator

import pytest

import onceflow
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import MetadataStore
from onceflow.testing import TopologyDriver

CHAINS = [
    *(
        (kind, link)
        for kind in ("window", "session", "gap", "timer")
        for link in ("table", "topic")
    ),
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
    elif kind == "window":
        first = app.Table("first", default=int, on_window_close=callback).tumbling(10, grace=delay)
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

    async def emit(key, count):
        await app.send("out", key=str(int(key[1][0])), value=count)

    totals = app.Table("totals", default=int, on_window_close=emit)
    totals = totals.tumbling(100, grace=totals_grace)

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


async def deploy(directory, kind, link, *deployments):
    """Run each (delay, grace of the totals, record times), and return the totals by their start."""
    log = None
    for delay, totals_grace, times in deployments:
        driver = TopologyDriver(make_chain(kind, link, delay, totals_grace), directory)
        driver._log = log = log or driver._log
        async with driver:
            for at in times:
                await driver.feed("left", at, key=str(at), timestamp=at)
                if kind == "join":
                    await driver.feed("right", at, key="other", timestamp=at)
                await driver.settle()
            assert {each.name for each in driver.diagnostics} <= {"state_reinterpreted"}
            totals = [(int(each.key), int(each.value)) for each in driver.outputs("out")]
    return totals


@pytest.mark.parametrize(("kind", "link"), CHAINS)
async def test_both_grace_periods_are_shortened_in_one_deployment(tmp_path, kind, link):
    totals = await deploy(
        tmp_path,
        kind,
        link,
        (500, 500, [1010, 1020, 1150]),
        (2, 2, [1210, 1310]),
        (2, 2, [1410, 1710, 1810, 1830]),
    )
    # The last total closes by the new grace periods.
    assert totals == [(1000, 2), (1100, 1), (1200, 1), (1300, 1), (1400, 1), (1700, 1)]


@pytest.mark.parametrize(("kind", "link"), CHAINS)
async def test_state_without_a_recorded_delay_is_awaited_too(tmp_path, monkeypatch, kind, link):
    put = MetadataStore.put

    def put_as_0_5_0(store, record_kind, key, value):
        if record_kind is not kinds.CLOSE_DELAY or value.current_ms < 500_000:
            put(store, record_kind, key, value)

    monkeypatch.setattr(MetadataStore, "put", put_as_0_5_0)
    deployments = (500, 500, [1010, 1020, 1150]), (2, 2, [1210, 1310, 1710, 1730])
    totals = await deploy(tmp_path, kind, link, *deployments)
    assert totals == [(1000, 2), (1100, 1), (1200, 1), (1300, 1)]
