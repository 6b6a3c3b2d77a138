"""Settings may be replaced until the worker starts, and earlier objects use the new ones."""

from __future__ import annotations

import asyncio

import faust

from onceflow.engine.runtime.runtime import get_runtime
from onceflow.settings import OnError
from onceflow.testing import TopologyDriver


async def test_records_without_an_agent_use_the_failure_settings_at_worker_start(tmp_path):
    app = faust.App("replaced", broker="onceflow://localhost:1", topic_partitions=1)
    numbers = app.topic("numbers", value_type=int)
    seen, is_read = [], asyncio.Event()

    @app.task
    async def read():
        async for number in numbers.stream():
            seen.append(number)
            is_read.set()

    runtime = get_runtime(app)
    runtime.context.settings = runtime.context.settings.model_copy(
        update={"on_error": OnError.SKIP}
    )
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("numbers", 1)
        await driver.until(is_read.wait())
        await driver.feed("numbers", b"no number")
        await driver.feed("numbers", 2)
        await driver.settle()
        assert driver.outputs(runtime.context.dead_letter_topic) == []
    assert seen == [1, 2]
