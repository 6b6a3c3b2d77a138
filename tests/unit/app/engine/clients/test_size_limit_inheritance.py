"""The topics that carry input records accept what the inputs and the producer accept."""

from __future__ import annotations

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.errors import ConfigError
from onceflow.operate.check.rules import AppKafkaState
from onceflow.operate.check.size_limits import check_size_limits
from onceflow.operate.topology_export import list_required_resources
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import MemoryAdmin

LIMIT, DEFAULT = "max.message.bytes", 1_048_588


def create(input_bytes=None, producer_bytes=None):
    app = onceflow.App("shop", kafka={"message.max.bytes": producer_bytes or 1_000_000})
    options = {"key_type": str, "value_serializer": "json"}
    pages = app.topic("pages", config={LIMIT: input_bytes} if input_bytes else {}, **options)
    app.Table("latest").follow(pages)
    names = app.Table("names").follow(app.topic("names", **options))
    counts = app.Table("counts", default=int, late="late").tumbling(60, grace=0)
    app.Table("own", extra_topic_configs={LIMIT: 2_000_000})

    @app.agent(app.group_by(pages, "site", name="site"), name="count")
    async def count(stream):
        async for page in stream:
            counts[names.get(page["site"])] += 1

    return app


async def find_limits(app, tmp_path):
    async with TopologyDriver(app, tmp_path) as driver:
        names = {each.topic for each in driver._log.all_partitions()}
        return {name: int(driver._log.config(name).get(LIMIT, DEFAULT)) for name in names}


@pytest.mark.parametrize(
    ("input_bytes", "producer_bytes", "expected"),
    [
        (None, None, DEFAULT),
        (6_000_000, None, 6_000_000),
        (None, 4_000_000, 4_000_100),
        (None, 1_000_000_000, 64 * 2**20),
    ],
)
async def test_new_topics_take_what_inputs_and_producer_take(
    tmp_path, input_bytes, producer_bytes, expected
):
    limits = await find_limits(create(input_bytes, producer_bytes), tmp_path)
    [grouped] = [name for name in limits if name.endswith("-repartition")]
    for name in (grouped, "shop-latest-changelog", "late"):
        assert limits[name] == expected
    assert limits["shop-dead-letter"] == expected + (16_384 if input_bytes else 0)
    assert (limits["names"], limits["shop-own-changelog"]) == (DEFAULT, 2_000_000)


async def test_a_service_with_a_cap_gets_the_next_limit(tmp_path, monkeypatch, caplog):
    create_topic = MemoryAdmin.create_topic

    async def create_capped(self, name, count, **options):
        if int((options.get("config") or {}).get(LIMIT, 0)) > 8_000_000:
            raise ConfigError("POLICY_VIOLATION")
        return await create_topic(self, name, count, **options)

    monkeypatch.setattr(MemoryAdmin, "create_topic", create_capped)
    limits = await find_limits(create(8_000_000, 50_000_000), tmp_path)
    assert limits["shop-latest-changelog"] == 8_000_000
    assert "size_limit_not_inherited" in caplog.text


@pytest.mark.parametrize(
    ("others", "producer_bytes", "expected"),
    [
        (DEFAULT, 6_000_000, {"repartition", "shop-latest-changelog", "late", "shop-dead-letter"}),
        (7_000_000, 6_000_000, set()),
        (7_000_000, 1_000_000, {"pages"}),
    ],
)
def test_the_check_names_only_the_topics_that_get_large_records(others, producer_bytes, expected):
    assert check(6_000_000, others, producer_bytes, DEFAULT) == expected


def test_a_limit_of_the_whole_cluster_is_not_reported():
    assert check(2_097_164, 2_097_164, 1_000_000, 2_097_164) == set()


def check(input_bytes, others, producer_bytes, broker_bytes):
    runtime = get_runtime(create())
    topology = describe_topology(runtime)
    limits = dict.fromkeys([each.name for each in topology.topics], others)
    limits |= {"pages": input_bytes, "names": broker_bytes}
    configs = {name: {LIMIT: str(each)} for name, each in limits.items()}
    resources = list_required_resources(topology, runtime.context.settings)
    findings = check_size_limits(
        AppKafkaState(topology, resources, True, {}, configs, None, "kafka:9092"),
        runtime.context.topology.late_topics,
        {"message.max.bytes": producer_bytes},
        {"message.max.bytes": str(broker_bytes)},
    )
    return {"repartition" if e.subject.endswith("repartition") else e.subject for e in findings}
