"""Describes where each table of an inactive version gets its state from.

`decisions.upgrade.cutover` defines the roles of two versions and the steps of a cutover. This
module plans the state of the *standby*: the new version before the cutover, or the old one after
it.

- A **carried** table is a copy of the active version's table. The standby appends the records of
  that table's changelog to its own changelog, and never changes the table in any other way.
- A **computed** table is written by the standby's own agents, which process the input in shadow
  mode. It is *rebuilt* if the active version has a table of that name, and *new* otherwise.

Only the agents that computed tables depend on run. Input that no running agent needs is *skipped*:
the standby does not fetch it, and commits the active version's offsets and stream time as its own.
At the cutover both kinds of table therefore reflect exactly the input below the cutover offsets.

Every version publishes a `Manifest`, and a standby publishes its `StandbyPlan`, so neither the
other version nor a command needs its code.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import StrEnum
from typing import NamedTuple

from msgspec import Struct, field

from onceflow.ids import Offset


class TtlDefinition(Struct, frozen=True):
    """A table's TTL. It does not affect whether another version can reuse the table's state."""

    ttl_ms: int
    is_wall_clock: bool = False
    has_callback: bool = False


class TableDefinition(Struct, frozen=True):
    """A table's storage layout, used to check if another version can reuse its state.

    Attributes:
        changelog: the name of its changelog topic.
        partitions: the partition count of that topic.
        traits: the properties that determine its storage format, such as ``{"kind": "timers"}``. A
            trait that is missing is unknown, and compatible with any value.
        owner: the join or table for which onceflow keeps this table; "" if the user declared it.
        ttl: its TTL; None if its entries do not expire.
    """

    changelog: str
    partitions: int
    traits: dict[str, str] = field(default_factory=dict[str, str])
    owner: str = ""
    ttl: TtlDefinition | None = None

    def describe_difference(self, other: TableDefinition) -> str:
        """Explain why this table cannot reuse the entries of the table ``other``.

        Return "" if the two tables are compatible.
        """
        own = {**self.traits, "partition count": str(self.partitions)}
        theirs = {**other.traits, "partition count": str(other.partitions)}
        changed = [name for name in own if theirs.get(name, own[name]) != own[name]]
        return ", ".join(f"{name} {own[name]} instead of {theirs[name]}" for name in changed)


class Manifest(Struct, frozen=True):
    """A description of the tables and topics of one application version.

    A worker publishes the manifest whenever it takes ownership of partitions.

    Attributes:
        tables: its tables and aggregates, by name.
        repartition_counts: the partition counts of its repartition topics, by their names without
            the application id.
        carries_state: whether it began with ``upgrade_from=`` rather than ``after=``.
        rebuild: the tables and joins that it computed instead of carrying them.
        ancestors: the ids of the versions that it descends from, the most recent one first.
        allows_calls: whether its agents may call external services in shadow mode.
        agents: the names of its agents.
        repartition_topics: the topics that onceflow keeps between its agents.
        outbox_topics: the topics of its outbox sinks.
    """

    tables: dict[str, TableDefinition] = field(default_factory=dict[str, TableDefinition])
    repartition_counts: dict[str, int] = field(default_factory=dict[str, int])
    carries_state: bool = False
    rebuild: tuple[str, ...] = ()
    ancestors: tuple[str, ...] = ()
    allows_calls: bool = False
    agents: tuple[str, ...] = ()
    repartition_topics: tuple[str, ...] = ()
    outbox_topics: tuple[str, ...] = ()


class TableTreatment(StrEnum):
    """How a table of the inactive version gets its state during a blue/green upgrade."""

    CARRIED = "carried"
    REBUILT = "rebuilt"
    NEW = "new"
    DORMANT = "dormant"
    """The table stays empty until its version becomes active.

    This applies when a new version adds an internal table to an existing join. The join's other
    tables are copied from the active version.
    """


class StandbyTablePlan(Struct, frozen=True):
    """The plan for filling one table of the inactive version in a blue/green upgrade.

    Attributes:
        definition: the definition of the standby's table.
        source: the name of the corresponding table of the active version; "" if there is none.
        source_changelog: the changelog of that table.
        difference: why the entries of the two tables have different forms; "" if they do not, or
            if the active version's release publishes no manifest.
        inputs: for a computed table, the topics that both versions read and that it depends on.
    """

    treatment: TableTreatment
    definition: TableDefinition
    source: str = ""
    source_changelog: str = ""
    difference: str = ""
    inputs: tuple[str, ...] = ()

    @property
    def is_computed(self) -> bool:
        return self.treatment in {TableTreatment.REBUILT, TableTreatment.NEW}


class StandbyPlan(Struct, frozen=True):
    """The plan for a version's tables, agents and topics while another version is active.

    Attributes:
        period: `Deactivation.period` of the standby; 0 if it was never active.
        tables: the standby's tables, by name.
        dropped: the tables that only the active version has.
        idle_agents: the agents that get no records.
        shared_reads: the carried tables that running agents or callbacks use.
        skipped: the input topics whose offsets follow those of the active version.
        deferred: the topics that only the standby reads, and only once it is active.
        consumed: the topics that only the standby reads and that an event-time table needs. Their
            records are processed in shadow mode, although this discards their output.
        unfed: the topics between running agents that count as input, because the code sends to them
            only indirectly. Shadow mode discards those records.
    """

    period: int = 0
    tables: dict[str, StandbyTablePlan] = field(default_factory=dict[str, StandbyTablePlan])
    dropped: tuple[str, ...] = ()
    idle_agents: frozenset[str] = frozenset()
    shared_reads: frozenset[str] = frozenset()
    skipped: frozenset[str] = frozenset()
    deferred: frozenset[str] = frozenset()
    consumed: frozenset[str] = frozenset()
    unfed: frozenset[str] = frozenset()

    @property
    def expendable_topics(self) -> frozenset[str]:
        """The topics that the standby version does not need to read.

        Kafka may delete their records without harm to the standby. The topics in ``deferred`` are
        included only until the version first becomes active.
        """
        return self.skipped if self.period else self.skipped | self.deferred

    @property
    def carried(self) -> dict[str, StandbyTablePlan]:
        return {n: t for n, t in self.tables.items() if t.treatment is TableTreatment.CARRIED}

    @property
    def computed(self) -> dict[str, StandbyTablePlan]:
        return {name: table for name, table in self.tables.items() if table.is_computed}


class ActiveVersionPosition(NamedTuple):
    """The active version's position in an input partition.

    Attributes:
        offset: its committed offset.
        clock_ms: the stream time of the partition; None if it has none.
        delay_ms: how late the partition's records arrive, as in `decisions.event_time.watermarks`.
    """

    offset: Offset
    clock_ms: int | None = None
    delay_ms: int | None = None


class ChangelogCopyPosition(Struct, frozen=True):
    """The progress of copying one partition of the active version's changelog.

    The standby's table contains at least the records below ``offset``. Copying later records again
    is harmless, so the position is recorded only periodically, and at every commit of a cutover.

    Attributes:
        period: as in `StandbyPlan`. A position of another period is obsolete.
        topic_id: the topic id of the source changelog.
        offset: the next offset to copy.
        complete_ms: the Unix time at which the copy began, or last caught up. Kafka may have
            removed tombstones that the copy needs once this is too long ago.
    """

    period: int
    topic_id: str
    offset: int
    complete_ms: int


class Deactivation(Struct, frozen=True):
    """A record of the cutover at which an application version last became inactive.

    The upgrade command writes this record.

    Attributes:
        period: the `UpgradeRole.number` of that cutover.
        allows_calls: whether a rollback was requested with ``--with-calls``.
    """

    period: int
    allows_calls: bool = False


def resolve_source_table_name(name: str, table: TableDefinition, names: Mapping[str, str]) -> str:
    """Return a table's name in the other version, applying the renames in ``names``.

    The internal tables of a join and the key index of a table are renamed with their owner.
    """
    if name in names:
        return names[name]
    if table.owner in names and name.startswith(table.owner):
        return names[table.owner] + name.removeprefix(table.owner)
    return name


def is_listed_for_rebuild(name: str, table: TableDefinition, rebuild: Collection[str]) -> bool:
    """Return whether ``rebuild=`` names a table, or the join or table that owns it."""
    return name in rebuild or table.owner in rebuild
