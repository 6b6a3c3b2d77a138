"""Settings may be replaced until the worker starts: what was made before goes by the new ones."""

from __future__ import annotations

import asyncio

import faust

from onceflow.engine.runtime.runtime import runtime_of
from onceflow.settings import OnError
from onceflow.testing import TopologyDriver


async def test_records_of_no_agent_fail_by_the_settings_that_the_worker_starts_with(tmp_path):
    app = faust.App("replaced", broker="onceflow://localhost:1", topic_partitions=1)
    numbers = app.topic("numbers", value_type=int)
    seen, is_read = [], asyncio.Event()

    @app.task
    async def read():
        async for number in numbers.stream():
            seen.append(number)
            is_read.set()

    runtime = runtime_of(app)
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
