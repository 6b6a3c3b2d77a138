"""Operations work on a topic object with several names, as in ``app.topic("east", "west")``."""

from __future__ import annotations

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver


def new_app():
    return onceflow.App("shop", topic_partitions=2, web_enabled=False, on_error="stop")


def topic(app, *names, **options):
    return app.topic(*names, key_type=str, value_serializer="json", **options)


def stream_group_by(app, both, counts):
    @app.agent(both, name="count")
    async def count(stream):
        async for view in stream.group_by("page", name="page"):
            counts[view["page"]] += 1


def app_group_by(app, both, counts):
    @app.agent(app.group_by(both, "page", name="page"))
    async def count(stream):
        async for view in stream:
            counts[view["page"]] += 1


def through(app, both, counts):
    @app.agent(both)
    async def count(stream):
        async for view in stream.through("all").group_by("page", name="page"):
            counts[view["page"]] += 1


def deduplicate(app, both, counts):
    @app.agent(both)
    async def count(stream):
        async for view in stream.deduplicate("id", within=60).group_by("page", name="page"):
            counts[view["page"]] += 1


def follow(app, both, counts):
    app.Table("latest").follow(both)
    stream_group_by(app, both, counts)


def join(app, both, counts):
    pairs = app.join(both, topic(app, "clicks"), within=(0, 60), how="left")

    @app.agent(app.group_by(pairs, lambda pair: pair[0]["page"], name="page"))
    async def count(stream):
        async for view, _ in stream:
            counts[view["page"]] += 1


@pytest.mark.parametrize(
    ("declare", "west_partitions"),
    [
        (stream_group_by, 3),
        (app_group_by, 3),
        (through, 3),
        (deduplicate, 3),
        (follow, 2),
        (join, 2),
    ],
)
async def test_the_records_of_all_listed_topics_are_counted(tmp_path, declare, west_partitions):
    app = new_app()
    sources = topic(app, "east", partitions=2), topic(app, "west", partitions=west_partitions)
    declare(app, topic(app, "east", "west"), app.Table("counts", default=int))
    async with TopologyDriver(app, tmp_path) as driver:
        for source in sources:
            views = [(str(n), {"id": f"{source}{n}", "page": "ab"[n % 2]}) for n in range(8)]
            await driver.feed_many(source, views)
        await driver.finish()
        assert driver.table("counts") == {"a": 8, "b": 8}


async def test_the_topology_names_the_one_topic_that_workers_use(tmp_path):
    app, name = new_app(), "shop-count-east-west-page-repartition"
    stream_group_by(app, topic(app, "west", "east"), app.Table("counts", default=int))
    topics = describe_topology(get_runtime(app)).topics
    assert [each.name for each in topics if each.name.endswith("-repartition")] == [name]
    async with TopologyDriver(app, tmp_path):
        assert get_runtime(app).context.topology.repartition_topics == {name}


def test_a_long_list_gives_a_short_name():
    app = new_app()
    regions = topic(app, *[f"views-of-region-{n}" for n in range(30)])
    assert (
        str(app.group_by(regions, "page", name="page"))
        == "shop-views-of-region-0-692e15f9-page-repartition"
    )


def test_a_list_does_not_share_the_repartition_topic_of_a_topic_with_its_name():
    app = new_app()
    app.group_by(topic(app, "east-west"), "page", name="page")
    with pytest.raises(ConfigError, match="use a different name="):
        app.group_by(topic(app, "east", "west"), "page", name="page")
