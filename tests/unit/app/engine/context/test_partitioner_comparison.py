"""Co-partitioned topics may use any partitioner, as long as all use the same one, and keep it."""

from __future__ import annotations

from random import Random

import pytest

import onceflow
from harness.commands.in_memory import CommandAdmin, MemoryReader
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.kafka import changelog_reader
from onceflow.kafka.cluster_inspection import TopicInspectionResult
from onceflow.kafka.partitioner import PARTITIONERS, PartitionerEvidence
from onceflow.operate.check.key_partitioning import check_key_placement
from onceflow.operate.check.rules import FindingLevel
from onceflow.testing import TopologyDriver

KEYS = [f"item-{number}" for number in range(40)]
ABOUT_PARTITIONERS = {"record_key_elsewhere", "partitioners_differ", "partitioner_changed"}


def create(shape):
    app = onceflow.App("shop", topic_partitions=4)
    prices, orders = (
        app.topic(name, key_type=str, value_serializer="json") for name in ("prices", "orders")
    )
    if shape == "stream_join":
        source = app.join(prices, orders, within=(0, 60), name="both")
    else:
        kind = app.GlobalTable if shape == "global" else app.Table
        table, source = kind("latest").follow(prices), orders
    if shape in ("table_join", "foreign_key"):
        by = {"by": "item"} if shape == "foreign_key" else {}
        source = app.Table("open").follow(orders).join(table, **by)

    async def read(stream):
        async for _ in stream:
            pass

    async def look_up(stream):
        async for order in stream:
            table.get(order["item"])

    async def regroup(stream):
        async for order in stream.group_by("item", name="item"):
            table.get(order["item"])

    agents = {"lookup": look_up, "global": look_up, "key_order": look_up, "group_by": regroup}
    options = {"concurrency": 4, "in_order": "key"} if shape == "key_order" else {}
    app.agent(source, name="bill", **options)(agents.get(shape, read))
    return app


async def feed(driver, topic, partitioner, keys=KEYS):
    for key in keys:
        number = PARTITIONERS[partitioner](key.encode(), 4)
        await driver.feed(topic, {"item": key}, key=key, partition=number)
    await driver.settle()


def list_reports(app):
    found = get_runtime(app).context.diagnostics.found
    return {each.selector for each in found if each.name in ABOUT_PARTITIONERS}


@pytest.mark.parametrize(
    ("shape", "of_prices", "of_orders", "misplaced"),
    [
        *[
            (shape, *partitioners)
            for shape in ("lookup", "key_order", "stream_join", "table_join")
            for partitioners in (("crc32", "crc32", None), ("murmur2", "crc32", "orders"))
        ],
        ("lookup", "fnv1a", "murmur2", "prices"),
        ("group_by", "crc32", "crc32", "prices"),
        ("group_by", "murmur2", "crc32", None),
        ("global", "murmur2", "crc32", None),
        ("foreign_key", "murmur2", "crc32", None),
    ],
)
async def test_only_topics_that_share_a_table_need_the_same_partitioner(
    tmp_path, shape, of_prices, of_orders, misplaced
):
    app = create(shape)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "prices", of_prices)
        await feed(driver, "orders", of_orders)
    reports = list_reports(app)
    assert f"partitioners_differ:{misplaced}" in reports if misplaced else not reports


async def test_a_few_keys_suffice_for_a_topic_that_writes_a_table(tmp_path):
    app, crc32, murmur2 = create("stream_join"), PARTITIONERS["crc32"], PARTITIONERS["murmur2"]
    # Only the first run that writes the table is checked, and any partition may be first.
    keys = [each for each in KEYS if crc32(each.encode(), 4) != murmur2(each.encode(), 4)][:8]
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "prices", "crc32", keys)
        assert not list_reports(app)
        await feed(driver, "orders", "murmur2", keys)
    assert list_reports(app) == {"record_key_elsewhere:prices"}


async def test_a_producer_that_changes_its_partitioner_is_reported(tmp_path):
    app = create("lookup")
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "prices", "murmur2")
        await feed(driver, "prices", "crc32")
    assert list_reports(app) == {"partitioner_changed:prices"}


@pytest.mark.parametrize(
    ("topic", "expected"),
    [("prices", "partitioner_changed:prices"), ("orders", "partitioners_differ:orders")],
)
async def test_stored_entries_show_a_change_after_a_restart(tmp_path, topic, expected):
    app = create("lookup")
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "prices", "crc32")
        context = get_runtime(app).context
        context.partitioners.topics.clear()  # A new worker knows only its stores.
        app.tables["latest"]._sampled_partitions.clear()
        await feed(driver, topic, "murmur2")
    assert expected in list_reports(app)


@pytest.mark.parametrize("of_orders", ["crc32", "murmur2"])
async def test_the_check_compares_the_topics_of_a_table(tmp_path, monkeypatch, of_orders):
    async with TopologyDriver(create("lookup"), tmp_path) as driver:
        await feed(driver, "prices", "crc32")
        await feed(driver, "orders", of_orders)
    log = driver._log
    monkeypatch.setattr(
        changelog_reader, "ChangelogReader", lambda _, at, **_how: MemoryReader(log, at)
    )
    sources = [TopicInspectionResult(name, False, 4) for name in ("prices", "orders")]
    groups = get_runtime(create("lookup")).growth.dependence.list_copartitioned_groups()
    [found] = await check_key_placement(CommandAdmin(log), None, sources, groups=groups)
    expected = (FindingLevel.OK, "") if of_orders == "crc32" else (FindingLevel.WARNING, "prices")
    assert (found.level, found.subject) == expected


@pytest.mark.parametrize("count", [2, 3, 8])
def test_no_partitioner_is_identified_by_chance(count):
    rng = Random(count)
    for place in (lambda n: n % count, lambda _: 0, lambda _: rng.randrange(count)):
        evidence = PartitionerEvidence()
        for number in range(2_000):
            evidence.add([(b"%d" % number,) * 2], place(number), count)
        assert evidence.identified == evidence.fitting == set()
