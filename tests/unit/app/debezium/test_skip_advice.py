"""The error of ``on_error="stop"`` leads to a way past one record that keeps all others."""

from __future__ import annotations

import pytest

import onceflow
from onceflow.errors import ChangeEventError
from onceflow.testing import TopologyDriver, WorkerFailed


async def copy_words(directory, skipped):
    app = onceflow.App("crm", topic_partitions=1, web_enabled=False)
    source, target = (app.topic(name, value_serializer="json") for name in ("in", "out"))

    @app.agent(source, sink=[target], on_error="stop")
    async def copy(stream):
        async for event in stream.events():
            if (event.message.partition, event.offset) == skipped:
                continue
            if event.value == "bad":
                raise ChangeEventError("it is incomplete.")
            yield event.value

    async with TopologyDriver(app, directory) as driver:
        for word in ("a", "bad", "b"):
            await driver.feed(source, word)
        await driver.finish()
        return [each.value for each in driver.outputs("out")]


async def test_an_agent_skips_the_record_that_the_error_names(tmp_path):
    with pytest.raises(
        WorkerFailed, match=r"in\[0\] offset 1: .*incomplete\. The.*skip-one-record"
    ):
        await copy_words(tmp_path / "first", None)
    assert await copy_words(tmp_path / "second", (0, 1)) == [b'"a"', b'"b"']
