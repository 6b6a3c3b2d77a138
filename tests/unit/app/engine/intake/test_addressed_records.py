"""A replayed dead letter reaches only the agent that it is addressed to."""

import asyncio
from collections import Counter

import pytest

import onceflow
from onceflow.testing import TopologyDriver


@pytest.mark.parametrize("recipient", ["charge", "ship"])
@pytest.mark.parametrize("subscription", ["input", "through", "in the body"])
async def test_an_agent_that_awaits_before_its_loop_keeps_its_name(
    tmp_path, subscription, recipient
):
    app = onceflow.App("shop", broker="onceflow://127.0.0.1:1", topic_partitions=1)
    orders, seen = app.topic("orders", value_type=int), Counter()

    @app.agent(orders if subscription == "input" else app.topic("carts"), name="charge")
    async def charge(stream):
        if subscription != "input":
            stream = stream.through(orders) if subscription == "through" else orders.stream()
        await asyncio.sleep(1)
        async for _ in stream:
            seen["charge"] += 1

    @app.agent(orders, name="ship")
    async def ship(stream):
        async for _ in stream:
            seen["ship"] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        readers = f'["orders", "{recipient}"]'.encode()
        await driver.feed(orders, 1, headers={"onceflow-readers": readers})
        await driver.settle()
    assert seen == {recipient: 1}
