"""A read of committed offsets ends although librdkafka misses its timeout."""

from __future__ import annotations

import threading

from confluent_kafka import TopicPartition

from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.kafka import committed_offsets
from onceflow.kafka.committed_offsets import CommittedOffsetReader, OffsetReadConsistency
from onceflow.kafka.configuration import ClientConfig


class HangingConsumer:
    """Its first read returns only when it is released."""

    def __init__(self):
        self.released, self.closed = threading.Event(), threading.Event()
        self._is_first = threading.Semaphore()

    def committed(self, rows, timeout):
        if self._is_first.acquire(blocking=False):
            self.released.wait()
        return [TopicPartition("in", 0, 7)]

    def poll(self, timeout):
        return None

    def close(self):
        self.closed.set()


def test_a_hanging_read_is_repeated_and_its_consumer_is_closed_only_after_it(monkeypatch):
    consumer, partition = HangingConsumer(), Partition("in", 0)
    monkeypatch.setattr(env, "kafka_client", lambda *_: consumer)
    monkeypatch.setattr(committed_offsets, "OFFSETS_ATTEMPT_S", 0.01)
    monkeypatch.setattr(committed_offsets, "OVERDUE_S", 0.01)
    reader = CommittedOffsetReader(ClientConfig("127.0.0.1:1"))
    try:
        found = reader.read_blocking("g", frozenset({partition}), OffsetReadConsistency.LATEST, 600)
        assert found[partition].offset == 7
        reader.close()
        assert not consumer.closed.is_set()
    finally:
        consumer.released.set()
    consumer.closed.wait()
