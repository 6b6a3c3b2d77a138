"""The rows of callbacks, on the engine over a log in memory and a sink over SQLite."""

from __future__ import annotations

import asyncio
import json

import pytest

from harness.awaiting import until
from harness.sinks.small_apps import new_app, rows_of
from harness.sinks.sqlite_participant import SqliteParticipant, committed_rows
from onceflow.engine.failures.dead_letters import NO_OFFSET
from onceflow.errors import ParticipantUnavailable
from onceflow.testing import TopologyDriver, WorkerFailed

NOON_S = 1_766_232_000


@pytest.fixture
def path(tmp_path):
    return tmp_path / "sink.db"


def build_app(sinks, values, **options):
    """Return an app that writes each word. The word ``a`` sets a timer that yields ``values``."""
    app, words = new_app(retry_backoff_ms=1, **options)

    def on_due(*_):
        for each in values:
            if isinstance(each, Exception):
                raise each
            yield {"word": each}

    timers = app.Timers("timers", on_due=on_due, sink=sinks)

    @app.agent(words, sink=sinks)
    async def copy(stream):
        async for event in stream.events():
            if event.value == "a":
                timers.set("k", at=event.timestamp + 1)
            yield {"word": event.value}

    return app


async def feed_backlog(driver):
    await driver.feed("words", "a", key="k", timestamp=NOON_S)
    await driver.feed("words", "z", key="k", timestamp=NOON_S + 100)


async def run(app, tmp_path, sinks="real", topic="sinks-dead-letter"):
    async with TopologyDriver(app, tmp_path, sinks=sinks) as driver:
        await feed_backlog(driver)
        await driver.settle()
        return driver.outputs(topic)


async def test_topics_and_functions_get_the_rows_in_order(tmp_path, path):
    seen = []
    app = build_app([SqliteParticipant(path), seen.append], "bc")
    records = await run(app, tmp_path, "records", "sink-lite")
    assert [json.loads(each.value) for each in records] == seen == rows_of("abcz")


@pytest.mark.parametrize("names", [["one"], ["one", "two"]])
@pytest.mark.parametrize(
    ("bad", "options"),
    [
        (b"not JSON", {}),
        ("x", {"refuse": "x", "lasting": True}),
        ("x", {"refuse": "x"}),
        ("x", {"refuse_silently": "x"}),
    ],
)
async def test_a_rejected_row_is_dead_lettered_alone(tmp_path, path, names, bad, options):
    sinks = [SqliteParticipant(path, each, **(options if each == "one" else {})) for each in names]
    [letter] = await run(build_app(sinks, ["b", bad, "c"], retries_max=1), tmp_path)
    for name in names:
        assert committed_rows(path, name) == rows_of("abcz")
    headers = dict(letter.headers)
    assert headers["onceflow-topic"] == b"sinks-timers-rows"
    assert int(headers["onceflow-offset"]) > NO_OFFSET


async def test_a_send_overtakes_no_row(tmp_path):
    app, words = new_app()
    out = app.topic("out")
    timers = app.Timers("timers", on_due=lambda *_: rows_of("b"), sink=[out])

    @app.agent(words)
    async def copy(stream):
        async for event in stream.events():
            if event.value == "a":
                timers.set("k", at=event.timestamp + 1)
            await out.send(key="k", value={"word": event.value})

    records = await run(app, tmp_path, topic="out")
    assert [json.loads(each.value) for each in records] == rows_of("abz")


def declare_callback(app, kind, sinks, name="due"):
    """Return a function that makes a callback of this kind yield a row for an event, later."""

    def report(*_):
        yield {"word": "b"}

    if kind == "timer":
        timers = app.Timers(name, on_due=report, sink=sinks)
        return lambda event: timers.set(event.key, at=event.timestamp + 1)
    if kind == "expiry":
        table = app.Table(name, ttl=1, on_expire=report, sink=sinks)
    else:
        table = app.Table(name, on_window_close=report, sink=sinks)
        table = table.tumbling(5, grace=0) if kind == "window" else table.session(5, merge=max)
    return lambda event: table.__setitem__(event.key, 1)


@pytest.mark.parametrize("kind", ["window", "session", "timer", "expiry"])
async def test_rows_for_a_topic_have_the_time_of_their_callback(tmp_path, kind):
    app, words = new_app()
    update = declare_callback(app, kind, [app.topic("out")])

    @app.agent(words)
    async def copy(stream):
        async for event in stream.events():
            update(event)

    [record] = await run(app, tmp_path, topic="out")
    assert record.timestamp <= NOON_S + 5


async def test_dead_lettered_rows_have_distinct_offsets(tmp_path, path):
    sink = SqliteParticipant(path, refuse="x", lasting=True)
    letters = await run(build_app([sink], "xxx"), tmp_path)
    first, second, third = [int(dict(each.headers)["onceflow-offset"]) for each in letters]
    assert first < second < third < 2**53


async def test_slow_functions_get_the_remaining_rows_outside_the_callback(
    tmp_path, path, monkeypatch, caplog
):
    monkeypatch.setattr("onceflow.engine.delivery.callback_rows._FUNCTION_SHARE", 0.002)
    seen = []

    async def notify(row):
        await asyncio.sleep(0.04)
        seen.append(row)

    assert await run(build_app([SqliteParticipant(path), notify], "bcd"), tmp_path) == []
    assert committed_rows(path) == seen
    assert [each for each in seen if each != {"word": "z"}] == rows_of("abcd")
    assert "callback_rows_deferred" in caplog.text


@pytest.mark.parametrize(("hangs", "dead_letters"), [(1, 0), (2, 1)])
async def test_a_function_that_hangs_fails_only_its_row(tmp_path, hangs, dead_letters):
    attempts = []

    async def notify(row):
        if row == {"word": "x"}:
            attempts.append(row)
            if len(attempts) <= hangs:
                await asyncio.Event().wait()

    letters = await run(build_app([notify], "x", record_timeout_s=1, retries_max=1), tmp_path)
    assert len(letters) == dead_letters
    assert len(attempts) == 2


async def test_a_replayed_row_reaches_the_sink(tmp_path, path):
    sink = SqliteParticipant(path, refuse="x", lasting=True)
    async with TopologyDriver(build_app([sink], "x"), tmp_path, sinks="real") as driver:
        await feed_backlog(driver)
        await driver.settle()
        [letter], sink.refuse = driver.outputs("sinks-dead-letter"), None
        await driver.feed("sinks-timers-rows", letter.value, key=letter.key)
        await driver.settle()
    assert committed_rows(path) == rows_of("azx")


async def test_an_unnamed_rejection_of_an_agents_row_spares_the_callback(tmp_path, path):
    sink = SqliteParticipant(path, refuse_silently="z")
    [letter] = await run(build_app([sink], "bc", retries_max=0), tmp_path)
    assert dict(letter.headers)["onceflow-topic"] == b"words"
    assert committed_rows(path) == rows_of("abc")


async def test_later_rows_wait_for_a_row_that_is_retried(tmp_path, path):
    sink = SqliteParticipant(path, refuse="x")
    app = build_app([sink], "xb", on_error="wait")
    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await feed_backlog(driver)
        settled = asyncio.create_task(driver.settle())
        await until(lambda: sum(each[0] == "prepare" for each in sink.calls) > 2)
        sink.refuse = None
        await settled
    assert committed_rows(path) == rows_of("axbz")


async def test_a_rejected_row_can_stop_the_worker(tmp_path, path):
    app = build_app([SqliteParticipant(path, refuse="x")], "x", on_error="stop", retries_max=0)
    with pytest.raises(WorkerFailed, match="rejected a row that on_due of table timers yielded"):
        await run(app, tmp_path)
    assert {"word": "z"} not in committed_rows(path)


async def test_a_skipped_callback_leaves_no_rows(tmp_path, path):
    app = build_app([SqliteParticipant(path)], ["b", ValueError()], on_error="skip")
    await run(app, tmp_path, topic="words")
    assert committed_rows(path) == rows_of("az")


async def test_transactions_shrink_until_a_slow_sink_accepts_them(tmp_path, path):
    class SlowSink(SqliteParticipant):
        def prepare(self, branch, rows):
            if len(rows) > 4:
                raise ParticipantUnavailable("the statement timed out")
            super().prepare(branch, rows)

    app, words = new_app()
    timers = app.Timers(
        "timers", on_due=lambda key, _: rows_of(key), sink=SlowSink(path), per_partition=True
    )

    @app.agent(words)
    async def remind(stream):
        async for word in stream:
            for delay_s, letter in enumerate(word, 10):
                timers.set(letter, at=NOON_S + delay_s)

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await driver.feed("words", "abcdefgh", timestamp=NOON_S)
        await driver.advance(1_000)
    assert committed_rows(path) == rows_of("abcdefgh")
