"""Several agents fail on records of two partitions or on the same record, and each gets its failure
action.
"""

from __future__ import annotations

import json

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver

RECORDS = 10
BAD_ALONE, BAD_IN_A_BATCH = 105, 3


async def test_a_bad_record_does_not_block_resolving_a_bad_batch_of_another_partition(tmp_path):
    app = onceflow.App("suspects", topic_partitions=2, retry_backoff_ms=1)
    numbers = app.topic("numbers", value_type=int)
    copies, batched = app.topic("copies", value_type=int), app.topic("batched", value_type=int)

    @app.agent(numbers)
    async def copy(stream):
        async for number in stream:
            if number == BAD_ALONE:
                raise ValueError(number)
            await copies.send(value=number)

    @app.agent(numbers)
    async def copy_batches(stream):
        async for batch in stream.batches():
            found = [int(value) for value in batch.values]
            if BAD_IN_A_BATCH in found:
                raise ValueError(found)
            for number in found:
                await batched.send(value=number)

    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(RECORDS):
            await driver.feed("numbers", number, partition=0)
            await driver.feed("numbers", 100 + number, partition=1)
        await driver.settle()
        everything = {*range(RECORDS), *range(100, 100 + RECORDS)}
        assert {int(each.value) for each in driver.outputs("copies")} == everything - {BAD_ALONE}
        assert {int(each.value) for each in driver.outputs("batched")} == (
            everything - {BAD_IN_A_BATCH}
        )
        assert len(driver.outputs("suspects-dead-letter")) == 2


async def test_one_of_two_agents_failing_after_a_write_blocks_neither(tmp_path):
    app = onceflow.App("given", topic_partitions=1, retries_max=0)
    numbers = app.topic("numbers", value_type=int)
    copies = app.topic("copies", value_type=int)
    seen = app.Table("seen", default=int)

    @app.agent(numbers)
    async def count(stream):
        async for number in stream:
            seen["all"] += 1
            if number == BAD_IN_A_BATCH:
                raise ValueError(number)

    @app.agent(numbers)
    async def copy(stream):
        async for number in stream:
            await copies.send(value=number)

    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(RECORDS):
            await driver.feed("numbers", number)
        await driver.settle()
        assert driver.table("seen") == {"all": RECORDS - 1}
        assert [int(each.value) for each in driver.outputs("copies")] == [*range(RECORDS)]
        assert len(driver.outputs("given-dead-letter")) == 1


async def test_a_dead_letter_lists_the_error_of_each_agent(tmp_path):
    app = onceflow.App("both", topic_partitions=1, retries_max=1, retry_backoff_ms=1)
    numbers = app.topic("numbers", value_type=int)

    async def read(stream):
        async for _ in stream:
            raise ValueError("no cents" * 100)

    async def count(stream):
        async for _ in stream:
            raise KeyError("tea")

    for agent in (read, count):
        app.agent(numbers, name=agent.__name__)(agent)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("numbers", 1)
        await driver.settle()
        [letter] = driver.outputs("both-dead-letter")
    headers = {name: value.decode() for name, value in letter.headers}
    first, second = headers["onceflow-error"].splitlines()
    _, *agents = json.loads(headers["onceflow-readers"])
    expected = {"read": "ValueError: no cents", "count": "KeyError: 'tea'"}
    assert first.startswith(expected[agents[0]])
    assert second.startswith(f"{agents[1]}: {expected[agents[1]]}")
    assert all(f"in {each}" in headers["onceflow-stack"] for each in agents)


@pytest.mark.parametrize("on_error", ["dead_letter", "skip"])
async def test_a_group_by_key_failure_causes_no_abort_for_other_agents(on_error, tmp_path):
    app = onceflow.App("grouped", topic_partitions=1)
    orders = app.topic("orders", value_serializer="json")
    grouped, read = app.topic("grouped", value_type=int), app.topic("read", value_type=int)

    @app.agent(orders, on_error=on_error)
    async def group(stream):
        async for order in stream.group_by(lambda order: order["of"], name="of"):
            await grouped.send(value=order["n"])

    @app.agent(orders)
    async def beside(stream):
        async for order in stream:
            await read.send(value=order["n"])

    async with TopologyDriver(app, tmp_path) as driver:
        before = get_runtime(app).epochs.machine.attempt_id
        for n in range(RECORDS):
            await driver.feed("orders", {"n": n} if n % 3 else {"n": n, "of": "tea"})
        await driver.settle()
        assert get_runtime(app).epochs.machine.attempt_id == before, "an epoch was aborted"
        assert [int(each.value) for each in driver.outputs("read")] == [*range(RECORDS)]
        assert [int(each.value) for each in driver.outputs("grouped")] == [*range(0, RECORDS, 3)]
        letters = len(driver.outputs("grouped-dead-letter"))
        assert letters == (6 if on_error == "dead_letter" else 0)
