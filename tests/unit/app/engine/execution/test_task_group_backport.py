"""A handled error of an `asyncio.TaskGroup` does not count as a cancellation."""

import asyncio

import pytest

import onceflow
from onceflow.engine.execution.task_group_backport import install_task_group_backport
from onceflow.testing import TopologyDriver


async def fail():
    raise OSError


async def handle_group_error(*, in_body=False):
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())
            group.create_task(asyncio.Event().wait())
            if in_body:
                await asyncio.Event().wait()
    except* OSError:
        pass


@pytest.mark.parametrize("in_body", [False, True])
@pytest.mark.parametrize("cancellations", [0, 1])
async def test_only_the_cancellations_of_others_remain_counted(in_body, cancellations):
    install_task_group_backport()

    async def run():
        if cancellations:
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await asyncio.sleep(0)
        await handle_group_error(in_body=in_body)

    task = asyncio.create_task(run())
    await asyncio.wait([task])
    assert task.cancelling() == cancellations


async def test_break_finishes_the_record(tmp_path):
    app, seen = onceflow.App("shop", topic_partitions=1), []

    @app.agent(app.topic("in", value_type=int))
    async def read(stream):
        async for number in stream:
            seen.append(number)
            if len(seen) < 5:
                await handle_group_error()
            break

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", 1)
        await driver.settle()
    assert seen == [1]


@pytest.mark.parametrize("is_ahead", [False, True])
async def test_awaiting_something_cancelled_fails_the_record(tmp_path, is_ahead):
    app = onceflow.App("shop", topic_partitions=1, on_error="dead_letter")

    async def call(_):
        await handle_group_error()
        answer = asyncio.Future()
        answer.cancel()
        await answer

    @app.agent(app.topic("in", value_type=int), ahead=call if is_ahead else None)
    async def read(stream):
        async for number in stream:
            await call(number)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("in", 1)
        await driver.settle()
        assert len(driver.outputs("shop-dead-letter")) == 1
