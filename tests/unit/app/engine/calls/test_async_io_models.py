"""Async I/O as models need it: arrays, a key's history, and idempotency keys per agent."""

import asyncio
import threading

import faust
import numpy as np
import pyarrow as pa
import pytest

import onceflow
from onceflow.engine.execution.async_io_results import estimate_memory_bytes, split_batch_result
from onceflow.errors import ProcessingError
from onceflow.testing import TopologyDriver


async def feed(app, tmp_path, count):
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("in", [("ann", n) for n in range(count)])
        await driver.settle()


@pytest.fixture
async def app():
    return onceflow.App("models", topic_partitions=1)


@pytest.fixture
def source(app):
    return app.topic("in", key_type=str, value_type=int)


@pytest.mark.parametrize("array", [np.array, pa.array, lambda rows: pa.chunked_array([rows])])
def test_an_array_gives_one_result_per_row(array):
    assert [list(row) for row in split_batch_result(array([[1, 2], [3, 4]]), 2)] == [[1, 2], [3, 4]]
    assert [type(each) for each in split_batch_result(array([1, 2]), 2)] == [int, int]


@pytest.mark.parametrize("returned", [np.zeros((3, 2)), np.float32(2), "ab", {1: 1, 2: 2}, None])
def test_other_batch_results_are_rejected(returned):
    with pytest.raises(ProcessingError, match="one result per value"):
        split_batch_result(returned, 2)


def test_rows_of_an_array_count_against_the_memory_budget():
    assert estimate_memory_bytes(split_batch_result(np.zeros((2, 1000)), 2)) >= 16_000


@pytest.mark.parametrize("is_named", [True, False])
async def test_a_lookup_in_key_order_sees_the_earlier_records(app, source, tmp_path, is_named):
    history, prompts = app.Table("history", default=list), []

    async def named(n):
        return (await history.lookup("ann")).value if n else []

    async def hidden(_):
        [table] = faust.current_event().app.tables.values()
        return (await table.lookup("ann")).value or []

    @app.agent(source, ahead=named if is_named else hidden, in_order="key")
    async def extend(stream):
        async for n, prompt in stream:
            prompts.append(prompt)
            history["ann"] = [*history["ann"], n]

    await feed(app, tmp_path, 4)
    assert prompts == [[], [0], [0, 1], [0, 1, 2]]


async def test_take_does_not_wait_for_a_key_that_its_own_list_holds(app, source, tmp_path):
    sizes, lists = app.Table("sizes", default=int), []

    async def call(_):
        await sizes.lookup("ann")

    @app.agent(source, ahead=call, in_order="key")
    async def collect(stream):
        async for pairs in stream.take(3, within=None):
            sizes["ann"] = len(pairs)
            lists.append([n for n, _ in pairs])

    await feed(app, tmp_path, 3)
    assert sum(lists, []) == [0, 1, 2]  # noqa: RUF017


async def test_all_concurrent_calls_can_block_at_once(app, source, tmp_path):
    barrier, results = threading.Barrier(40), []

    async def call(_):
        return await asyncio.to_thread(barrier.wait)

    @app.agent(source, ahead=call, at_once=40)
    async def collect(stream):
        async for pair in stream:
            results.append(pair)  # noqa: PERF401 - the stream never ends

    try:
        await feed(app, tmp_path, 40)
    finally:
        barrier.abort()
    assert len(results) == 40


async def test_idempotency_keys_can_differ_by_agent(app, source, tmp_path):
    keys = set()

    async def call(_):
        event = faust.current_event()
        keys.update(event.idempotency_keys(per_agent=True), [event.idempotency_key(per_agent=True)])

    async def use(stream):
        async for event in stream.events():
            keys.add(event.idempotency_key(per_agent=True))

    for name in "ab":
        app.agent(source, name=name, ahead=call)(use)
    await feed(app, tmp_path, 1)
    assert keys == {"in-0-0-0-a", "in-0-0-0-b", "in-0-0-0-ahead-a", "in-0-0-0-ahead-b"}
