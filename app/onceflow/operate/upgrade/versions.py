"""Reads the two versions of an upgrade from Kafka: their roles, notes, offsets and workers.

A cutover repeats these reads while the output is paused, so `Versions` keeps its clients open.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import closing
from types import MappingProxyType
from typing import TYPE_CHECKING, Final, NamedTuple

from onceflow.decisions.commit.marker import Handover, KeptPosition, parse
from onceflow.decisions.upgrade.cutover import SILENT, Role, Stage
from onceflow.decisions.upgrade.manifest import Manifest, StandbyPlan
from onceflow.engine.clients.context import positions_topic
from onceflow.engine.clients.offset_backup import fold_positions, known_topics
from onceflow.engine.clients.upgrade_metadata import Notes, manifest_in, plan_in
from onceflow.engine.clients.upgrade_role import Begun, Report, begun_in, reports_in, role_in
from onceflow.engine.runtime.upgrade_retirement import check_not_retired
from onceflow.environment import env
from onceflow.errors import ConfigError
from onceflow.ids import LEADER_SUFFIX, Partition
from onceflow.kafka.changelog_reader import LOG_START, ChangelogReader
from onceflow.kafka.offsets import Committed, Pending, Stability
from onceflow.limits import OFFSETS_S_MAX, RESTORE_POLL_RECORDS, RESTORE_POLL_S, SWITCH_S_MAX

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.runtime.runtime import Runtime

_START_POLL_S: Final = 0.5
"""How often a command checks whether the workers of a new version have started."""


class Version(NamedTuple):
    """One version of the application at one moment.

    Attributes:
        name: its application id.
        begun: its predecessor, output topics and renamed tables.
        reports: the last report of each worker, by incarnation.
        committed: its offsets, without the partitions that have none.
        notes: the contents of its offset backup topic.
        assigned: the partitions that its workers have been assigned since the command started.
        members: the number of workers in its consumer group.
    """

    name: str
    role: Role
    begun: Begun
    reports: Mapping[str, Report]
    committed: Mapping[Partition, Committed]
    notes: Notes = MappingProxyType({})
    assigned: frozenset[Partition] = frozenset()
    members: int = 0

    @property
    def manifest(self) -> Manifest | None:
        return manifest_in(self.notes)

    @property
    def plan(self) -> StandbyPlan | None:
        return plan_in(self.notes)

    @property
    def offsets(self) -> dict[Partition, int]:
        return {partition: at.offset or 0 for partition, at in self.committed.items()}

    @property
    def topics(self) -> set[str]:
        """The topics that it reads. Its group may also keep offsets of former inputs."""
        return {partition.topic for partition in self.assigned or self.committed}

    @property
    def internal_topics(self) -> set[str]:
        """The topics that it both writes and reads, and that the other version does not read."""
        if not self.reports and (manifest := self.manifest) is not None:
            return {*manifest.repartition_topics}  # Workers report only once they have a role.
        return {topic for report in self.reports.values() for topic in report.between}

    @property
    def owners(self) -> dict[Partition, str]:
        """The incarnation that has claimed each partition, and has not released it."""
        topics = self.topics
        markers = {p: parse(at.metadata) for p, at in self.committed.items() if p.topic in topics}
        return {
            partition: marker.incarnation
            for partition, marker in markers.items()
            if marker is not None and marker.released is Handover.HELD
        }

    @property
    def unfinished(self) -> list[str]:
        """The owners of partitions that have not yet done what the current role requires."""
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


class _VersionReader:
    """Reads one version again and again. Its consumer stays assigned to the offset backup topic."""

    def __init__(self, clients: Clients, name: str) -> None:
        self._clients = clients
        self._name = name
        self._partition = Partition(positions_topic(name), 0)
        self._reader: ChangelogReader | None = None
        self._notes: dict[Partition, KeptPosition] = {}
        self._offsets = clients.makers.offsets(clients.config)
        self._offsets.connect(name)
        self._assigned = frozenset[Partition]()
        self._committed: frozenset[Partition] | None = None

    def close(self) -> None:
        self._offsets.close()
        if self._reader is not None:
            self._reader.close()

    async def notes(self) -> Notes:
        """Return the current notes; raise `Pending` if an open transaction holds them back."""
        ends = await self._clients.admin.end_offsets([self._partition])
        await asyncio.to_thread(self._read_until, ends[self._partition])
        return dict(self._notes)

    def _read_until(self, end: int) -> None:
        if self._reader is None:
            self._reader = self._clients.open_reader({self._partition: LOG_START})
        progress_s = env.monotonic()
        while (position := self._reader.position(self._partition)) < end:
            for run in self._reader.poll(RESTORE_POLL_RECORDS, RESTORE_POLL_S):
                fold_positions(self._notes, run)
            if self._reader.position(self._partition) > position:
                progress_s = env.monotonic()
            elif env.monotonic() - progress_s > OFFSETS_S_MAX:
                raise Pending(self._name, frozenset({self._partition}), OFFSETS_S_MAX)

    async def version(self, stability: Stability) -> Version:
        """Return the version. Its reports are never newer than its offsets."""
        admin = self._clients.admin
        group = await self._clients.makers.describe_group(admin, self._name)
        self._assigned |= _inputs([each for one in group.members for each in one.partitions])
        notes = await self.notes()
        # Only the first request covers the whole cluster. Later offsets need an assignment.
        known = _inputs(await admin.partitions()) if self._committed is None else self._committed
        asked = known | self._assigned
        found = await self._offsets.committed(self._name, asked, stability, OFFSETS_S_MAX)
        committed = {partition: at for partition, at in found.items() if at.offset is not None}
        self._committed = frozenset(committed)
        role, begun, reports = role_in(notes), begun_in(notes), reports_in(notes)
        return Version(
            self._name, role, begun, reports, committed, notes, self._assigned, len(group.members)
        )


def _inputs(partitions: Collection[Partition]) -> frozenset[Partition]:
    return frozenset(each for each in partitions if not each.topic.endswith(LEADER_SUFFIX))


class Versions:
    """The two versions of an upgrade. Close it after use.

    Attributes:
        runtime: of either version; not started.
        active, standby: the application ids, by the roles that they had when the command started.
        readers: provides readers that reuse one consumer.
    """

    def __init__(self, runtime: Runtime, active: str, standby: str) -> None:
        self.runtime = runtime
        self.active = active
        self.standby = standby
        clients = runtime.clients
        self._sources = {name: _VersionReader(clients, name) for name in (active, standby)}
        self.readers = clients.makers.readers(clients.config, clients.admin.client)
        self.readers.connect()

    def close(self) -> None:
        """Close the clients."""
        self.readers.close()
        for source in self._sources.values():
            source.close()

    async def look(
        self, name: str, stability: Stability = Stability.LATEST, patience_s: float = SWITCH_S_MAX
    ) -> Version:
        """Return the current state of one version.

        Raises:
            Pending: the open transaction of a killed worker has not ended within ``patience_s``.
        """
        until_s = env.monotonic() + patience_s
        while True:
            try:
                return await self._sources[name].version(stability)
            except Pending:
                if env.monotonic() >= until_s:
                    raise

    async def both(self) -> tuple[Version, Version]:
        """Return the active version and the standby.

        The standby is read first, so that it never seems to be ahead of a moving active version.
        """
        standby = await self.look(self.standby)
        return await self.look(self.active), standby

    async def require_active(self, active: Version, standby: Version) -> None:
        """Make sure that activating ``standby`` in place of ``active`` leaves one active version.

        Raises:
            ConfigError: a third version is involved, or the upgrade was finished.
        """
        for version in (active, standby):
            check_not_retired(standby.name, version.notes)
        stage, other = active.role.stage, active.role.other
        if stage in SILENT:
            current = await self._active_behind(active)
            cause = f"{active.name} is not the active version; {current} is"
            advice = f"Only a version next to {current} can be made active, one step at a time."
        elif stage is Stage.FINISHES and other != standby.name:
            cause = f"a cutover from {active.name} to {other} is in progress"
            advice = "Run the command again when that cutover has ended."
        elif standby.role.stage not in SILENT or standby.role.other != active.name:
            cause = f"{standby.name} is no longer the standby of {active.name}"
            advice = "Run 'onceflow upgrade status' to see the current roles."
        elif not other and active.descends_from(standby.name):
            cause = f"the upgrade to {active.name} was finished"
            advice = f"To return to the old code, deploy it as a new version after {active.name}."
        else:
            return
        raise ConfigError(
            f"{standby.name} cannot take over from {active.name}: {cause}. Nothing was changed. "
            f"{advice} See app/docs/blue-green.md."
        )

    async def _active_behind(self, version: Version) -> str:
        """Follow the roles from an inactive version to the active one."""
        name, role, seen = version.name, version.role, set[str]()
        while role.stage in SILENT and name not in seen:
            seen.add(name)
            name, role = role.other, role_in(await read_notes(self.runtime, role.other))
        return name


async def read_notes(runtime: Runtime, name: str) -> Notes:
    """Return the notes of an application; none if its offset backup topic does not exist."""
    if not await runtime.clients.admin.topics([positions_topic(name)]):
        return {}
    until_s = env.monotonic() + SWITCH_S_MAX
    with closing(_VersionReader(runtime.clients, name)) as reader:
        while True:
            try:
                return await reader.notes()
            except Pending:
                if env.monotonic() >= until_s:
                    raise


async def versions_of(
    runtime: Runtime, wait_s: float = 0.0, say: Callable[[str], None] | None = None
) -> Versions:
    """Return the versions of the upgrade that an application is part of.

    If its settings name a predecessor, wait up to ``wait_s`` for the first claim of its workers.

    Raises:
        ConfigError: there is no other version.
    """
    own, predecessor = str(runtime.app.conf.id), runtime.context.settings.predecessor
    notes, until_s = await read_notes(runtime, own), env.monotonic() + wait_s
    if (
        predecessor
        and wait_s
        and _is_new(notes)
        and (old := await read_notes(runtime, predecessor))
    ):
        check_not_retired(own, old)
        if say is not None:
            say(f"Waiting: no worker of {own} has claimed its partitions yet.")
        while not _has_started(notes) and env.monotonic() < until_s:
            await asyncio.sleep(_START_POLL_S)
            notes = await read_notes(runtime, own)
    check_not_retired(own, notes)
    role = role_in(notes)
    if not role.other:
        raise ConfigError(
            f"{own} is not part of a blue/green upgrade: it does not replace another application, "
            "and there is no new version that replaces it. Nothing was changed. Start the workers "
            "of the new version with upgrade_from= or --upgrade-from ID, and run this command for "
            "that version. See app/docs/blue-green.md."
        )
    if not await runtime.clients.admin.topics([positions_topic(role.other)]):
        raise ConfigError(
            f"{role.other}, the other version in the upgrade of {own}, no longer exists: its topic "
            f"{positions_topic(role.other)} was deleted. Nothing was changed. If {own} is the "
            "active version, run 'onceflow upgrade finish'. See app/docs/blue-green.md."
        )
    if role.stage in SILENT:
        return Versions(runtime, role.other, own)
    return Versions(runtime, own, role.other)


def _has_started(notes: Notes) -> bool:
    """Return whether a version has claimed partitions and, as a standby, published its plan."""
    is_planning = role_in(notes).stage in SILENT and manifest_in(notes) and not plan_in(notes)
    return not _is_new(notes) and not is_planning


def _is_new(notes: Notes) -> bool:
    """Return whether no worker of an application has ever claimed a partition."""
    return not role_in(notes).other and not known_topics(notes)
