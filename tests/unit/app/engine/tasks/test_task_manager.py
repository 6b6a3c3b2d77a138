"""The stores of a worker's tasks stay trusted while no records arrive."""

from __future__ import annotations

import time

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.limits import STORE_HEARTBEAT_S
from onceflow.testing import TopologyDriver


async def test_stores_get_a_heartbeat_one_at_a_time_after_an_idle_hour(tmp_path):
    app = onceflow.App("quiet", topic_partitions=3)
    counts = app.Table("counts", default=int, partitions=3)

    @app.agent(app.topic("words", key_type=str, value_type=str))
    async def count(stream):
        async for word in stream:
            counts[word] += 1

    async with TopologyDriver(app, tmp_path):
        tasks = get_runtime(app).tasks
        stored = [task for task in tasks.open.values() if task.store is not None]

        def quiet():
            since_s = time.monotonic() - STORE_HEARTBEAT_S
            return [task for task in stored if task.applied_s < since_s]

        assert len(stored) == 3
        assert not quiet(), "a store that was just restored is complete"
        for task in stored:
            task.applied_s -= STORE_HEARTBEAT_S + 1
        for left in (2, 1, 0, 0):
            tasks.heartbeat()
            assert len(quiet()) == left
