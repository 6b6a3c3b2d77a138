"""A send to another app belongs to the agent's record's epoch, but that app's tables do not."""

from __future__ import annotations

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import OutsideRecord
from onceflow.testing import TopologyDriver


def app_at(name, broker):
    return onceflow.App(name, broker=broker, topic_partitions=1, web_enabled=False)


@pytest.mark.parametrize("broker", ["onceflow://one:1", "onceflow://other:1"])
async def test_a_send_to_another_app_is_committed_with_the_record(tmp_path, broker):
    shop, monitor = app_at("shop", "onceflow://one:1"), app_at("monitor", broker)
    events = monitor.topic("events", value_serializer="json")
    get_runtime(monitor).sender.existing.add("events")

    @monitor.agent(events)
    async def count(stream):
        async for _ in stream:
            pass

    counts, refused = monitor.Table("counts", default=int), []

    @shop.agent(shop.topic("orders", value_serializer="json"))
    async def tell(stream):
        async for order in stream:
            try:
                await count.cast(order)
                await events.send_batch([order, order])
                counts[order] += 1
            except OutsideRecord as error:
                refused.append(str(error))

    async with TopologyDriver(shop, tmp_path) as driver:
        await driver.feed("orders", "tea")
        await driver.settle()
        told = [record.value for record in driver.outputs("events")]
    if broker == "onceflow://one:1":
        assert told == [b'"tea"'] * 3
        assert "Send a record to a topic of the table's app" in refused[0]
    else:
        assert told == []
        assert "which uses different brokers" in refused[0]
