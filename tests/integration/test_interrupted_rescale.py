"""Deleted entries stay deleted if a rescale is interrupted until Kafka has removed their
tombstones.
"""

from __future__ import annotations

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

import onceflow
from onceflow.engine.tables.row_decoders import create_row_decoder
from onceflow.ids import Partition
from onceflow.kafka.cli_transaction_writer import CliTransactionWriter, OutgoingRecord
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.partitioner import partition_for
from onceflow.operate.rescale.row_migration import PLAIN_KEY_FORMS, RowPartitionMover
from onceflow.operate.state import changelog_rows
from onceflow.operate.state.changelog_rows import ChangelogRowAccessor
from onceflow.operate.state.changelog_writer import (
    ChangelogRowWriter,
)

pytestmark = pytest.mark.kafka

FAR_S = 600.0
GONE, *KEPT = [name for n in range(20) if partition_for((name := f"k{n}").encode(), 2) == 1]


class Log:
    """A changelog whose first records can be forgotten, and what moves its rows."""

    def __init__(self, kafka, topic, writer):
        self.config, self.topic, self.writer = ClientConfig(kafka.bootstrap), topic, writer
        self.admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
        self.admin.create_topics([NewTopic(topic, 2, 1)])[topic].result(FAR_S)
        table = onceflow.App("shop", broker="onceflow://localhost:1").Table("totals")
        rows = ChangelogRowAccessor("totals", topic, create_row_decoder(table), PLAIN_KEY_FORMS)
        self.mover = RowPartitionMover(self.config, rows, "text", 1, 2)

    def fill(self, number):
        """Write rows in several pieces, and delete the first one."""
        for key, value in [(GONE, b"1"), *((key, b"1") for key in KEPT), (GONE, None)]:
            self.writer.write([OutgoingRecord(self.topic, number, b'"%b"' % key.encode(), value)])

    def forget(self, number):
        """Forget everything, and write the rows that there are again, as compaction leaves them."""
        self.admin.delete_records([TopicPartition(self.topic, number, -1)], request_timeout=FAR_S)[
            TopicPartition(self.topic, number)
        ].result(FAR_S)
        rows = [OutgoingRecord(self.topic, number, b'"%b"' % key.encode(), b"1") for key in KEPT]
        self.writer.write(rows)

    def keys(self, number):
        found = {}
        for piece in changelog_rows.read_log_chunks(self.config, Partition(self.topic, number)):
            found |= self.mover.rows.collect_latest_values(piece.runs)[1]
        return sorted(key.decode()[1:-1] for key, value in found.items() if value is not None)


@pytest.fixture
def log(kafka, unique, monkeypatch):
    monkeypatch.setattr(changelog_rows, "RESCALE_PIECE_RECORDS", 1)
    topic = unique("log")
    with CliTransactionWriter(ClientConfig(kafka.bootstrap), topic) as writer:
        writer.take_over()
        yield Log(kafka, topic, writer)


def test_a_deleted_entry_does_not_reappear_in_its_new_partition(log):
    log.fill(0)
    first = next(log.mover.iter_copy_batches(0, None))
    log.writer.write(first.written)
    assert (log.keys(1), first.copied.position < first.copied.end) == ([GONE], True)
    log.forget(0)
    for copies in log.mover.iter_copy_batches(0, first.copied):
        log.writer.write(copies.written)
    assert log.keys(1) == sorted(KEPT)


def test_a_deleted_entry_does_not_reappear_when_the_rescale_is_undone(log):
    log.fill(1)
    writer = ChangelogRowWriter(log.mover.rows, log.writer.write)
    writer.merge(0, [next(log.mover.iter_undo_rows(0, was_interrupted=False))])
    assert log.keys(0) == [GONE]
    log.forget(1)
    writer.merge(0, log.mover.iter_undo_rows(0, was_interrupted=True))
    assert log.keys(0) == sorted(KEPT)
