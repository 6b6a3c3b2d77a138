"""Agents that are restarted or leave records unacknowledged, on the engine over a log in memory."""

from __future__ import annotations

import asyncio
import gc

import faust
import pytest

import onceflow
from onceflow.engine.execution.gate import RecordDeliveryGate
from onceflow.engine.execution.in_flight_records import list_in_flight_records
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver


def new_app(**options):
    app = onceflow.App("replaced", topic_partitions=1, **options)
    words = app.topic("words", key_type=str, value_type=str)
    copies = app.topic("copies", key_type=str, value_type=str)
    return app, words, copies


def values(driver, topic="copies"):
    return [record.value.decode().strip('"') for record in driver.outputs(topic)]


async def feed(driver, *words):
    await driver.feed_many("words", [("k", word) for word in words])


def pass_bound(monkeypatch, holds_up):
    """Let the record bound pass as soon as offsets for which that is true hold up an epoch."""

    async def wait_drained(gate):
        while not gate.is_drained():
            if holds_up([held.culprits.offset for _, held in list_in_flight_records(gate.cursors)]):
                raise TimeoutError
            await asyncio.sleep(0.001)

    monkeypatch.setattr(RecordDeliveryGate, "wait_drained", wait_drained)


def pass_bound_of_the_lost(monkeypatch, app):
    """Let it pass when nobody works any more and the oldest that is missing is the lost one."""

    def is_lost(at_work):
        oldest = get_runtime(app).gate.find_unacknowledged_record()
        return not at_work and oldest is not None and oldest.culprits.offset == 1

    pass_bound(monkeypatch, is_lost)


async def test_an_agent_restarted_within_a_record_processes_it_again_and_once(tmp_path):
    app, words, copies = new_app()
    begun, inside = [], asyncio.Event()

    @app.agent(words)
    async def copy(stream):
        async for word in stream:
            await copies.send(value=word)
            begun.append(word)
            if begun == ["a", "slow"]:
                inside.set()
                await asyncio.sleep(60)

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "a", "slow", "b")
        await inside.wait()
        await copy.restart()
        await driver.settle()
        assert values(driver) == ["a", "slow", "b"]
        assert begun == ["a", "slow", "a", "slow", "b"]


async def test_replaced_actors_are_not_kept_in_memory(tmp_path):
    app, words, _ = new_app()

    @app.agent(words)
    async def read(stream):
        async for _ in stream:
            pass

    def streams():
        gc.collect()
        return sum(isinstance(each, faust.Stream) for each in gc.get_objects())

    async with TopologyDriver(app, tmp_path):
        before = streams()
        for _ in range(10):
            await read.restart()
        assert streams() <= before + 1  # the last may still end


async def test_an_agent_restarted_while_it_waits_continues_reading(tmp_path):
    app, words, copies = new_app()

    @app.agent(words)
    async def copy(stream):
        async for several in stream.take(2, within=0.05):
            await copies.send(value="".join(several))

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "a", "b")
        await driver.settle()
        await copy.restart()
        await feed(driver, "c", "d")
        await driver.settle()
        assert values(driver) == ["ab", "cd"]


async def test_a_record_never_acknowledged_becomes_a_dead_letter_and_the_others_count(
    tmp_path, monkeypatch
):
    app, words, copies = new_app(retries_max=1, retry_backoff_ms=1)

    @app.agent(words)
    async def copy(stream):
        async for event in stream.noack().events():
            await copies.send(value=event.value)
            if event.value != "lost":
                event.ack()

    async with TopologyDriver(app, tmp_path) as driver:
        pass_bound_of_the_lost(monkeypatch, app)
        await feed(driver, "a", "lost", "b")
        await driver.settle()
        assert values(driver) == ["a", "b"]
        [letter] = driver.outputs("replaced-dead-letter")
        assert letter.value == b'"lost"'
        headers = dict(letter.headers)
        assert b"event.ack()" in headers["onceflow-error"]
        assert headers["onceflow-agent"].endswith(b"copy")


async def test_lists_whose_records_are_not_all_acknowledged_lose_only_those(tmp_path, monkeypatch):
    app, words, copies = new_app(retries_max=0, retry_backoff_ms=1)

    @app.agent(words)
    async def copy(stream):
        async for events in stream.noack_take(3, within=0.01):
            for event in events:
                await copies.send(value=event.value)
                if event.value != "lost":
                    event.ack()

    async with TopologyDriver(app, tmp_path) as driver:
        pass_bound_of_the_lost(monkeypatch, app)
        await feed(driver, "a", "lost", "b", "c")
        await driver.settle()
        assert sorted(values(driver)) == ["a", "b", "c"]
        assert values(driver, "replaced-dead-letter") == ["lost"]


async def test_a_task_that_is_too_slow_for_a_record_does_not_hold_up_the_worker(
    tmp_path, monkeypatch
):
    app, words, copies = new_app(retries_max=0, retry_backoff_ms=1)
    read, is_blamed = asyncio.Event(), asyncio.Event()

    @app.task
    async def copy():
        async for word in words.stream():
            await copies.send(value=word)
            if word == "slow":
                await is_blamed.wait()
            read.set()

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "a")
        await driver.until(read.wait())
        failures = get_runtime(app).failures
        overdue = failures.on_commit_wait_timeout

        def blame(commit_epoch):
            overdue(commit_epoch)
            is_blamed.set()

        monkeypatch.setattr(failures, "on_commit_wait_timeout", blame)
        pass_bound(monkeypatch, lambda at_work: at_work == [1])
        await feed(driver, "slow", "b")
        await driver.settle()
        assert values(driver) == ["a", "b"]
        assert values(driver, "replaced-dead-letter") == ["slow"]


async def test_a_processor_that_raises_in_a_later_list_of_take_blames_its_own_record(tmp_path):
    app, words, copies = new_app(retries_max=0, retry_backoff_ms=1)

    def refuse(word):
        if word == "bad":
            raise ValueError(word)
        return word

    @app.agent(words)
    async def copy(stream):
        stream.add_processor(refuse)
        async for several in stream.take(2, within=0.05):
            for word in several:
                await copies.send(value=word)

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "a", "b", "c", "bad", "d")
        await driver.settle()
        assert values(driver) == ["a", "b", "c", "d"]
        assert values(driver, "replaced-dead-letter") == ["bad"]


async def test_a_cancelled_agent_finishes_its_record_and_a_restart_continues_reading(tmp_path):
    app, words, copies = new_app()
    inside, finish = asyncio.Event(), asyncio.Event()

    @app.agent(words)
    async def copy(stream):
        async for word in stream:
            await copies.send(value=word)
            inside.set()
            await finish.wait()

    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "a")
        await inside.wait()
        copy.cancel()
        finish.set()
        await driver.settle()
        await feed(driver, "b")
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5):
                await driver.settle()
        assert values(driver) == ["a"]
        await copy.restart()
        await driver.settle()
        assert values(driver) == ["a", "b"]
