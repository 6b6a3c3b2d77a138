"""Offset commits from outside a consumer group, and the writer used by tools, on a real broker."""

from __future__ import annotations

import asyncio

import pytest
from confluent_kafka import Consumer
from confluent_kafka.admin import AdminClient, NewTopic

from onceflow import limits
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin, describe_group
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.cli_transaction_writer import CliTransactionWriter, OutgoingRecord
from onceflow.kafka.committed_offsets import (
    CommittedOffsetReader,
    OffsetAndMetadata,
    OffsetReadConsistency,
    commit_as_non_member,
)
from onceflow.kafka.configuration import ClientConfig

pytestmark = pytest.mark.kafka


def topic_of(kafka, name, partitions=1):
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    admin.create_topics([NewTopic(name, partitions, 1)])[name].result()
    return name


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_external_offset_commits_succeed_only_while_the_group_is_empty(kafka, unique, protocol):
    config = ClientConfig(kafka.bootstrap)
    topic, group = topic_of(kafka, unique("in"), 2), unique("group")
    wanted = {Partition(topic, 0): (3, "first"), Partition(topic, 1): (0, "first")}
    commit_as_non_member(config, group, {})
    commit_as_non_member(config, group, wanted)
    consumer = Consumer(
        {
            "bootstrap.servers": kafka.bootstrap,
            "group.id": group,
            "group.protocol": protocol,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
        }
    )
    consumer.subscribe([topic])
    while not consumer.assignment():
        consumer.poll(0.1)

    async def members():
        admin = KafkaAdmin(config)
        try:
            return (await describe_group(admin, group)).members
        finally:
            admin.close()

    assert len(asyncio.run(members())) == 1
    with pytest.raises(DataAtRisk, match="Stop all workers") as refused:
        commit_as_non_member(config, group, {Partition(topic, 0): (9, "late")})
    assert refused.value.exit_code == 4
    consumer.close()
    assert asyncio.run(members()) == ()
    commit_as_non_member(config, group, {Partition(topic, 0): (1, "again")})
    offsets = CommittedOffsetReader(config)
    assert offsets.read_blocking(group, frozenset(wanted), OffsetReadConsistency.STABLE, 30.0) == {
        Partition(topic, 0): OffsetAndMetadata(1, "again"),
        Partition(topic, 1): OffsetAndMetadata(0, "first"),
    }
    offsets.close()


def test_a_second_writer_with_the_same_id_fences_the_first(kafka, unique, monkeypatch):
    # A slow commit spends the producer, and the id would have to be taken over anew.
    monkeypatch.setattr(limits, "SLOW_END_TXN_S", 60.0)
    config = ClientConfig(kafka.bootstrap)
    topic, name = topic_of(kafka, unique("out")), unique("tool")
    with CliTransactionWriter(config, name) as earlier, CliTransactionWriter(config, name) as later:
        earlier.take_over()
        earlier.write([OutgoingRecord(topic, 0, b"k", b"1")])
        later.take_over()
        later.write([OutgoingRecord(topic, 0, b"k", b"2"), OutgoingRecord(topic, 0, b"k", None)])
        with pytest.raises(DataAtRisk, match="has fenced this one"):
            earlier.write([OutgoingRecord(topic, 0, b"k", b"3")])
        later.write([OutgoingRecord(topic, 0, b"k", b"4")])
    runs = [run for runs, _ in read_to_end(config, Partition(topic, 0)) for run in runs]
    assert [value for run in runs for value in run.values] == [b"1", b"2", None, b"4"]
