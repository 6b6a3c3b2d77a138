"""An agent with an actor per partition reads every record, even if actors fail or are replaced."""

from __future__ import annotations

import asyncio
import json

import pytest
from faust.types import TP

import onceflow
from harness.driver.rebalancing import RebalanceDriver
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver

NUMBERS = Partition("numbers", 0)


def values(driver, topic):
    return [json.loads(record.value) for record in driver.outputs(topic)]


@pytest.mark.parametrize("rebalances", [0, 2])
@pytest.mark.parametrize("others", [0, 1])
async def test_no_record_is_missed_after_an_actor_fails(tmp_path, others, rebalances):
    app = onceflow.App("isolated", topic_partitions=1, retry_backoff_ms=1)
    numbers = app.topic("numbers", value_type=int)
    copies, first = app.topic("copies", value_type=int), app.topic("first", value_type=int)
    failures = []

    @app.agent(numbers, isolated_partitions=True)
    async def copy(stream):
        async for number in stream:
            await copies.send(value=number)
            if number % 10 == 0 and failures.count(number) < 2:
                failures.append(number)
                raise ValueError(number)

    if others:

        @app.agent(numbers)
        async def read_too(stream):
            async for number in stream:
                await first.send(value=number)

    group = RebalanceDriver(app)
    async with TopologyDriver(app, tmp_path) as driver:
        for begun in range(0, 30, 10):
            for number in range(begun, begun + 10):
                await driver.feed("numbers", number, partition=0)
            await driver.settle()
            assert values(driver, "copies") == list(range(begun + 10))
            if begun < 10 * rebalances:
                await group.revoke(NUMBERS)
                group.assign(NUMBERS)
        assert failures == [0, 0, 10, 10, 20, 20]
        assert values(driver, "first") == list(range(30)) * others
        assert driver.outputs("isolated-dead-letter") == []


async def test_partitions_that_go_and_come_back_during_an_abort_keep_their_readers(tmp_path):
    app = onceflow.App("replaced", topic_partitions=3)
    copies = app.topic("copies", value_type=int)

    @app.agent(app.topic("numbers", value_type=int), isolated_partitions=True)
    async def copy(stream):
        try:
            async for number in stream:
                await copies.send(value=number)
        finally:
            await asyncio.sleep(0.02)  # so that the partitions move while actors are ended

    group = RebalanceDriver(app)
    moved = [Partition("numbers", number) for number in (1, 2)]
    async with TopologyDriver(app, tmp_path) as driver:
        replacing = asyncio.create_task(copy.replace_actors())
        await asyncio.sleep(0)
        await group.lose(*moved)
        for partition in moved:
            group.assign(partition)
            await asyncio.sleep(0)
        await replacing
        for number in range(9):
            await driver.feed("numbers", number, partition=number % 3)
        await driver.settle()
        assert sorted(values(driver, "copies")) == list(range(9))


async def test_a_worker_without_partitions_stays_subscribed(tmp_path):
    """Otherwise the next rebalance splits co-partitioned topics between workers (seed 1956)."""
    app = onceflow.App("subscribed", topic_partitions=1)

    @app.agent(app.topic("numbers", value_type=int), isolated_partitions=True)
    async def read(stream):
        async for _ in stream:
            pass

    group = RebalanceDriver(app)
    async with TopologyDriver(app, tmp_path):
        await group.revoke(NUMBERS)
        await read.on_isolated_partitions_revoked({TP(*NUMBERS)})
        assert "numbers" in await app.topics._update_indices()
