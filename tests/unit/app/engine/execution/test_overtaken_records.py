"""A record that later records have overtaken is not deferred to the next epoch, which would
duplicate them.
"""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver

CLICKS = Partition("clicks", 0)


def watch_commits(app, driver, topic):
    """Return a list that gets the committed offset, and the outputs, after each commit."""
    runtime, seen = get_runtime(app), []
    ended = runtime.context.status_board.record_epoch

    def watch(epoch):
        seen.append((runtime.inbox.machine.committed_offsets[CLICKS], len(driver.outputs(topic))))
        ended(epoch)

    runtime.context.status_board.record_epoch = watch
    return seen


@pytest.mark.parametrize("then", ["raises", "sends and raises", "waits"])
async def test_a_record_is_not_deferred_if_another_actor_finished_later_records(tmp_path, then):
    app = onceflow.App("shop", topic_partitions=1, retry_backoff_ms=200)
    clicks, copies = app.topic("clicks", value_type=int), app.topic("copies", value_type=int)
    tried, overtaken = Counter(), asyncio.Event()

    @app.agent(clicks, concurrency=2)
    async def copy(stream):
        async for click in stream:
            tried[click] += 1
            if click == 1 and tried[click] == 1:
                await overtaken.wait()
                await asyncio.sleep(0.3 if then == "waits" else 0)
                if then == "raises":
                    raise OSError("away")
            await copies.send(value=click)
            if click < 2 and tried[click] == 1 and then == "sends and raises":
                raise OSError("away")
            if click == 5:
                overtaken.set()

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(clicks, 0)
        await driver.settle()
        seen = watch_commits(app, driver, "copies")
        await driver.feed_many(clicks, [(None, click) for click in range(1, 6)])
        await driver.settle()
    assert seen[-1] == (6, 6)
    assert all(offset == outputs for offset, outputs in seen)


async def test_a_failing_list_is_committed_together_with_a_later_dead_letter(tmp_path):
    app = onceflow.App("shop", topic_partitions=1, retry_backoff_ms=200)
    clicks, tried = app.topic("clicks", value_type=int), Counter()

    @app.agent(clicks)
    async def count(stream):
        async for [click] in stream.take(2, within=0.01):
            tried[click] += 1
            if tried[click] == 1:
                raise OSError("away")

    async with TopologyDriver(app, tmp_path) as driver:
        seen = watch_commits(app, driver, "shop-dead-letter")
        await driver.feed_many(clicks, [(None, 0), (None, b"{broken")])
        await driver.settle()
    assert seen[-1] == (2, 1)
    assert all(letters == (offset == 2) for offset, letters in seen)


async def test_a_dead_letter_is_committed_together_with_records_that_take_has_collected(tmp_path):
    app = onceflow.App("shop", topic_partitions=1, on_error="dead_letter")
    clicks, counts = app.topic("clicks", value_type=int), app.Table("counts", default=int)

    @app.agent(clicks)
    async def count(stream):
        async for values in stream.take(3, within=0.2):
            counts["all"] += len(values)
            raise OSError("away")

    async with TopologyDriver(app, tmp_path) as driver:
        seen = watch_commits(app, driver, "shop-dead-letter")
        await driver.feed_many(clicks, [(None, b"{broken"), (None, 1)])
        await driver.settle()
    assert seen[-1] == (2, 2)
    assert all(offset == letters for offset, letters in seen)
