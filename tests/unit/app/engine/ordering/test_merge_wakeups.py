"""A reader that waits for its turn is woken when the record before it ends."""

import asyncio

import onceflow
from onceflow.testing import TopologyDriver


async def test_the_turn_passes_on_after_another_task_has_left_the_batch(tmp_path):
    app, seen = onceflow.App("shop", topic_partitions=1), asyncio.Queue()
    payments, counts = app.topic("payments", value_type=int), app.Table("counts", default=int)

    @app.agent(payments)
    async def first(stream):
        async def consume():
            async for _ in stream:
                await asyncio.sleep(0.05)  # The other task finds no record meanwhile.
                counts["all"] += 1

        await asyncio.gather(consume(), consume())

    @app.agent(payments)
    async def second(stream):
        async for _ in stream:
            counts["all"] += 1
            seen.put_nowait(counts["all"])

    async with TopologyDriver(app, tmp_path, settle_s=10) as driver:
        for expected in (2, 4, 6):
            await driver.feed(payments, 1)
            await driver.settle()
            assert seen.get_nowait() == expected
