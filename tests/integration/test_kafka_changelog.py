"""Reading a changelog to the high watermark: control records, open transactions, compaction."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing
from types import SimpleNamespace

import pytest

from harness.kafka.topics import fill, produce
from onceflow import limits
from onceflow.errors import DataAtRisk, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_END, LOG_START, ChangelogReader, SkipToLogStart
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.producer import TransactionalProducer
from onceflow.operate.upgrade.cutover_readiness import (
    BacklogKind,
    BacklogRange,
    CutoverBacklogReader,
)

pytestmark = pytest.mark.kafka

FAR_S = 600.0
"""A bound that no test here is about."""


@pytest.fixture
def config(kafka):
    return ClientConfig(kafka.bootstrap)


class Writer:
    """Writes in transactions of one producer."""

    def __init__(self, config, name):
        self._producer = TransactionalProducer(config, name, 600_000)
        self._producer.init(FAR_S)
        self.begin = self._producer.begin

    async def write(self, topic, values, key=None):
        self._producer.produce_many(topic, 0, [key] * len(values), values)
        await asyncio.to_thread(self._producer.flush, FAR_S)

    async def commit(self):
        assert (await asyncio.to_thread(self._producer.commit_transaction, FAR_S)).error is None

    async def abort(self):
        assert (await asyncio.to_thread(self._producer.abort_transaction, FAR_S)).error is None

    def close(self):
        self._producer.destroy()


@pytest.fixture(scope="module")
def writer(kafka):
    made = Writer(ClientConfig(kafka.bootstrap), "writer-of-changelogs")
    yield made
    made.close()


async def drain(reader, left=0):
    """Read until no more than so many offsets are left."""
    runs = []
    while reader.count_remaining() > left:
        runs += await asyncio.to_thread(reader.poll, 1_000, 0.1)
    return runs


async def opened(config, positions):
    return await asyncio.to_thread(ChangelogReader, config, positions)


def values(runs):
    return [value for run in runs for value in run.values]


async def test_control_records_at_the_end_do_not_hide_that_it_has_caught_up(
    config, admin, writer, unique
):
    topic = unique("log")
    await admin.create_topic(topic, 1)
    partition = Partition(topic, 0)
    for turn in range(3):
        writer.begin()
        await writer.write(topic, [b"%d" % turn] * 10)
        await writer.commit()
    writer.begin()
    await writer.write(topic, [b"aborted"] * 7)
    await writer.abort()
    reader = await opened(config, {partition: LOG_START})
    runs = await drain(reader)
    assert values(runs) == [b"0"] * 10 + [b"1"] * 10 + [b"2"] * 10
    # 30 records and 3 commit markers, 7 aborted ones and their marker.
    assert reader.high_watermarks[partition] == 41
    assert reader.position(partition) == 41
    reader.close()


async def test_an_open_transaction_holds_the_restore_back_until_it_ends(
    config, admin, writer, unique
):
    topic = unique("log")
    await admin.create_topic(topic, 1)
    writer.begin()
    await writer.write(topic, [b"first"])
    await writer.commit()
    writer.begin()
    await writer.write(topic, [b"second"])
    reader = await opened(config, {Partition(topic, 0): LOG_START})
    seen = values(await drain(reader, 1))
    for _ in range(3):
        seen += values(await asyncio.to_thread(reader.poll, 100, 0.1))
    assert seen == [b"first"]
    assert reader.count_remaining() == 1
    await writer.commit()
    assert values(await drain(reader)) == [b"second"]
    reader.close()


async def test_empty_partitions_have_caught_up_at_once(config, admin, unique):
    topic = unique("log")
    await admin.create_topic(topic, 3)
    reader = await opened(config, {Partition(topic, n): LOG_START for n in range(3)})
    assert reader.count_remaining() == 0
    reader.close()


async def test_a_reader_without_partitions_is_caught_up(config):
    reader = await opened(config, {})
    assert reader.count_remaining() == 0
    assert reader.poll(10, 0.01) == []
    reader.close()


async def test_a_start_in_the_middle_reads_only_the_difference(kafka, config, admin, unique):
    topic = unique("log")
    await admin.create_topic(topic, 2)
    await fill(kafka.bootstrap, topic, 2_000, 2)
    positions = {Partition(topic, 0): 990, Partition(topic, 1): 1_000}
    reader = await opened(config, positions)
    runs = await drain(reader)
    assert [offset for run in runs for offset in run.offsets] == list(range(990, 1_000))
    reader.close()


async def test_a_start_offset_below_the_log_is_reported_and_one_beyond_it_is_rejected(
    kafka, config, admin, unique
):
    topic = unique("log")
    await admin.create_topic(topic, 1)
    partition = Partition(topic, 0)
    await fill(kafka.bootstrap, topic, 100, 1)
    await admin.delete_records({partition: 40})
    reader = await opened(config, {partition: 10})
    assert reader.jumps == [SkipToLogStart(partition, 10, 40)]
    assert len(values(await drain(reader))) == 60
    reader.close()
    with pytest.raises(DataAtRisk, match="deleted and recreated"):
        await opened(config, {partition: 101})


@pytest.mark.parametrize("deleted", [40, 100])
async def test_records_that_are_deleted_during_a_read_are_skipped_on_request(
    kafka, config, admin, unique, deleted
):
    partition = Partition(unique("log"), 0)
    await admin.create_topic(partition.topic, 1)
    await fill(kafka.bootstrap, partition.topic, 100, 1)
    strict, lenient = [await opened(config, {partition: 10}) for _ in range(2)]
    lenient.skips_deleted = True
    await admin.delete_records({partition: deleted})
    with closing(strict), pytest.raises(DataAtRisk, match="_AUTO_OFFSET_RESET"):
        await drain(strict)
    with closing(lenient):
        assert len(values(await drain(lenient))) == 100 - deleted
        assert lenient.jumps == [SkipToLogStart(partition, 10, deleted)]


@pytest.mark.parametrize("purged", [40, 100])
async def test_a_cutover_reads_a_backlog_that_a_worker_purges(kafka, config, admin, unique, purged):
    partition = Partition(unique("tail-repartition"), 0)
    await admin.create_topic(partition.topic, 1)
    await fill(kafka.bootstrap, partition.topic, 100, 1)
    loop = asyncio.get_running_loop()

    def open_and_purge(positions):
        reader = ChangelogReader(config, positions)
        asyncio.run_coroutine_threadsafe(admin.delete_records({partition: purged}), loop).result()
        return reader

    runtime = SimpleNamespace(clients=SimpleNamespace(admin=admin))
    versions = SimpleNamespace(readers=SimpleNamespace(open=open_and_purge), runtime=runtime)
    backlog = [BacklogRange(BacklogKind.DRAIN, "shop", partition, 10, 100)]
    left = await CutoverBacklogReader(versions).drop_empty_ranges(backlog)
    assert left == (backlog if purged < 100 else [])


async def test_a_fully_truncated_log_ends_at_its_log_start_offset(kafka, config, admin, unique):
    topic = unique("log")
    await admin.create_topic(topic, 1)
    partition = Partition(topic, 0)
    await fill(kafka.bootstrap, topic, 50, 1)
    await admin.delete_records({partition: 50})
    reader = await opened(config, {partition: LOG_START})
    assert reader.count_remaining() == 0
    assert reader.position(partition) == 50
    reader.close()


async def test_a_compacted_log_is_read_over_its_gaps(kafka, config, admin, unique):
    topic = unique("log")
    settings = {
        "cleanup.policy": "compact",
        "segment.ms": "100",
        "min.cleanable.dirty.ratio": "0.01",
        "max.compaction.lag.ms": "100",
    }
    await admin.create_topic(topic, 1, config=settings)
    partition = Partition(topic, 0)
    # Segments end by the time of their records, and only ended ones are compacted.
    now_ms = time.time_ns() // 1_000_000
    for second in range(4):
        row = {"key": b"same", "timestamp": now_ms + 1_000 * second}
        rows = [{**row, "value": b"%d" % (second * 50 + n)} for n in range(50)]
        await asyncio.to_thread(produce, kafka.bootstrap, topic, rows)
    count = 200
    while count == 200:
        reader = await opened(config, {partition: LOG_START})
        seen = values(await drain(reader))
        assert reader.position(partition) == reader.high_watermarks[partition]
        reader.close()
        assert seen[-1] == b"199"
        count = len(seen)


async def test_a_tail_starts_at_the_end_and_continues(kafka, config, admin, unique):
    topic = unique("log")
    await admin.create_topic(topic, 1)
    await fill(kafka.bootstrap, topic, 100, 1)
    reader = await opened(config, {Partition(topic, 0): LOG_END})
    assert reader.count_remaining() == 0
    await fill(kafka.bootstrap, topic, 5, 1, start=500)
    seen = []
    while len(seen) < 5:
        seen += values(await asyncio.to_thread(reader.poll, 100, 0.1))
    assert seen == [b"0:%d" % i for i in range(500, 505)]
    reader.close()


async def test_without_brokers_the_reader_times_out(monkeypatch):
    monkeypatch.setattr(limits, "ADMIN_S_MAX", 0.2)
    with pytest.raises(Unreachable, match=r"within 0\.2 s"):
        await asyncio.to_thread(
            ChangelogReader, ClientConfig("127.0.0.1:1"), {Partition("t", 0): 0}
        )
