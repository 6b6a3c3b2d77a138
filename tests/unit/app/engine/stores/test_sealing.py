"""Sealing an epoch writes all its state changes to the changelogs."""

from __future__ import annotations

import json

import onceflow
from onceflow.testing import TopologyDriver


async def test_each_table_and_aggregate_that_changed_is_in_the_changelogs(tmp_path):
    app = onceflow.App("sealed", broker="onceflow://memory", topic_partitions=1)
    words = app.topic("words", key_type=str, value_type=int)
    counts = app.Table("counts", default=int)
    sums = app.Table("sums", default=int)
    unchanged = app.Table("unchanged", default=int)
    seen = app.SetTable("seen")
    by_columns = app.windowed_aggregate("by_columns", 60.0)

    @app.agent(words)
    async def count(stream):
        async for word, number in stream.items():
            counts[word] += 1 + unchanged["none"]
            sums[word] += number
            seen[word].add(number)

    @app.agent(words)
    async def aggregate(stream):
        async for batch in stream.batches():
            by_columns.update(batch)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("words", [("a", 3), ("a", 4)])
        await driver.settle()
        rows = {
            name: [json.loads(row.value) for row in driver.outputs(f"sealed-{name}-changelog")]
            for name in ("counts", "sums", "unchanged")
        }
        assert rows == {"counts": [2], "sums": [7], "unchanged": []}
        for name in ("seen", "by_columns"):
            assert driver.outputs(f"sealed-{name}-changelog"), name
