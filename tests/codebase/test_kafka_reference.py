"""The hand-written Kafka reference against the code."""

from __future__ import annotations

import re

import msgspec

from codebase.sources import ROOT, expect_none
from onceflow.decisions.event_time.window_closing_rules import (
    LATE_TABLE_HEADER,
    LATE_WINDOWS_HEADER,
)
from onceflow.decisions.standby_placement import StandbyHint
from onceflow.engine.clients import topic_creation
from onceflow.engine.clients.offset_backup import OFFSET_BACKUP_PLAN
from onceflow.engine.clients.standby_topic import STANDBY_TOPIC_CONFIG, standby_topic_name
from onceflow.engine.context import worker_context
from onceflow.engine.event_time import late_records
from onceflow.engine.execution.output_timestamp_policy import EVENT_TIME
from onceflow.engine.execution.record_event import DELIVERY_HEADER
from onceflow.engine.failures.dead_letters import HEADERS
from onceflow.ids import LEADER_SUFFIX
from onceflow.kafka import configuration
from onceflow.kafka.broker_features import BrokerFeature
from onceflow.operate.dlq.dead_letters import receipt_topic_name
from onceflow.operate.dlq.redrive import REPLAY_HEADER

PAGE = (ROOT / "app" / "docs" / "reference" / "kafka.md").read_text("utf-8")
DEFAULTS, _, RESERVED = PAGE.partition("\n## librdkafka defaults")[2].partition("\n### Reserved")


def test_internal_topics_are_listed_with_their_settings():
    dead_letters = worker_context.dead_letter_topic_name("<app>")
    names = [
        dead_letters,
        receipt_topic_name(dead_letters),
        worker_context.offset_backup_topic_name("<app>"),
        worker_context.replay_checkpoint_topic("<app>"),
        standby_topic_name("<app>"),
        topic_creation.outbox_topic_name("<app>", "<sink>"),
        f"<app>{LEADER_SUFFIX}",
        f"<app>-<join>{topic_creation.PAIRS_SUFFIX}",
        f"<app>-<table>{topic_creation.ROWS_SUFFIX}",
        f"<app>-<topic>-<name>{topic_creation.REPARTITION_SUFFIX}",
    ]
    settings = [
        f"{name}={value}"
        for config in (
            topic_creation.OUTBOX_CONFIG,
            OFFSET_BACKUP_PLAN.config,
            STANDBY_TOPIC_CONFIG,
        )
        for name, value in config.items()
    ]
    expect_none(each for each in (*names, *settings) if f"`{each}`" not in PAGE)
    expect_none(name for name in topic_creation.REPARTITION_CONFIG if f"`{name}" not in PAGE)


def test_the_example_of_a_standby_hint_is_what_workers_write():
    [example] = re.findall(r'^\{"domain".*', PAGE, re.MULTILINE)
    hint = msgspec.json.decode(example, type=StandbyHint)
    assert msgspec.json.encode(hint, order="deterministic").decode() == example


def test_record_headers_are_listed():
    others = LATE_TABLE_HEADER, LATE_WINDOWS_HEADER, EVENT_TIME, DELIVERY_HEADER, REPLAY_HEADER
    late = [value for name, value in vars(late_records).items() if name.endswith("_HEADER")]
    expect_none(name for name in (*HEADERS, *others, *late) if f"`{name}`" not in PAGE)


def test_optional_features_are_listed_with_their_requests():
    rows = [f"| `{each.name.lower()}` | `{each.request.name}`" for each in BrokerFeature]
    expect_none(row for row in rows if row not in PAGE)


def test_the_defaults_are_those_of_the_clients():
    config = configuration.ClientConfig("kafka:9092", client_id="onceflow-<version>")
    actual = configuration.build_consumer_config(config, "shop")
    actual |= configuration.build_producer_config(config, "shop.a.0")
    unlisted = {*configuration._DENIED, "logger", "error_cb"}
    listed = dict(re.findall(r"^\| `([\w.]+)` \| `([^`]+)`", DEFAULTS, re.MULTILINE))
    assert listed == {name: str(value) for name, value in actual.items() if name not in unlisted}


def test_the_reserved_options_are_those_that_are_rejected():
    cells = " ".join(re.findall(r"^\| (`[^|]*)\|", RESERVED, re.MULTILINE))
    assert set(re.findall(r"`([\w.]+)`", cells)) == set(configuration._DENIED)
