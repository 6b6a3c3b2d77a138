"""Topics that an agent declares again when it restarts after an abort."""

from __future__ import annotations

import onceflow
from onceflow.errors import Unreachable
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import MemoryAdmin


async def test_a_repartition_topic_is_declared_again_while_kafka_is_down(tmp_path, monkeypatch):
    app = onceflow.App("shop", topic_partitions=1)
    orders = app.topic("orders", value_type=str)
    by_customer = app.topic("by-customer", value_type=str, internal=True)

    @app.agent(orders)
    async def count(stream):
        async for _ in stream.group_by(str.upper, name="customer", topic=by_customer):
            pass

    async def unreachable(*_):
        raise Unreachable("no response")

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", "ann")
        await driver.settle()
        with monkeypatch.context() as outage:
            outage.setattr(MemoryAdmin, "describe_topics", unreachable)
            outage.setattr(MemoryAdmin, "fetch_topic_configs", unreachable)
            await by_customer.maybe_declare()
