"""Nothing waits for a list of ``take()`` that no more input can fill."""

from __future__ import annotations

import pytest

import onceflow
from onceflow.operate.records.in_memory_app_runner import InMemoryAppRun
from onceflow.operate.records.input_line_encoder import EncodedLineRecord, LineFormat
from onceflow.operate.records.input_line_reader import KeyTimeExtractor
from onceflow.testing import TopologyDriver


def make_app(within, *, is_chained=False):
    app = onceflow.App("archive", topic_partitions=1)
    readings, middle, out = (app.topic(e, key_type=str) for e in ("readings", "middle", "out"))

    @app.agent(readings)
    async def archive(stream):
        source = stream.group_by(lambda _: "all", name="all") if is_chained else stream
        async for values in source.take(10, within=within):
            await (middle if is_chained else out).send(value=len(values))

    if is_chained:

        @app.agent(middle)
        async def collect(stream):
            async for sizes in stream.take(100, within=within):
                for size in sizes:
                    await out.send(value=size)

    return app


@pytest.mark.parametrize("within", [600, None])
@pytest.mark.parametrize("is_chained", [False, True])
async def test_end_of_input_releases_only_the_last_list(tmp_path, within, is_chained):
    async with TopologyDriver(make_app(within, is_chained=is_chained), tmp_path) as driver:
        await driver.feed_many("readings", [("meter", each) for each in range(25)])
        await driver.finish()
        assert [int(each.value) for each in driver.outputs("out")] == [10, 10, 5]


async def test_try_does_not_wait_for_full_lists(tmp_path):
    app = make_app(600, is_chained=True)
    async with InMemoryAppRun(app, tmp_path, LineFormat(KeyTimeExtractor())) as run:
        records = [EncodedLineRecord(None, value, None, []) for value in (b"7", b"8")]
        await run.process_records("readings", records)
        assert [each.value for each in run.take_new_results() if each.topic == "out"] == [1, 1]
