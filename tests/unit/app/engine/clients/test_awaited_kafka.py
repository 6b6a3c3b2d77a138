"""A worker logs that it is waiting for Kafka, and how to start one."""

from __future__ import annotations

import pytest

import onceflow
from harness.awaiting import until
from onceflow.engine.clients import kafka_clients
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import MemoryAdmin


@pytest.mark.parametrize(
    ("options", "step"),
    [
        ({}, "onceflow kafka start"),
        ({"sasl.username": "shop"}, "set security.protocol to SASL_PLAINTEXT"),
        ({"ssl.ca.location": "ca.pem"}, "otherwise to PLAINTEXT"),
    ],
)
async def test_an_unreachable_kafka_is_logged_with_the_next_step(
    tmp_path, monkeypatch, caplog, options, step
):
    async def answer_when_it_is_told(_):
        await until(lambda: "kafka_unreachable" in caplog.text)
        return "memory"

    monkeypatch.setattr(kafka_clients, "STARTUP_WARNING_S", 0.0)
    monkeypatch.setattr(MemoryAdmin, "fetch_cluster_id", answer_when_it_is_told)
    async with TopologyDriver(onceflow.App("awaiting", kafka=options), tmp_path):
        pass
    assert "Kafka is not reachable at localhost:9092 yet; the worker keeps trying." in caplog.text
    assert step in caplog.text
