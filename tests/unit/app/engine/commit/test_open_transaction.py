"""The age of the open transaction, which an alert uses."""

from __future__ import annotations

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver


async def test_a_worker_without_work_has_no_old_transaction(tmp_path, monkeypatch):
    """It keeps the transaction that it has begun, which brokers do not know about yet."""
    app = onceflow.App("idle", topic_partitions=1)
    clicks = app.topic("clicks", value_type=str)

    @app.agent(clicks)
    async def read(stream):
        async for _ in stream:
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("clicks", value="a")
        await driver.settle()
        runtime = get_runtime(app)
        for at_s in (30.0, 60.0):
            monkeypatch.setattr(runtime.context.metrics, "_clock", lambda at_s=at_s: at_s)
            assert await app.commit(None)
            await runtime.inbox.settled.wait()
        assert runtime.context.metrics._open_transaction_age_s() == 0.0
