"""Retry backoff: the failing record's partition waits while the other partitions continue."""

from __future__ import annotations

import asyncio
import time

import pytest

import onceflow
from harness.awaiting import until
from harness.sinks.small_apps import new_app
from harness.sinks.sqlite_participant import SqliteParticipant, committed_rows
from onceflow.decisions.error_policy import (
    FailureKind,
    FailureOptions,
    FailurePolicy,
    PauseSuspectPartitions,
    ProcessRecordsInOwnEpoch,
    ReadUntilSuspectRecord,
    RecordFailure,
)
from onceflow.engine.failures import failure_options
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ParticipantUnavailable
from onceflow.ids import Offset, Partition
from onceflow.testing import TopologyDriver

P, Q = Partition("in", 0), Partition("in", 1)
WAIT_S = 60.0
FIRST, SECOND = Partition("words", 0), Partition("words", 1)


@pytest.fixture
def long_waits(monkeypatch):
    """Waits that no pause of the process outlasts; `end_wait` ends them."""
    monkeypatch.setattr(failure_options, "RETRY_BACKOFF_S_MAX", WAIT_S)


def end_wait(app, partition):
    """End a partition's wait as its timer would; returns when that was due."""
    inflow = get_runtime(app).intake
    at = inflow.inputs[partition]
    due_s = at.retry.when()
    inflow.isolation._on_delay_ended(at)
    return due_s


def test_a_waiting_suspect_is_read_up_to_but_not_tried():
    policy = FailurePolicy({}, FailureOptions())
    policy.handle_failure(RecordFailure(P, Offset(7), Offset(8), 1, "a", FailureKind.RAISED, "no"))
    waiting = frozenset({P})
    behind, there = {P: Offset(3), Q: Offset(0)}, {P: Offset(7), Q: Offset(0)}
    assert policy.plan_isolation(behind, behind, waiting) == ReadUntilSuspectRecord(
        P, Offset(7), frozenset()
    )
    assert policy.plan_isolation(there, there, waiting) == PauseSuspectPartitions(waiting, waiting)
    assert policy.plan_isolation(there, there) == ProcessRecordsInOwnEpoch(P, 1)


async def test_other_partitions_are_committed_while_one_waits_for_its_retry(tmp_path, long_waits):
    app = onceflow.App("waits", topic_partitions=2, retry_backoff_ms=int(WAIT_S * 1000))
    words = app.topic("words", key_type=str, value_type=str)
    copies = app.topic("copies", key_type=str, value_type=str)
    tried_s, failed = [], asyncio.Event()

    @app.agent(words)
    async def copy(stream):
        async for word in stream:
            await copies.send(value=word)
            if word == "twice":
                tried_s.append(time.monotonic())
                if len(tried_s) == 1:
                    failed.set()
                    raise ValueError(word)

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await driver.feed("words", "before", partition=0)
        await driver.feed("words", "twice", partition=0)
        await driver.feed("words", "after", partition=0)
        settling = asyncio.ensure_future(driver.settle())
        await failed.wait()
        await driver.feed("words", "other", partition=1)
        await until(lambda: len(driver.outputs("copies")) == 2)
        seen = {record.value for record in driver.outputs("copies")}
        assert seen == {b'"before"', b'"other"'}
        [first_s] = tried_s
        assert end_wait(app, FIRST) - first_s >= WAIT_S
        await settling
        values = sorted(record.value for record in driver.outputs("copies"))
        assert values == [b'"after"', b'"before"', b'"other"', b'"twice"']
    assert len(tried_s) == 2


async def test_a_waiting_record_is_not_tried_while_another_partition_is_read_up_to_its_own(
    tmp_path, long_waits
):
    app = onceflow.App("waits", topic_partitions=2, retry_backoff_ms=int(WAIT_S * 1000))
    words = app.topic("words", key_type=str, value_type=str)
    copies = app.topic("copies", key_type=str, value_type=str)
    tried = []

    @app.agent(words)
    async def check(stream):
        async for word in stream:
            await copies.send(value=word)
            await asyncio.sleep(0)  # so that a failure costs the attempt
            if word in {"p", "q"}:
                tried.append(word)
                if tried.count(word) == 1:
                    raise ValueError(word)

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await driver.feed("words", "p", partition=0)
        settling = asyncio.ensure_future(driver.settle())
        isolation = get_runtime(app).intake.isolation
        await until(lambda: FIRST in isolation.delayed_partitions)
        for word in ("x", "q", "y"):
            await driver.feed("words", word, partition=1)
        await until(lambda: SECOND in isolation.delayed_partitions)
        await until(lambda: isinstance(isolation.plan, PauseSuspectPartitions))
        assert tried == ["p", "q"]
        end_wait(app, FIRST)
        await until(lambda: len(tried) == 3)
        end_wait(app, SECOND)
        await settling
    assert tried == ["p", "q", "p", "q"]


class AwayOnce(SqliteParticipant):
    """It is away when the row of "a" is prepared for the first time."""

    was_away = False

    def prepare(self, branch, rows):
        if not self.was_away and any('"a"' in row for each in rows for row in each.payload):
            self.was_away = True
            raise ParticipantUnavailable("away")
        super().prepare(branch, rows)


async def test_a_suspect_that_is_missing_does_not_keep_the_worker_busy_for_another(tmp_path):
    """The partition of "a" is paused for its sink, while "b", also a suspect, is available."""
    app, words = new_app()
    failed = set()

    @app.agent(words, sink=[AwayOnce(tmp_path / "sink.db")])
    async def copy(stream):
        async for word in stream:
            if word not in failed:
                failed.add(word)
                raise ValueError(f"{word} fails once")
            yield {"word": word}

    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await driver.feed("words", "a", partition=0)
        await driver.feed("words", "b", partition=1)
        await driver.settle()
    rows = committed_rows(tmp_path / "sink.db")
    assert sorted(row["word"] for row in rows) == ["a", "b"]
