"""Workers and ``onceflow check`` report a producer with a partitioner unlike Java's and ours."""

from __future__ import annotations

import pytest

import onceflow
from harness.commands.in_memory import CommandAdmin, MemoryReader
from onceflow.engine.stores.key_mismatch_warnings import find_misplaced_key
from onceflow.ids import Partition
from onceflow.kafka import changelog_reader
from onceflow.kafka.cluster_inspection import TopicInspectionResult
from onceflow.kafka.partitioner import partition_for
from onceflow.kafka.records import RecordRun
from onceflow.operate.check.key_partitioning import check_key_placement
from onceflow.operate.check.rules import FindingLevel
from onceflow.testing import TopologyDriver

KEYS = [f"c{number}" for number in range(20)]


def own(key, is_right):
    number = partition_for(key.encode(), 2)
    return number if is_right else 1 - number


@pytest.mark.parametrize("is_right", [True, False])
async def test_a_worker_and_the_check_report_a_misplaced_key(
    tmp_path, monkeypatch, caplog, is_right
):
    app = onceflow.App("shop", topic_partitions=2)
    counts = app.Table("counts", default=int)

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for key in KEYS:
            await driver.feed("orders", 1, key=key, partition=own(key, is_right))
        await driver.settle()
    assert caplog.text.count("record_key_elsewhere") == (0 if is_right else 1)
    assert ("repartitioning#partitioners" in caplog.text) is not is_right

    log = driver._log
    monkeypatch.setattr(
        changelog_reader, "ChangelogReader", lambda _, at, **_how: MemoryReader(log, at)
    )
    [found] = await check_key_placement(
        CommandAdmin(log), None, [TopicInspectionResult("orders", False, 2)]
    )
    assert found.level is (FindingLevel.OK if is_right else FindingLevel.WARNING)
    assert found.subject == ("" if is_right else "orders")


@pytest.mark.parametrize("is_right", [True, False])
async def test_the_check_accepts_records_from_before_a_rescale(tmp_path, monkeypatch, is_right):
    app = onceflow.App("shop", topic_partitions=4)

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def read(stream):
        async for _ in stream:
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        for key in KEYS:
            await driver.feed("orders", 1, key=key, partition=own(key, is_right))
    log = driver._log
    monkeypatch.setattr(
        changelog_reader, "ChangelogReader", lambda _, at, **_how: MemoryReader(log, at)
    )
    arguments = CommandAdmin(log), None, [TopicInspectionResult("orders", False, 4)]
    [found] = await check_key_placement(*arguments, {"orders": [2, 4]})
    assert found.level is (FindingLevel.OK if is_right else FindingLevel.WARNING)
    [found] = await check_key_placement(*arguments)
    assert found.level is FindingLevel.WARNING


async def test_internal_topics_are_exempt_from_the_partitioner_check(tmp_path, caplog):
    app = onceflow.App("shop", topic_partitions=4)
    orders, customers = (
        app.Table(name).follow(app.topic(name, key_type=str, value_serializer="json"))
        for name in ("orders", "customers")
    )
    joined = set()

    @app.agent(orders.join(customers, by="customer"))
    async def enrich(stream):
        async for event in stream.events():
            joined.add(event.key)

    async with TopologyDriver(app, tmp_path) as driver:
        for key in KEYS:
            await driver.feed("customers", {"name": key}, key=key)
            await driver.feed("orders", {"customer": key}, key=f"order of {key}")
        await driver.settle()
    assert joined == {f"order of {key}" for key in KEYS}
    assert "record_key_elsewhere" not in caplog.text


async def test_a_topic_with_one_partition_has_no_misplaced_keys():
    [found] = await check_key_placement(
        CommandAdmin(None), None, [TopicInspectionResult("orders", False, 1)]
    )
    assert found.level is FindingLevel.OK


def test_a_key_may_be_partitioned_with_or_without_its_schema_prefix():
    def run(key):
        number = partition_for(key, 64)
        return RecordRun(Partition("t", number), [0], [prefixed], [b""], [0], None, 0, 0)

    prefixed = b"\0\0\0\0\7" + b'"a"'
    assert partition_for(prefixed, 64) != partition_for(b'"a"', 64)
    assert find_misplaced_key(run(prefixed), 64) is find_misplaced_key(run(b'"a"'), 64) is None
    assert find_misplaced_key(run(b"c"), 64) is not None
