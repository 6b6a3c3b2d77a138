"""Decides where each table of a version that is not active gets its state from.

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


class TableDefinition(Struct, frozen=True):
    """The properties of a table that decide whether another version can use its entries.

    Attributes:
        changelog: the name of its changelog topic.
        partitions: the partition count of that topic.
        traits: what its stored form depends on, such as ``{"kind": "timers"}``. A trait that is
            missing is unknown, and compatible with any value.
        owner: the join or table for which onceflow keeps this table; "" if the user declared it.
    """

    changelog: str
    partitions: int
    traits: dict[str, str] = field(default_factory=dict[str, str])
    owner: str = ""

    def difference(self, other: TableDefinition) -> str:
        """Describe why the entries of ``other`` do not fit this table; "" if they do."""
        own = {**self.traits, "partition count": str(self.partitions)}
        theirs = {**other.traits, "partition count": str(other.partitions)}
        changed = [name for name in own if theirs.get(name, own[name]) != own[name]]
        return ", ".join(f"{name} {own[name]} instead of {theirs[name]}" for name in changed)


class Manifest(Struct, frozen=True):
    """What a version publishes about itself with every claim.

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
        outbox_topics: those of its outbox sinks.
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


class Treatment(StrEnum):
    """Where a table of the standby gets its state from."""

    CARRIED = "carried"
    REBUILT = "rebuilt"
    NEW = "new"
    DORMANT = "dormant"
    """A new part of a join over carried state. It stays empty until the version is active."""


class TablePlan(Struct, frozen=True):
    """How the standby fills one table.

    Attributes:
        definition: of the standby's table.
        source: the name of the corresponding table of the active version; "" if there is none.
        source_changelog: the changelog of that table.
        difference: why the entries of the two tables have different forms; "" if they do not, or
            if the active version's release publishes no manifest.
        inputs: for a computed table, the topics that both versions read and that it depends on.
    """

    treatment: Treatment
    definition: TableDefinition
    source: str = ""
    source_changelog: str = ""
    difference: str = ""
    inputs: tuple[str, ...] = ()

    @property
    def is_computed(self) -> bool:
        return self.treatment in {Treatment.REBUILT, Treatment.NEW}


class StandbyPlan(Struct, frozen=True):
    """What a version does while another one is active.

    Attributes:
        period: `Deactivation.period` of the standby; 0 if it was never active.
        tables: the standby's tables, by name.
        dropped: the tables that only the active version has.
        idle_agents: the agents that get no records.
        shared_reads: the carried tables that running agents or callbacks use.
        skipped: the input topics whose offsets follow those of the active version.
        deferred: the topics that only the standby reads, and only once it is active.
        consumed: the topics that only the standby reads, and whose records it processes in shadow
            mode although they have output, because an event-time table needs them.
        unfed: the topics between running agents that count as input, because the code sends to them
            only indirectly. Shadow mode discards those records.
    """

    period: int = 0
    tables: dict[str, TablePlan] = field(default_factory=dict[str, TablePlan])
    dropped: tuple[str, ...] = ()
    idle_agents: frozenset[str] = frozenset()
    shared_reads: frozenset[str] = frozenset()
    skipped: frozenset[str] = frozenset()
    deferred: frozenset[str] = frozenset()
    consumed: frozenset[str] = frozenset()
    unfed: frozenset[str] = frozenset()

    @property
    def passed_over(self) -> frozenset[str]:
        """The topics whose records Kafka may delete unread, without any loss to the standby.

        A version has no claim to the records of a deferred topic before it is first active.
        """
        return self.skipped if self.period else self.skipped | self.deferred

    @property
    def carried(self) -> dict[str, TablePlan]:
        return {n: t for n, t in self.tables.items() if t.treatment is Treatment.CARRIED}

    @property
    def computed(self) -> dict[str, TablePlan]:
        return {name: table for name, table in self.tables.items() if table.is_computed}


class ActivePosition(NamedTuple):
    """How far the active version has processed an input partition.

    Attributes:
        offset: its committed offset.
        clock_ms: the stream time of the partition; None if it has none.
        delay_ms: how late the partition's records arrive, as in `decisions.event_time.watermarks`.
    """

    offset: Offset
    clock_ms: int | None = None
    delay_ms: int | None = None


class CopyPosition(Struct, frozen=True):
    """How far one partition of the active version's changelog has been copied.

    The standby's table contains at least the records below ``offset``. Copying later records again
    is harmless, so the position is recorded only now and then, and at every commit of a cutover.

    Attributes:
        period: as in `StandbyPlan`. A position of another period is obsolete.
        topic_id: of the changelog that is copied.
        offset: the next offset to copy.
        complete_ms: the Unix time at which the copy began, or last had all records. Kafka may have
            removed tombstones that the copy needs once this is too long ago.
    """

    period: int
    topic_id: str
    offset: int
    complete_ms: int


class Deactivation(Struct, frozen=True):
    """The cutover at which a version last became inactive; the command records it.

    Attributes:
        period: the `Role.number` of that cutover.
        allows_calls: whether a rollback was requested with ``--with-calls``.
    """

    period: int
    allows_calls: bool = False


def source_of(name: str, table: TableDefinition, names: Mapping[str, str]) -> str:
    """Return the name that a table has in the other version; ``names`` maps own names to those.

    The parts of a join and the key index of a table are renamed with their owner.
    """
    if name in names:
        return names[name]
    if table.owner in names and name.startswith(table.owner):
        return names[table.owner] + name.removeprefix(table.owner)
    return name


def is_listed(name: str, table: TableDefinition, rebuild: Collection[str]) -> bool:
    """Return whether ``rebuild=`` names a table, or the join or table that owns it."""
    return name in rebuild or table.owner in rebuild
