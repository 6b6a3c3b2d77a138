"""``close()`` on a session. INV-DUE-2: the callback runs in the transaction of the record."""

from __future__ import annotations

import asyncio
import json
import operator
from random import Random

import faust
import pytest

import onceflow
from harness.sampling import seeds
from harness.sinks.sqlite_participant import SqliteParticipant, committed_rows
from onceflow.errors import OutsideRecord
from onceflow.testing import TopologyDriver, WorkerFailed

START_S, GAP_S = 1_699_999_200, 10
in_both_modes = pytest.mark.parametrize("is_backlog", [False, True])


class Site:
    """An app whose records are scripts, in which ``+`` adds the offset and ``x`` closes."""

    def __init__(
        self, *, grace=0, callback=None, sink=None, settings=None, topics=("clicks",), **options
    ):
        app = onceflow.App("site", topic_partitions=1, retry_backoff_ms=1, **settings or {})
        self.app, self.returned = app, []
        self.clicks = app.topic(*topics, key_type=str, value_serializer="json")
        self.out = app.topic("out", key_type=str, value_serializer="json")
        table = app.Table(
            "visits", default=list, on_window_close=callback or self.report, late="late", sink=sink
        )
        self.visits = table.session(GAP_S, grace=grace, merge=operator.add)

        @app.agent(self.clicks, **options)
        async def follow(stream):
            async for event in stream.events():
                await self.run(event)

    async def run(self, event):
        for step in event.value:
            if step == "+":
                self.visits[event.key] += [event.offset]
            elif step == "x":
                self.returned.append(self.visits[event.key].close())
            elif step == "t":
                await asyncio.to_thread(self.visits[event.key].close)
            elif step == "s":
                await self.out.send(key=event.key, value="sent")
            elif step == "~":
                await asyncio.sleep(0.001)
            else:
                raise ValueError(step)

    async def report(self, key, offsets):
        user, (start, end) = key
        await asyncio.sleep(0)
        await self.out.send(key=user, value=[start - START_S, end - START_S, offsets])


def values(driver, topic="out"):
    return [json.loads(each.value) for each in driver.outputs(topic)]


async def feed(driver, records, *, is_backlog=True):
    """Feed (seconds, script), or (seconds, script, key)."""
    for at_s, script, *key in records:
        await driver.feed("clicks", script, key="".join(key) or "ann", timestamp=START_S + at_s)
        if not is_backlog:
            await driver.settle()
    await driver.settle()


async def play(site, directory, records, *, is_backlog=True):
    async with TopologyDriver(site.app, directory) as driver:
        await feed(driver, records, is_backlog=is_backlog)
        await driver.finish()
        assert driver.table("visits") == {}
        assert driver.diagnostics == []
        return values(driver)


CASES = {
    "within the gap": ([(0, "+"), (1, "+x"), (2, "+")], [[0, 11, [0, 1]], [2, 12, [2]]]),
    "equal bounds": ([(0, "+x"), (0, "+x"), (0, "+")], [[0, 10, [n]] for n in range(3)]),
    "earlier record": ([(5, "+x"), (3, "+")], [[5, 15, [0]], [3, 13, [1]]]),
    "write after it": ([(0, "+"), (1, "x+"), (2, "+")], [[0, 10, [0]], [1, 12, [1, 2]]]),
    "twice in a record": ([(0, "+xx+x")], [[0, 10, [0]], [0, 10, [0]]]),
    "no session": ([(0, "x"), (1, "+"), (12, "x")], [[1, 11, [1]]]),
    "no bridge": ([(0, "+x"), (18, "+"), (9, "+")], [[0, 10, [0]], [9, 28, [1, 2]]]),
    "bridging close": ([(0, "+"), (18, "+"), (9, "x")], [[0, 28, [0, 1]]]),
    "others stay open": (
        [(0, "+"), (30, "+"), (15, "+x"), (1, "+")],
        [[15, 25, [2]], [0, 11, [0, 3]], [30, 40, [1]]],
    ),
    "after a timeout": ([(0, "+"), (99, "+x")], [[0, 10, [0]], [99, 109, [1]]]),
    "before the next record": ([(0, "+xs"), (1, "s", "bob")], ["sent", [0, 10, [0]], "sent"]),
    "in a thread": ([(0, "+t"), (1, "s")], [[0, 10, [0]], "sent"]),
}


@in_both_modes
@pytest.mark.parametrize("name", CASES)
async def test_the_next_record_starts_a_new_session(tmp_path, name, is_backlog):
    records, expected = CASES[name]
    assert await play(Site(grace=40), tmp_path, records, is_backlog=is_backlog) == expected


async def test_the_result_commits_with_the_record(tmp_path):
    site = Site(grace=40)
    async with TopologyDriver(site.app, tmp_path) as driver:
        await feed(driver, [(0, "x+xx"), (100, "+", "bob"), (0, "+x")], is_backlog=False)
        assert values(driver) == [[0, 10, [0]]]
        assert site.returned == [False, True, False, False]
        assert len(driver.outputs("late")) == 1


@pytest.mark.parametrize("route", ["two topics", "group_by"])
async def test_an_input_that_is_ahead_times_out_no_other_session(tmp_path, route):
    app = onceflow.App("site", topic_partitions=1)
    clicks = app.topic("web", "mobile", key_type=str, value_serializer="json")
    out = app.topic("out", value_serializer="json")

    async def report(_, times):
        await out.send(value=times)

    visits = app.Table("visits", default=list, on_window_close=report)
    visits = visits.session(GAP_S, merge=operator.add)

    @app.agent(clicks)
    async def follow(stream):
        async for at_s in stream.group_by(lambda _: "ann", name="user") if is_rekeyed else stream:
            visits["ann"] += [at_s]
            if at_s == 100:
                visits["ann"].close()

    is_rekeyed = route == "group_by"
    async with TopologyDriver(app, tmp_path) as driver:
        for topic, at_s in ("web", 0), ("mobile", 100), ("web", 5):
            await driver.feed(topic, at_s, key="ann", timestamp=START_S + at_s)
            await driver.settle()
        await driver.finish()
        assert values(driver) == [[100], [0, 5]]


@in_both_modes
async def test_a_timeout_precedes_a_later_close_with_two_inputs(tmp_path, is_backlog):
    site = Site(topics=("web", "phone"))
    records = [("web", 0, "+"), ("web", 50, ""), ("phone", 99, "+x")]
    async with TopologyDriver(site.app, tmp_path) as driver:
        await driver.feed("phone", "", key="bob", timestamp=START_S)
        await driver.feed("web", "+", key="bob", timestamp=START_S)
        await driver.settle()
        for topic, at_s, script in records:
            await driver.feed(topic, script, key="ann", timestamp=START_S + at_s)
            if not is_backlog:
                await driver.settle()
        await driver.finish()
        found = [json.loads(each.value) for each in driver.outputs("out") if each.key == b"ann"]
        assert found == [[0, 10, [1]], [99, 109, [1]]]


def compute_sessions(records):
    """Return each key's results, from the rules of the manual."""
    opened, results = {}, {}
    for offset, (at_s, script, key) in enumerate(records):
        sessions, done = opened.setdefault(key, []), results.setdefault(key, [])
        for step in script.replace("~", ""):
            near = sorted(e for e in sessions if e[0] - GAP_S <= at_s <= e[1])
            sessions[:] = [each for each in sessions if each not in near]
            offsets = [offset for each in near for offset in each[2]]
            if step == "+":
                near.append([at_s, at_s + GAP_S])
                offsets.append(offset)
            if near:
                merged = [min(e[0] for e in near), max(e[1] for e in near), offsets]
                (sessions if step == "+" else done).append(merged)
    return {
        key: sorted(results[key] + opened[key]) for key in results if results[key] + opened[key]
    }


@pytest.mark.parametrize("seed", seeds(30, regular=2))
async def test_results_do_not_depend_on_commits(tmp_path, monkeypatch, seed):
    monkeypatch.setattr("onceflow.decisions.event_time.session_windows.ENTRIES_MAX", 2)
    draw, now_s, records = Random(seed), 100, []
    grace_s = draw.choice((0, 15, 80))
    for _ in range(60):
        now_s += draw.choice((0, 0, 1, 4, 12, 30))
        script = draw.choice(("+", "+", "+", "+", "+x", "x", "x+", "+x+x", "+x~"))
        records.append((now_s - draw.randint(0, grace_s), script, draw.choice("ab")))
    for share in (0, 0.2, 1):
        async with TopologyDriver(Site(grace=grace_s).app, tmp_path / str(share)) as driver:
            for at_s, script, key in records:
                await driver.feed("clicks", script, key=key, timestamp=START_S + at_s)
                if draw.random() < share:
                    await driver.settle()
            await driver.finish()
            found = {}
            for each in driver.outputs("out"):
                found.setdefault(each.key.decode(), []).append(json.loads(each.value))
        assert {key: sorted(each) for key, each in found.items()} == compute_sessions(records)
        if not grace_s:
            assert all(each == sorted(each, key=lambda e: e[2]) for each in found.values())


async def test_sessions_with_equal_bounds_have_stable_and_distinct_ids(tmp_path):
    async def collect(is_backlog):
        ids = []

        def note(_):
            ids.append(faust.current_event().idempotency_key())

        def report(_, offsets):
            note(offsets)
            yield offsets

        site = Site(callback=report, sink=note)
        await play(
            site,
            tmp_path / str(is_backlog),
            [(0, "+x+x"), (0, "+x"), (0, "+")],
            is_backlog=is_backlog,
        )
        return ids

    live = await collect(is_backlog=False)
    assert len({*live}) == len(live) == 8
    assert await collect(is_backlog=True) == live


@in_both_modes
async def test_a_rejected_row_is_not_taken_for_one_with_equal_bounds(tmp_path, is_backlog):
    async def report(_, offsets):
        yield {"word": "abc"[offsets[0]]}

    sink = SqliteParticipant(tmp_path / "sink.db", refuse="b")
    site = Site(callback=report, sink=sink, settings={"retries_max": 1})
    async with TopologyDriver(site.app, tmp_path, sinks="real") as driver:
        await feed(driver, [(0, "+x")] * 3, is_backlog=is_backlog)
        assert values(driver, "site-dead-letter") == [{"word": "b"}]
    assert committed_rows(tmp_path / "sink.db") == [{"word": "a"}, {"word": "c"}]


@in_both_modes
async def test_a_failed_record_closes_nothing(tmp_path, is_backlog):
    calls = []
    site = Site(callback=lambda _, offsets: calls.append(offsets), retries_max=2)
    await play(site, tmp_path, [(0, "+"), (1, "+x!"), (2, "+x~!"), (3, "+")], is_backlog=is_backlog)
    assert calls == [[0, 3]]


@in_both_modes
async def test_records_that_keep_failing_neither_lose_nor_repeat_a_session(tmp_path, is_backlog):
    scripts = ["!", "+", "x!", "+x", "+", "sx!", "+x+!", "x", "+x", "!", "+x"]
    found = await play(Site(retries_max=0), tmp_path, [*enumerate(scripts)], is_backlog=is_backlog)
    assert [offsets for *_, offsets in found] == [[1, 3], [4], [8], [10]]


def create_failing_site(on_error):
    async def report(key, offsets):
        await site.report(key, offsets)
        if offsets == [1]:
            raise ValueError("no report")

    site = Site(callback=report, settings={"on_error": on_error, "retries_max": 1})
    return site


@in_both_modes
async def test_only_the_failed_callback_is_skipped(tmp_path, is_backlog):
    found = await play(
        create_failing_site("skip"), tmp_path, [(0, "+x")] * 3, is_backlog=is_backlog
    )
    assert found == [[0, 10, [0]], [0, 10, [2]]]


@in_both_modes
async def test_a_failed_callback_stops_the_worker_before_the_record_commits(tmp_path, is_backlog):
    async with TopologyDriver(create_failing_site("dead_letter").app, tmp_path) as driver:
        with pytest.raises(WorkerFailed, match="on_window_close of table visits failed"):
            await feed(driver, [(0, "+x"), (0, "+xs"), (0, "+x")], is_backlog=is_backlog)
        assert values(driver) in ([], [[0, 10, [0]]])


@in_both_modes
async def test_callbacks_can_close_sessions(tmp_path, is_backlog):
    async def report(key, offsets):
        await site.report(key, offsets)
        if key[0] == "ann":
            site.visits["bob"].close()

    async def limit(key, _):
        site.visits[key].close()

    site = Site(callback=report)
    limits = site.app.Timers("limits", on_due=limit)

    @site.app.agent(site.clicks)
    async def watch(stream):
        async for event in stream.events():
            if event.offset == 0:
                limits.set("ann", at=event.timestamp + 5)

    records = [(0, "+"), (1, "+", "bob"), (4, "+"), (6, "+"), (7, "+", "bob"), (8, "x")]
    found = await play(site, tmp_path, records, is_backlog=is_backlog)
    assert found == [[0, 14, [0, 2]], [1, 11, [1]], [6, 16, [3]], [7, 17, [4]]]


async def test_an_endless_chain_of_callbacks_is_named(tmp_path):
    def report(key, offsets):
        site.visits[key[0]] = offsets
        site.visits[key[0]].close()

    site = Site(callback=report, settings={"retries_max": 0})
    with pytest.raises(WorkerFailed, match="would never end"):
        await play(site, tmp_path, [(0, "+x")])


@in_both_modes
@pytest.mark.parametrize("route", ["table", "topic"])
@pytest.mark.parametrize("concurrency", [1, 4])
async def test_a_later_window_gets_every_result(tmp_path, route, concurrency, is_backlog):
    async def report(key, offsets):
        if route == "table":
            seconds[key[0]] += len(offsets)
        else:
            await ended.send(key=key[0], value=len(offsets))

    async def total(key, count):
        await site.out.send(key=key[0], value=[key[1][0] - START_S, count])

    site = Site(callback=report, concurrency=concurrency)
    ended = site.app.topic("ended", key_type=str, value_serializer="json")
    seconds = site.app.Table("seconds", default=int, on_window_close=total).tumbling(1, grace=0)

    async def add(stream):
        async for user, count in stream.items():
            seconds[user] += count

    if route == "topic":
        site.app.agent(ended)(add)
    # The second close() is 8 s behind the watermark, but its session is still open.
    records = [(0, "+"), (1, "+x"), (2, "+"), (11, "", "bob"), (3, "+x")]
    found = await play(site, tmp_path, records, is_backlog=is_backlog)
    assert found[0] == [1, 2]
    assert [count for _, count in found] == [2, 2]


async def test_concurrent_records_close_sessions_once(tmp_path):
    records = [(n // 20, "~+x~", f"user{n % 7}") for n in range(200)]
    found = await play(Site(grace=60, concurrency=8), tmp_path, records)
    assert sorted(offsets for *_, offsets in found) == [[n] for n in range(200)]


async def test_no_watermark_passes_a_session_that_waits_for_concurrent_records(tmp_path):
    def report(key, _):
        seconds[key[0]] += 1

    site, counted = Site(callback=report, concurrency=8), []
    table = site.app.Table("seconds", default=int, on_window_close=lambda _, n: counted.append(n))
    seconds = table.tumbling(1, grace=0)
    await play(site, tmp_path, [(n, "~" * (n % 3) + "+x~", f"user{n}") for n in range(100)])
    assert counted == [1] * 100


async def test_no_agent_runs_beside_the_callback(tmp_path):
    async def report(*_):
        before = len(seen)
        await asyncio.sleep(0.003)
        overtaken.append(len(seen) - before)

    site, seen, overtaken = Site(callback=report), [], []

    @site.app.agent(site.app.topic("other", value_serializer="json"))
    async def note(stream):
        async for value in stream:
            await asyncio.sleep(0.001)
            seen.append(value)

    async with TopologyDriver(site.app, tmp_path) as driver:
        await driver.feed_many("other", [(None, n) for n in range(20)])
        await feed(driver, [(0, "~+x")] * 5)
    assert overtaken == [0] * 5
    assert seen == [*range(20)]


async def test_an_agent_with_async_calls_closes_sessions(tmp_path):
    site = Site()
    lookups = site.app.topic("lookups", key_type=str, value_serializer="json")

    async def fetch(value):
        await asyncio.sleep(0.001 * (value % 3))
        return value

    @site.app.agent(lookups, ahead=fetch)
    async def collect(stream):
        async for _, value in stream:
            site.visits["ann"] += [value]
            if len(site.visits["ann"].value()) == 3:
                site.visits["ann"].close()

    async with TopologyDriver(site.app, tmp_path) as driver:
        await driver.feed_many("lookups", [("ann", n) for n in range(7)])
        await driver.settle()
        assert [each[2] for each in values(driver)] == [[0, 1, 2], [3, 4, 5]]


@pytest.mark.parametrize("order", [None, "time", "arrival"])
async def test_a_session_can_be_closed_behind_group_by(tmp_path, order):
    app = onceflow.App("site", topic_partitions=2)
    visits = app.Table("visits", default=int).session(GAP_S, merge=operator.add)

    @app.agent(app.topic("clicks", value_serializer="json"), order=order)
    async def follow(stream):
        async for user in stream.group_by(str, name="user"):
            visits[user] += 1
            visits[user].close()

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, [(0, "ann")])
        assert driver.table("visits") == {}
        assert driver.diagnostics == driver.advice == []


@pytest.mark.parametrize("use", ["tumbling", "sliding", "take", "task"])
async def test_a_misplaced_call_is_rejected(tmp_path, use):
    app = onceflow.App("site", topic_partitions=1)
    table = app.Table("visits", default=int)
    if use == "tumbling":
        visits = table.tumbling(GAP_S, grace=0)
    else:
        visits = (table.sliding if use == "sliding" else table.session)(GAP_S, merge=operator.add)

    @app.agent(app.topic("clicks", value_serializer="json"))
    async def follow(stream):
        async for _ in stream.take(1, within=1) if use == "take" else stream:
            visits["ann"].close()

    async with TopologyDriver(app, tmp_path) as driver:
        if use == "task":
            with pytest.raises(OutsideRecord):
                visits["ann"].close()
            return
        message = "list or batch" if use == "take" else "only to session windows"
        with pytest.raises(WorkerFailed, match=message):
            await feed(driver, [(0, "")])
