"""A list fails once, and another agent fails permanently on a record in the middle of it."""

from __future__ import annotations

import pytest

import onceflow
from harness.driver.gapped_log import add_offset_gaps
from onceflow.testing import TopologyDriver

RECORDS, BAD = 12, 4


@pytest.mark.parametrize("step", [1, 2, 3])
async def test_the_bad_record_gets_its_failure_action_although_earlier_ones_are_suspect(
    tmp_path, monkeypatch, step
):
    add_offset_gaps(monkeypatch, "numbers", step)
    app = onceflow.App("nested", topic_partitions=1, retry_backoff_ms=0, retries_max=1)
    numbers = app.topic("numbers", value_type=int)
    copies, listed = app.topic("copies", value_type=int), app.topic("listed", value_type=int)
    failed = []

    @app.agent(numbers)
    async def take_lists(stream):
        async for found in stream.take(RECORDS, within=0.01):
            if not failed:
                failed.append(found)
                raise ValueError(found)
            for number in found:
                await listed.send(value=number)

    @app.agent(numbers)
    async def copy(stream):
        async for number in stream:
            if number == BAD and failed:
                raise ValueError(number)
            await copies.send(value=number)

    async with TopologyDriver(app, tmp_path, settle_s=10) as driver:
        for number in range(RECORDS):
            await driver.feed("numbers", number)
        await driver.settle()
        assert [int(each.value) for each in driver.outputs("listed")] == [*range(RECORDS)]
        copied = [int(each.value) for each in driver.outputs("copies")]
        assert copied == [each for each in range(RECORDS) if each != BAD]
        assert [int(each.value) for each in driver.outputs("nested-dead-letter")] == [BAD]
