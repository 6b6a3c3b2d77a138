"""The time of a dead letter is constant, and the memory of a count follows the waiting letters."""

from __future__ import annotations

import asyncio
import cProfile
import logging
import random
import tracemalloc

import pytest

import onceflow
from harness.awaiting import until
from onceflow.engine.failures.dead_letter_receipts import encode_receipt_key
from onceflow.engine.failures.dead_letter_tally import DeadLetterTally
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.testing import TopologyDriver


async def profile_failures(directory, records):
    app = onceflow.App("shop", topic_partitions=1)
    totals, out = app.Table("totals", default=int), app.topic("out", key_type=str)

    @app.agent(app.topic("in", key_type=str), on_error="dead_letter")
    async def add(stream):
        async for key, value in stream.items():
            totals[key] += 1
            await out.send(key=key, value=value)
            raise KeyError(value)

    async with TopologyDriver(app, directory) as driver:
        await driver.feed_many("in", [("k", n) for n in range(records)])
        with cProfile.Profile() as profile:
            await driver.settle()
        assert len(driver.outputs("shop-dead-letter")) == records
        assert (driver.table("totals"), driver.outputs("out")) == ({}, [])
    return {getattr(e.code, "co_qualname", ""): e.callcount for e in profile.getstats()}


@pytest.mark.parametrize("records", [10, 50])
async def test_records_that_fail_after_their_effects_run_once(tmp_path, caplog, records):
    caplog.set_level(logging.INFO)
    calls = await profile_failures(tmp_path, records)
    assert records <= calls["FailureHandler.on_agent_error"] <= records + 2
    assert calls["DeadLetterWriter._send_dead_letter"] <= records + 1
    assert calls.get("Stream.shortlabel", 0) < 10
    assert caplog.text.count("record_dead_lettered") <= records


async def test_errors_of_committed_records_are_forgotten_while_another_is_retried(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    totals, is_up = app.Table("totals", default=int), asyncio.Event()

    @app.agent(app.topic("calls", key_type=str), on_error="wait")
    async def call(stream):
        async for event in stream.events():
            totals[event.key] += 1
            if not is_up.is_set():
                raise KeyError(event.key)

    @app.agent(app.topic("in", key_type=str), on_error="dead_letter")
    async def reject(stream):
        async for value in stream:
            raise KeyError(value)

    async with TopologyDriver(app, tmp_path) as driver:
        errors = get_runtime(app).failures.dead_letters.errors
        await driver.feed("calls", 0, key="k")
        await until(lambda: errors)
        await driver.feed_many("in", [("k", n) for n in range(5)])
        while len(driver.outputs("shop-dead-letter")) < 5:
            await driver._commit_current_epoch()
            await asyncio.sleep(0.002)
        await driver._commit_current_epoch()
        assert [partition.topic for partition, *_ in errors] == ["calls"]
        is_up.set()
        await driver.settle()


def build_run(topic, offsets, keys, values):
    return RecordRun(Partition(topic, 0), [*offsets], keys, values, [0] * len(keys), None, 0, 0)


def build_receipts(receipts):
    keys = [encode_receipt_key("id", (0, at), is_discard=kind) for at, kind, _ in receipts]
    return build_run("receipts", range(len(keys)), keys, [value for *_, value in receipts])


@pytest.mark.parametrize("seed", range(5))
def test_a_letter_waits_unless_it_has_a_receipt_that_was_not_withdrawn(seed):
    draw = random.Random(seed)
    offsets = sorted(draw.sample(range(4080, 4120), 30))
    receipts = [
        (draw.choice(offsets), draw.random() < 0.5, draw.choice([b"1", None])) for _ in range(80)
    ]
    tally = DeadLetterTally("shop", "id")
    tally.add_receipts(build_receipts(receipts))
    tally.add_dead_letters(build_run("queue", offsets, [None] * 30, [None] * 30), ())
    last = {(at, kind): value for at, kind, value in receipts}
    settled = {at for (at, _), value in last.items() if value is not None}
    assert [*tally.waiting] == [(0, at) for at in offsets if at not in settled]


@pytest.mark.parametrize("receipts", [1000, 10_000])
def test_a_receipt_takes_less_than_a_byte(receipts):
    run = build_receipts([(at, False, b"1") for at in range(receipts)])
    tally = DeadLetterTally("shop", "id")
    tally.add_receipts(build_receipts([(0, False, b"1")]))
    tracemalloc.start()
    try:
        tally.add_receipts(run)
        kept_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert kept_bytes < 2000 + receipts
