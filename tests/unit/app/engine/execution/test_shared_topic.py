"""Several agents of very different speeds on one topic."""

from __future__ import annotations

import asyncio

import onceflow
from harness.awaiting import until
from harness.sinks.small_apps import sample
from onceflow.decisions.commit.epoch_states import EpochState
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver

WORDS = [f"w{n}" for n in range(60)]


async def test_a_slow_agent_beside_a_quick_one_blames_no_record_and_both_are_exact(tmp_path):
    """The slow agent needs longer than the processing timeout for the records that the fast one
    read in one go.
    """
    app = onceflow.App("shared", topic_partitions=1, record_timeout_s=400)
    words = app.topic("words", value_type=str)
    quick_out, slow_out = app.topic("quick", value_type=str), app.topic("slow", value_type=str)
    turns, begun = asyncio.Semaphore(0), []

    @app.agent(words)
    async def quick(stream):
        async for word in stream:
            await quick_out.send(value=word)

    @app.agent(words)
    async def slow(stream):
        async for word in stream:
            begun.append(word)
            await turns.acquire()
            await slow_out.send(value=word)

    def values(topic):
        return [record.value.decode().strip('"') for record in driver.outputs(topic)]

    async with TopologyDriver(app, tmp_path, settle_s=500) as driver:
        runtime = get_runtime(app)
        await driver.feed_many("words", [(None, word) for word in WORDS])
        settling = asyncio.ensure_future(driver.settle())
        await until(lambda: begun)
        await until(lambda: runtime.inbox.machine.state is EpochState.DRAINING)
        turns.release()
        await until(lambda: len(begun) == 2)
        # As the timer of the bound does.
        runtime.failures.on_commit_wait_timeout(runtime.inbox.machine.commit_epoch)
        for _ in range(10 * len(WORDS)):
            turns.release()
        await settling
        assert values("quick") == WORDS
        assert values("slow") == WORDS
        assert len(begun) > len(WORDS), "nothing was replayed"
        assert sample(app, "onceflow_record_failures_total", topic="words") == 0


async def test_an_agents_changes_to_its_records_are_invisible_to_others(tmp_path):
    """Neither by another agent of the topic, nor by readers of its dead letters."""
    app = onceflow.App("own", topic_partitions=1)
    words, seen = app.topic("words", value_serializer="json"), {}

    @app.agent(words, on_error="dead_letter")
    async def columns(stream):
        async for batch in stream.batches():
            for column in (batch.keys, batch.values, batch.timestamps, batch.headers):
                column.clear()
            raise ValueError("all of them")

    @app.agent(words, on_error="dead_letter")
    async def single(stream):
        async for event in stream.events():
            event.message.headers.clear()
            event.headers.clear()
            raise ValueError("each of them")

    @app.agent(words)
    async def last(stream):
        async for event in stream.events():
            seen[event.value] = event.headers

    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(3):
            await driver.feed(words, number, headers={"n": b"%d" % number})
        await driver.settle()
        letters = driver.outputs("own-dead-letter")
        assert sorted(each.value for each in letters) == [b"0", b"0", b"1", b"1", b"2", b"2"]
        assert all(dict(each.headers)["n"] == each.value for each in letters)
    assert seen == {number: {"n": b"%d" % number} for number in range(3)}


def shared_by_two(tmp_path, work, **options):
    """Two agents on one topic: one copies each record, the other one does ``work`` before that."""
    app = onceflow.App("two", topic_partitions=1, retry_backoff_ms=1, **options)
    numbers = app.topic("numbers", value_type=int)
    other = app.topic("other", value_type=int)
    copies = {name: app.topic(name, value_type=int) for name in ("quick-copies", "copies")}

    @app.agent(numbers)
    async def quick(stream):
        async for number in stream:
            await copies["quick-copies"].send(value=number)

    @app.agent(numbers)
    async def ask(stream):
        async for number in stream:
            await work(number)
            await copies["copies"].send(value=number)

    @app.agent(other)
    async def healthy(stream):
        async for _ in stream:
            pass

    return app, TopologyDriver(app, tmp_path)


def copied(driver, topic):
    return [int(record.value) for record in driver.outputs(topic)]


async def test_a_reader_that_fails_costs_one_abort_and_then_goes_first(tmp_path):
    tried = []

    async def work(number):
        tried.append(number)
        if tried.count(number) < 3:
            raise OSError("no route")

    app, driving = shared_by_two(tmp_path, work)
    async with driving as driver:
        machine = get_runtime(app).inbox.machine
        for number in range(20):
            await driver.feed("numbers", number)
            await driver.settle()
        await driver.feed_many("numbers", [(None, number) for number in range(20, 60)])
        await driver.settle()
        assert copied(driver, "copies") == copied(driver, "quick-copies") == [*range(60)]
        assert machine.attempt_id.attempt <= 2
    assert all(tried.count(number) >= 3 for number in range(60))
