"""Waiting for GlobalTable replicas: an entry that was read is not necessarily stored yet."""

from __future__ import annotations

import asyncio

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import PendingRecord

ROWS = 200


async def test_catching_up_waits_until_what_was_read_is_in_the_table(tmp_path, monkeypatch):
    # The reader brings all rows at once, and between any two of them the event loop runs.
    monkeypatch.setattr("onceflow.state.restore.RESTORE_CHUNK_RECORDS", 1)
    app = onceflow.App("caught", topic_partitions=1)
    app.GlobalTable("limits", key_type=int, value_type=int, partitions=2)

    @app.agent(app.topic("orders", value_type=int))
    async def read(stream):
        async for _ in stream:
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        # No topic has as many partitions, so that all of them are those of other workers.
        others = [
            PendingRecord("caught-limits-changelog", b"%d" % key, b"%d" % key, 1)
            for key in range(ROWS)
        ]
        driver._log.add(others, {})
        while not driver.table("limits"):  # noqa: ASYNC110 - a thread reads them
            await asyncio.sleep(0)
        await get_runtime(app).replicas.wait_until_caught_up()
        assert driver.table("limits") == {key: key for key in range(ROWS)}
