"""Removes what a rejected start has left behind, so that the corrected program can start.

Partition counts are checked before any topic is created. But some mismatches show only when a
record uses a table, and by then the internal topics exist and the ids of all topics are recorded.
The rejected worker cannot undo that, because others may still run. It only lists its topics in a
metadata record. For a later start, such a topic is not binding as long as it is unused:

- An internal topic that has never had a record is replaced, if it has the wrong partition count.
  A wrong cleanup policy is corrected.
- An input from which no state was built may have been recreated, or have gained partitions.

Both are *released*: the recorded id is deleted, and a metadata record makes every worker delete it
from its data directory too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.decisions.recreated_topic_detection import RecordedTopicIdentity
from onceflow.engine.clients.kafka_clients import log_pending_offsets
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.clients.topic_correction import try_set_topic_config
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX, RETAIN_FOREVER, TopicCreator
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.values import StartRejection
from onceflow.engine.stores.topic_id_check import read_pinned_topics, unpin_topics
from onceflow.environment import env
from onceflow.errors import ConfigError, DataAtRisk, OnceflowError, TopologyError, Unreachable
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.admin import MetadataCache, TopicDescription
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.committed_offsets import OffsetsPending
from onceflow.kafka.partitioner import partition_for
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.health import HeartbeatSource
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.commit.partition_growth import PartitionGrowthGuard
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.stores.store_manager import StoreManager

log = EventLogger(__name__)


_KEY_ERRORS: Final = frozenset(
    {
        DiagnosticKind.TABLE_KEY_SPLIT,
        DiagnosticKind.TABLE_KEY_ELSEWHERE,
        DiagnosticKind.GLOBAL_TABLE_CONFLICT,
        DiagnosticKind.GROUP_KEY_SPLIT,
        DiagnosticKind.SINK_KEY_SPLIT,
        DiagnosticKind.RECORD_KEY_ELSEWHERE,
        DiagnosticKind.PARTITIONERS_DIFFER,
        DiagnosticKind.PARTITIONER_CHANGED,
    }
)
"""The errors that stop the same code again, and whose remedy is to repartition."""

_WRITE_S_MAX: Final = 3.0
"""How long the record of a rejection may delay the exit."""

_SESSION_S_MAX: Final = 60.0
"""How long a rejected worker may stay in the group. Kafka's default session timeout is 45 s."""

_GROUP_POLL_S: Final = 1.0

_DELETION_S: Final = 5.0
"""The wait before a deleted topic is created again.

Kafka deletes by name. Other workers may also have seen the old topic, and must not hit the new one.
"""


@dataclass(eq=False, kw_only=True)
class RejectedStartCleaner:
    """Records that a start was rejected, and releases its unused topics in a later start."""

    context: WorkerContext
    clients: KafkaClients
    topic_creator: TopicCreator
    offset_backup: OffsetBackup
    stores: StoreManager

    def record_if_rejected(self, error: BaseException, *, has_claimed: bool) -> None:
        """Record an exit for a mistake in the program, or for any error during the start."""
        is_starting = self.topic_creator.requested_counts and not has_claimed
        if isinstance(error, ConfigError) or is_starting:
            self.record_rejection()

    def record_rejection(self) -> None:
        """List this worker's topics for the next start. This call blocks."""
        backup, clients, creator = self.offset_backup, self.clients, self.topic_creator
        if not backup.is_enabled:
            return
        counts = creator.requested_counts | creator.partition_counts
        read = self.context.topology.partition_counts
        earlier = backup.store.get(kinds.REJECTED_START)
        # The program of an earlier rejection may return. Its other topics count while unused.
        left = {n: c for n, c in earlier.internal.items() if n in creator.unused} if earlier else {}
        own = {name for name, plan in creator.plans.items() if plan.is_internal} - {backup.topic}
        is_refused = any(each.name in _KEY_ERRORS for each in self.context.diagnostics.found)
        rejection = StartRejection(
            self.context.app.conf.topic_partitions,
            left | {name: count for name, count in counts.items() if name in own},
            {name: count for name, count in read.items() if name not in own},
            self.context.incarnation if is_refused else "",
        )
        record = kinds.REJECTED_START.encode(None, rejection)
        with suppress(OnceflowError):  # The worker must still report the rejection.
            clients.factories.send_record(
                clients.config, Partition(backup.topic, 0), record, _WRITE_S_MAX
            )

    async def release_unused_topics(self, growth: PartitionGrowthGuard) -> None:
        """Release changed inputs, and tell the `TopicCreator` which topics it may replace."""
        rejection = self.offset_backup.store.get(kinds.REJECTED_START)
        if rejection is None:
            return
        self._unpin_released_topics()
        if self.context.is_rescale_settling:
            return
        found, used = await self.mark_unused_topics(rejection)
        for name, count in sorted(rejection.inputs.items()):
            if name in found and self._has_changed_unread(found[name], count):
                await self._release_input(found[name], used, growth)

    async def correct_cleanup_policies(self, unused: Collection[str]) -> None:
        """Give unused topics the policy of this program, whose table may be of another kind."""
        configs = await self.clients.features.fetch_topic_configs(unused) if unused else {}
        for name, config in configs.items():
            wanted = self.topic_creator.plans[name].config
            policies = {each.get("cleanup.policy") for each in (config, wanted)}
            if None not in policies and len(policies) > 1:
                retention = {each: wanted[each] for each in RETAIN_FOREVER if each in wanted}
                # If the brokers refuse, the check of the topic's retention prints the command.
                await try_set_topic_config(self.clients, name, retention)

    async def mark_unused_topics(
        self, rejection: StartRejection
    ) -> tuple[dict[str, TopicDescription], dict[str, int]]:
        """Tell the `TopicCreator` which topics it may replace. This changes nothing in Kafka.

        Returns:
            The topics of the rejected start that exist, and the partition counts of its internal
            topics that have had records.
        """
        # The ACLs of a topic that the program no longer uses may have been revoked.
        found: dict[str, TopicDescription] = {}
        for name in (*rejection.internal, *rejection.inputs):
            with suppress(ConfigError):
                found |= await self.clients.admin.describe_topics([name])
        empty = await self._find_never_written([found[n] for n in rejection.internal if n in found])
        counts = rejection.internal | {
            n: found[n].partition_count for n in found.keys() & rejection.internal
        }
        used = {name: count for name, count in counts.items() if name not in empty}
        creator, default = self.topic_creator, rejection.default_count
        if self.context.app.conf.topic_allow_declare:
            creator.unused = {name for name in empty if counts[name] == rejection.internal[name]}
        creator.delete_unused_topic = self._delete_topic
        if default not in (self.context.app.conf.topic_partitions, *used.values()):
            creator.replanned = {name for name in creator.unused if counts[name] == default}
        return found, used

    async def _find_never_written(self, topics: Sequence[TopicDescription]) -> set[str]:
        """Return the names of the empty topics, without those that have lost their records."""
        known, metadata = self.offset_backup.known_topics, self.offset_backup.store.snapshot
        partitions = [
            Partition(each.name, number)
            for each in topics
            if is_same_topic(known.get(each.name, each).topic_id, each.topic_id)
            for number in range(each.partition_count)
        ]
        admin = self.clients.admin
        try:
            ends = await admin.fetch_end_offsets(partitions) if partitions else {}
        except ConfigError:  # Another worker may be replacing one of the topics.
            admin.cache = MetadataCache()
            unchanged = [each for each in topics if await self._is_unchanged(each)]
            if len(unchanged) == len(topics):
                raise
            await self._read_releases()
            return await self._find_never_written(unchanged)
        return {each.topic for each in partitions} - {
            each.topic
            for each in partitions
            if ends[each]
            or (
                (checkpoint := metadata.get(kinds.CHANGELOG_CHECKPOINT, each)) and checkpoint.offset
            )
        }

    async def _is_unchanged(self, topic: TopicDescription) -> bool:
        now = (await self.clients.admin.describe_topics([topic.name])).get(topic.name)
        return now is not None and (now.topic_id, now.partition_count) == (
            topic.topic_id,
            topic.partition_count,
        )

    def _has_changed_unread(self, topic: TopicDescription, before: int) -> bool:
        """Return whether an input has got another count, while its backups show no progress."""
        known = self.offset_backup.known_topics.get(topic.name)
        if known is None or known.partition_count != before or topic.partition_count == before:
            return False
        metadata = self.offset_backup.store.snapshot
        return all(
            at.offset == metadata.get(kinds.FIRST_OFFSET, each)
            for each, at in metadata.scan(kinds.POSITION).items()
            if each.topic == topic.name
        )

    async def _release_input(
        self, topic: TopicDescription, used: Mapping[str, int], growth: PartitionGrowthGuard
    ) -> None:
        """Release a changed input, unless state may have been built from it.

        Offset backups can be behind, so the internal topics decide that. ``used`` has the
        partition counts of those that have had records.
        """
        name, count = topic.name, topic.partition_count
        topic_id, before = self.offset_backup.known_topics[name]
        if before in used.values():
            return
        moved = (self._has_moved_keys(Partition(name, n), count) for n in range(min(before, count)))
        if not is_same_topic(topic_id, topic.topic_id):
            if not any(each.endswith(REPARTITION_SUFFIX) for each in used):
                await self._release(name, topic_id, before)
        elif not await asyncio.to_thread(any, moved):
            await self._release(name, topic_id, before)
        elif tables := growth.find_tables_keyed_like(name):
            raise DataAtRisk(
                f"The topic {name} had {before} partitions and has {count} now, so its earlier "
                f"records would use other partitions of {', '.join(tables)} than new records with "
                "the same keys. No records were processed. Repartition the topic by its key with "
                "group_by(). See 'onceflow docs repartitioning#co-partitioning'."
            )

    def _has_moved_keys(self, partition: Partition, count: int) -> bool:
        with closing(read_to_end(self.clients.config, partition, skips_deleted=True)) as pieces:
            keys = (key for runs, _ in pieces for run in runs for key in run.keys)
            return any(partition_for(key, count) not in (None, partition.number) for key in keys)

    async def _delete_topic(self, name: str, wanted: int) -> None:
        """Delete an unused topic that lacks the ``wanted`` count, unless workers are running."""
        admin, app_id = self.clients.admin, self.context.app.conf.id
        admin.cache = MetadataCache()
        session_s = self.context.settings.session_timeout_ms / 1000
        until_s, is_released = env.monotonic() + _SESSION_S_MAX + session_s, False
        while env.monotonic() < until_s:
            self.context.health.record_heartbeat(HeartbeatSource.POLL)  # Nothing polls yet.
            group = await self.clients.features.describe_group(app_id)
            topic = (await admin.describe_topics([name])).get(name)
            if topic is None or topic.partition_count == wanted:  # Another worker was faster.
                break
            if group is None:
                return
            if group.members:
                await asyncio.sleep(_GROUP_POLL_S)
            elif not await self._find_never_written([topic]):
                break
            elif not is_released:  # That takes time, so everything is checked once more.
                await self._release(name, topic.topic_id, topic.partition_count)
                is_released = True
            elif await self._is_unchanged(topic):
                await self._request_deletion(topic, wanted)
                break
        await asyncio.sleep(_DELETION_S)
        await self._read_releases()

    async def _request_deletion(self, topic: TopicDescription, wanted: int) -> None:
        try:
            await self.clients.admin.delete_topics([topic.name])
        except Unreachable:
            raise
        except OnceflowError as error:
            raise TopologyError(
                f"A rejected start has left the topic {topic.name} with {topic.partition_count} "
                f"partitions, but {wanted} are now required. The topic has never had a record. No "
                f"records were processed. Delete it, which this worker could not do: {error}"
            ) from error

    async def _release(self, name: str, topic_id: str, count: int) -> None:
        log.info(LogEvent.TOPIC_RELEASED, topic=name, partitions=count)
        identity = RecordedTopicIdentity(topic_id, count)
        released = kinds.RELEASED_TOPIC.encode((name, identity), value=True)
        topic = self.offset_backup.topic
        for key, value in (released, kinds.TOPIC.encode(name, None)):
            await self.clients.get_plain_producer(topic).send(topic, value, key, 0)
        await self._read_releases()

    async def _read_releases(self) -> None:
        while True:
            try:
                await self.offset_backup.read_metadata()
            except OffsetsPending as error:
                log_pending_offsets(self.context, error)
            else:
                self._unpin_released_topics()
                return

    def _unpin_released_topics(self) -> None:
        directory, metadata = self.stores.directory, self.offset_backup.store.snapshot
        released = [
            name
            for name, pinned in read_pinned_topics(directory).items()
            if metadata.get(kinds.RELEASED_TOPIC, (name, RecordedTopicIdentity(*pinned)))
        ]
        unpin_topics(directory, released)
