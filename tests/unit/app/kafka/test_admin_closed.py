"""Closing the admin client ends requests that wait for an unavailable Kafka."""

from __future__ import annotations

import asyncio

import pytest

from harness.awaiting import until
from onceflow.kafka import admin
from onceflow.kafka.configuration import ClientConfig


async def test_an_in_flight_request_ends_when_the_client_is_closed(monkeypatch):
    monkeypatch.setattr(admin.limits, "ADMIN_ATTEMPT_S", 3_600.0)
    asked = admin.KafkaAdmin(ClientConfig("localhost:1"), 3_600.0)
    request = asyncio.ensure_future(asked.fetch_cluster_id())
    await until(lambda: asked._executor._threads and asked._executor._work_queue.empty())
    asked.close()
    with pytest.raises(asyncio.CancelledError):
        await request
    asked._executor.shutdown(wait=True)
