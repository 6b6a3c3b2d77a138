"""Records wait in one queue per partition, whatever holds them back."""

from __future__ import annotations

import asyncio

import onceflow
from harness.awaiting import until
from onceflow.engine.execution.input_partition import DeliveryWaitReason
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Partition
from onceflow.limits import PIECE_RECORDS_FIRST
from onceflow.testing import TopologyDriver

FIRST, SECOND = Partition("words", 0), Partition("words", 1)
WORDS = [f"w{n}" for n in range(3 * PIECE_RECORDS_FIRST)]


async def test_a_slow_reader_blocks_only_its_partition_and_an_abort_empties_the_queue(tmp_path):
    app = onceflow.App("queued", topic_partitions=2, retry_backoff_ms=1)
    words = app.topic("words", value_type=str)
    seen, slow_seen, turn, failing = {}, [], asyncio.Event(), {WORDS[0]}

    @app.agent(words)
    async def quick(stream):
        async for word in stream:
            seen[word] = True

    @app.agent(words)
    async def slow(stream):
        async for word in stream:
            slow_seen.append(word)
            if word in failing:
                await turn.wait()
                failing.discard(word)
                raise ValueError(word)

    inflow = get_runtime(app).intake
    async with TopologyDriver(app, tmp_path) as driver:
        for word in WORDS:
            await driver.feed("words", word, partition=0)
        await until(lambda: len(seen) == PIECE_RECORDS_FIRST)
        assert {
            at.partition: at.queued_records
            for at in inflow.get_waiting_partitions(DeliveryWaitReason.READERS)
        } == {FIRST: 2 * PIECE_RECORDS_FIRST}
        await driver.feed("words", "other", partition=1)
        await until(lambda: "other" in seen)
        assert not inflow.inputs[SECOND].queue
        turn.set()
        await driver.settle()
        assert not any(at.queue for at in inflow.inputs.values())
        assert inflow.poll.flight.records == 0
    assert slow_seen[-len(WORDS) :] == WORDS


async def test_a_paused_agent_gets_nothing_and_the_others_continue(tmp_path):
    app = onceflow.App("queued", topic_partitions=1)
    asked, read, others = [], [], set()

    async def ask(word):
        asked.append(word)
        return word

    @app.agent(app.topic("words", value_type=str), ahead=ask, name="slow")
    async def slow(stream):
        async for word, _ in stream:
            read.append(word)

    @app.agent(app.topic("others", value_type=str))
    async def other(stream):
        async for word in stream:
            others.add(word)

    inflow = get_runtime(app).intake
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("words", "a")
        await driver.settle()
        inflow.set_paused_agents(frozenset({"slow"}))
        await driver.feed("words", "b")
        await driver.feed("others", "c")
        await until(lambda: others)
        assert [
            at.partition.topic for at in inflow.get_waiting_partitions(DeliveryWaitReason.PAUSED)
        ] == ["words"]
        assert asked == read == ["a"]
        inflow.set_paused_agents(frozenset())
        await driver.settle()
    assert asked == read == ["a", "b"]
