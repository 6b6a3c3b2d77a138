"""The application's topics are as durable as its input."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

import onceflow
from onceflow.engine.clients import replica_choice
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver, WorkerFailed
from onceflow.testing.memory_clients import MemoryAdmin

TWO = {"min.insync.replicas": "2"}


@pytest.mark.parametrize(
    ("wanted", "input_replicas", "settings", "expected"),
    [
        (-1, 1, {}, (-1, {})),
        (-1, 2, {}, (2, {})),
        (-1, 3, {"default.replication.factor": "1", "min.insync.replicas": "1"}, (3, TWO)),
        (-1, 5, None, (3, TWO)),
        (-1, 2, {"default.replication.factor": "5", "min.insync.replicas": "3"}, (5, {})),
        (1, 3, {}, (1, {})),
        (3, 1, {}, (3, TWO)),
    ],
)
async def test_replicas_of_a_new_topic(wanted, input_replicas, settings, expected):
    async def describe_topics(names):
        if "denied" in names:
            raise ConfigError("TOPIC_AUTHORIZATION_FAILED")
        return dict.fromkeys(names, SimpleNamespace(replication_factor=input_replicas))

    async def examine_cluster(_admin):
        return SimpleNamespace(settings=settings)

    clients = SimpleNamespace(admin=SimpleNamespace(describe_topics=describe_topics))
    clients.factories = SimpleNamespace(examine_cluster=examine_cluster)
    chooser = replica_choice.ReplicaChooser(clients)
    assert await chooser.choose(wanted, {"denied": -1, "orders": -1}) == expected


def create_driver(monkeypatch, tmp_path, own_replicas, **settings):
    """The input is reported with three replicas, once the application has created its topics."""

    async def describe_topics(admin, names):
        found = await MemoryAdmin.fetch_current_topics(admin, names)
        return {
            name: replace(each, replication_factor=3 if name == "orders" else own_replicas)
            for name, each in found.items()
        }

    monkeypatch.setattr(MemoryAdmin, "describe_topics", describe_topics)
    app = onceflow.App("shop", **settings)
    app.Table("latest").follow(app.topic("orders", key_type=str, value_serializer="json"))
    return TopologyDriver(app, tmp_path)


async def test_state_with_one_replica_is_refused(monkeypatch, tmp_path):
    with pytest.raises((ConfigError, WorkerFailed), match=r"one replica: .*shop-latest-changelog"):
        await create_driver(monkeypatch, tmp_path, 1).__aenter__()


async def test_one_replica_can_be_accepted(monkeypatch, tmp_path):
    async with create_driver(monkeypatch, tmp_path, 1, topic_replication_factor=1) as driver:
        assert driver._log.topic("shop-latest-changelog")


async def test_existing_state_gets_two_replicas_in_sync(monkeypatch, tmp_path):
    async with create_driver(monkeypatch, tmp_path, 3) as driver:
        log = driver._log
        assert TWO.items() <= log.config("shop-latest-changelog").items()
        assert not log.config("orders")
