"""Chooses the replicas of new topics: the brokers' default, but at least those of the input."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from onceflow.errors import ConfigError
from onceflow.kafka.replication import REPLICAS_ENOUGH, build_in_sync_config

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients


class ReplicaChooser:
    """Looks up the replicas of the user's topics once, when the first topic is created."""

    def __init__(self, clients: KafkaClients) -> None:
        self._clients = clients
        self._existing_replicas: int | None = None

    async def choose(self, wanted: int, sources: Mapping[str, int]) -> tuple[int, dict[str, str]]:
        """Return the replication factor of a new topic, and the config that goes with it.

        ``wanted`` is the factor that the program asks for, and ``sources`` has those of the user's
        topics. A factor of -1 stands for the brokers' default.
        """
        if self._existing_replicas is None:
            self._existing_replicas = await self._fetch_most_replicas(sources)
        least = min(max([self._existing_replicas, *sources.values()]), REPLICAS_ENOUGH)
        if wanted == 1 or (wanted < 0 and least == 1):
            return wanted, {}
        cluster = await self._clients.factories.examine_cluster(self._clients.admin)
        settings = cluster.settings or {}
        default = int(settings.get("default.replication.factor", 1))
        replicas = wanted if wanted > 0 else max(default, least)
        return replicas, build_in_sync_config(replicas, settings)

    async def _fetch_most_replicas(self, names: Collection[str]) -> int:
        try:
            found = await self._clients.admin.describe_topics(names) if names else {}
        except ConfigError:  # Whatever needs a topic reports that it is denied or misnamed.
            others = names if len(names) > 1 else ()
            return max([await self._fetch_most_replicas([each]) for each in others], default=1)
        return max([1, *(each.replication_factor for each in found.values())])
