"""Backlogs that exceed one fetch take turns, although the client's queue is always full."""

from __future__ import annotations

import time
from contextlib import closing
from dataclasses import replace

import pytest
from confluent_kafka import Producer

from bench.topics import drop_topics, make_topics
from onceflow.decisions.memory_budget import DEFAULT_BUFFER_SIZES
from onceflow.ids import Partition
from onceflow.kafka import fetch_rotation
from onceflow.kafka.changelog_reader import ChangelogReader
from onceflow.kafka.configuration import ClientConfig

pytestmark = pytest.mark.kafka
COUNTS = 400, 400, 400, 1


def test_all_partitions_are_read_before_a_backlog_ends(kafka, unique, monkeypatch):
    monkeypatch.setattr(fetch_rotation, "_TURN_MS", 0)
    monkeypatch.setattr(fetch_rotation, "_PATIENCE_S", 600)
    topic = unique("turns")
    make_topics(kafka.bootstrap, [topic], len(COUNTS))
    producer = Producer({"bootstrap.servers": kafka.bootstrap, "batch.size": 200_000})
    for number, count in enumerate(COUNTS):
        for _ in range(count):
            producer.produce(topic, bytes(50_000), partition=number)
    producer.flush()
    buffers = replace(DEFAULT_BUFFER_SIZES, fetch_bytes=1 << 20, prefetch_bytes=1 << 20)
    read = {Partition(topic, number): [] for number in range(len(COUNTS))}
    config = ClientConfig(kafka.bootstrap, buffers=buffers)
    with closing(ChangelogReader(config, dict.fromkeys(read, 0))) as reader:
        reader.takes_turns = True
        while reader.count_remaining():
            for run in reader.poll(100, 0.1):
                read[run.partition] += run.offsets
                assert all(read.values()) or len(read[run.partition]) < max(COUNTS)
            time.sleep(0.01)  # The queue fills up.
    drop_topics(kafka.bootstrap, topic)
    assert [*read.values()] == [[*range(count)] for count in COUNTS]
