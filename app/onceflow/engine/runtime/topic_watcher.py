"""Notices when people change the topics of an application while its workers run.

Somebody deletes a topic and makes it again, adds partitions, or lets Kafka delete or compact what
is still needed. Kafka's client then goes on at its old offset, in a topic that has other records.
So a worker looks at all of its topics: regularly, before it takes partitions over, and before it
ends. One request asks for the topics, and a second one for the settings of its own ones.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from onceflow.decisions.topic_identity import KnownTopic
from onceflow.engine.clients.concurrency import concurrently
from onceflow.engine.clients.context import Context
from onceflow.engine.delivery.outbox_sinks import check_config
from onceflow.engine.stores.store_manager import check_changelogs
from onceflow.engine.stores.topic_id_check import Pins
from onceflow.engine.tables.global_table import changelogs_of
from onceflow.errors import ConfigError, DataAtRisk, OnceflowError, TopologyError, Unreachable
from onceflow.ids import NO_TOPIC_ID, Partition, is_same_topic
from onceflow.kafka.features import ACCEPT_NO_TOPIC_IDS, NO_TOPIC_IDS, Feature
from onceflow.limits import ADMIN_AGAIN_S, TOPICS_LAST_LOOK_S, TOPICS_LOOK_S

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.clients.key_quoting import KeyForms
    from onceflow.engine.clients.offset_backup import Positions
    from onceflow.engine.runtime.app_id_conflict import OtherPrograms
    from onceflow.engine.runtime.query_proof_partition import Witnesses
    from onceflow.engine.stores.store_manager import Stores
    from onceflow.engine.tables.state_registry import StateRegistry
    from onceflow.kafka.admin import TopicDescription

_Configs = Mapping[str, Mapping[str, str]]

_ASKED_MAX = 30
"""How often brokers are asked for topics that they do not know: one that has just started may not
have heard of them."""


class TopicWatch:
    """Looks at the topics that a worker reads, and at those of the application itself."""

    def __init__(  # noqa: PLR0913 - one argument per collaborator
        self,
        *,
        context: Context,
        state_registry: StateRegistry,
        clients: Clients,
        positions: Positions,
        stores: Stores,
        other_programs: OtherPrograms,
        witnesses: Witnesses,
        key_forms: KeyForms,
        pause: Callable[[frozenset[str]], None],
        on_changelog_configs: Callable[[_Configs], None],
    ) -> None:
        self._context = context
        self._state_registry = state_registry
        self._clients = clients
        self._positions = positions
        self._stores = stores
        self._other_programs = other_programs
        self._witnesses = witnesses
        self._key_forms = key_forms
        self._pause = pause
        self.on_changelog_configs = on_changelog_configs
        """Called at each look, with the settings of the changelogs."""
        self._pins: Pins | None = None
        self._read: set[str] = set()
        self._outboxes: frozenset[str] = frozenset()
        self._positions_id = ""
        self._configs: _Configs = {}
        self._looked_s = 0.0
        self._looking: asyncio.Task[None] | None = None

    async def begin(self, read: Iterable[str], outboxes: Iterable[str]) -> None:
        """Pin the topics that are read, outboxes and changelogs."""
        self._read.update(read)
        self._outboxes = frozenset(outboxes)
        if self._pins is None:
            self._pins = Pins(self._stores.directory, self._context.app.conf.id)
        await self.look(await self._clients.admin.cluster_id())

    @property
    def _changelogs(self) -> set[str]:
        return {str(source.changelog_topic_name) for source in self._state_registry.sources()}

    async def look(self, cluster_id: str = "") -> None:
        """Compare all topics with what they were, and the cluster if its id is given."""
        if self._pins is None:
            return
        await concurrently(
            self._check_topics(self._pins, cluster_id),
            self._check_settings(),
            self._read_notes(),
            self._witnesses.repair(),
        )

    async def _check_topics(self, pins: Pins, cluster_id: str) -> None:
        growth = self._context.growth
        pinned = {*self._read, *self._outboxes, *self._changelogs}
        own = {self._positions.topic} if self._positions.is_kept else set[str]()
        found = await self._found(pinned | own)
        self._require_ids(found)
        topics = {name: found[name] for name in pinned}
        pins.check(cluster_id, topics, None if growth is None else growth.settled)
        self._positions.topics = {
            name: KnownTopic(found[name].topic_id, found[name].partition_count)
            for name in self._read | changelogs_of(self._state_registry)
        }
        for name in own:
            self._check_positions(found[name])

    async def _read_notes(self) -> None:
        """Find out which agents somebody has paused, and how typed keys are written."""
        positions, notes = self._positions, Partition(self._positions.topic, 0)
        if positions.is_kept:
            if (await self._clients.admin.end_offsets([notes]))[notes] > positions.end:
                await positions.read_ended_notes()
            self._pause(positions.paused)
            self._key_forms.look(positions.seen)

    async def _found(self, names: set[str]) -> dict[str, TopicDescription]:
        """Describe topics that have to exist."""
        found = await self._clients.admin.topics(names)
        for _ in range(_ASKED_MAX):
            if found.keys() >= names:
                return found
            await asyncio.sleep(ADMIN_AGAIN_S)
            found = await self._clients.admin.topics(names)
        missing = ", ".join(sorted(names - found.keys()))
        raise DataAtRisk(
            f"The topic {missing} was deleted, but {self._context.app.conf.id} reads it or stores "
            "state in it. Its records are no longer in Kafka, and this worker is stopping. Restore "
            "the topic with its records, or create it and reset the application with 'onceflow "
            "reset MODULE:APP --execute'. See app/docs/troubleshooting.md."
        )

    def _require_ids(self, topics: Mapping[str, TopicDescription]) -> None:
        """Refuse brokers without topic ids, unless the user accepts the risk.

        Nothing else identifies a topic: retention may delete any record that could serve as a
        fingerprint, and the group's offsets expire, or are committed again by a running worker.
        """
        unidentified = [name for name, topic in topics.items() if topic.topic_id == NO_TOPIC_ID]
        if not unidentified:
            return
        if self._context.settings.topic_ids == "required":
            raise ConfigError(
                f"This worker is stopping, because {NO_TOPIC_IDS}: "
                f"{Feature.TOPIC_IDS.consequence}. No data was lost. {ACCEPT_NO_TOPIC_IDS}"
            )
        self._clients.features.report_missing(Feature.TOPIC_IDS, unidentified, NO_TOPIC_IDS)

    def _check_positions(self, topic: TopicDescription) -> None:
        known, self._positions_id = self._positions_id or topic.topic_id, topic.topic_id
        if not is_same_topic(known, topic.topic_id):
            raise OnceflowError(
                f"The topic {topic.name} was deleted and recreated while this worker was running. "
                "No data is lost, but the offset backup is gone, and Kafka expires committed "
                "offsets after a week without workers. Restart the worker to rewrite the backup."
            )

    async def _check_settings(self) -> None:
        """Check the topics that the application keeps for itself, if their settings changed."""
        between = self._read & self._context.repartition_topics
        names = self._changelogs | self._outboxes | between
        configs = await self._clients.features.topic_configs(names)
        self.on_changelog_configs({n: configs[n] for n in self._changelogs & configs.keys()})
        if not configs or configs == self._configs:
            return
        self._configs = configs
        servers = self._clients.config.bootstrap_servers
        check_changelogs(self._state_registry.sources(), configs, servers)
        for name in sorted(self._outboxes):
            check_config(name, {**configs[name]})
        for name in sorted(between):
            if "compact" in configs[name].get("cleanup.policy", ""):
                raise TopologyError(
                    f"The topic {name} is compacted, so Kafka could delete records before they are "
                    "processed. Workers will not run with this setting. Run kafka-configs.sh "
                    f"--bootstrap-server {servers} --alter --entity-type topics --entity-name "
                    f"{name} --add-config cleanup.policy=delete"
                )

    def measure(self, now_s: float) -> None:
        """Look again if it is time for it; called about once a second."""
        if self._looking is not None or now_s - self._looked_s < TOPICS_LOOK_S:
            return
        self._looked_s = now_s
        self._looking = asyncio.ensure_future(self._look_again())

    async def _look_again(self) -> None:
        try:
            await self.look()
            await self._other_programs.look()
        except OnceflowError as error:
            if self._context.trouble.is_transient(error):
                self._context.trouble.note(error)
            else:
                self._context.fail(error)
        finally:
            self._looking = None

    async def look_last(self) -> None:
        """Look before the worker ends, so that it does not end as if all was right."""
        with suppress(TimeoutError, Unreachable):
            async with asyncio.timeout(TOPICS_LAST_LOOK_S):
                await self.look()
                await self._other_programs.look(patience_s=0)
