"""A small demo run passes verification, also with kills, and each injected fault is detected."""

from __future__ import annotations

import asyncio

import pytest

from onceflow.demo.fault_injection import InjectedFault
from onceflow.demo.postgres_schema import OFF
from onceflow.demo.runner import DemoRunOptions, run_demo
from onceflow.demo.topic_and_table_names import POSTGRES_VARIABLE
from onceflow.errors import ConfigError
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.configuration import ClientConfig

pytestmark = [pytest.mark.kafka, pytest.mark.usefixtures("kafka")]


@pytest.fixture
def _own_kafka(monkeypatch):
    monkeypatch.delenv("ONCEFLOW_BROKER", raising=False)
    # Whatever runs on this host; PostgreSQL has tests of its own.
    monkeypatch.setenv(POSTGRES_VARIABLE, OFF)


@pytest.mark.long
@pytest.mark.timeout(1_800)
@pytest.mark.usefixtures("_own_kafka")
def test_the_full_year_is_verified_across_the_upgrade_and_the_rescale():
    outcome = run_demo(DemoRunOptions())
    assert outcome.findings.examples == []
    assert outcome.verified
    assert outcome.survived == 4


@pytest.mark.long
@pytest.mark.usefixtures("_own_kafka")
def test_flights_are_verified_although_workers_are_killed():
    outcome = run_demo(DemoRunOptions(flights=12_000, kills=2))
    assert outcome.findings.examples == []
    assert outcome.verified
    assert outcome.survived == 2
    assert outcome.commits > 2
    assert outcome.tables == {
        "carried": ["hourly", "never-departed", "skies"],
        "rebuilt": ["aircraft", "by-weather"],
    }


@pytest.mark.long
@pytest.mark.usefixtures("_own_kafka")
@pytest.mark.parametrize(
    ("breakage", "symptom"),
    # What doubles is found with the statistics in PostgreSQL.
    [
        (InjectedFault.DROP, "lost"),
        (InjectedFault.STALE, "wrong"),
        (InjectedFault.MISPLACE, "wrong"),
        (InjectedFault.EARLY, "doubled"),
        (InjectedFault.TWICE, "doubled"),
        (InjectedFault.MISCOPY, "wrong"),
    ],
)
def test_a_broken_run_fails_with_its_symptom(breakage, symptom):
    outcome = run_demo(DemoRunOptions(flights=2_500, kills=0, breakage=breakage))
    assert not outcome.verified
    counts = {name: getattr(outcome.findings, name) for name in ("lost", "doubled", "wrong")}
    assert counts[symptom] > 0
    # A lost or doubled flight makes windows wrong as well; a stale row is wrong alone.
    others = {"lost", "doubled"} - {symptom}
    if breakage is InjectedFault.MISPLACE:
        others.remove("doubled")  # A window that is split over two partitions closes in both.
    assert [counts[name] for name in others] == [0] * len(others)
    assert outcome.format_verdict().startswith("FAILED")


async def test_a_kafka_with_topics_of_these_names_is_left_alone(kafka, monkeypatch):
    admin = KafkaAdmin(ClientConfig(kafka.bootstrap))
    await admin.create_topic("weather", 1)
    monkeypatch.setenv("ONCEFLOW_BROKER", kafka.bootstrap)
    try:
        with pytest.raises(ConfigError, match=r"weather\) already exist"):
            await asyncio.to_thread(run_demo, DemoRunOptions(flights=10, kills=0))
    finally:
        await admin.delete_topics(["weather"])
        admin.close()
