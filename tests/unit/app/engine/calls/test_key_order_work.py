"""The work that an agent in key order does must not be repeated for each record."""

from __future__ import annotations

import asyncio
import cProfile
from collections import Counter
from contextlib import suppress
from functools import partial

import pytest

import onceflow
from harness.awaiting import until
from onceflow.engine.calls import key_order_runner
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver


def declare(concurrency, call):
    app = onceflow.App("desk", topic_partitions=1)
    counts = app.Table("counts", default=int)

    @app.agent(app.topic("in", key_type=str), name="count", concurrency=concurrency, in_order="key")
    async def count(stream):
        async for event in stream.events():
            await call()
            counts[event.key] += 1

    return app


def count_calls(profile):
    found = Counter()
    for each in profile.getstats():
        found[getattr(each.code, "co_qualname", each.code)] += each.callcount
    return found


@pytest.mark.parametrize("keys", [1, 10])
@pytest.mark.parametrize("records", [20, 100])
async def test_a_record_needs_no_task_mark_or_batch(tmp_path, monkeypatch, keys, records):
    monkeypatch.setattr(key_order_runner, "_GATHER_S", 60)
    app = declare(2, lambda: asyncio.sleep(0))
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("in", [(str(n % keys), n) for n in range(records)])
        with cProfile.Profile() as profile:
            await driver.settle()
        assert sum(driver.table("counts").values()) == records
    calls = count_calls(profile)
    assert calls["KeyOrderRunner._begin_call"] == records
    assert calls["KeyOrderRunner._wait_and_call"] <= 6
    assert calls["AgentCalls._set_timer"] == 1
    assert calls["compute_mark"] == 0
    assert 0 < calls["RecordIntake._push_to_cursors"] <= 4


@pytest.mark.parametrize("records", [10, 50])
async def test_records_that_finish_during_a_commit_do_not_scan_each_other(tmp_path, records):
    answered = asyncio.Event()
    app = declare(records, answered.wait)
    async with TopologyDriver(app, tmp_path) as driver:
        runtime = get_runtime(app)
        await driver.feed_many("in", [(str(n), n) for n in range(records)])
        while sum(each.running for each in runtime.calls.agents.values()) < records:
            await driver._commit_current_epoch()
            await asyncio.sleep(0.001)
        runtime.gate.closed = True
        with cProfile.Profile() as profile:
            answered.set()
            await until(lambda: len(runtime.pending_effects.buffered.records) == records)
        runtime.gate.closed = False
        runtime.pending_effects.apply_early()
        await driver.settle()
        assert sum(driver.table("counts").values()) == records
    assert count_calls(profile)["EffectApplier._is_early"] <= records


async def test_a_small_write_that_makes_a_join_result_too_large_fails_its_record(tmp_path):
    app = onceflow.App("shop", topic_partitions=1, retry_backoff_ms=1)
    topic = partial(app.topic, key_type=str, value_serializer="json")
    left = app.Table("left")
    right = app.Table("right").follow(topic("right"))
    joined = {}

    @app.agent(topic("sizes"), concurrency=4, in_order="key")
    async def write(stream):
        async for key, size in stream.items():
            left[key] = "x" * size

    @app.agent(left.join(right, name="pairs"))
    async def read(stream):
        async for key, (text, _) in stream.items():
            joined[key] = text

    async with TopologyDriver(app, tmp_path, size_limits="enforce") as driver:
        await driver.feed_many("right", [("a", "y" * 700_000), ("b", "y")])
        await driver.settle()
        await driver.feed_many("sizes", [("a", 400_000), ("b", 1)])
        await driver.settle()
        assert driver.table("left") == joined == {"b": "x"}
        assert [each.value for each in driver.outputs("shop-dead-letter")] == [b"400000"]


async def test_a_cancellation_that_one_record_has_caught_does_not_hit_the_next(tmp_path):
    app = onceflow.App("shop", topic_partitions=1, on_error="dead_letter")
    out = app.topic("out", value_type=int)

    async def fail():
        raise OSError

    @app.agent(app.topic("in", key_type=str, value_type=int), concurrency=4, in_order="key")
    async def call(stream):
        async for number in stream:
            if number == 1:
                asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(60)
            else:
                with suppress(OSError):
                    async with asyncio.TaskGroup() as group:
                        group.create_task(fail())
                await asyncio.sleep(0)
            await out.send(value=number)

    async with TopologyDriver(app, tmp_path) as driver:
        for number in (1, 2):
            await driver.feed("in", number, key=str(number))
            await driver.settle()
        assert [each.value for each in driver.outputs("out")] == [b"1", b"2"]
