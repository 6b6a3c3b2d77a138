"""Faust's signal ``on_rebalance_complete`` comes when the tables are restored."""

from __future__ import annotations

import onceflow
from onceflow.testing import TopologyDriver


async def test_the_signal_comes_after_the_tables_have_reported_their_recovery(tmp_path):
    told = []
    app = onceflow.App("shop", topic_partitions=1, web_enabled=False)
    counts = app.Table("counts", default=int)

    @counts.on_recover
    async def recovered():
        told.append("recovered")

    @app.on_rebalance_complete.connect
    async def complete(app, **_):
        told.append((app.conf.id, len(counts)))

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1

    async with TopologyDriver(app, tmp_path):
        assert told == ["recovered", ("shop", 0)]
