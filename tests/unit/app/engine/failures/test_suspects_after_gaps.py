"""A failing record is reached even after an offset gap, or before any record has been fetched."""

from __future__ import annotations

import asyncio

import pytest

import onceflow
from harness.driver.gapped_log import add_offset_gaps
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.error_policy import (
    FailureKind,
    FailureOptions,
    FailurePolicy,
    ReadUntilSuspectRecord,
    RecordFailure,
)
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import MemoryConsumer

BAD = 7


async def outcome(app, tmp_path):
    """Feed ten numbers; returns what was copied, and how many records became dead letters."""
    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(10):
            await driver.feed("numbers", number, partition=0)
        await driver.settle()
        copied = sorted(int(each.value) for each in driver.outputs("copies"))
        return copied, len(driver.outputs(f"{app.conf.id}-dead-letter"))


@pytest.mark.parametrize("step", [1, 2, 5])
async def test_a_record_that_fails_after_a_gap_blocks_no_other(tmp_path, monkeypatch, step):
    add_offset_gaps(monkeypatch, "numbers", step)
    app = onceflow.App("gaps", topic_partitions=1, retry_backoff_ms=1)
    copies = app.topic("copies", value_type=int)

    @app.agent(app.topic("numbers", value_type=int))
    async def copy(stream):
        async for number in stream:
            if number == BAD:
                raise ValueError(number)
            await copies.send(value=number)

    assert await outcome(app, tmp_path) == ([*range(BAD), 8, 9], 1)


async def test_a_suspect_whose_run_has_not_come_yet_is_waited_for(tmp_path, monkeypatch):
    app = onceflow.App("late", topic_partitions=1, retry_backoff_ms=1, run_records=5)
    copies = app.topic("copies", value_type=int)
    runtime = get_runtime(app)
    deliver = MemoryConsumer._deliver
    held_s = []

    def late(poll):
        """Let the run after the one before the suspect come only after another epoch."""
        loop = asyncio.get_running_loop()
        if held_s and loop.time() < held_s[0]:
            poll._is_due = False
            return
        deliver(poll)
        if isinstance(runtime.intake.isolation.plan, ReadUntilSuspectRecord) and not held_s:
            held_s.append(loop.time() + 0.05)
            loop.call_later(0.01, runtime.inbox.post, ev.CommitDue(ev.CommitReason.INTERVAL))
            loop.call_later(0.06, poll._schedule_record_delivery)

    monkeypatch.setattr(MemoryConsumer, "_deliver", late)

    @app.agent(app.topic("numbers", value_type=int))
    async def copy(stream):
        async for batch in stream.batches():
            found = [int(value) for value in batch.values]
            if BAD in found:
                raise ValueError(found)
            for number in found:
                await copies.send(value=number)

    assert await outcome(app, tmp_path) == ([*range(BAD), 8, 9], 1)
    assert held_s


def test_a_range_whose_count_includes_gaps_shrinks_to_one_record():
    """An agent that reads in several tasks is blamed for a range of offsets, gaps included."""
    policy, orders, tried = FailurePolicy({}, FailureOptions()), Partition("orders", 0), []
    for _ in range(4):
        policy.handle_failure(
            RecordFailure(orders, 0, 16, 16, "agent", FailureKind.TOO_SLOW, "hangs")
        )
        tried.append(policy.plan_isolation({orders: 0}, {orders: 0}).records)
    assert tried == [8, 4, 2, 1]
