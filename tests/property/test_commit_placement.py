"""Results do not depend on where commits fall.

Each seed draws a list of records, none of them late, and runs it three times: with a commit after
every record, with commits at random points, and with a single commit.
"""

from __future__ import annotations

import asyncio
import json
import operator
import random
from collections import defaultdict

import faust
import pytest

import onceflow
from onceflow.testing import TopologyDriver

START_S, GRACE_S = 1_700_000_000, 3
KEYS = "abcd"


def draw_records(seed, count=45):
    """Return (key, value, timestamp); records are out of order by less than the grace period."""
    draw, now_s, records = random.Random(seed), START_S, []
    for number in range(count):
        now_s += draw.choice((0, 0, 1, 2, 5, 14))
        value = {
            "id": number,
            "action": draw.choice(("set", "set", "set", "cancel", "none")),
            "delay": draw.choice((-20, 0, 1, 4, 4, 9, 30)),
        }
        records.append((draw.choice(KEYS), value, now_s - draw.choice((0, 0, 1, 2))))
    return records


def new_app():
    app = onceflow.App("placement", topic_partitions=1)
    events = app.topic("events", key_type=str, value_serializer="json")
    return app, events, app.topic("out", value_serializer="json")


def timers_app(*, has_second_reader=False):
    """Timers, windows and sessions whose callbacks share a table with the agent."""
    app, events, out = new_app()
    balance = app.Table("balance", default=int)

    async def on_due(key, value):
        balance[key] = balance[key] * 2 % 1009
        await out.send(value=["fired", key, value, balance[key]])
        if value % 3 == 0:
            timers.set(key, at=faust.current_event().timestamp + 2, value=value + 1)

    async def on_close(key, value):
        balance[key[0]] += value
        await out.send(value=["closed", key, value, balance[key[0]]])
        if value > 1:
            timers.set(key[0], at=key[1][1] + 1, value=1000)

    timers = app.Timers("timers", on_due=on_due, grace=GRACE_S)
    windows = app.Table("windows", default=int, on_window_close=on_close).hopping(
        10, 5, grace=GRACE_S
    )
    sessions = app.Table("sessions", default=int, on_window_close=on_close).session(
        4, grace=GRACE_S, merge=operator.add
    )

    @app.agent(events)
    async def apply(stream):
        async for event in stream.events():
            key, value = event.key, event.value
            await out.send(value=["seen", value["id"], balance[key], key in timers])
            balance[key] += value["id"]
            windows[key] += 1
            sessions[key] += 1
            if value["action"] == "set":
                # A timer for the past is late, and the slower reader decides how late.
                delay_s = abs(value["delay"]) if has_second_reader else value["delay"]
                timers.set(key, at=event.timestamp + delay_s, value=value["id"])
            elif value["action"] == "cancel":
                timers.cancel(key)

    return with_slow_reader(app, events) if has_second_reader else app


def with_slow_reader(app, events):
    copies = app.topic("copies", value_serializer="json")

    @app.agent(events)
    async def copy(stream):
        async for value in stream:
            await asyncio.sleep(0.001 * (value["id"] % 2))
            await copies.send(value=value["id"])

    return app


def window_callback_app(*, is_windowed=False):
    """No timers, but a window callback that uses a table which the agent writes."""
    app, events, out = new_app()
    unbilled = app.Table("unbilled", default=int)
    if is_windowed:
        unbilled = unbilled.tumbling(3600, grace=GRACE_S)

    async def on_close(key, value):
        amount = unbilled[key[0]].current() if is_windowed else unbilled.pop(key[0], 0)
        await out.send(value=["billed", key, value, amount])

    windows = app.Table("windows", default=int, on_window_close=on_close).tumbling(
        10, grace=GRACE_S
    )

    @app.agent(events)
    async def apply(stream):
        async for key, value in stream.items():
            windows[key] += 1
            unbilled[key] += value["id"]

    return app


def windows_app():
    """Every kind of window, with callbacks that only send: each has its own output topic."""
    app, events, out = new_app()

    def table(name):
        results = app.topic(name, value_serializer="json")

        async def on_close(key, value):
            await results.send(value=[key, value])

        return app.Table(name, default=int, on_window_close=on_close)

    tables = [
        table("tumbling").tumbling(10, grace=GRACE_S),
        table("hopping").hopping(10, 5, grace=GRACE_S),
        table("sessions").session(4, grace=GRACE_S, merge=operator.add),
    ]
    sliding = app.Table("sliding", default=int).sliding(10, merge=operator.add, grace=GRACE_S)

    @app.agent(events)
    async def apply(stream):
        async for key, value in stream.items():
            for each in tables:
                each[key] += value["id"]
            sliding[key] += value["id"]
            await out.send(value=[value["id"], sliding[key].current()])

    return app


def join_app():
    """An outer interval join, and a temporal join against a versioned table."""
    app, events, out = new_app()
    others = app.topic("others", key_type=str, value_serializer="json")
    pairs = app.topic("pairs", value_serializer="json")
    history = app.Table("history", history=60).follow(others)

    @app.agent(app.join(events, others, within=(-2, 6), grace=GRACE_S, how="outer"))
    async def pair(stream):
        async for sides in stream:
            await pairs.send(value=[side and side["id"] for side in sides])

    @app.agent(events, after=[history])
    async def look_up(stream):
        async for event in stream.events():
            found = history[event.key].at(event.timestamp - GRACE_S)
            await out.send(value=[event.value["id"], found and found["id"]])

    return app


async def run(app, directory, records, commits_after):
    """Return the values of each output topic, and the contents of the tables."""
    async with TopologyDriver(app, directory) as driver:
        for number, (key, value, at_s) in enumerate(records):
            is_other = "history" in app.tables and value["action"] == "set"
            await driver.feed("others" if is_other else "events", value, key=key, timestamp=at_s)
            if number in commits_after:
                await driver.settle()
        await driver.settle()
        tables = {name: driver.table(name) for name in ("balance", "timers") if name in app.tables}
        await driver.finish()
        outputs = defaultdict(list)
        for topic, record in driver.arrived():
            if not topic.startswith("placement-") and topic not in {"events", "others"}:
                outputs[topic].append(json.loads(record.value))
        assert not driver.outputs("placement-dead-letter")
    # A join promises its pairs, and no order among them.
    outputs["pairs"].sort(key=str)
    return dict(outputs), tables


APPS = {
    "timers": timers_app,
    "timers beside a slower reader": lambda: timers_app(has_second_reader=True),
    "window callback with a table": window_callback_app,
    "window callback with a window": lambda: window_callback_app(is_windowed=True),
    "windows": windows_app,
    "joins": join_app,
}


@pytest.mark.parametrize(
    "seed", [*range(3), *(pytest.param(each, marks=pytest.mark.long) for each in range(3, 30))]
)
@pytest.mark.parametrize("name", APPS)
async def test_commits_do_not_change_the_results(tmp_path, name, seed):
    records = draw_records(seed)
    every = range(len(records))
    expected = await run(APPS[name](), tmp_path / "every", records, every)
    assert expected[0]["out"]
    for label, commits_after in {"some": random.Random(seed).sample(every, 5), "one": ()}.items():
        assert await run(APPS[name](), tmp_path / label, records, commits_after) == expected, label
