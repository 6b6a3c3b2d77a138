"""The topics that a table brings along have its partition count, wherever that comes from."""

from __future__ import annotations

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.testing import TopologyDriver

KEYS = [f"customer{number}" for number in range(12)]


def create(kind, source):
    app = onceflow.App("shop", topic_partitions=2)
    visits = getattr(app, kind)("visits", default=int, partitions=3 if source == "table" else None)
    visits = visits.tumbling(10, expires=60, key_index=True).relative_to_stream()

    async def direct(stream):
        async for customer in stream:
            visits[customer] += 1

    async def grouped(stream):
        async for customer in stream.group_by(str, name="customer", partitions=3):
            visits[customer] += 1

    count = {"input": 3, "table": None, "group_by": 2}[source]
    agent = grouped if source == "group_by" else direct
    app.agent(app.topic("pages", key_type=str, partitions=count), name="count")(agent)
    return app


@pytest.mark.parametrize(
    ("kind", "source"),
    [
        (kind, source)
        for kind in ("Table", "GlobalTable")
        for source in ("input", "table", "group_by")
    ],
)
async def test_a_key_index_gets_the_partition_count_of_its_table(tmp_path, kind, source):
    topics = describe_topology(get_runtime(create(kind, source))).topics
    counts = {each.name: each.partitions for each in topics}
    assert counts["shop-visits-changelog"] == counts["shop-visits-key_index-changelog"] == 3
    async with TopologyDriver(create(kind, source), tmp_path) as driver:
        await driver.feed_many("pages", zip(KEYS, KEYS, strict=True))
        await driver.settle()
        assert sorted(driver.table("visits-key_index")) == sorted(KEYS)


@pytest.mark.parametrize("is_grouped", [False, True])
async def test_a_global_table_gets_the_partition_count_of_its_writer(tmp_path, is_grouped):
    app = onceflow.App("shop", topic_partitions=2)
    visits = app.GlobalTable("visits", default=int)
    out = app.topic("out", value_serializer="json")

    async def direct(stream):
        async for customer in stream:
            visits[customer] += 1

    async def grouped(stream):
        async for customer in stream.group_by(str, name="customer", partitions=3):
            visits[customer] += 1

    pages = app.topic("pages", key_type=str, partitions=4 if is_grouped else 3)
    app.agent(pages, name="count")(grouped if is_grouped else direct)

    @app.agent(app.topic("questions", key_type=str, partitions=5))
    async def answer(stream):
        async for customer in stream:
            await out.send(value=visits[customer])

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("pages", zip(KEYS, KEYS, strict=True))
        await driver.settle()
        await driver.feed_many("questions", zip(KEYS, KEYS, strict=True))
        await driver.settle()
        assert [each.value for each in driver.outputs("out")] == [b"1"] * len(KEYS)


@pytest.mark.parametrize("kind", ["Table", "GlobalTable"])
async def test_a_group_by_in_an_untaken_branch_does_not_size_a_table(tmp_path, kind):
    app = onceflow.App("shop", topic_partitions=2)
    visits = getattr(app, kind)("visits", default=int)

    @app.agent(app.topic("pages", key_type=str, partitions=2))
    async def count(stream):
        if not kind:
            stream = stream.group_by(str, name="customer", partitions=3)
        async for customer in stream:
            visits[customer] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("pages", zip(KEYS, KEYS, strict=True))
        await driver.settle()
        assert driver.table("visits") == dict.fromkeys(KEYS, 1)


@pytest.mark.parametrize("declared", [None, 3])
async def test_the_topic_of_a_set_manager_gets_the_partition_count_of_its_table(tmp_path, declared):
    app = onceflow.App("shop", topic_partitions=2)
    tags = app.SetTable("tags", start_manager=True, partitions=declared)

    @app.agent(app.topic("pages", key_type=str, partitions=3))
    async def tag(stream):
        async for customer in stream:
            tags[customer].add("direct")
            await tags.manager.add(customer, "managed")

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("pages", zip(KEYS, KEYS, strict=True))
        await driver.settle()
        assert driver.table("tags") == {key: {"direct", "managed"} for key in KEYS}
