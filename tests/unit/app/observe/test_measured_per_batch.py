"""Nothing is measured per record: counts of calls do not grow with the records of a batch.

Every measurement ends in one of three methods of the client library, which are counted here.
"""

from __future__ import annotations

from collections import Counter as Tally
from datetime import timedelta

import prometheus_client
import pytest

import onceflow
from harness.sinks.small_apps import sample
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver

FEW, MANY = 15, 1500
"""Records of one partition; both are one batch and one epoch."""

STARTED_S = 1_700_000_000


@pytest.fixture
def calls(monkeypatch):
    """How often anything was measured, by the kind of metric."""
    tally = Tally()
    for kind, name in (("Counter", "inc"), ("Gauge", "set"), ("Histogram", "observe")):
        metric = getattr(prometheus_client, kind)
        measure = getattr(metric, name)

        def counted(self, *given, _measure=measure, _kind=kind, **named):
            tally[_kind] += 1
            return _measure(self, *given, **named)

        monkeypatch.setattr(metric, name, counted)
    return tally


def make_app(name):
    """An app whose agent does for each record all that an agent can do."""
    app = onceflow.App(name, topic_partitions=1, on_error="dead_letter", retries_max=0)
    words = app.topic("words", key_type=str, value_type=int)
    out = app.topic("out", key_type=str, value_type=int)
    totals = app.Table("totals", default=int)
    recent = app.Table("recent", default=int).tumbling(10, expires=timedelta(seconds=20))

    @app.agent(words)
    async def count(stream):
        async for word, value in stream.items():
            if value < 0:
                raise ValueError(value)
            totals[word] += 1
            recent[word] += value
            await out.send(key=word, value=totals[word])

    return app


async def measured(calls, directory, records):
    """Count what is measured while so many records are processed and committed."""
    app = make_app(f"measured-{records}")
    async with TopologyDriver(app, directory) as driver:
        # What is measured once a second is not what this is about.
        get_runtime(app).measure = lambda: None
        for number in range(records):
            await driver.feed("words", 1, key=f"k{number % 7}", timestamp=STARTED_S + number / 100)
        calls.clear()
        await driver.settle()
        assert len(driver.outputs("out")) == records
        return Tally(calls)


async def test_a_hundred_times_the_records_are_measured_by_as_many_calls(calls, tmp_path):
    few = await measured(calls, tmp_path / "few", FEW)
    many = await measured(calls, tmp_path / "many", MANY)
    assert set(few) >= {"Counter", "Histogram"}
    for kind in many:
        assert many[kind] <= few[kind] + 20, (kind, few, many)


async def test_an_application_exports_event_time_window_store_and_record_metrics(tmp_path):
    app = make_app("windows")
    async with TopologyDriver(app, tmp_path) as driver:
        for after_s in (0, 5, 100):
            await driver.feed("words", 1, key="a", timestamp=STARTED_S + after_s)
            await driver.settle()
        get_runtime(app).measure()
        watermark = "onceflow_event_time_watermark_timestamp_seconds"
        assert sample(app, watermark, store="recent", task="1_0") == STARTED_S + 100
        text = get_runtime(app).context.metrics.render_prometheus().decode()
        assert f'{watermark}{{store="totals"' not in text
        assert sample(app, "onceflow_windows_closed_total", store="recent") == 1
        assert sample(app, "onceflow_data_directory_free_bytes") > 0
        assert sample(app, "onceflow_rocksdb_block_cache_bytes") > 0
        assert sample(app, "onceflow_rocksdb_memtables_bytes", store="recent", task="1_0") > 0
        pending = "onceflow_rocksdb_pending_compaction_bytes"
        assert sample(app, pending, store="recent", task="1_0") == 0
        errors = "onceflow_rocksdb_background_errors"
        assert sample(app, errors, store="recent", task="1_0") == 0
        assert sample(app, "onceflow_records_in_flight") == 0
        assert sample(app, "onceflow_in_flight_bytes") == 0
        assert sample(app, "onceflow_tasks", role="active", state="running") == 1
        assert sample(app, "onceflow_worker_state", state="running") == 1
        assert sample(app, "onceflow_worker_state", state="starting") == 0


async def test_failures_and_dead_letters_begin_at_0_and_are_counted(tmp_path):
    app = make_app("failing")
    async with TopologyDriver(app, tmp_path) as driver:
        failures = "onceflow_record_failures_total"
        assert sample(app, failures, topic="words") == 0
        assert sample(app, "onceflow_dead_letters_total", topic="words") == 0
        await driver.feed("words", -1, key="a")
        await driver.settle()
        assert sample(app, failures, topic="words") >= 1
        assert sample(app, "onceflow_dead_letters_total", topic="words") == 1
