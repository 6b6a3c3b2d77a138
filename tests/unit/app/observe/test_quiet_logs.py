"""In steady state, epochs log nothing at INFO level."""

from __future__ import annotations

import logging

import onceflow
from onceflow.testing import TopologyDriver

EPOCHS = 5


async def test_successful_epochs_log_nothing(tmp_path, caplog):
    app = onceflow.App("quiet", topic_partitions=2)
    words = app.topic("words", key_type=str, value_type=int)
    totals = app.Table("totals", default=int)
    recent = app.Table("recent", default=int).tumbling(10, expires=20)

    @app.agent(words)
    async def count(stream):
        async for word, value in stream.items():
            totals[word] += 1
            recent[word] += value

    caplog.set_level(logging.INFO)
    async with TopologyDriver(app, tmp_path) as driver:
        assert "task_running" in caplog.text
        caplog.clear()
        for number in range(EPOCHS):
            await driver.feed_many("words", [("a", number), ("b", number)])
            await driver.settle()
        assert [record.getMessage() for record in caplog.records] == []
        assert driver.table("totals") == {"a": EPOCHS, "b": EPOCHS}
