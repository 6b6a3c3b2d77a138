"""A partition that moves to another worker leaves no input or task object behind."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

import onceflow
from harness.awaiting import until
from harness.driver.rebalancing import RebalanceDriver
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Partition, TaskId
from onceflow.testing import TopologyDriver

GONE, STAYS = Partition("clicks", 0), Partition("clicks", 1)


def an_app(turn):
    """One with tables, windows, `group_by`, calls ahead, two readers, and a record that fails."""
    app = onceflow.App("leaving", topic_partitions=2, retry_backoff_ms=60_000)
    clicks = app.topic("clicks", key_type=str, value_serializer="json")
    total = app.Table("total", default=int)
    minute = app.Table("minute", default=int).tumbling(60, grace=10)
    by_page = app.Table("by_page", default=int)

    async def rate(click):
        if click == "slow":
            await turn.wait()

    @app.agent(clicks, ahead=rate)
    async def count(stream):
        async for event in stream.events():
            total[event.key] += 1
            minute[event.key] += 1

    @app.agent(clicks)
    async def group(stream):
        async for click in stream.group_by(str, name="page"):
            by_page[click] += 1

    @app.agent(clicks)
    async def fail(stream):
        async for click in stream:
            if click == "bad":
                raise ValueError(click)

    return app


@pytest.mark.parametrize("left_by", ["revoke", "lose"])
@pytest.mark.parametrize("last", ["good", "slow", "bad"])
async def test_no_object_of_a_partition_remains_after_it_is_revoked(tmp_path, left_by, last):
    turn = asyncio.Event()
    app = an_app(turn)
    runtime, group = get_runtime(app), RebalanceDriver(app)
    async with TopologyDriver(app, tmp_path) as driver:
        for partition in (0, 1):
            for number in range(20):
                await driver.feed("clicks", "good", key="k", partition=partition, timestamp=number)
        await driver.settle()
        runtime.measure()
        await driver.feed("clicks", last, key="k", partition=0)
        if last != "good":
            at = runtime.intake.inputs[GONE]
            await until(lambda: at.retry or at.queue)
        left = [
            weakref.ref(runtime.intake.inputs[GONE]),
            weakref.ref(runtime.tasks.open[TaskId(2, 0)]),
        ]
        at = None
        partitions = [each for each in runtime.membership.assigned if each.number == 0]
        await getattr(group, left_by)(*partitions)
        await until(lambda: GONE not in runtime.inbox.machine.committed_offsets)
        await until(lambda: runtime.inbox.is_open)
        runtime.measure()
        gc.collect()
        assert [each() for each in left] == [None, None]
        assert STAYS in runtime.intake.inputs
        turn.set()
