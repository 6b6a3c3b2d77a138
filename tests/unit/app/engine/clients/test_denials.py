"""The background tasks of a running worker retry a request that Kafka denies for a moment."""

from __future__ import annotations

import asyncio

import pytest
from confluent_kafka import KafkaError

import onceflow
from onceflow.engine.clients import client_factories
from onceflow.engine.context import worker_context
from onceflow.engine.delivery import outbox_applier
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.upgrade import role_watcher
from onceflow.kafka.errors import classify_error
from onceflow.sinks import SQLite
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import MemoryAdmin, MemoryReader

DENIED = classify_error(KafkaError(KafkaError.TOPIC_AUTHORIZATION_FAILED))


@pytest.fixture
def app(tmp_path, monkeypatch):
    monkeypatch.setattr(outbox_applier, "OUTBOX_MEASURE_S", 0.005)
    monkeypatch.setattr(outbox_applier, "PARTICIPANT_RETRY_S", 0.001)
    monkeypatch.setattr(role_watcher, "ROLE_POLL_S", 0.005)
    monkeypatch.setattr(client_factories, "TAKEOVER_RETRY_S", 0.001)
    monkeypatch.setattr(worker_context, "DENIAL_S_MAX", 3600)
    app = onceflow.App("shop", topic_partitions=1)
    counts = app.GlobalTable("counts", default=int)
    sink = SQLite(tmp_path / "rows.db", table="t", create_table={"n": "INTEGER"}, name="lite")

    @app.agent(app.topic("words", key_type=str, value_type=str), sink=[sink])
    async def count(stream):
        async for word in stream:
            counts[word] += 1
            yield {"n": counts[word]}

    return app


@pytest.mark.parametrize(
    ("client", "request_name", "topic"),
    [
        (MemoryAdmin, "fetch_end_offsets", "positions"),
        (MemoryAdmin, "fetch_end_offsets", "outbox"),
        (MemoryReader, "poll", "outbox"),
        (MemoryReader, "poll", "changelog"),
    ],
)
async def test_a_denied_request_is_sent_again(
    app, tmp_path, monkeypatch, client, request_name, topic
):
    allowed, asked, failures = getattr(client, request_name), [], []
    is_running = False

    def denied_once(self, *arguments):
        partitions = self.high_watermarks if client is MemoryReader else arguments[0]
        if is_running and any(topic in each.topic for each in partitions):
            asked.append(topic)
            if len(asked) == 1:
                raise DENIED
        return allowed(self, *arguments)

    monkeypatch.setattr(client, request_name, denied_once)
    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        await driver.feed("words", "a", key="a")
        await driver.settle()
        monkeypatch.setattr(
            get_runtime(app).context, "exit_with_error", lambda error, _: failures.append(error)
        )
        is_running = True
        while len(asked) < 2 and not failures:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        assert not failures
