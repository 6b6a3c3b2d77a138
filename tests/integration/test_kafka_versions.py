"""The demo with a killed worker, on each widely used Kafka version."""

from __future__ import annotations

import re
import subprocess
from importlib.resources import files
from pathlib import Path

import pytest

from onceflow.demo.postgres_schema import OFF
from onceflow.demo.runner import DemoRunOptions, run_demo
from onceflow.demo.topic_and_table_names import POSTGRES_VARIABLE
from onceflow.kafka.cluster_inspection import fetch_api_versions
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.group_membership import supports_consumer_protocol
from onceflow.localkafka.cluster import LocalKafka

pytestmark = [pytest.mark.kafka, pytest.mark.long]

CACHE = Path(__file__).parents[2] / ".cache" / "kafka"


def distribution(version):
    """The folder with a broker's jars, fetched once by Maven."""
    home = CACHE / version
    if not (home / "complete").exists():
        home.mkdir(parents=True, exist_ok=True)
        pom = files("onceflow.localkafka").joinpath("pom.xml").read_text()
        wanted = re.sub(r"(<kafka\.version>)[^<]+", rf"\g<1>{version}", pom)
        (home / "pom.xml").write_text(wanted)
        command = ["mvn", "-q", "-B", "-f", str(home / "pom.xml"), "dependency:copy-dependencies"]
        options = [f"-DoutputDirectory={home / 'libs'}", "-DincludeScope=runtime"]
        subprocess.run([*command, *options], check=True)
        (home / "complete").touch()
    return home


@pytest.mark.parametrize(
    ("version", "protocol"),
    [
        *((version, "classic") for version in ("3.6.2", "3.9.2", "4.0.2", "4.2.2", "4.3.2")),
        ("4.3.2", "consumer"),
        ("4.4.0", "consumer"),
    ],
)
def test_the_demo_is_verified_on_this_kafka_version(monkeypatch, version, protocol):
    monkeypatch.delenv("ONCEFLOW_BROKER", raising=False)
    monkeypatch.setenv("KAFKA_HOME", str(distribution(version)))
    monkeypatch.setenv("ONCEFLOW_GROUP_PROTOCOL", protocol)
    monkeypatch.setenv(POSTGRES_VARIABLE, OFF)
    outcome = run_demo(DemoRunOptions(flights=12_000, kills=1))
    assert outcome.verified, outcome.format_verdict()
    assert outcome.survived == 1


@pytest.mark.parametrize(
    ("version", "is_right"), [("4.2.2", False), ("4.3.2", True), ("4.4.0", True)]
)
def test_api_versions_reveal_whether_the_consumer_protocol_is_safe_to_use(
    monkeypatch, tmp_path, version, is_right
):
    monkeypatch.delenv("ONCEFLOW_BROKER", raising=False)
    monkeypatch.setenv("KAFKA_HOME", str(distribution(version)))
    with LocalKafka(tmp_path) as kafka:
        versions = fetch_api_versions(ClientConfig(kafka.bootstrap), 30.0)
    assert versions
    assert supports_consumer_protocol(versions) is is_right
