"""Reads how far the other application version has progressed in a blue/green upgrade.

A version needs this information in two situations:

- It is the standby, which follows the active version.
- It is draining: it finishes its work before the other version takes over.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.decisions.upgrade.cutover import SHADOW_STAGES, UpgradeRole, UpgradeStage
from onceflow.decisions.upgrade.table_manifest import ActiveVersionPosition
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.context.upgrade_role_enforcement import (
    map_renamed_tables_and_agents,
    merge_closed_windows,
)
from onceflow.engine.context.worker_context import offset_backup_topic_name
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.upgrade_records import find_version_info, find_worker_reports
from onceflow.engine.upgrade.dead_letter_reader import ShadowSkippedRecordTracker
from onceflow.ids import Offset, Partition, TaskId
from onceflow.kafka.committed_offsets import (
    CommittedOffsetReader,
    OffsetAndMetadata,
    OffsetReadConsistency,
)
from onceflow.limits import OFFSETS_S_MAX

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.intake.record_intake import RecordIntake
    from onceflow.engine.metadata.store import MetadataRecords
    from onceflow.engine.stores.global_table_replica import GlobalReplicaManager
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.tasks.task_manager import TaskManager
    from onceflow.engine.upgrade.planner import ShadowPlanner
    from onceflow.engine.upgrade.table_copier import UpgradeTableCopier


class _PendingReadLimits(NamedTuple):
    """Input offsets that the standby version may read up to, once its tables have caught up.

    In a blue/green upgrade, the standby version copies the active version's changelogs. When it has
    copied them up to the offsets in ``ends``, it may read its input up to ``limits``.
    """

    limits: Mapping[Partition, int]
    ends: Mapping[Partition, int]


@dataclass(eq=False, kw_only=True)
class PeerVersionTracker:
    """Tracks the progress of the other application version in a blue/green upgrade.

    It reads that version's metadata records and committed offsets, and updates `UpgradeState`.
    """

    context: WorkerContext
    state_registry: StatefulOperatorRegistry
    clients: KafkaClients
    topic_creator: TopicCreator
    offset_backup: OffsetBackup
    replicas: GlobalReplicaManager
    intake: RecordIntake
    tasks: TaskManager
    copies: UpgradeTableCopier
    planner: ShadowPlanner

    def __post_init__(self) -> None:
        self._upgrade = self.context.upgrade
        self._skipped_records = ShadowSkippedRecordTracker(self.clients, self.context.upgrade)
        self._offset_backup: OffsetBackup | None = None
        self._offsets: CommittedOffsetReader | None = None
        self._pending: _PendingReadLimits | None = None
        self._inheriting_role: UpgradeRole | None = None

    def get_offset_backup(self, other: str) -> OffsetBackup:
        """Return the reader of a version's offset backup topic."""
        if self._offset_backup is None or self._offset_backup.topic != offset_backup_topic_name(
            other
        ):
            self._offset_backup = OffsetBackup(other, self.clients, self.topic_creator)
        return self._offset_backup

    def load_renames(self, other_metadata: MetadataRecords) -> None:
        """Remember which tables and agents have a different name in the other app version."""
        own_id, upgrade = str(self.context.app.conf.id), self._upgrade
        upgrade.names = map_renamed_tables_and_agents(
            find_version_info(other_metadata), own_id, upgrade.version_info
        )

    async def inherit_size_limits(self, role: UpgradeRole) -> None:
        """Adopt the active version's size limits, once for each role of the standby."""
        if role.stage in SHADOW_STAGES and role != self._inheriting_role:
            await self.topic_creator.inherit_size_limits()
            self._inheriting_role = role

    def reset_read_limits(self) -> None:
        """After a rebalance, pause the input of the standby version in a blue/green upgrade.

        The standby may read each input partition only up to a limit. The limits keep the standby
        from overtaking the active version. They also make the standby wait until its copied
        tables have caught up.

        This method sets all limits to offset 0. `refresh` raises them again once it has rechecked
        the progress.
        """
        self._pending = None
        self._upgrade.limits = dict.fromkeys(self._upgrade.limits, 0)

    async def refresh(self, role: UpgradeRole, other_metadata: MetadataRecords) -> None:
        """Read the progress of the other application version in a blue/green upgrade.

        Then update the upgrade plan, and the offsets up to which this version may read. When
        this version gets a new role, call this method before the role takes effect.

        Args:
            role: this version's role.
            other_metadata: the other version's metadata records.

        Raises:
            ConfigError: this application version cannot build correct state.
            Unreachable: Kafka does not respond.
        """
        upgrade = self._upgrade
        self.load_renames(other_metadata)
        if reports := find_worker_reports(other_metadata):
            upgrade.closed = merge_closed_windows(reports.values(), upgrade.names)
        # Read the offsets after `other_metadata`, so that they cover the records that closed the
        # windows reported there.
        committed = await self._fetch_committed_offsets(role.other)
        if role.stage is UpgradeStage.SHADOW:
            await self._skipped_records.refresh(role.other, other_metadata)
        topics = {partition.topic for partition in committed}
        starts = await self._fetch_log_starts()
        self.planner.update_plan(role, self.offset_backup.store.snapshot, other_metadata, topics)
        upgrade.active_positions = starts | {
            partition: _build_active_version_position(at, other_metadata, partition)
            for partition, at in committed.items()
            if at.offset is not None
        }
        limits = {partition: at.offset or 0 for partition, at in committed.items()}
        if role.stage is UpgradeStage.SHADOW and upgrade.plan.shared_reads:
            upgrade.limits = dict.fromkeys(limits, 0) | {**upgrade.limits}
            await self._advance_read_limits(limits)
        else:
            self._pending, upgrade.limits = None, limits

    async def _fetch_committed_offsets(self, other: str) -> dict[Partition, OffsetAndMetadata]:
        """Return the other application version's committed offsets for the shared input topics."""
        names = (
            self.context.topology.partition_counts.keys() - self.context.topology.repartition_topics
        )
        requested = [
            partition
            for partition in self.context.topology.subscribed_partitions
            if partition.topic in names
        ]
        if self._offsets is None:
            self._offsets = self.clients.factories.offsets(self.clients.config)
        found = await self._offsets.fetch_committed(
            other, sorted(requested), OffsetReadConsistency.LATEST, OFFSETS_S_MAX
        )
        read = {partition.topic for partition, at in found.items() if at.offset is not None}
        return {each: at for each, at in found.items() if each.topic in read or not read}

    async def _fetch_log_starts(self) -> dict[Partition, ActiveVersionPosition]:
        """Return the log start offsets of the input partitions that the standby has deferred.

        In a blue/green upgrade, the standby version may have input topics that the active version
        lacks. The standby may defer reading those topics until the cutover.

        The offsets are fetched on every call, because they advance when Kafka deletes old
        records.
        """
        plan = self._upgrade.plan
        topics = plan.expendable_topics - plan.skipped
        waiting = [each for each in self.intake.suspended if each.topic in topics]
        starts = await self.clients.admin.fetch_start_offsets(sorted(waiting)) if waiting else {}
        return {
            partition: ActiveVersionPosition(Offset(start)) for partition, start in starts.items()
        }

    async def _advance_read_limits(self, limits: Mapping[Partition, int]) -> None:
        """Let the standby of a blue/green upgrade read its input up to ``limits``.

        ``limits`` are the input offsets that the active version has committed.

        The standby copies tables from the active version, and its agents may read these copies.
        If a copy lagged behind, an agent could miss an entry that the active version had seen.
        So the new limits take effect only once the copies have caught up.

        This method does not wait for changelogs to be copied. If the copying is behind, a later
        call applies the limits.
        """
        if self._pending is None:
            if limits == self._upgrade.limits or not self._upgrade.is_role_verified:
                return
            sources = self._list_shared_changelogs()
            ends = await self.clients.admin.fetch_end_offsets(sources) if sources else {}
            self._pending = _PendingReadLimits(limits, ends)
        pending = self._pending
        if self.copies.has_reached_offsets(pending.ends):
            await self.replicas.wait_until_caught_up()
            if self._pending is pending:
                self._pending, self._upgrade.limits = None, pending.limits

    def _list_shared_changelogs(self) -> list[Partition]:
        """Return the changelog partitions of the tables shared in a blue/green upgrade.

        The active application version writes these tables, and the standby version reads them.
        """
        plan, tasks = self._upgrade.plan, self.tasks.open
        global_tables = {
            table.name for table in self.state_registry.list_tables() if table.is_global
        }
        return [
            Partition(table.source_changelog, number)
            for name, table in plan.carried.items()
            if name in plan.shared_reads
            for number in range(table.definition.partitions)
            if name in global_tables or TaskId(table.definition.partitions, number) in tasks
        ]

    def close(self) -> None:
        """Close the offset reader."""
        if self._offsets is not None:
            self._offsets.close()


def _build_active_version_position(
    at: OffsetAndMetadata, metadata: MetadataRecords, partition: Partition
) -> ActiveVersionPosition:
    marker, backup = parse_marker(at.metadata), metadata.get(kinds.POSITION, partition)
    watermark_ms = None if marker is None or marker.clock is None else marker.clock.clock_ms
    return ActiveVersionPosition(
        Offset(at.offset or 0), watermark_ms, None if backup is None else backup.delay_ms
    )
