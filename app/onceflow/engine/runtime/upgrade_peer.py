"""Reads how far the other version of an upgrade is, for a version that drains or stands by."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from onceflow.decisions.commit.marker import parse
from onceflow.decisions.upgrade.cutover import Role, Stage
from onceflow.decisions.upgrade.manifest import ActivePosition
from onceflow.engine.clients.context import positions_topic
from onceflow.engine.clients.offset_backup import Positions
from onceflow.engine.clients.upgrade_role import begun_in, closed_in, names_of, reports_in
from onceflow.engine.runtime.upgrade_dead_letters import LeftOutRecords
from onceflow.ids import Offset, Partition, TaskId
from onceflow.kafka.offsets import Committed, CommittedOffsets, Stability
from onceflow.limits import OFFSETS_S_MAX

if TYPE_CHECKING:
    from onceflow.engine.clients.upgrade_metadata import Notes
    from onceflow.engine.runtime.upgrade_planner import StandbyPlanner
    from onceflow.engine.runtime.wiring import Parts


class _PendingLimits(NamedTuple):
    """Offsets that agents may read up to once the carried tables are copied up to ``ends``."""

    limits: Mapping[Partition, int]
    ends: Mapping[Partition, int]


class OtherVersion:
    """Updates `Succession` from the notes and the committed offsets of the other version."""

    def __init__(self, parts: Parts, planner: StandbyPlanner) -> None:
        self._parts = parts
        self._planner = planner
        self._succession = parts.context.succession
        self._left_out = LeftOutRecords(parts.clients, parts.context.succession)
        self._positions: Positions | None = None
        self._offsets: CommittedOffsets | None = None
        self._pending: _PendingLimits | None = None

    def positions_of(self, other: str) -> Positions:
        """Return the reader of a version's offset backup topic."""
        if self._positions is None or self._positions.topic != positions_topic(other):
            self._positions = Positions(other, self._parts.clients, self._parts.declarations)
        return self._positions

    def learn_names(self, other_notes: Notes) -> None:
        """Find out which tables and agents have another name in the other version."""
        own_id, succession = str(self._parts.app.conf.id), self._succession
        succession.names = names_of(begun_in(other_notes), own_id, succession.begun)

    def forget_limits(self) -> None:
        """Let agents read nothing until the copies are checked again, because tasks change."""
        self._pending = None
        self._succession.limits = dict.fromkeys(self._succession.limits, 0)

    async def refresh(self, role: Role, other_notes: Notes) -> None:
        """Prepare for a role, before it takes effect.

        ``other_notes`` must have been read before this call: the windows that they report as closed
        then belong to records below the offsets that are read here.

        Raises:
            ConfigError: this version cannot have correct state.
            Unreachable: Kafka does not answer.
        """
        parts, succession = self._parts, self._succession
        self.learn_names(other_notes)
        if reports := reports_in(other_notes):
            succession.closed = closed_in(reports.values(), succession.names)
        committed = await self._committed(role.other)
        if role.stage is Stage.FOLLOWS:
            await self._left_out.refresh(role.other, other_notes)
        topics = {partition.topic for partition in committed}
        starts = await self._log_starts()
        self._planner.plan(role, parts.positions.seen, other_notes, topics)
        succession.active_positions = starts | {
            partition: _position(at, other_notes, partition)
            for partition, at in committed.items()
            if at.offset is not None
        }
        limits = {partition: at.offset or 0 for partition, at in committed.items()}
        if role.stage is Stage.FOLLOWS and succession.plan.shared_reads:
            succession.limits = dict.fromkeys(limits, 0) | {**succession.limits}
            await self._raise_limits(limits)
        else:
            self._pending, succession.limits = None, limits

    async def _committed(self, other: str) -> dict[Partition, Committed]:
        """Return the other version's offsets in all partitions of the topics that both read."""
        parts = self._parts
        names = parts.context.partition_counts.keys() - parts.context.repartition_topics
        asked = [partition for partition in parts.context.subscribed if partition.topic in names]
        if self._offsets is None:
            self._offsets = parts.clients.makers.offsets(parts.clients.config)
        found = await self._offsets.committed(other, sorted(asked), Stability.LATEST, OFFSETS_S_MAX)
        read = {partition.topic for partition, at in found.items() if at.offset is not None}
        return {each: at for each, at in found.items() if each.topic in read or not read}

    async def _log_starts(self) -> dict[Partition, ActivePosition]:
        """Return where deferred topics begin, because retention deletes records while they wait."""
        plan = self._succession.plan
        topics = plan.passed_over - plan.skipped
        waiting = [each for each in self._parts.inflow.suspended if each.topic in topics]
        starts = await self._parts.clients.admin.earliest(sorted(waiting)) if waiting else {}
        return {partition: ActivePosition(Offset(start)) for partition, start in starts.items()}

    async def _raise_limits(self, limits: Mapping[Partition, int]) -> None:
        """Let agents read further once the carried tables that they use are at least as new.

        So an agent never misses an entry that the active version had when it got the same record.
        """
        parts = self._parts
        if self._pending is None:
            if limits == self._succession.limits or not self._succession.is_sure:
                return
            sources = self._shared_sources()
            ends = await parts.clients.admin.end_offsets(sources) if sources else {}
            self._pending = _PendingLimits(limits, ends)
        pending = self._pending
        if parts.copies.has_reached(pending.ends):
            await parts.replicas.caught_up()
            if self._pending is pending:
                self._pending, self._succession.limits = None, pending.limits

    def _shared_sources(self) -> list[Partition]:
        """Return the sources of the carried entries that this worker's agents can read."""
        plan, tasks = self._succession.plan, self._parts.tasks.open
        global_tables = {
            table.name for table in self._parts.state_registry.tables() if table.is_global
        }
        return [
            Partition(table.source_changelog, number)
            for name, table in plan.carried.items()
            if name in plan.shared_reads
            for number in range(table.definition.partitions)
            if name in global_tables or TaskId(table.definition.partitions, number) in tasks
        ]

    def close(self) -> None:
        """Close the client."""
        if self._offsets is not None:
            self._offsets.close()


def _position(at: Committed, notes: Notes, partition: Partition) -> ActivePosition:
    marker, kept = parse(at.metadata), notes.get(partition)
    clock_ms = None if marker is None or marker.clock is None else marker.clock.clock_ms
    return ActivePosition(Offset(at.offset or 0), clock_ms, None if kept is None else kept.delay_ms)
