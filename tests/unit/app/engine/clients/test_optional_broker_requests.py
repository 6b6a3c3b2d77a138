"""A worker on brokers that lack optional features, over a log in memory."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest

from harness.commands.in_memory import RestartableApp
from onceflow.engine.clients import optional_broker_requests
from onceflow.engine.delivery import outbox_applier
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError, DataAtRisk, OutcomeUnknown, Unreachable
from onceflow.ids import NO_TOPIC_ID, Partition
from onceflow.sinks import SQLite
from onceflow.testing import TopologyDriver, WorkerFailed
from onceflow.testing.memory_clients import MemoryAdmin, MemoryLog


@pytest.fixture
def world(tmp_path, monkeypatch):
    def declare(app):
        counts = app.Table("counts", default=int)
        sink = SQLite(tmp_path / "rows.db", table="t", create_table={"n": "INTEGER"}, name="lite")

        @app.agent(app.topic("words", key_type=str, value_type=str), sink=[sink])
        async def count(stream):
            async for word in stream:
                counts[word] += 1
                yield {"n": counts[word]}

    return RestartableApp(tmp_path, monkeypatch, declare)


@pytest.fixture
def warnings(monkeypatch):
    logged = []

    class Log:
        def warning(self, event, **details):
            logged.append((event.value, details["feature"]))

    monkeypatch.setattr(optional_broker_requests, "log", Log())
    return logged


def driver_of(world, **settings):
    app = world.make_app()
    driver = TopologyDriver(app, world.directory, sinks="real")
    driver._log = world.log = world.log or driver._log
    runtime = get_runtime(app)
    runtime.context.settings = runtime.context.settings.model_copy(update=settings)
    return driver, runtime


async def count_to(number, driver, world):
    await driver.feed("words", "a", key="a")
    await driver.settle()
    with closing(sqlite3.connect(world.directory / "rows.db", timeout=10)) as connection:
        while connection.execute("SELECT max(n) FROM t").fetchone() != (number,):  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def refuse(monkeypatch, request, error):
    asked = []

    async def refused(*_):
        asked.append(request)
        raise error

    monkeypatch.setattr(MemoryAdmin, request, refused)
    return asked


def report_ids(monkeypatch, topic_id):
    def topic(log, name):
        found = log._topics.get(name)
        return found and replace(found, topic_id=topic_id)

    monkeypatch.setattr(MemoryLog, "topic", topic)


@pytest.mark.parametrize("error", [ConfigError("unsupported"), OutcomeUnknown("INVALID_REQUEST")])
async def test_an_outbox_works_without_delete_records(world, monkeypatch, warnings, error):
    asked = refuse(monkeypatch, "delete_records", error)
    monkeypatch.setattr(outbox_applier, "OUTBOX_MEASURE_S", 0.001)
    monkeypatch.setattr(outbox_applier, "TRIM_INTERVAL_S", 0)
    driver, runtime = driver_of(world, outbox_retention="1s")
    async with driver:
        await count_to(1, driver, world)
        while not warnings:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await count_to(2, driver, world)
        assert len(asked) == 1
        await runtime.clients.features.delete_records({Partition("other-repartition", 0): 1})
    assert warnings == [("broker_feature_missing", "delete_records")]


async def test_tables_and_outboxes_work_without_describe_configs(world, monkeypatch, warnings):
    refuse(monkeypatch, "fetch_topic_configs", ConfigError("denied"))
    driver, _ = driver_of(world)
    async with driver:
        await count_to(1, driver, world)
    assert warnings == [("topic_settings_unknown", "describe_configs")]


async def test_an_outage_is_not_mistaken_for_a_missing_feature(world, monkeypatch, warnings):
    driver, runtime = driver_of(world)
    async with driver:
        refuse(monkeypatch, "delete_records", Unreachable("down"))
        with pytest.raises(Unreachable):
            await runtime.clients.features.delete_records({Partition("words", 0): 1})
    assert not warnings


async def test_brokers_without_topic_ids_are_rejected(world, monkeypatch):
    report_ids(monkeypatch, NO_TOPIC_ID)
    with pytest.raises((ConfigError, WorkerFailed), match="topic_ids=optional"):
        await driver_of(world)[0].__aenter__()


async def test_an_application_continues_when_its_brokers_gain_ids(world, monkeypatch, warnings):
    for number, topic_id in enumerate((NO_TOPIC_ID, "real"), 1):
        report_ids(monkeypatch, topic_id)
        driver, _ = driver_of(world, topic_ids="optional")
        async with driver:
            await count_to(number, driver, world)
    assert warnings == [("broker_feature_missing", "topic_ids")]
    report_ids(monkeypatch, "another")
    with pytest.raises((DataAtRisk, WorkerFailed), match="recreated"):
        await driver_of(world, topic_ids="optional")[0].__aenter__()
