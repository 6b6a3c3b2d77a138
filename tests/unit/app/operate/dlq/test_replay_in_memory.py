"""Which agents receive replayed dead letters, over an in-memory log."""

from __future__ import annotations

import operator

import pytest

from harness.commands.in_memory import RestartableApp, topic
from onceflow.operate.dlq.late_records import LateDeadLetterSummary, LateRecordOutcome

broken = set()
"""Agents that fail."""


def with_a_table(app):
    """Let a table follow the topic as well."""
    app.Table("latest").follow(topic(app, "prices"))
    several_readers(app)


def several_readers(app):
    """Let agents and a join read one topic."""
    prices, seen = topic(app, "prices"), topic(app, "seen")

    def reader(name):
        async def read(stream):
            async for value in stream:
                if name in broken:
                    raise ValueError(name)
                await seen.send(value=[name, value])

        app.agent(prices, name=name)(read)

    reader("one")
    reader("other")

    @app.agent(app.join(prices, topic(app, "sales"), within=(-10, 10), how="left"), name="pairs")
    async def match(stream):
        async for pair in stream:
            await seen.send(value=["pair", *pair])


@pytest.mark.parametrize("failing", [{"one"}, {"one", "other"}])
@pytest.mark.parametrize("declare", [with_a_table, several_readers])
async def test_a_replayed_dead_letter_goes_to_the_agents_that_failed_on_it(
    tmp_path, monkeypatch, declare, failing
):
    monkeypatch.setenv("ONCEFLOW_RETRIES_MAX", "0")
    world = RestartableApp(tmp_path, monkeypatch, declare)
    broken.update(failing)
    await world.live(("prices", 1, 1000))
    broken.clear()
    await world.live(("prices", 2, 1001))
    assert world.replay()  # one letter for all of them, or one for each
    await world.live()
    async with world.start(with_a_table) as driver:
        await driver.settle()
        assert driver.table("latest") == {"a": 2}
        await driver.advance(100)
    seen = sorted(world.values("seen"))
    assert seen == [
        ["one", 1],
        ["one", 2],
        ["other", 1],
        ["other", 2],
        ["pair", 1, None],
        ["pair", 2, None],
    ]


def behind_others(app):
    """Read what a group_by and a join send on."""
    prices, seen = topic(app, "prices"), topic(app, "seen")

    @app.agent(prices, name="grouped")
    async def group(stream):
        async for value in stream.group_by(lambda _: "k", name="k"):
            if broken:
                raise ValueError(value)
            await seen.send(value=["grouped", value])

    @app.agent(app.join(prices, topic(app, "sales"), within=(0, 10)), name="pairs")
    async def match(stream):
        async for pair in stream:
            if broken:
                raise ValueError(pair)
            await seen.send(value=["pair", *pair])


async def test_a_dead_letter_from_an_internal_topic_is_replayed_to_that_topic(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("ONCEFLOW_RETRIES_MAX", "0")
    world = RestartableApp(tmp_path, monkeypatch, behind_others)
    broken.add("all")
    await world.live(("prices", 1, 1000), ("sales", 2, 1001))
    broken.clear()
    assert (world.replay(), world.replay()) == (2, 0)
    await world.live()
    assert sorted(world.values("seen")) == [["grouped", 1], ["pair", 1, 2]]


def checked(value):
    """Return the key of a record, unless it is one that fails."""
    if value in broken:
        raise ValueError(value)
    return "k"


def with_clocks(app):
    """Count in everything that has a clock: directly, behind a group_by, and in a join."""
    prices, passed, told = (topic(app, name) for name in ("prices", "passed", "told"))

    async def tell(key, count):
        await told.send(value=count)

    options = {"default": int, "on_window_close": tell}
    minute = app.Table("minute", late="too-late", **options).tumbling(60, grace=10)
    grouped = app.Table("grouped", **options).tumbling(60, grace=10)
    visits = app.Table("visits", default=int).session(30, merge=operator.add, grace=10)
    spent = app.Table("spent", default=int).sliding(60, merge=operator.add, grace=10)
    alarms = app.Timers("alarms", on_due=print)

    @app.agent(prices, name="direct")
    async def direct(stream):
        async for event in stream.events():
            key = checked(event.value)
            for table in (minute, visits, spent):
                table[key] += 1
            alarms.set(key, event.timestamp + 1)

    @app.agent(prices, name="around")
    async def around(stream):
        async for _ in stream.group_by(checked, name="one", topic=passed):
            pass

    @app.agent(passed)
    async def regroup(stream):
        async for _ in stream.group_by(checked, name="k"):
            grouped["k"] += 1

    app.agent(app.join(passed, topic(app, "sales"), within=(0, 10), name="pairs"))(ignore)


async def ignore(stream):
    async for _ in stream:
        pass


@pytest.mark.parametrize("is_dated_now", [False, True])
async def test_dead_letters_that_would_be_late_are_reported_with_a_way_to_count_them(
    tmp_path, monkeypatch, is_dated_now
):
    monkeypatch.setenv("ONCEFLOW_RETRIES_MAX", "0")
    world = RestartableApp(tmp_path, monkeypatch, with_clocks)
    broken.add(1)
    await world.live(("prices", 1, 1000), ("prices", 2, 1010), advance=6)
    broken.clear()
    late = await world.late()
    late_for = {name for names in late.letters.values() for name in names}
    assert late_for == {"alarms", "pairs", "spent"}  # the minute and the visit are open
    await world.live(("prices", 3, 1200), advance=6)
    time_ms = 1_210_000 if is_dated_now else None
    late = await world.late(time_ms)
    if is_dated_now:
        assert late == ({}, [])
    else:
        assert [*late.tables] == [
            LateDeadLetterSummary("alarms", 1, LateRecordOutcome.FIRES_AT_ONCE, None),
            LateDeadLetterSummary("grouped", 1, LateRecordOutcome.LATE_TOPIC, "shop-late"),
            LateDeadLetterSummary("minute", 1, LateRecordOutcome.LATE_TOPIC, "too-late"),
            LateDeadLetterSummary("pairs", 1, LateRecordOutcome.LATE_TOPIC, "shop-late"),
            LateDeadLetterSummary("spent", 1, LateRecordOutcome.LATE_TOPIC, "shop-late"),
            LateDeadLetterSummary("visits", 1, LateRecordOutcome.LATE_TOPIC, "shop-late"),
        ]
    assert world.replay(time_ms)
    await world.live(advance=200)
    assert world.values("too-late") == ([] if is_dated_now else [1])
    assert sum(world.values("told")) == (6 if is_dated_now else 4)


def with_time_in_values(app):
    told = topic(app, "told")

    async def tell(_window, count):
        await told.send(value=count)

    minute = app.Table("minute", default=int, on_window_close=tell).tumbling(60, grace=0)
    rides = app.topic("rides", key_type=str, value_serializer="json", time="at", time_unit="s")

    @app.agent(rides)
    async def count(stream):
        async for ride in stream:
            minute[checked(ride["n"])] += 1


async def test_a_replay_overrides_the_time_in_the_value(tmp_path, monkeypatch):
    monkeypatch.setenv("ONCEFLOW_RETRIES_MAX", "0")
    world = RestartableApp(tmp_path, monkeypatch, with_time_in_values)
    broken.add(1)
    rides = ({"n": 1, "at": 1000}, {"n": 2, "at": 1200})
    await world.live(*[("rides", each, 5000) for each in rides], advance=6)
    broken.clear()
    assert [*(await world.late()).letters.values()] == [("minute",)]
    assert await world.late(1_210_000) == ({}, [])
    assert world.replay(1_210_000)
    await world.live(("rides", {"n": 3, "at": 1400}, 5000), advance=6)
    assert world.values("told") == [2]


def behind_a_send(app, *, is_retry):
    """Count a ledger in windows. With ``is_retry``, the failing agent leads back in a cycle."""
    ledger, source = topic(app, "ledger"), topic(app, "retries" if is_retry else "prices")
    takings = app.Table("takings", default=int, late="too-late").tumbling(60, grace=0)

    @app.agent(source, name="book")
    async def book(stream):
        async for value in stream:
            await ledger.send(key=checked(value), value=0 if is_retry else value)

    @app.agent(ledger, name="add", uses=[takings, source] if is_retry else [takings])
    async def add(stream):
        async for value in stream:
            takings["k"] += 1
            if is_retry and value == 1:
                await app.topic("retries", value_serializer="json").send(value=value)


@pytest.mark.parametrize("is_retry", [False, True])
async def test_a_record_is_predicted_to_be_late_behind_a_send_if_it_then_is(
    tmp_path, monkeypatch, is_retry
):
    monkeypatch.setenv("ONCEFLOW_RETRIES_MAX", "0")
    world = RestartableApp(tmp_path, monkeypatch, lambda app: behind_a_send(app, is_retry=is_retry))
    broken.add(1)
    first = "ledger" if is_retry else "prices"
    await world.live((first, 1, 1000), (first, 2, 1200), advance=6)
    broken.clear()
    assert [*(await world.late()).letters.values()] == ([] if is_retry else [("takings",)])
    assert world.replay() == 1
    await world.live(advance=6)
    assert world.values("too-late") == ([] if is_retry else [1])
