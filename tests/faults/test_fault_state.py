"""Local state that must not be trusted, and poison pills."""

from __future__ import annotations

import asyncio
import json
import time

import pytest

from harness.kafka.topics import read_committed_records
from harness.sinks.topic_contents import TABLES, RunStateChecker
from harness.waiting import until
from onceflow.state.rocksdb_database import StoreMemoryBudget
from onceflow.state.task_store import TaskStore

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]

DEATHS_MAX = 12
"""Two owners lost at one offset, then shorter and shorter epochs up to the record, at most two
owners for each halving of some twenty records, then RETRIES_MAX + 1 attempts of it alone."""
LONG_AGO_MS = 13 * 3_600_000
"""More than half of the changelogs' delete.retention.ms, which is a day."""


def age_stores(run, worker):
    """Make the stores of a stopped worker look as if nobody had used them for long."""
    traces = RunStateChecker(run)
    asyncio.run(traces.describe())
    past_ms = time.time_ns() // 1_000_000 - LONG_AGO_MS
    aged = 0
    for marker in worker.directory.rglob("onceflow-store.json"):
        store = TaskStore.open(
            marker.parent,
            traces.identity,
            TABLES,
            StoreMemoryBudget(64 << 20),
            now_ms=past_ms + LONG_AGO_MS,
            trusted_for_ms=3_600_000,
        )
        store.apply({}, now_ms=past_ms)
        store.close()
        aged += 1
    assert aged == 4


def test_a_store_that_may_have_missed_tombstones_is_rebuilt_and_this_is_logged(run_app):
    with run_app(allowed={"store_rebuilt"}) as run:
        run.feed()
        worker = run.worker()
        run.wait_rows()
        worker.stop()
        age_stores(run, worker)
        worker = run.worker()
        run.feed(100)
        run.finish()
        rebuilt = [line for line in worker.log().splitlines() if "store_rebuilt" in line]
        assert len(rebuilt) == 4 * len(TABLES), rebuilt
        assert all("TOO_OLD" in line or "delete.retention.ms" in line for line in rebuilt)


def wait_shown_or_ended(run, worker):
    until(lambda: not worker.running or run.shown >= run.due, run.tails)


def test_a_poison_pill_that_always_kills_the_process_is_dead_lettered(run_app, tmp_path):
    with run_app(ONCEFLOW_RETRIES_MAX="2") as run:
        run.feed(200, special={40: "poison"})
        deaths = 0
        while run.shown < run.due:
            # Each restart on another machine: attempts must not be counted on the disk.
            worker = run.worker(DATADIR=str(tmp_path / f"place-{deaths % 3}"))
            wait_shown_or_ended(run, worker)
            if not worker.running:
                worker.wait_killed()
                deaths += 1
                assert deaths < DEATHS_MAX
        assert deaths >= 3
        run.finish()
        [dead] = read_committed_records(run.bootstrap, f"{run.app_id}-dead-letter")
        assert json.loads(dead.value)["v"] == 40
