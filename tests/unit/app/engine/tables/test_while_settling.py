"""Windows are kept while records for them may be waiting in new partitions."""

from __future__ import annotations

import json

import pytest

import onceflow
from onceflow.decisions.rescale_plan import RescaleStage, RescaleState
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver


@pytest.mark.parametrize(
    ("growth", "wanted"), [(RescaleState(RescaleStage.SETTLING, 0, {}), 2), (None, 1)]
)
async def test_windows_expire_only_when_all_partitions_are_read(growth, wanted, tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    told = app.topic("told", value_serializer="json")
    counts = app.Table("counts", default=int).tumbling(60, expires=60)
    runs = app.windowed_aggregate("runs", onceflow.Windows(60, expires=60), output=told)

    @app.agent(app.topic("orders", key_type=str))
    async def add(stream):
        async for batch in stream.batches():
            runs.update(batch)

    @app.agent(app.topic("views", key_type=str))
    async def count(stream):
        async for key, value in stream.items():
            counts[key] += value
            await told.send(value={"n": counts[key].current()})

    async def known():
        return growth

    get_runtime(app).offset_backup.read_rescale_state = known
    async with TopologyDriver(app, tmp_path) as driver:
        for topic in ("orders", "views"):
            for at_s in (6_000, 60_000, 6_000):
                await driver.feed(topic, 1, key="ann", timestamp=at_s)
                await driver.settle()
            assert json.loads(driver.outputs("told")[-1].value)["n"] == wanted
        assert len(driver.outputs("shop-late")) == (2 if growth is None else 0)
