"""Detects changes that operators make to an application's topics while its workers run.

Someone may delete and recreate a topic, add partitions, or let Kafka delete or compact records that
are still needed. Kafka's client would then continue at its old offset in a topic with different
records. So a worker checks all of its topics: periodically, before a takeover, and before it exits.
One request describes the topics, and a second one fetches the configs of the internal ones.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from onceflow.decisions.recreated_topic_detection import RecordedTopicIdentity
from onceflow.engine.clients.topic_correction import plan_changelog_correction
from onceflow.engine.clients.topic_durability import TopicDurabilityGuard
from onceflow.engine.context.concurrent_requests import run_concurrently
from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.metadata import kinds
from onceflow.engine.runtime.changelog_retention import ChangelogRetentionGuard
from onceflow.engine.stores.topic_id_check import TopicIdGuard, advise_for_empty_topics
from onceflow.engine.tables.global_table import list_non_global_changelogs
from onceflow.errors import ConfigError, DataAtRisk, OnceflowError, Unreachable
from onceflow.ids import NO_TOPIC_ID, Partition, is_same_topic
from onceflow.kafka.broker_features import (
    ACCEPT_NO_TOPIC_IDS,
    NO_TOPIC_IDS,
    BrokerFeature,
)
from onceflow.kafka.committed_offsets import OffsetsPending
from onceflow.limits import ADMIN_RETRY_S, TOPICS_CHECK_INTERVAL_S

if TYPE_CHECKING:
    from onceflow.engine.clients.history_loader import AppHistoryLoader
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.commit.partition_growth import PartitionGrowthGuard
    from onceflow.engine.runtime.app_id_conflict import AppIdConflictDetector
    from onceflow.engine.stores.changelog_guard import ChangelogGuard
    from onceflow.engine.stores.store_manager import StoreManager
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.kafka.admin import TopicDescription

TOPICS_FINAL_CHECK_S = 5.0
"""Timeout of the final topic check at shutdown. If it expires, the worker stops normally."""


_Configs = Mapping[str, Mapping[str, str]]

_LOOKUP_ATTEMPTS = 30
"""How many times to look up a topic that the brokers do not report.

A broker that has just started may not know the topic yet.
"""


@dataclass(eq=False, kw_only=True)
class TopicChangeWatcher:
    """Checks a worker's input topics and the application's internal topics for changes."""

    context: WorkerContext
    state_registry: StatefulOperatorRegistry
    clients: KafkaClients
    topic_creator: TopicCreator
    offset_backup: OffsetBackup
    stores: StoreManager
    changelog_guard: ChangelogGuard
    conflict_detector: AppIdConflictDetector
    growth: PartitionGrowthGuard
    history: AppHistoryLoader
    pause: Callable[[frozenset[str]], None]
    on_changelog_configs: Callable[[_Configs], None]
    """A callback that receives the changelog topics' configs whenever they are checked."""

    def __post_init__(self) -> None:
        self._pins: TopicIdGuard | None = None
        self._read: set[str] = set()
        self._outboxes: frozenset[str] = frozenset()
        self._backup_topic_id = ""
        self.offset_backup.check_topic_id = self._recheck_offset_backup_id
        self._durability = TopicDurabilityGuard(self.context, self.clients, self.topic_creator)
        self._retention = ChangelogRetentionGuard(self._durability, self.stores, self.offset_backup)
        self._checked_s = 0.0
        self._running_check: asyncio.Task[None] | None = None

    async def pin_topic_ids(self, read: Iterable[str], outboxes: Iterable[str]) -> None:
        """Remember the ids of the application's topics, to detect later if one is recreated.

        This covers the input topics (``read``), the outbox topics and the changelog topics. If
        an id was stored earlier, it is checked against the topic's current id.
        """
        # The pattern watcher checks the others, which may be deleted.
        self._read.update(each for each in read if each not in self.context.topology.matched_ids)
        self._outboxes = frozenset(outboxes)
        if self._pins is None:
            self._pins = TopicIdGuard(self.stores.directory, self.context.app.conf.id)
        cluster_id = await self.clients.admin.fetch_cluster_id()
        await run_concurrently(
            self.check_all(cluster_id), self.history.confirm(self._read | self._matched.keys())
        )
        own = self._changelogs | self._outboxes | self._repartition_topics
        own |= {self.offset_backup.topic} if self.offset_backup.is_enabled else set()
        await self._durability.check_replication(self._read | self._matched.keys(), own)
        await self._durability.keep_queues()
        self._durability.has_started = True

    @property
    def _repartition_topics(self) -> set[str]:
        return self._read & self.context.topology.repartition_topics

    @property
    def _changelogs(self) -> set[str]:
        return {
            str(source.changelog_topic_name) for source in self.state_registry.list_state_sources()
        }

    @property
    def _pinned(self) -> set[str]:
        return {*self._read, *self._outboxes, *self._changelogs}

    @property
    def _matched(self) -> dict[str, RecordedTopicIdentity]:
        ids, counts = self.context.topology.matched_ids, self.context.topology.partition_counts
        return {n: RecordedTopicIdentity(ids[n], counts[n]) for n in ids if n in counts}

    async def check_all(self, cluster_id: str = "") -> None:
        """Check that no topic was recreated or changed since `pin_topic_ids` saved its id.

        If ``cluster_id`` is given, also check that the cluster is the same.
        """
        if self._pins is None:
            return
        await run_concurrently(
            self._check_topics(self._pins, cluster_id),
            self._check_topic_configs(),
            self._refresh_metadata(),
        )

    async def _check_topics(self, pins: TopicIdGuard, cluster_id: str) -> None:
        rescale = self.context.rescale
        own = {self.offset_backup.topic} if self.offset_backup.is_enabled else set[str]()
        while True:
            pinned = self._pinned
            found = await self._describe_required_topics(pinned | own)
            if pinned == self._pinned:  # Otherwise an agent has subscribed to a topic meanwhile.
                break
        self._require_topic_ids(found)
        topics = {name: self._with_count_in_use(found[name]) for name in pinned}
        rescaled = None if rescale is None else rescale.completed_topics
        known = self.offset_backup.known_topics
        claimed = {name: known[name].partition_count if name in known else 0 for name in self._read}
        pins.check(
            cluster_id,
            topics,
            rescaled,
            claimed,
            changelogs=self._changelogs,
            outboxes=self._outboxes,
        )
        self.offset_backup.topics = self._matched | {
            name: RecordedTopicIdentity(topics[name].topic_id, topics[name].partition_count)
            for name in self._read | list_non_global_changelogs(self.state_registry)
        }
        for name in own:
            self._check_offset_backup_id(found[name])
        self.growth.on_topics_described(found.values())
        if self.context.is_rescale_settling:  # `found` then has the counts from before the rescale.
            await self.growth.check_counts()

    def _with_count_in_use(self, topic: TopicDescription) -> TopicDescription:
        """Hide a growth that the worker has not adopted, so that the next start finds it too."""
        count = self.context.topology.partition_counts.get(topic.name, topic.partition_count)
        is_recreated = topic.topic_id == NO_TOPIC_ID and topic.partition_count < count
        return topic if is_recreated else replace(topic, partition_count=count)

    async def _refresh_metadata(self) -> None:
        """Reload from the offset backup topic which agents are paused."""
        backup = self.offset_backup
        if backup.is_enabled:
            await backup.refresh()
            self.pause(backup.paused_agents)

    async def _describe_required_topics(self, names: set[str]) -> dict[str, TopicDescription]:
        """Describe topics that must exist; raise `DataAtRisk` if one was deleted."""
        found = await self.clients.admin.describe_topics(names)
        for _ in range(_LOOKUP_ATTEMPTS):
            if found.keys() >= names:
                return found
            await asyncio.sleep(ADMIN_RETRY_S)
            found = await self.clients.admin.describe_topics(names)
        missing = ", ".join(sorted(names - found.keys()))
        advice = advise_for_empty_topics(names - found.keys(), self._changelogs, self._outboxes)
        raise DataAtRisk(
            f"The topic {missing} was deleted, but {self.context.app.conf.id} reads it or stores "
            "state in it. Its records are no longer in Kafka, and this worker is stopping. "
            "Restore the topic with its records, or create it and proceed as follows. "
            f"{advice} See 'onceflow docs troubleshooting'."
        )

    def _require_topic_ids(self, topics: Mapping[str, TopicDescription]) -> None:
        """Raise `ConfigError` if the brokers report no topic ids and the settings require them."""
        unidentified = [name for name, topic in topics.items() if topic.topic_id == NO_TOPIC_ID]
        if not unidentified:
            return
        # Only a topic id reliably shows that a topic was recreated. Records are deleted by
        # retention, and committed offsets expire or are committed again by a running worker.
        if self.context.settings.topic_ids == "required":
            raise ConfigError(
                f"This worker is stopping, because {NO_TOPIC_IDS}: "
                f"{BrokerFeature.TOPIC_IDS.consequence}. No data was lost. {ACCEPT_NO_TOPIC_IDS}"
            )
        self.clients.features.report_missing(BrokerFeature.TOPIC_IDS, unidentified, NO_TOPIC_IDS)

    async def _recheck_offset_backup_id(self) -> None:
        for each in (await self._describe_required_topics({self.offset_backup.topic})).values():
            self._check_offset_backup_id(each)

    def _check_offset_backup_id(self, topic: TopicDescription) -> None:
        if not is_same_topic(self._backup_topic_id or topic.topic_id, topic.topic_id):
            # Nothing else shows the facts, and the next start needs them to find the state.
            clients = self.clients
            keys = self.offset_backup.store.snapshot.select(
                kinds.KEY_RANGES, kinds.KEY_SCOPE, kinds.CALLBACK_NAMES
            )
            for record in (*self.history.build_records(), *keys):
                clients.factories.send_record(
                    clients.config, Partition(topic.name, 0), record, TOPICS_FINAL_CHECK_S
                )
            raise OnceflowError(
                f"The topic {topic.name} was deleted and recreated while this worker was running. "
                "No data is lost, but the offset backup is gone, and Kafka expires committed "
                "offsets after a week without workers. Restart the worker to rewrite the backup."
            )
        self._backup_topic_id = topic.topic_id

    async def _check_topic_configs(self) -> None:
        """Correct and validate the configs of the internal topics."""
        in_transit = self._outboxes | self._repartition_topics
        backup = {self.offset_backup.topic} if self.offset_backup.is_enabled else set[str]()
        configs = await self._durability.fetch_configs(self._changelogs | in_transit | backup)
        self.on_changelog_configs({n: configs[n] for n in self._changelogs & configs.keys()})
        for source in self.state_registry.list_state_sources():
            if config := configs.get(source.changelog_topic_name):
                await self._retention.keep_state(source, config)
        for name in backup & configs.keys():
            wanted = plan_changelog_correction(configs[name], {}, is_log_of_operations=False)
            await self._durability.correct(name, configs[name], wanted)
        for name in sorted(in_transit & configs.keys()):
            await self._durability.keep_unprocessed_records(name, configs[name])

    def schedule_check_if_due(self, now_s: float) -> None:
        """Start a background check if one is due; called about once a second."""
        if self._running_check is not None or now_s - self._checked_s < TOPICS_CHECK_INTERVAL_S:
            return
        self._checked_s = now_s
        self._running_check = asyncio.ensure_future(self._run_periodic_check())

    async def _run_periodic_check(self) -> None:
        try:
            await self.check_all()
            await self.changelog_guard.check_owned()
            await self.conflict_detector.check_conflict()
            await self.topic_creator.refresh_size_limits()
            await self._durability.keep_queues()
        except OffsetsPending as pending:
            self.context.transient_errors.record(pending)
        except OnceflowError as error:
            if self.context.transient_errors.is_transient(error):
                self.context.transient_errors.record(error)
            else:
                self.context.fail(error)
        finally:
            self._running_check = None

    async def run_final_check(self) -> None:
        """Check once more for changed topics and an app id conflict, before the worker exits.

        A topic may have changed since the last periodic check. The worker must then fail instead
        of exiting successfully. The check is skipped if Kafka does not respond in time.
        """
        with suppress(TimeoutError, Unreachable, OffsetsPending):
            async with asyncio.timeout(TOPICS_FINAL_CHECK_S):
                await self.check_all()
                await self.changelog_guard.check_owned()
                await self.conflict_detector.check_conflict(timeout_s=0)
