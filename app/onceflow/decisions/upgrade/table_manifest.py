"""Describes where the standby version's tables get their state in a blue/green upgrade.

The *standby* is the new version before the cutover, or the old version after the cutover.
`decisions.upgrade.cutover` defines the roles and the steps. The standby has two kinds of table:

- A **carried** table is a copy of the active version's table. The standby copies the records of the
  active version's changelog to its own changelog. It never changes the table in any other way.
- A **computed** table is written by the standby's own agents, which process the input in shadow
  mode. The table is *rebuilt* if the active version has a table of that name, and *new* otherwise.

An agent of the standby runs only if a computed table depends on it. The standby *skips* any
input that its running agents do not need. It does not fetch that input, and commits the active
version's offsets and stream time instead. At the cutover, both kinds of table therefore reflect
exactly the input before the cutover offsets.

Every version publishes a `Manifest`, and a standby also publishes its `ShadowPlan`. CLI
commands and the other version read these descriptions, so they need not load the publisher's
code.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import StrEnum
from typing import Final, NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from onceflow.decisions.dataflow import Edge, EdgeOrigin
from onceflow.ids import Offset

MANIFEST_FORMAT: Final = 6
"""The current format version of `Manifest`.

Version 2 added edges, 3 the fields of classes, 5 the program, and 6 its options and the inputs of
its tables. Version 4 added nothing.
"""

TIMESTAMP_FIELD: Final = "timestamp field"
"""The trait that says from where an aggregate takes the times of its records."""


class TtlDefinition(Struct, frozen=True):
    """A table's time-to-live (TTL) settings.

    In a blue/green upgrade, a table's state can be reused even if these settings change.
    """

    ttl_ms: int
    is_wall_clock: bool = False
    has_callback: bool = False


class TableDefinition(Struct, frozen=True):
    """A table's storage layout, used to check if another version can reuse its state.

    Attributes:
        changelog: The name of the table's changelog topic.
        partitions: The partition count of the changelog topic.
        traits: The properties that determine the table's storage format, such as ``{"kind":
            "timers"}``. A missing trait counts as unknown, and is compatible with any value.
        owner: For an internal table, the name of the join or table that it belongs to. "" for a
            table that the user declared.
        ttl: The table's time-to-live settings, or None if its entries do not expire.
        fields: The JSON type of each field of the values, by its path; "" if the type is unknown.
        key_fields: The paths of the fields of the keys.
    """

    changelog: str
    partitions: int
    traits: dict[str, str] = field(default_factory=dict[str, str])
    owner: str = ""
    ttl: TtlDefinition | None = None
    fields: dict[str, str] = field(default_factory=dict[str, str])
    key_fields: tuple[str, ...] = ()

    def describe_difference(self, other: TableDefinition) -> str:
        """Explain why this table cannot reuse the entries of the table ``other``.

        Return "" if the two tables are compatible.
        """
        own = {**self.traits, "partition count": str(self.partitions)}
        theirs = {**other.traits, "partition count": str(other.partitions)}
        changed = [name for name in own if theirs.get(name, own[name]) != own[name]]
        return ", ".join(f"{name} {own[name]} instead of {theirs[name]}" for name in changed)


class StoredEdge(NamedTuple):
    """An edge that a record has used.

    Fields:
        origin: How the edge was first known. ``OBSERVED`` means that nothing had announced it.
        observed_ms: The Unix time of the first use.
        uses: The processor's ``uses=`` at that time. Another declaration invalidates the edge.
    """

    edge: Edge
    origin: EdgeOrigin
    observed_ms: int
    uses: tuple[str, ...] | None = None

    @property
    def key(self) -> str:
        """The key of the edge's record. It has the time, so that the first use is not replaced."""
        return f"{' '.join(self.edge)} {self.observed_ms}"


class TopicUse(StrEnum):
    """Who writes a topic that a program reads."""

    INPUT = "input"
    INTERNAL = "internal"
    """The program itself, even if the user has declared the topic."""
    PENDING = "pending"
    """The program, for the pending records of an agent in key order."""


RECORD_KEY: Final = "the record key"
COMPUTED_KEY: Final = "a computed key"
"""Two values of `TableUsage.keys`: no ``group_by()``, and one whose fields are unknown."""


class Locator(Struct, frozen=True, omit_defaults=True):
    """Where a value comes from: a field, or a function that may do no more than return one."""

    field: str = ""
    is_function: bool = False

    def __str__(self) -> str:
        return self.field or "the result of a function"


class EventTime(Struct, frozen=True, omit_defaults=True):
    """How records get their event time. "" is an inferred unit, or UTC."""

    source: Locator
    unit: str = ""
    zone: str = ""

    def __str__(self) -> str:
        return " in ".join(filter(None, [str(self.source), self.unit, self.zone]))


KAFKA_TIMESTAMP: Final = EventTime(Locator("the Kafka timestamp"))


class Selection(Struct, frozen=True):
    """The checksums of a ``select=`` function's code, and of the constants that it has bound."""

    body: str
    constants: str


class TableInputs(Struct, frozen=True, omit_defaults=True):
    """How the records were read from which a table's state results.

    A topic is an input topic or a pattern, however many steps lie between it and the table.

    Attributes:
        times: The event time of each event type, by topic. It is empty unless windows, timers, a
            join, a TTL, a history or the sorting of the table's records depend on event time.
        selections: The ``select=`` of each agent whose records update the table, by topic.
        id: The key of a ``deduplicate()``, or the ``by=`` function of a join.
        id_scope: The ``scope=`` of a ``deduplicate()``.
        partners: The left and the right table of a table join.
    """

    times: dict[str, dict[str, EventTime]] = field(default_factory=dict)
    selections: dict[str, dict[str, Selection | None]] = field(default_factory=dict)
    id: Locator | None = None
    id_scope: str = ""
    partners: tuple[str, ...] = ()

    def with_table_names(self, names: Mapping[str, str]) -> TableInputs:
        return replace(self, partners=tuple(names.get(each, each) for each in self.partners))


FUNCTION: Final = "function "
"""In `ProgramDefinition.options`, this precedes a fingerprint, which is "" without source code."""


class TableUsage(Struct, frozen=True, omit_defaults=True):
    """What a deployment must know about a table, besides its `TableDefinition`.

    Attributes:
        inputs: The input topics whose records reach the table.
        keys: Maps each agent that uses the table to the key that partitions its records.
        key_types: Maps those that get the input's own keys to the JSON type of these.
        retention: The grace period or expiry of its windows, in words.
        required: The paths of the fields without a default.
        aliases: The other names of fields, by their paths.
        classes: The CRC-32 of the field names of each class in its values.
        variants: The classes that entries name: subclasses, and members of unions.
        model: The namespace of its values' Faust model. Every entry contains it.
        needs_model: Whether reading an entry needs the model that it names. A table whose
            ``value_type`` is a Faust model reads every entry as that one.
        readers: For the state of a join, the user's agents that read its results.
        fed_with: None in a manifest whose format version is below 6.
        returned: The names in ``keys`` that key functions return as constants. Manifests that were
            written under Python 3.12 or 3.13 lack them, as those compile a return differently.
    """

    inputs: tuple[str, ...] = ()
    keys: dict[str, str] = field(default_factory=dict)
    key_types: dict[str, str] = field(default_factory=dict)
    retention: str = ""
    required: tuple[str, ...] = ()
    aliases: dict[str, tuple[str, ...]] = field(default_factory=dict)
    classes: dict[str, int] = field(default_factory=dict)
    variants: tuple[str, ...] = ()
    model: str = ""
    needs_model: bool = False
    readers: tuple[str, ...] = ()
    fed_with: TableInputs | None = None
    returned: tuple[str, ...] = ()


class TableRecord(Struct, frozen=True, omit_defaults=True):
    """What is known of the entries in a changelog, whichever code has claimed partitions last.

    Attributes:
        removed_ms: The Unix time at which a deployment abandoned the table; 0 while it is in use.
        first_fields: The names of the fields that were declared first, if the table had entries
            before. Only a read shows whether those entries have them.
    """

    name: str
    definition: TableDefinition
    usage: TableUsage
    removed_ms: int = 0
    first_fields: tuple[str, ...] = ()


class ProgramDefinition(Struct, frozen=True):
    """What a program reads and writes, as far as its declarations and code show it.

    Attributes:
        agents: The agents that the user has declared.
        topics: The topics that it reads.
        sinks: Maps each sink to its outbox topic, or to "" if it uses two-phase commit.
        sink_labels: Describes each sink for people, as a sink's default name is a hash.
        last_added: Always empty. The stored format has this field.
        options: The arguments whose change leaves the state valid, by declaration, such as
            ``{"agent shop.book": {"on_error": "stop"}}``.
        ignored: The setting ``ignore_diagnostics``, which accepts changes.
        stream_times: Like `TableInputs.times`, for all inputs whose stream time is committed.
    """

    agents: tuple[str, ...]
    topics: dict[str, TopicUse]
    sinks: dict[str, str]
    tables: dict[str, TableUsage]
    sink_labels: dict[str, str] = field(default_factory=dict)
    last_added: tuple[str, ...] = ()
    options: dict[str, dict[str, str]] = field(default_factory=dict)
    ignored: tuple[str, ...] = ()
    stream_times: dict[str, dict[str, EventTime]] = field(default_factory=dict)


class Manifest(Struct, frozen=True):
    """A description of the tables, topics, edges and defaults of one application version.

    A worker publishes the manifest whenever it takes ownership of partitions. Blue/green upgrades
    use it to compare two versions.

    Attributes:
        tables: The version's tables and aggregates, by name.
        repartition_counts: Maps each repartition topic to its partition count. The topic names omit
            the application id.
        carries_state: Whether the version copies its predecessor's tables. True if it was started
            with ``upgrade_from=`` rather than ``after=``.
        rebuild: The tables and joins that the version computed from the input instead of copying
            them.
        ancestors: The application ids of the version's predecessors, most recent first.
        allows_calls: Whether the version's agents may call external services in shadow mode.
        agents: The names of the version's agents.
        repartition_topics: The internal topics that pass records between the version's agents.
        outbox_topics: The topics of the version's outbox sinks.
        format_version: See `MANIFEST_FORMAT`. A new version may only add fields.
        edges: The observed edges of the dataflow graph.
        release: Always "". The stored format has this field.
        program: None in a manifest whose format version is below 5.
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
    format_version: int = 1
    edges: tuple[StoredEdge, ...] = ()
    release: str = ""
    program: ProgramDefinition | None = None

    def get_table_inputs(self, table: str) -> TableInputs | None:
        usage = self.program.tables.get(table) if self.program else None
        return usage and usage.fed_with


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


class ShadowTablePlan(Struct, frozen=True):
    """The plan for filling one table of the standby version in a blue/green upgrade.

    Attributes:
        definition: The definition of the standby's table.
        source: The name of the corresponding table in the active version, or "" if there is no such
            table.
        source_changelog: The changelog topic of the ``source`` table.
        difference: A description of how the storage formats of the two tables differ. It is "" if
            they do not differ, or if the active version has published no manifest.
        inputs: The input topics from which the table is computed, if it is not copied. Only topics
            that both versions read are listed.
        retimed: The topics and patterns whose event time differs in the active version. Times of
            the two versions cannot be compared, so each closes the table's windows by its own.
    """

    treatment: TableTreatment
    definition: TableDefinition
    source: str = ""
    source_changelog: str = ""
    difference: str = ""
    inputs: tuple[str, ...] = ()
    retimed: tuple[str, ...] = ()

    @property
    def is_computed(self) -> bool:
        return self.treatment in {TableTreatment.REBUILT, TableTreatment.NEW}


class ShadowPlan(Struct, frozen=True):
    """The plan by which the standby version of a blue/green upgrade builds its state.

    The standby copies some tables from the active version, and computes the other tables from
    the input. It runs only the agents that the computed tables need. Its output is discarded
    until it becomes active.

    Attributes:
        period: Identifies the most recent cutover that made this version inactive
            (`Deactivation.period`). It is 0 if this version was never active.
        tables: The plan for each of the standby's tables, by name.
        dropped: The tables that only the active version has.
        idle_agents: The standby's agents that receive no records.
        shared_reads: The copied tables that are used by running agents or callbacks.
        skipped: The input topics that the standby does not fetch. It commits the active
            version's offsets for them.
        deferred: Topics that the active version does not read, and that the standby starts
            to read only when it becomes active.
        consumed: Topics that the active version does not read, but that an event-time table
            of the standby needs. The standby reads them before the cutover, and discards
            the resulting output.
        unfed: Topics that link two running agents, but get no records from the standby. The
            send was unknown when the standby started, so the topic counts as external, and the
            standby discards sends to it.
        lost_writers: Maps rebuilt tables to the processors that have written them in the active
            version, and that have no counterpart in the standby.
    """

    period: int = 0
    tables: dict[str, ShadowTablePlan] = field(default_factory=dict[str, ShadowTablePlan])
    dropped: tuple[str, ...] = ()
    idle_agents: frozenset[str] = frozenset()
    shared_reads: frozenset[str] = frozenset()
    skipped: frozenset[str] = frozenset()
    deferred: frozenset[str] = frozenset()
    consumed: frozenset[str] = frozenset()
    unfed: frozenset[str] = frozenset()
    lost_writers: dict[str, list[str]] = field(default_factory=dict[str, list[str]])

    @property
    def expendable_topics(self) -> frozenset[str]:
        """The topics in which the standby may miss records without harm.

        It is not an error if Kafka deletes their records before the standby has read them. The
        set consists of these topics:

        - The input topics that the standby does not fetch (``skipped``).
        - If the standby was never active, also the topics that it starts to read only when it
          becomes active (``deferred``).
        """
        return self.skipped if self.period else self.skipped | self.deferred

    def is_retimed(self, table: str) -> bool:
        return table in self.tables and bool(self.tables[table].retimed)

    @property
    def carried(self) -> dict[str, ShadowTablePlan]:
        return {n: t for n, t in self.tables.items() if t.treatment is TableTreatment.CARRIED}

    @property
    def computed(self) -> dict[str, ShadowTablePlan]:
        return {name: table for name, table in self.tables.items() if table.is_computed}


class ActiveVersionPosition(NamedTuple):
    """How far the active version of a blue/green upgrade has read one input partition.

    Attributes:
        offset: The active version's committed offset.
        clock_ms: The stream time of the partition, or None if it is not known.
        delay_ms: How far the partition's event times usually lag behind the wall clock, or
            None if that is not known. See `decisions.event_time.watermarks`.
    """

    offset: Offset
    clock_ms: int | None = None
    delay_ms: int | None = None


class ChangelogCopyPosition(Struct, frozen=True):
    """How far the standby in a blue/green upgrade has copied one changelog partition.

    The standby copies the active version's changelog. It saves this position periodically,
    and at every commit during a cutover. After a restart, the standby may copy some records
    again, which is harmless.

    Attributes:
        period: The number of the cutover at which the standby last became inactive, or 0
            (`ShadowPlan.period`). A position from an earlier period is obsolete.
        topic_id: The topic id of the active version's changelog.
        offset: The next offset to copy.
        complete_ms: The Unix time at which copying began or last caught up. If this time is
            too long ago, Kafka may have removed tombstones that were not copied yet.
        generation: The changelog's generation (see `decisions.changelog_loss`). None if the
            stored position has none, as after a cutover.
    """

    period: int
    topic_id: str
    offset: int
    complete_ms: int
    generation: int | None = None


class Deactivation(Struct, frozen=True):
    """The most recent blue/green cutover that made this version inactive.

    The upgrade command stores this value.

    Attributes:
        period: Identifies the cutover. It is the value of `UpgradeRole.number` at that time.
        allows_calls: Whether this version's agents may call external services while they
            catch up with the input before a rollback. ``--with-calls`` sets this flag.
    """

    period: int
    allows_calls: bool = False


def resolve_source_table_name(name: str, table: TableDefinition, names: Mapping[str, str]) -> str:
    """Return the name that a table has in the other version of a blue/green upgrade.

    ``names`` maps renamed tables and joins to their names in the other version. An internal table,
    such as a key index, is renamed along with the join or table that it belongs to.
    """
    if name in names:
        return names[name]
    if table.owner in names and name.startswith(table.owner):
        return names[table.owner] + name.removeprefix(table.owner)
    return name


def is_listed_for_rebuild(name: str, table: TableDefinition, rebuild: Collection[str]) -> bool:
    """Return whether a table is listed in the application's ``rebuild=`` option.

    An internal table also counts as listed if the join or table that it belongs to is listed.
    """
    return name in rebuild or table.owner in rebuild
