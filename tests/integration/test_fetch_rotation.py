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


@pytest.fixture
def reader(kafka, unique):
    topic = unique("turns")
    make_topics(kafka.bootstrap, [topic], len(COUNTS))
    producer = Producer({"bootstrap.servers": kafka.bootstrap, "batch.size": 200_000})
    for number, count in enumerate(COUNTS):
        for _ in range(count):
            producer.produce(topic, bytes(50_000), partition=number)
    producer.flush()
    buffers = replace(DEFAULT_BUFFER_SIZES, fetch_bytes=1 << 20, prefetch_bytes=1 << 20)
    starts = {Partition(topic, number): 0 for number in range(len(COUNTS))}
    with closing(ChangelogReader(ClientConfig(kafka.bootstrap, buffers=buffers), starts)) as opened:
        yield opened
    drop_topics(kafka.bootstrap, topic)


def read_slowly(reader, is_done):
    read = {each: [] for each in reader.high_watermarks}
    while not is_done(read.values()):
        for run in reader.poll(100, 0.1):
            read[run.partition] += run.offsets
            assert all(read.values()) or len(read[run.partition]) < max(COUNTS)
        time.sleep(0.01)  # The queue fills up.
    return [*read.values()]


def test_all_partitions_are_read_before_a_backlog_ends(reader, monkeypatch):
    monkeypatch.setattr(fetch_rotation, "_TURN_MS", 0)
    monkeypatch.setattr(fetch_rotation, "_PATIENCE_S", 600)
    reader.takes_turns = True
    read = read_slowly(reader, lambda _: not reader.count_remaining())
    assert read == [[*range(count)] for count in COUNTS]


def test_a_read_of_short_ranges_skips_the_backlogs_behind_them(reader):
    reader.stops = dict.fromkeys(reader.high_watermarks, 1)
    assert [offsets[0] for offsets in read_slowly(reader, all)] == [0] * len(COUNTS)
