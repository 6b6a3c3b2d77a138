"""Which topics are created, when, and with which settings."""

from __future__ import annotations

import asyncio
import types
from functools import partial

import faust
import pytest
from confluent_kafka import KafkaError

import onceflow
from onceflow.engine.adapter.faust_settings import resolve_replication_factor
from onceflow.engine.clients.optional_broker_requests import OptionalBrokerFeatures
from onceflow.engine.clients.topic_creation import DEAD_LETTER_PLAN, TopicCreator
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.errors import ConfigError, TopologyError
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import MemoryLog, create_client_factories


class Admin:
    """Topics of a cluster: name to partition count."""

    def __init__(self, **topics):
        self.counts = topics
        self.created, self.described = [], []

    async def describe_topics(self, names):
        self.described.append(sorted(names))
        await asyncio.sleep(0)
        return {n: self._description(n) for n in names if n in self.counts}

    def _description(self, name):
        return types.SimpleNamespace(partition_count=self.counts[name], replication_factor=1)

    async def create_topic(self, name, partitions, *, replication_factor, config):
        if self.counts.get(name, partitions) != partitions:
            raise TopologyError(f"{name} has other partitions")
        self.counts[name] = partitions
        self.created.append((name, partitions, replication_factor, config))
        return self._description(name)

    async def fetch_topic_configs(self, names):
        bounds = {"message.timestamp.after.max.ms": "7200000", "message.timestamp.type": ""}
        return dict.fromkeys(names, bounds)


@pytest.fixture
def make():
    def made(admin, **options):
        app = faust.App("declaring", broker="onceflow://localhost:1", **options)
        clients = types.SimpleNamespace(admin=admin, fitted=[], retry_until_s=0.0)
        clients.factories = create_client_factories(MemoryLog())
        clients.config = types.SimpleNamespace(bootstrap_servers="kafka:9092", options={})
        clients.retry_transient_errors = lambda ask, _until_s: ask()
        clients.limit_batch_size, clients.features = (
            clients.fitted.append,
            OptionalBrokerFeatures(clients),
        )
        return app, TopicCreator(
            get_context(app), clients, partial(resolve_replication_factor, app)
        )

    return made


async def test_topics_are_created_as_the_app_declares_them(make):
    admin = Admin(there=3)
    app, declarations = make(admin, topic_partitions=5)
    app.topic("there", partitions=9)
    app.topic("plain")
    app.topic("special", partitions=2, replicas=3, retention=60.0, config={"a": 1})
    app.topic("compacted", compacting=True, deleting=True)
    await declarations.create_declared_topics()
    in_sync = {"min.insync.replicas": "2"}  # No topic is less durable than a possible input.
    assert sorted(admin.created) == [
        ("compacted", 5, 3, {"cleanup.policy": "compact,delete", **in_sync}),
        ("plain", 5, 3, in_sync),
        ("special", 2, 3, {"a": "1", "retention.ms": "60000", **in_sync}),
    ]
    assert declarations.partition_counts["there"] == 3


async def test_iterator_clones_and_internal_topics_are_not_declared_twice(make):
    admin = Admin()
    app, declarations = make(admin)
    topic = app.topic("orders", partitions=2)
    topic.clone(is_iterator=True, root=topic, partitions=7)
    app.topic("changelog", internal=True)
    await declarations.create_declared_topics()
    assert [row[:2] for row in admin.created] == [("orders", 2)]


async def test_the_most_specific_topic_declaration_wins(make):
    admin = Admin()
    app, declarations = make(admin, topic_partitions=5)
    app.topic("orders")
    app.topic("orders", partitions=2)
    app.topic("orders")
    await declarations.create_declared_topics()
    assert [row[:2] for row in admin.created] == [("orders", 2)]


async def test_a_topic_first_seen_in_a_send_is_created_once(make):
    admin = Admin()
    _, declarations = make(admin, topic_partitions=5)
    await asyncio.gather(*(declarations.ensure_topic("found") for _ in range(5)))
    await declarations.ensure_topic("found")
    assert [row[:2] for row in admin.created] == [("found", 5)]
    assert admin.described == [["found"]]


async def test_a_topic_created_concurrently_by_another_client_is_accepted(make):
    class Racing(Admin):
        async def create_topic(self, name, partitions, **options):
            self.counts[name] = 7
            return await super().create_topic(name, partitions, **options)

    _, declarations = make(Racing(), topic_partitions=5)
    await declarations.ensure_topic("found")
    assert declarations.partition_counts == {"found": 7}


async def test_an_existing_internal_topic_must_match_its_declaration(make):
    app, declarations = make(Admin(changelog=7), topic_partitions=5)
    app.topic("changelog", internal=True)
    await declarations.declare_internal_topic("changelog")  # the app names no number
    app.topic("changelog", internal=True, partitions=5)
    with pytest.raises(TopologyError, match="has 7 partitions, but 5 are now required"):
        await declarations.declare_internal_topic("changelog")


async def test_topics_that_agents_name_keep_their_partitions(tmp_path):
    app, seen = onceflow.App("named"), set()
    topics = "orders", app.topic("visits", internal=True)

    async def read(stream):
        async for value in stream:
            seen.add(value)

    for number, topic in enumerate(topics):
        app.agent(topic, name=f"read-{number}")(read)
    driver = TopologyDriver(app, tmp_path)
    for name in ("orders", "visits"):
        driver._log.create(name, 3, {})
    async with driver:
        for topic in topics:
            await driver.feed(topic, str(topic))
        await driver.settle()
    assert seen == {"orders", "visits"}


async def test_missing_topics_are_reported_together_if_creation_is_disabled(make):
    admin = Admin(there=1)
    _, declarations = make(admin, topic_allow_declare=False)
    with pytest.raises(TopologyError, match="Topic a, b does not exist"):
        await declarations.require_topics(["a", "there", "b"])
    assert not admin.created


@pytest.mark.parametrize("is_made", [True, False])
async def test_a_missing_dead_letter_topic_is_reported_unless_brokers_create_it(make, is_made):
    class Asked(Admin):
        async def run_request(self, _, request):
            error = None if is_made else KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART)
            found = types.SimpleNamespace(
                topics={"app-dead-letter": types.SimpleNamespace(error=error)}
            )
            client = types.SimpleNamespace(metadata=lambda *_: found)
            return request(client, 1.0)

    _, declarations = make(Asked(), topic_allow_declare=False)
    if is_made:
        await declarations.require_dead_letter_topic("app-dead-letter")
    else:
        with pytest.raises(TopologyError, match="--topic app-dead-letter --partitions 1"):
            await declarations.require_dead_letter_topic("app-dead-letter")


async def test_a_failed_topic_check_is_retried(make):
    admin = Admin()
    _, declarations = make(admin, topic_allow_declare=False)
    with pytest.raises(TopologyError):
        await declarations.ensure_topic("late")
    assert declarations.creation_errors.keys() == {"late"}
    admin.counts["late"] = 1
    await declarations.ensure_topic("late")


async def test_the_timestamp_limit_comes_from_the_topic_config(make):
    _, declarations = make(Admin(there=1))
    hour_ms = 3_600_000
    assert declarations.timestamp_ahead_ms("there") < hour_ms
    await declarations.ensure_topic("there")
    assert hour_ms < declarations.timestamp_ahead_ms("there") < 2 * hour_ms


async def test_topic_limits_are_respected_as_far_as_brokers_report_them(make):
    _, declarations = make(Admin())
    declarations.cache_topic_limits(
        {
            "small": {"max.message.bytes": "10000", "cleanup.policy": "delete"},
            "latest": {"cleanup.policy": "compact,delete"},
            "fresh": {"message.timestamp.before.max.ms": "3600000"},
            "stamped": {
                "message.timestamp.type": "LogAppendTime",
                "message.timestamp.before.max.ms": "1",
            },
            "foreign": {},
        }
    )
    assert declarations.compacted == {"latest"}
    assert declarations.behind_max_ms.keys() == {"fresh"}
    assert declarations.timestamp_ahead_ms("stamped") > 10**15
    assert declarations.clients.fitted == [10_000]
    declarations.cache_topic_limits({name: {} for name in ("latest", "fresh", "stamped")})
    assert not declarations.compacted | declarations.behind_max_ms.keys()
    assert declarations.timestamp_ahead_ms("stamped") < 10**15


async def test_the_config_of_a_tables_source_topic_is_loaded_at_start(tmp_path):
    app = onceflow.App("chain", topic_partitions=1)
    latest, counts = app.topic("latest", value_type=str), app.Table("counts", default=int)

    @app.agent(latest)
    async def count(stream):
        async for word in stream:
            counts[word] += 1

    driver = TopologyDriver(app, tmp_path)
    driver._log.create("latest", 1, {"cleanup.policy": "compact"})
    async with driver:
        assert get_runtime(app).topic_creator.compacted >= {"latest"}


class Managed(Admin):
    """A service that takes neither times of its own nor a single replica."""

    async def create_topic(self, name, partitions, *, replication_factor, config):
        if replication_factor == 1 or "message.timestamp.type" in config:
            raise ConfigError(f"create topic {name}: POLICY_VIOLATION")
        return await super().create_topic(
            name, partitions, replication_factor=replication_factor, config=config
        )

    def _description(self, name):
        return types.SimpleNamespace(partition_count=self.counts[name], replication_factor=3)


async def test_settings_imposed_by_a_managed_service_are_accepted_if_harmless(make):
    admin = Managed()
    app, declarations = make(admin, topic_partitions=5, topic_replication_factor=1)
    stamped = {"message.timestamp.type": "LogAppendTime"}
    app.topic("changelog", internal=True, compacting=True, config=stamped)
    await declarations.declare_internal_topic("changelog")
    assert admin.created == [("changelog", 5, -1, {"cleanup.policy": "compact"})]


async def test_settings_that_the_app_requests_explicitly_are_never_dropped(make):
    app, declarations = make(Managed(), topic_replication_factor=1)
    app.topic("out", config={"message.timestamp.type": "LogAppendTime"})
    with pytest.raises(ConfigError, match="Topic out does not exist and could not be created"):
        await declarations.create_declared_topics()


async def test_topics_that_the_worker_may_not_create_are_reported_together(make):
    class Closed(Admin):
        async def create_topic(self, name, _partitions, **_options):
            raise ConfigError(f"create topic {name}: TOPIC_AUTHORIZATION_FAILED")

    app, declarations = make(Closed())
    for name in ("one", "two"):
        app.topic(name)
    with pytest.raises(ConfigError, match=r"Topic one, two does not exist .* -o commands"):
        await declarations.create_declared_topics()


async def test_a_topic_is_usable_although_its_config_cannot_be_described(make):
    class Silent(Admin):
        async def fetch_topic_configs(self, names):
            raise ConfigError("describe configs: TOPIC_AUTHORIZATION_FAILED")

    _, declarations = make(Silent(there=1))
    await declarations.ensure_topic("there")
    assert "there" in declarations.existing


async def test_engine_topics_are_created_with_their_planned_config(make):
    admin = Admin()
    _, declarations = make(admin)
    declarations.plans["letters"] = DEAD_LETTER_PLAN
    await declarations.create_declared_topics()
    kept = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1"}
    assert admin.created == [("letters", 1, -1, kept)]


async def test_missing_topics_get_the_partitions_of_a_table_that_no_other_topic_could_feed(
    tmp_path,
):
    app = onceflow.App("following")
    orders, lookups = (app.topic(name, value_type=int) for name in ("orders", "lookups"))
    total = app.GlobalTable("total", default=int, partitions=1)
    seen = app.Table("seen", default=int)

    @app.agent(orders)
    async def add(stream):
        async for cents in stream:
            total["all"] += cents

    @app.agent(lookups)
    async def look(stream):
        async for number in stream:
            seen[number] = total["all"]

    planned = {each.name: each.partitions for each in describe_topology(get_runtime(app)).topics}
    assert (planned["orders"], planned["lookups"]) == (1, 8)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("orders", [(None, 3), (None, 4)])
        await driver.settle()
        assert driver.table("total")["all"] == 7


async def test_a_topic_name_that_kafka_rejects_stalls_only_the_agents_that_use_it(tmp_path, caplog):
    """Kafka treats a dot and an underscore as equal, and topics ``a.b`` and ``c.d`` exist."""
    app = onceflow.App("names", topic_partitions=1)
    out, refused = (app.topic(name, value_type=int) for name in ("out", "a_b"))

    @app.agent(app.topic("numbers", value_type=int))
    async def copying(stream):
        async for number in stream:
            await out.send(value=number)

    @app.agent(app.topic("others", value_type=int))
    async def sending(stream):
        async for number in stream:
            await refused.send(value=number)

    @app.agent(app.topic("c_d", value_type=int))
    async def reading(stream):
        async for number in stream:
            await out.send(value=number)

    driver = TopologyDriver(app, tmp_path)
    for name in ("a.b", "c.d"):
        driver._log.create(name, 1, {})
    async with driver:
        await driver.feed("numbers", 1)
        await driver.settle()
        assert [each.value for each in driver.outputs("out")] == [b"1"]
        assert {"others", "c_d"}.isdisjoint(get_runtime(app).context.topology.partition_counts)
    assert "topic=a_b" in caplog.text
    assert "unread=['others']" in caplog.text
    assert "unread=['c_d']" in caplog.text
