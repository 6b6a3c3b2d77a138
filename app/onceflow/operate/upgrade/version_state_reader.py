"""Reads the state of both application versions in a blue/green upgrade from Kafka.

A version's state consists of its role, metadata records, committed offsets and workers.

A cutover pauses the output, and reads this state repeatedly during the pause. To keep the
pause short, `VersionPairReader` reuses its Kafka clients between reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import closing
from typing import TYPE_CHECKING, Final, NamedTuple

from onceflow.decisions.commit.offset_metadata_codec import (
    PartitionReleaseState,
    parse_marker,
)
from onceflow.decisions.upgrade.cutover import SHADOW_STAGES, UpgradeRole, UpgradeStage
from onceflow.decisions.upgrade.table_manifest import Manifest, ShadowPlan
from onceflow.engine.context.worker_context import offset_backup_topic_name
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.metadata.upgrade_records import (
    find_manifest,
    find_role,
    find_standby_plan,
    find_version_info,
    find_worker_reports,
)
from onceflow.engine.metadata.values import AppVersionInfo, WorkerUpgradeReport
from onceflow.engine.upgrade.retired_version_check import check_not_retired
from onceflow.environment import env
from onceflow.errors import ConfigError
from onceflow.ids import LEADER_SUFFIX, Partition
from onceflow.kafka.changelog_reader import LOG_START, ChangelogReader
from onceflow.kafka.committed_offsets import (
    OffsetAndMetadata,
    OffsetReadConsistency,
    OffsetsPending,
)
from onceflow.limits import CUTOVER_S_MAX, OFFSETS_S_MAX, RESTORE_POLL_RECORDS, RESTORE_POLL_S

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.runtime.runtime import EngineRuntime

_START_POLL_S: Final = 0.5
"""Interval between checks of whether the workers of a new version have started."""


class VersionSnapshot(NamedTuple):
    """The state of one application version in a blue/green upgrade, at one point in time.

    Attributes:
        name: The version's application id.
        begun: The description that the version's workers publish: which version it replaces,
            which topics it sends to, and which tables and agents it has renamed.
        reports: The latest upgrade progress report of each worker, by worker instance id.
        committed: The version's committed offsets. Partitions without an offset are omitted.
        notes: The metadata records in the version's offset backup topic.
        assigned: The partitions that were assigned to the version's workers at any time since
            the CLI command started.
        members: The number of workers in the version's consumer group.
    """

    name: str
    role: UpgradeRole
    begun: AppVersionInfo
    reports: Mapping[str, WorkerUpgradeReport]
    committed: Mapping[Partition, OffsetAndMetadata]
    notes: MetadataRecords = NO_METADATA
    assigned: frozenset[Partition] = frozenset()
    members: int = 0

    @property
    def manifest(self) -> Manifest | None:
        return find_manifest(self.notes)

    @property
    def plan(self) -> ShadowPlan | None:
        return find_standby_plan(self.notes)

    @property
    def offsets(self) -> dict[Partition, int]:
        return {partition: at.offset or 0 for partition, at in self.committed.items()}

    @property
    def topics(self) -> set[str]:
        """The topics that this application version reads."""
        # Prefer the assignments, because the group may still have offsets for former inputs.
        return {partition.topic for partition in self.assigned or self.committed}

    @property
    def internal_topics(self) -> set[str]:
        """The topics that only this version writes and reads, such as repartition topics."""
        if not self.reports and (manifest := self.manifest) is not None:
            return {*manifest.repartition_topics}  # Workers report only once they have a role.
        return {topic for report in self.reports.values() for topic in report.between}

    @property
    def former_topics(self) -> set[str]:
        """The topics with committed offsets that the version's present code does not read."""
        if (manifest := self.manifest) is None:
            return set()
        read = self.topics.union(manifest.repartition_topics)
        return {each.topic for each in self.committed} - read

    @property
    def owners(self) -> dict[Partition, str]:
        """The id of the worker instance that currently owns each partition.

        The owner is read from the metadata of the partition's committed offset.
        """
        topics = self.topics
        markers = {
            p: parse_marker(at.metadata) for p, at in self.committed.items() if p.topic in topics
        }
        return {
            partition: marker.incarnation
            for partition, marker in markers.items()
            if marker is not None and marker.released is PartitionReleaseState.HELD
        }

    @property
    def unfinished(self) -> list[str]:
        """The workers that own partitions and have not completed the current upgrade step."""
        finished = {
            name
            for name, report in self.reports.items()
            if report.number == self.role.number and report.is_done
        }
        return sorted({*self.owners.values()} - finished)

    def descends_from(self, name: str) -> bool:
        """Return whether this version replaces ``name``, directly or through other versions."""
        manifest = self.manifest
        return self.begun.after == name or (manifest is not None and name in manifest.ancestors)


class _VersionStateReader:
    """Reads the state of one application version from Kafka, as often as needed.

    Between reads, its consumer stays assigned to the version's offset backup topic.
    """

    def __init__(self, clients: KafkaClients, name: str) -> None:
        self._clients = clients
        self._name = name
        self._partition = Partition(offset_backup_topic_name(name), 0)
        self._reader: ChangelogReader | None = None
        self._metadata = NO_METADATA
        self._offsets = clients.factories.offsets(clients.config)
        self._offsets.connect(name)
        self._assigned = frozenset[Partition]()
        self._committed: frozenset[Partition] | None = None

    def close(self) -> None:
        self._offsets.close()
        if self._reader is not None:
            self._reader.close()

    async def read_metadata(self) -> MetadataRecords:
        """Return the metadata records in this application version's offset backup topic.

        Raise `OffsetsPending` if an open transaction prevents reading the topic to its end.
        """
        ends = await self._clients.admin.fetch_end_offsets([self._partition])
        await asyncio.to_thread(self._read_metadata_until_offset, ends[self._partition])
        return self._metadata

    def _read_metadata_until_offset(self, end: int) -> None:
        if self._reader is None:
            self._reader = self._clients.open_reader({self._partition: LOG_START})
        progress_s = env.monotonic()
        while (position := self._reader.position(self._partition)) < end:
            runs = self._reader.poll(RESTORE_POLL_RECORDS, RESTORE_POLL_S)
            self._metadata = self._metadata.with_runs(runs)
            if self._reader.position(self._partition) > position:
                progress_s = env.monotonic()
            elif env.monotonic() - progress_s > OFFSETS_S_MAX:
                raise OffsetsPending(self._name, frozenset({self._partition}), OFFSETS_S_MAX)

    async def read_snapshot(self, stability: OffsetReadConsistency) -> VersionSnapshot:
        """Read the current state of this application version from Kafka.

        The workers' upgrade progress reports are read first, and the committed offsets afterwards.
        So the offsets in the result are at least as recent as the reports.
        """
        admin = self._clients.admin
        group = await self._clients.factories.describe_group(admin, self._name)
        self._assigned |= _without_leader_topic(
            [each for one in group.members for each in one.partitions]
        )
        metadata = await self.read_metadata()
        # Only the first request covers the whole cluster. Later offsets need an assignment.
        known = (
            _without_leader_topic(await admin.list_partitions())
            if self._committed is None
            else self._committed
        )
        requested = known | self._assigned
        found = await self._offsets.fetch_committed(self._name, requested, stability, OFFSETS_S_MAX)
        committed = {partition: at for partition, at in found.items() if at.offset is not None}
        self._committed = frozenset(committed)
        role, version_info, reports = (
            find_role(metadata),
            find_version_info(metadata),
            find_worker_reports(metadata),
        )
        return VersionSnapshot(
            self._name,
            role,
            version_info,
            reports,
            committed,
            metadata,
            self._assigned,
            len(group.members),
        )


def _without_leader_topic(partitions: Collection[Partition]) -> frozenset[Partition]:
    return frozenset(each for each in partitions if not each.topic.endswith(LEADER_SUFFIX))


class VersionPairReader:
    """Reads the state of an upgrade's active version and standby from Kafka.

    Close the reader after use.

    Attributes:
        runtime: The unstarted runtime of one of the two versions.
        active, standby: The application ids of the versions that were active and standby when the
            command started.
        readers: A pool of topic readers that reuse one Kafka consumer.
    """

    def __init__(self, runtime: EngineRuntime, active: str, standby: str) -> None:
        self.runtime = runtime
        self.active = active
        self.standby = standby
        clients = runtime.clients
        self._version_readers = {
            name: _VersionStateReader(clients, name) for name in (active, standby)
        }
        self.readers = clients.factories.readers(clients.config, clients.admin.client)
        self.readers.connect()

    def close(self) -> None:
        """Close the clients."""
        self.readers.close()
        for source in self._version_readers.values():
            source.close()

    async def read_version(
        self,
        name: str,
        stability: OffsetReadConsistency = OffsetReadConsistency.LATEST,
        timeout_s: float = CUTOVER_S_MAX,
    ) -> VersionSnapshot:
        """Return the current state of the application version ``name``.

        Raises:
            OffsetsPending: A killed worker's open transaction blocked the read for longer than
                ``timeout_s``.
        """
        until_s = env.monotonic() + timeout_s
        while True:
            try:
                return await self._version_readers[name].read_snapshot(stability)
            except OffsetsPending:
                if env.monotonic() >= until_s:
                    raise

    async def read_both_versions(self) -> tuple[VersionSnapshot, VersionSnapshot]:
        """Return snapshots of the active version and of the standby."""
        # Read the standby first, or it could appear to be ahead of the advancing active version.
        standby = await self.read_version(self.standby)
        return await self.read_version(self.active), standby

    async def check_can_take_over(self, active: VersionSnapshot, standby: VersionSnapshot) -> None:
        """Check that ``standby`` may take over, so that exactly one version is active afterwards.

        Raises:
            ConfigError: the two versions are no longer an active version and its standby. For
                example, a cutover to a third version has begun, or the upgrade was finished.
        """
        for version in (active, standby):
            check_not_retired(standby.name, version.notes)
        stage, other = active.role.stage, active.role.other
        if stage in SHADOW_STAGES:
            current = await self._find_active_version(active)
            cause = f"{active.name} is not the active version; {current} is"
            advice = f"Only a version next to {current} can be made active, one step at a time."
        elif stage is UpgradeStage.DRAINING and other != standby.name:
            cause = f"a cutover from {active.name} to {other} is in progress"
            advice = "Run the command again when that cutover has ended."
        elif standby.role.stage not in SHADOW_STAGES or standby.role.other != active.name:
            cause = f"{standby.name} is no longer waiting to take over from {active.name}"
            advice = "Run 'onceflow upgrade status' to see the current roles."
        elif not other and active.descends_from(standby.name):
            cause = f"the upgrade to {active.name} was finished"
            advice = f"To return to the old code, deploy it as a new version after {active.name}."
        elif any((each.offset or 0) < 0 for each in active.committed.values()):
            cause = f"{active.name} is still reading the backlog of a rescale"
            advice = "Run the command again when it has caught up."
        else:
            return
        raise ConfigError(
            f"{standby.name} cannot take over from {active.name}: {cause}. Nothing was changed. "
            f"{advice} See 'onceflow docs blue-green'."
        )

    async def _find_active_version(self, version: VersionSnapshot) -> str:
        """Return the id of the active version in a blue/green upgrade.

        The search starts at ``version``, and follows the upgrade metadata from one version to the
        next.
        """
        name, role, seen = version.name, version.role, set[str]()
        while role.stage in SHADOW_STAGES and name not in seen:
            seen.add(name)
            name, role = (
                role.other,
                find_role(await fetch_version_metadata(self.runtime, role.other)),
            )
        return name


async def fetch_version_metadata(runtime: EngineRuntime, name: str) -> MetadataRecords:
    """Read the metadata records of the application ``name`` from its offset backup topic.

    If that topic does not exist, the result is empty.
    """
    if not await runtime.clients.admin.describe_topics([offset_backup_topic_name(name)]):
        return NO_METADATA
    until_s = env.monotonic() + CUTOVER_S_MAX
    with closing(_VersionStateReader(runtime.clients, name)) as reader:
        while True:
            try:
                return await reader.read_metadata()
            except OffsetsPending:
                if env.monotonic() >= until_s:
                    raise


async def open_version_pair(
    runtime: EngineRuntime, wait_s: float = 0.0, report: Callable[[str], None] | None = None
) -> VersionPairReader:
    """Return a reader for the two versions of this application's blue/green upgrade.

    This application may be a new version whose workers have never run. In that case, wait up to
    ``wait_s`` for them to start, and pass a message about the wait to ``report``.

    Raises:
        ConfigError: The application is not part of an upgrade, or the other version no longer
            exists.
    """
    own, predecessor = str(runtime.app.conf.id), runtime.context.settings.predecessor
    metadata, until_s = await fetch_version_metadata(runtime, own), env.monotonic() + wait_s
    if (
        predecessor
        and wait_s
        and _has_never_run(metadata)
        and (old := await fetch_version_metadata(runtime, predecessor))
    ):
        check_not_retired(own, old)
        if report is not None:
            report(f"Waiting: no worker of {own} has claimed its partitions yet.")
        while not _have_version_workers_started(metadata) and env.monotonic() < until_s:
            await asyncio.sleep(_START_POLL_S)
            metadata = await fetch_version_metadata(runtime, own)
    check_not_retired(own, metadata)
    role = find_role(metadata)
    if not role.other:
        raise ConfigError(
            f"{own} is not part of a blue/green upgrade: it does not replace another application, "
            "and there is no new version that replaces it. Nothing was changed. Start the workers "
            "of the new version with upgrade_from= or --upgrade-from ID, and run this command for "
            "that version. See 'onceflow docs blue-green'."
        )
    if not await runtime.clients.admin.describe_topics([offset_backup_topic_name(role.other)]):
        raise ConfigError(
            f"{role.other}, the other version in the upgrade of {own}, no longer exists: its topic "
            f"{offset_backup_topic_name(role.other)} was deleted. Nothing was changed. If {own} is "
            "the active version, run 'onceflow upgrade finish'. See 'onceflow docs blue-green'."
        )
    if role.stage in SHADOW_STAGES:
        return VersionPairReader(runtime, role.other, own)
    return VersionPairReader(runtime, own, role.other)


def _have_version_workers_started(metadata: MetadataRecords) -> bool:
    """Return whether an application version's workers have started and own partitions.

    The standby version of a blue/green upgrade counts as started only once it has also
    published its `ShadowPlan`, which says how it fills its tables.
    """
    is_planning = find_role(metadata).stage in SHADOW_STAGES and not find_standby_plan(metadata)
    return not _has_never_run(metadata) and not is_planning


def _has_never_run(metadata: MetadataRecords) -> bool:
    """Return whether no worker of an application has ever owned a partition."""
    return not find_role(metadata).other and not metadata.scan(kinds.TOPIC)
