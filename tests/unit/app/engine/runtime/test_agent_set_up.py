"""The test driver runs agents that wait for the application before they repartition."""

import asyncio

import onceflow
from onceflow.testing import TopologyDriver


async def test_settle_waits_for_a_repartition_that_follows_another_agent(tmp_path, caplog):
    app, loaded = onceflow.App("shop", topic_partitions=1), asyncio.Event()

    @app.agent(app.topic("rates"))
    async def load(stream):
        async for is_last in stream:
            if is_last:
                loaded.set()

    @app.agent(app.topic("orders"), sink=[app.topic("priced")])
    async def price(stream):
        await loaded.wait()
        async for order in stream.group_by(str, name="item"):
            yield order

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("rates", 0)
        await driver.settle()
        await driver.feed("rates", 1)
        await driver.feed("orders", 7)
        await driver.settle()
        assert [each.value for each in driver.outputs("priced")] == [b"7"]
    assert "agent_starts_late" not in caplog.text
