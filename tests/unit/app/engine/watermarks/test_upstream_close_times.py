"""Chains of event-time tables whose grace periods are raised at a restart."""

from __future__ import annotations

import json
import operator

import pytest

import onceflow
from onceflow.engine.punctuation import window_closing
from onceflow.testing import TopologyDriver

WINDOWS = {
    "tumbling": lambda table, grace: table.tumbling(5, grace=grace),
    "hopping": lambda table, grace: table.hopping(10, 5, grace=grace),
    "session": lambda table, grace: table.session(4, grace=grace, merge=operator.add),
}


def declare_first(app, kind, grace, callback):
    first = app.Table("first", default=list, on_window_close=callback, late="late")
    first = WINDOWS[kind](first, grace)

    @app.agent(app.topic("left", key_type=str, value_serializer="json"))
    async def collect(stream):
        async for at in stream:
            if at:
                first["a"] += [at]


def declare_totals(app, grace):
    out = app.topic("out", value_serializer="json")

    async def emit(_, times):
        await out.send(value=times)

    table = app.Table("totals", default=list, on_window_close=emit, late="lost")
    return table.tumbling(100, grace=grace)


def make_chain(kind, link, grace):
    app = onceflow.App("chain", topic_partitions=1)
    results = app.topic("results", key_type=str, value_serializer="json")

    async def to_table(_, times):
        totals["a"] += times

    async def to_window(_, times):
        middle["a"] += times

    async def to_timer(key, times):
        timers.set(str(key), key[1][1] + 0.5, times)

    async def to_topic(_, times):
        await results.send(key="a", value=times)

    async def add_up(stream):
        async for times in stream:
            totals["a"] += times

    links = {"table": to_table, "window": to_window, "timer": to_timer, "topic": to_topic}
    declare_first(app, kind, grace, links[link])
    if link == "window":
        middle = app.Table("middle", default=list, on_window_close=to_table, late="lost")
        middle = middle.tumbling(10, grace=grace)
    elif link == "timer":
        timers = app.Timers("timers", on_due=to_table, grace=grace)
    elif link == "topic":
        app.agent(results)(add_up)
    totals = declare_totals(app, 0 if link == "topic" else grace)
    return app


def make_join(how, grace):
    app = onceflow.App("chain", topic_partitions=1)
    sides = [app.topic(each, key_type=str, value_serializer="json") for each in ("left", "right")]
    totals = declare_totals(app, grace + 1)

    @app.agent(app.join(*sides, within=(0, 1), how=how, grace=grace, late="late"))
    async def add_up(stream):
        async for at, _ in stream:
            totals["a"] += [at]

    return app


async def deploy(directory, *deployments, topics=("left",)):
    """Run each (app, times) in turn, and return the times that were counted, late and lost.

    A negative time only advances the watermark.
    """
    log = None
    for app, times in deployments:
        driver = TopologyDriver(app, directory)
        driver._log = log = log or driver._log
        async with driver:
            for at in times:
                for topic in topics:
                    await driver.feed(topic, at if at > 0 else None, key="a", timestamp=abs(at))
                await driver.settle()
            counted = {at for each in driver.outputs("out") for at in json.loads(each.value)}
            late, lost = ({e.timestamp for e in driver.outputs(name)} for name in ("late", "lost"))
    return counted, late, lost


@pytest.mark.parametrize(
    ("kind", "link"),
    [*((each, "table") for each in WINDOWS), ("tumbling", "window"), ("session", "timer")],
)
async def test_a_raised_grace_admits_no_record_whose_result_would_be_late(tmp_path, kind, link):
    found = await deploy(
        tmp_path,
        (make_chain(kind, link, 2), [1010, -1040, -1102]),
        (make_chain(kind, link, 500), [1095, -1300, 1110, -2000]),
    )
    is_in_open_window = kind == "hopping"
    assert found == ({1010, 1110, *[1095] * is_in_open_window}, {1095}, set())


@pytest.mark.parametrize("kind", ["tumbling", "session"])
async def test_a_raised_grace_loses_no_result_behind_a_topic(tmp_path, kind):
    before, after = make_chain(kind, "topic", 2), make_chain(kind, "topic", 500)
    # A result of the other agent takes the topic's watermark past the first total.
    results = before.topic("results", key_type=str, value_serializer="json")

    @before.agent(before.topic("left", key_type=str, value_serializer="json"))
    async def beat(stream):
        async for _ in stream:
            await results.send(key="a", value=[])

    found = await deploy(
        tmp_path, (before, [1010, -1040, -1102]), (after, [1080, -1300, 1110, 2000, -3000])
    )
    assert found == ({1010, 1110}, {1080}, set())


@pytest.mark.parametrize("how", ["inner", "outer"])
async def test_a_raised_grace_admits_no_record_whose_pair_would_be_late(tmp_path, how):
    found = await deploy(
        tmp_path,
        (make_join(how, 2), [1010, -1040, -1103]),
        (make_join(how, 500), [1095, -1300, 1110, -2000]),
        topics=("left", "right"),
    )
    assert found == ({1010, 1110}, {1095}, set())


async def test_a_table_stays_open_for_callbacks_that_later_transactions_run(tmp_path, monkeypatch):
    monkeypatch.setattr(window_closing, "EXPIRED_ROWS_PER_EPOCH", 1)
    times = [1010, 1095, 1100, 1150, 1199, 1210]
    found = await deploy(tmp_path, (make_chain("tumbling", "window", 500), [*times, -3000]))
    assert found == ({*times}, set(), set())
