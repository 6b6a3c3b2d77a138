"""A changelog is read completely despite connection failures."""

from __future__ import annotations

import asyncio
import time

import pytest

from harness.kafka.proxy import KafkaProxy
from harness.kafka.topics import fill
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_START, ChangelogReader
from onceflow.kafka.committed_offsets import commit_as_non_member
from onceflow.kafka.configuration import ClientConfig

pytestmark = pytest.mark.kafka


def read_while_cut(proxy, group, topic, requests):
    """Read a topic, and cut all connections after so many requests of the reader."""
    reader = ChangelogReader(
        ClientConfig(proxy.bootstrap, group=group),
        {Partition(topic, number): LOG_START for number in range(4)},
    )
    offsets = {}

    def read(timeout_s):
        for run in reader.poll(1_000, timeout_s):
            offsets.setdefault(run.number, []).extend(run.offsets)

    try:
        last = proxy.counts.total() + requests
        read(0.0)  # The first poll creates the consumer.
        while proxy.counts.total() < last:
            time.sleep(0.0005)
        proxy.cut()
        while reader.count_remaining():
            read(0.1)
        return offsets
    finally:
        reader.close()


async def test_a_connection_cut_at_any_request_of_the_start_costs_no_record(kafka, admin, unique):
    topic = unique("changelog")
    await admin.create_topic(topic, 4)
    await fill(kafka.bootstrap, topic, 400, 4)
    # A reader names the group of its application, whose offsets are not its own.
    committed = {Partition(topic, number): (50, "") for number in range(4)}
    await asyncio.to_thread(commit_as_non_member, ClientConfig(kafka.bootstrap), topic, committed)
    whole = {number: list(range(100)) for number in range(4)}
    with KafkaProxy(kafka.bootstrap) as proxy:
        for requests in range(12):
            read = await asyncio.to_thread(read_while_cut, proxy, topic, topic, requests)
            assert read == whole, requests
