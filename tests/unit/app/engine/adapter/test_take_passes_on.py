"""A ``take()`` agent in mid-batch reads another batch that the closing gate waits for."""

from __future__ import annotations

import asyncio

import onceflow
from onceflow.testing import TopologyDriver

MOMENT_S = 0.001
BAD = 105


async def test_take_reads_up_to_a_bad_record_of_another_partition(tmp_path):
    app = onceflow.App("takes", topic_partitions=2, retry_backoff_ms=1)
    numbers = app.topic("numbers", value_type=int)
    taken = app.topic("taken", value_type=int)
    failed = []

    @app.agent(numbers)
    async def check(stream):
        async for number in stream:
            await asyncio.sleep(MOMENT_S)  # so that it is never ahead of the other agent
            if number == BAD and not failed:
                failed.append(number)
                raise ValueError(number)

    @app.agent(numbers)
    async def take(stream):
        async for some in stream.take(5, within=10 * MOMENT_S):
            await asyncio.sleep(MOMENT_S)
            for number in some:
                await taken.send(value=number)

    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(20):
            await driver.feed("numbers", number, partition=0)
            await driver.feed("numbers", 100 + number, partition=1)
        await driver.settle()
        found = sorted(int(record.value) for record in driver.outputs("taken"))
        assert found == [*range(20), *range(100, 120)]
