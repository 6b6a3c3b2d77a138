"""An offset that is out of range means lost records, unless another worker has processed them."""

from __future__ import annotations

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Partition
from onceflow.kafka.errors import OffsetOutOfRange
from onceflow.testing import TopologyDriver


@pytest.mark.parametrize(
    ("is_taken_over", "offset", "is_fatal"), [(False, 0, True), (True, 2, True), (True, 0, False)]
)
async def test_an_out_of_range_offset_is_accepted_only_if_another_worker_made_progress(
    is_taken_over, offset, is_fatal, tmp_path, monkeypatch
):
    app = onceflow.App("shop", topic_partitions=1)

    @app.agent(app.topic("orders"))
    async def read(stream):
        async for _ in stream:
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("orders", [(None, 1), (None, 2)])
        await driver.settle()
        runtime, failed = get_runtime(app), []
        error = OffsetOutOfRange("out of range", Partition("orders", 0), offset)
        with monkeypatch.context() as patch:
            patch.setattr(runtime.context, "fail", failed.append)
            if is_taken_over:  # The marker then names a worker other than this one.
                patch.setattr(runtime.context, "incarnation", "zombie")
            await runtime.membership._handle_offset_out_of_range(error)
    found = [(type(each), each.partition, each.offset) for each in failed]
    assert found == ([(OffsetOutOfRange, error.partition, error.offset)] if is_fatal else [])
