"""``onceflow check`` reports a producer with a partitioner unlike Java's and ours."""

from __future__ import annotations

import pytest

import onceflow
from harness.commands.in_memory import CommandAdmin, MemoryReader
from onceflow.engine.stores.partition_check import MURMUR2, find_partitioners
from onceflow.kafka import changelog_reader
from onceflow.kafka.cluster_inspection import TopicInspectionResult
from onceflow.kafka.partitioner import PARTITIONERS, partition_for
from onceflow.operate.check.key_partitioning import check_key_placement
from onceflow.operate.check.rules import FindingLevel
from onceflow.testing import TopologyDriver

KEYS = [f"c{number}" for number in range(20)]


def own(key, is_right):
    number = partition_for(key.encode(), 2)
    return number if is_right else 1 - number


@pytest.mark.parametrize("is_right", [True, False])
async def test_the_check_reports_a_misplaced_key(tmp_path, monkeypatch, is_right):
    app = onceflow.App("shop", topic_partitions=2)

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
    prefixed = b"\0\0\0\0\7" + b'"a"'
    numbers = [partition_for(each, 64) for each in (prefixed, b'"a"', b"c")]
    assert len({*numbers}) == 3
    found = [MURMUR2 & find_partitioners(prefixed, each, 64) for each in numbers]
    assert found == [{"murmur2"}, {"murmur2 without schema id"}, set()]


@pytest.mark.parametrize(("of_orders", "warned"), [("crc32", []), ("murmur2", ["prices"])])
async def test_the_check_compares_the_topics_of_a_table(tmp_path, monkeypatch, of_orders, warned):
    app = onceflow.App("shop", topic_partitions=4)

    @app.agent(app.topic("prices", "orders", key_type=str))
    async def read(stream):
        async for _ in stream:
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        for topic, name in ("prices", "crc32"), ("orders", of_orders):
            for key in KEYS:
                await driver.feed(topic, 1, key=key, partition=PARTITIONERS[name](key.encode(), 4))
    log = driver._log
    monkeypatch.setattr(
        changelog_reader, "ChangelogReader", lambda _, at, **_how: MemoryReader(log, at)
    )
    sources = [TopicInspectionResult(each, False, 4) for each in ("prices", "orders")]
    found = await check_key_placement(CommandAdmin(log), None, sources)
    assert [each.subject for each in found if each.level is FindingLevel.WARNING] == warned
