"""Cases that KIP-848 does not signal: members without partitions, and brokers that are too old."""

from __future__ import annotations

import pytest

import onceflow
from onceflow.engine.commit import group_membership
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.kafka.group_membership import IDLE_S, EmptyAssignmentDetector, check_consumer_protocol

OUTSIDE, JOINED = (b"CGMDv2:" + n.to_bytes(4, "little", signed=True) + b"g\0m\0" for n in (-1, 2))


def test_a_member_without_partitions_is_idle_after_a_while():
    member = EmptyAssignmentDetector()
    assert not member.is_idle(OUTSIDE, 0.0)
    assert not member.is_idle(JOINED, IDLE_S)
    assert not member.is_idle(JOINED, IDLE_S * 1.9)
    assert member.is_idle(JOINED, IDLE_S * 2)
    member.reset()
    assert not member.is_idle(JOINED, IDLE_S * 3)
    assert not member.is_idle(OUTSIDE, IDLE_S * 9)
    assert not member.is_idle(JOINED, IDLE_S * 10)


def test_brokers_with_unknown_api_versions_are_accepted():
    check_consumer_protocol({})
    check_consumer_protocol({68: 1})
    check_consumer_protocol({35: 5})


async def test_a_worker_rejects_brokers_that_would_reject_its_commits(monkeypatch):
    monkeypatch.setattr(group_membership, "fetch_api_versions", lambda *_: {35: 4, 68: 1})
    app = onceflow.App("old", group_protocol="consumer")
    with pytest.raises(ConfigError, match=r"older than Kafka 4\.3") as refused:
        await get_runtime(app).membership.subscribe(["words"])
    assert refused.value.exit_code == 2
    assert get_runtime(app).intake.poll is None
