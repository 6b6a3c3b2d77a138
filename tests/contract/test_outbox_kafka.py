"""The Kafka sink on a real broker: the outbox contract, competing workers and changed topics."""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import ExitStack, closing
from types import SimpleNamespace
from uuid import uuid4

import pytest
from confluent_kafka import Producer

from harness.kafka.fault_rules import Fault
from harness.kafka.proxy import KafkaProxy
from harness.kafka.wire_format import Api
from onceflow.errors import ConfigError, DataAtRisk, ParticipantUnavailable, RowsRefused
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import ChangelogReader, read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.sinks import Delete, Kafka, KafkaRecord
from onceflow.sinks.gid import Scope
from onceflow.sinks.outbox import OutboxRun, ProgressMoved
from onceflow.testing.outbox_contract import OutboxContract, TargetSystem

pytestmark = pytest.mark.kafka


class KafkaTarget(TargetSystem):
    scope = Scope("0123456789abcdef")
    has_columns = False

    def __init__(self, bootstrap, admin, stack):
        self.admin, self.config, self.stack = admin, ClientConfig(bootstrap), stack
        self.proxy = stack.enter_context(KafkaProxy(bootstrap))
        self.topic = f"target-{uuid4().hex}"
        self.progress_topic = f"onceflow-progress-{self.topic}"

    def create(self, topic=None, partitions=1, **config):
        config = {name.replace("_", "."): value for name, value in config.items()}
        asyncio.run(self.admin.create_topic(topic or self.topic, partitions, config=config))

    def delete(self, topic):
        asyncio.run(self.admin.delete_topics([topic]))
        while asyncio.run(self.admin.describe_topics([topic])):
            time.sleep(0.05)

    def sink(self, name="sink"):
        return Kafka(self.proxy.bootstrap, topic=self.topic, name=name)

    def open(self):
        sink = self.stack.enter_context(closing(self.sink()))
        sink.open(self.scope)
        return sink

    def read(self, number=0):
        """Return the committed runs. Commit markers arrive after the commit has returned."""
        partition = Partition(self.topic, number)
        end = asyncio.run(self.admin.fetch_end_offsets([partition]))[partition]
        for _ in range(40):
            stable = asyncio.run(self.admin.last_stable_offsets([partition]))[partition]
            if stable >= end:
                break
            time.sleep(0.05)
        return [
            run for runs, _ in read_to_end(self.config, partition, until=stable) for run in runs
        ]

    def visible(self):
        return sorted(json.loads(value)["id"] for run in self.read() for value in run.values)

    def refused(self, number):
        return KafkaRecord({"id": number}, timestamp=1)

    def break_connections(self):
        self.proxy.cut()


@pytest.fixture
def bare(kafka, admin):
    with ExitStack() as stack:
        yield KafkaTarget(kafka.bootstrap, admin, stack)


@pytest.fixture
def target(bare):
    bare.create(message_timestamp_before_max_ms="3600000")
    return bare


class TestKafka(OutboxContract):
    pass


def write(sink, offset, value=None, number=0):
    messages = sink.encode(value or {"id": 100 * number + offset}).payload
    offsets = range(offset, offset + len(messages))
    sink.write([OutboxRun(number, "outbox", offset or None, offsets.stop, offsets, messages)])


def deliver(sink, *arguments, **options):
    write(sink, *arguments, **options)
    sink.commit()


@pytest.mark.parametrize("takes_over_late", [True, False])
def test_stale_owner_cannot_duplicate_records(target, takes_over_late):
    stale, owner = target.open(), target.open()
    deliver(stale, 0)
    owner.take_over_partitions({0})
    deliver(owner, 1)
    if takes_over_late:
        stale.take_over_partitions({0})
    with pytest.raises(ProgressMoved):
        deliver(stale, 1)
    assert target.visible() == [0, 1]


def test_takeover_fences_an_open_transaction(target):
    frozen, owner = target.open(), target.open()
    write(frozen, 0)
    owner.take_over_partitions({0})
    assert owner.progress() == {}
    deliver(owner, 0)
    with pytest.raises(ParticipantUnavailable):
        frozen.commit()
    with pytest.raises(ProgressMoved):
        deliver(frozen, 0)
    deliver(frozen, 1)
    assert target.visible() == [0, 1]


def test_open_transaction_neither_blocks_other_partitions_nor_hides_commits(target, monkeypatch):
    frozen, other, command = target.open(), target.open(), target.open()
    write(frozen, 0)
    other.take_over_partitions({1})
    deliver(other, 0, number=1)
    deliver(other, 1, number=1)
    assert other.read_partition_progress({1}) == {1: ("outbox", 2)}
    with monkeypatch.context() as patch:
        patch.setattr("onceflow.sinks.kafka.sink.PREPARE_S_MAX", 1)
        with pytest.raises(ParticipantUnavailable):
            command.progress()
    frozen.commit()
    assert command.progress() == {0: ("outbox", 1), 1: ("outbox", 2)}


def test_records_keep_their_fields_and_are_partitioned_as_by_java(bare):
    bare.create(partitions=7)
    first = KafkaRecord(b"\xff", key="foobar", headers=[("a", "1"), ("a", None)], timestamp=1.7e9)
    deliver(bare.open(), 0, [first, Delete("foobar"), 1, KafkaRecord(2, partition=3), 3], number=10)
    runs = bare.read((-790332482 & 0x7FFFFFFF) % 7)  # The hash is from Kafka's UtilsTest.
    assert [(k, v) for run in runs for k, v in zip(run.keys, run.values, strict=True)] == [
        (b"foobar", b"\xff"),
        (b"foobar", None),
    ]
    assert runs[0].headers[0] == [("a", b"1"), ("a", None)]
    assert runs[0].kafka_timestamps[0] == 1.7e12
    assert [value for run in bare.read(3) for value in run.values] == [b"1", b"2", b"3"]


def test_records_that_the_topic_rejects_are_named(bare):
    bare.create(cleanup_policy="compact", max_message_bytes="2000")
    sink = bare.open()
    good = [KafkaRecord({"id": n}, key=uuid4().bytes) for n in range(300)]
    for reason, bad in {
        "no key": 1,
        "no partition 1": KafkaRecord(1, key="a", partition=1),
        "limit is 2000": KafkaRecord(b"".join(each.key for each in good), key="a"),
    }.items():
        with pytest.raises(RowsRefused, match=reason) as caught:
            write(sink, 0, [*good, bad])
        assert caught.value.culprit == 300
    deliver(sink, 0, good)
    assert bare.visible() == list(range(300))


@pytest.mark.parametrize("which", ["topic", "progress_topic"])
def test_recreated_topic_stops_the_sink_and_voids_the_progress(target, which):
    sink, name = target.open(), getattr(target, which)
    deliver(sink, 0)
    target.delete(name)
    with pytest.raises(ParticipantUnavailable, match="does not exist"):
        sink.progress()
    target.create(name, cleanup_policy="compact")
    with pytest.raises(DataAtRisk, match="recreated"):
        sink.progress()
    assert target.open().progress() == {}


def test_unsuitable_topics_are_rejected(bare):
    with pytest.raises(ConfigError, match="does not exist"):
        bare.open()
    bare.create()
    bare.create(bare.progress_topic, cleanup_policy="compact,delete")
    with pytest.raises(ConfigError, match="could delete the progress"):
        bare.open()


def test_producer_is_replaced_after_its_commit_request_was_repeated(target):
    sink = target.open()
    target.proxy.rule(Api.END_TXN, Fault.CUT_AFTER)
    deliver(sink, 0)
    epochs = target.proxy.rule(Api.INIT_PRODUCER_ID, Fault.COUNT)
    deliver(sink, 1)
    assert epochs.hits == 1
    assert target.visible() == [0, 1]


@pytest.mark.parametrize("which", ["topic", "progress_topic"])
def test_nothing_commits_after_a_topic_was_recreated_unnoticed(target, monkeypatch, which):
    monkeypatch.setattr("onceflow.sinks.kafka.sink._TOPICS_CHECK_S", 3600)
    sink, name = target.open(), getattr(target, which)
    target.delete(name)
    target.create(name, cleanup_policy="compact")
    with pytest.raises(DataAtRisk, match="recreated"):
        deliver(sink, 0, KafkaRecord({"id": 0}, key="a"))
    assert target.visible() == []


def test_long_progress_topic_is_read_in_one_call(target, monkeypatch):
    writer, producer = target.open(), Producer({"bootstrap.servers": target.proxy.bootstrap})
    for _ in range(15_000):
        producer.produce(target.progress_topic, b"", b"another application")
    assert producer.flush(30) == 0
    deliver(writer, 0)
    poll, counts = ChangelogReader.poll, []

    def count_records(*arguments):
        runs = poll(*arguments)
        counts.extend(map(len, runs))
        return runs

    slow = SimpleNamespace(monotonic=lambda: time.monotonic() + sum(counts) / 500)
    monkeypatch.setattr(ChangelogReader, "poll", count_records)
    for module in ("sink", "target", "topics", "progress_log"):
        monkeypatch.setattr(f"onceflow.sinks.kafka.{module}.env", slow)
    command = target.open()
    assert command.progress() == {0: ("outbox", 1)}
    assert command.write_steps.completed


@pytest.mark.parametrize("is_created_by_user", [True, False])
def test_default_segments_of_the_progress_topic_are_reported(target, caplog, is_created_by_user):
    if is_created_by_user:
        target.create(target.progress_topic, cleanup_policy="compact")
    target.open().progress()
    assert caplog.text.count("progress_topic_config") == is_created_by_user


def test_progress_topic_is_created_without_a_rejected_optional_setting(target, monkeypatch):
    monkeypatch.setattr("onceflow.sinks.kafka.topics._OPTIONAL_CONFIG", {"unknown.setting": "1"})
    assert target.open().progress() == {}
