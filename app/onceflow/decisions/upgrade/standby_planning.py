"""Plans how the standby (inactive) version in a blue/green upgrade builds its state.

Each table of the standby is either *carried* (copied from the active version) or *computed*
from the input. `decisions.upgrade.table_manifest` explains both kinds. The `ShadowPlan` is
derived from each version's list of tables (its manifest), and from the topics and tables that
the standby's code uses. There are three steps:

1. Match the tables. `match_tables_across_versions` pairs each table with its counterpart in
   the active version, and decides whether the table can be carried.
2. Select the code to run: every agent, callback or join that a computed table depends on. If
   a callback or join is selected, the tables that trigger it must be computed too, because a
   carried table triggers nothing.
3. Select the topics to read: those that the running agents need. All other input is skipped,
   or left until the standby becomes active.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

from msgspec.structs import replace

from onceflow.decisions.dataflow import AGENT, CALLBACK, Access, Edge
from onceflow.decisions.upgrade.table_manifest import (
    Manifest,
    ShadowPlan,
    ShadowTablePlan,
    TableDefinition,
    TableTreatment,
    is_listed_for_rebuild,
    resolve_source_table_name,
)
from onceflow.errors import ConfigError


class RebuildRequiredError(ConfigError):
    """A new version must compute further tables; ``rebuild`` has the list that it needs."""

    rebuild: tuple[str, ...] = ()


class DataflowProcessor(NamedTuple):
    """The topics and tables that one agent, table callback or join uses.

    Attributes:
        agent: The agent's name, or "" if the processor is not an agent.
        reads: The topics that the processor reads. Empty for an agent that reads an in-memory
            channel.
        sends: The topics that the processor sends to.
        through: The topics in ``sends`` that the processor may also read back, as ``through()``
            does.
        uses: The tables that the processor may read or write.
        driven_by: The tables whose state triggers the processor's output, such as the table that a
            callback is attached to.
        has_output: Whether the processor may send records or write to sinks.
    """

    agent: str = ""
    reads: frozenset[str] = frozenset()
    sends: frozenset[str] = frozenset()
    through: frozenset[str] = frozenset()
    uses: frozenset[str] = frozenset()
    driven_by: frozenset[str] = frozenset()
    has_output: bool = True


class ShadowDataflow(NamedTuple):
    """The agents, callbacks, joins and topics of the standby version in a blue/green upgrade.

    Attributes:
        processors: The standby's agents, callbacks and joins.
        shared: The topics that both the active and the standby version read.
        internal: The topics that only the standby writes and reads.
        added: The other topics that only the standby reads.
        timed: The tables that depend on event time, such as windowed tables.
        external: The topics in ``added`` that seem to be written by other programs,
            because neither version's code names them as an output.
    """

    processors: Sequence[DataflowProcessor]
    shared: frozenset[str]
    internal: frozenset[str]
    added: frozenset[str]
    timed: frozenset[str]
    external: frozenset[str] = frozenset()


class UpgradeVersionPair(NamedTuple):
    """The standby and the active application version of a blue/green upgrade.

    Attributes:
        standby: The description of the standby's tables and topics.
        active: The description of the active version's tables and topics.
        names: Maps the standby's renamed tables to their names in the active version.
        is_rollback: Whether the standby is older than the active version.
        other_inputs: Says which of the standby's tables get their records differently, and how.
        retimed: Maps these tables to their `ShadowTablePlan.retimed`.
    """

    standby: Manifest
    active: Manifest
    names: Mapping[str, str]
    is_rollback: bool
    other_inputs: Mapping[str, str] = MappingProxyType({})
    retimed: Mapping[str, tuple[str, ...]] = MappingProxyType({})

    @property
    def newer(self) -> Manifest:
        """The manifest (list of tables and topics) of the newer of the two versions.

        The newer version is the standby in an upgrade, and the active version in a rollback. In
        both cases, its manifest decides how state is transferred.
        """
        return self.active if self.is_rollback else self.standby


def match_tables_across_versions(pairing: UpgradeVersionPair) -> dict[str, ShadowTablePlan]:
    """Decide for each table whether it is copied, rebuilt or new in a blue/green upgrade.

    The tables are those of the standby (inactive) version.

    Raises:
        ConfigError: A table of a new version cannot be copied, and is missing from ``rebuild=``.
            Also raised if ``renamed=`` maps two tables to the same old name.
    """
    sources = _resolve_source_table_names(pairing)
    tables = {name: _plan_standby_table(name, source, pairing) for name, source in sources.items()}
    newer = pairing.newer
    if not newer.carries_state or pairing.is_rollback:
        return tables
    unlisted = {
        name: table
        for name, table in tables.items()
        if table.difference and not is_listed_for_rebuild(name, table.definition, newer.rebuild)
    }
    if unlisted:
        causes = "; ".join(f"{name} has {table.difference}" for name, table in unlisted.items())
        advice = _advise_partition_counts(unlisted, pairing.active)
        raise _build_rebuild_error(
            f"Some tables cannot take the state of the old version: {causes}.{advice}",
            unlisted,
            newer,
        )
    return tables


def _advise_partition_counts(tables: Mapping[str, ShadowTablePlan], active: Manifest) -> str:
    """Return how to carry the tables that differ only in their count, as after a rescale."""
    fixes = [
        f"partitions={count} for {table.definition.owner or name}"
        for name, table in tables.items()
        for theirs in [active.tables[table.source]]
        for count in [theirs.partitions]
        if count != table.definition.partitions
        and not replace(table.definition, partitions=count).describe_difference(theirs)
    ]
    if not fixes:
        return ""
    settings = ", ".join(dict.fromkeys(fixes))
    return f" To keep the state, set {settings}, and for any group_by() that feeds such a table."


def _resolve_source_table_names(pairing: UpgradeVersionPair) -> dict[str, str]:
    """Map each of the standby's tables to its name in the active version.

    In a blue/green upgrade, a table keeps its name unless ``renamed=`` says otherwise. For
    example, if table ``a`` was renamed to ``b``, then ``b`` maps to ``a``. If the standby also
    declares a new table ``a``, that table maps to "", because the old ``a`` now belongs to
    ``b``.
    """
    tables = pairing.standby.tables
    sources = {
        name: resolve_source_table_name(name, table, pairing.names)
        for name, table in tables.items()
    }
    renamed = Counter(source for name, source in sources.items() if source != name)
    if repeated := sorted(source for source, count in renamed.items() if count > 1):
        raise ConfigError(
            f"renamed= gives the state of {', '.join(repeated)} to more than one table. No records "
            "were processed. List each old name only once. See 'onceflow docs blue-green'."
        )
    return {
        name: "" if source == name and name in renamed else source
        for name, source in sources.items()
    }


def _plan_standby_table(name: str, source: str, pairing: UpgradeVersionPair) -> ShadowTablePlan:
    own, newer = pairing.standby.tables[name], pairing.newer
    theirs = pairing.active.tables.get(source)
    retimed = pairing.retimed.get(name, ())
    if theirs is None:
        return ShadowTablePlan(TableTreatment.NEW, own, retimed=retimed)
    listed: tuple[str, TableDefinition] = (source, theirs) if pairing.is_rollback else (name, own)
    difference = own.describe_difference(theirs) or pairing.other_inputs.get(name, "")
    is_carried = (
        newer.carries_state and not difference and not is_listed_for_rebuild(*listed, newer.rebuild)
    )
    treatment = TableTreatment.CARRIED if is_carried else TableTreatment.REBUILT
    return ShadowTablePlan(treatment, own, source, theirs.changelog, difference, retimed=retimed)


def _build_rebuild_error(
    cause: str, tables: Mapping[str, ShadowTablePlan], newer: Manifest
) -> ConfigError:
    names = {table.definition.owner or name for name, table in tables.items()}
    rebuild = sorted({*newer.rebuild, *names})
    error = RebuildRequiredError(
        f"{cause} No records were processed. To compute them from the input, start this version "
        f"with rebuild={rebuild}. See 'onceflow docs blue-green'."
    )
    error.rebuild = tuple(rebuild)
    return error


def plan_standby(pairing: UpgradeVersionPair, flow: ShadowDataflow, period: int) -> ShadowPlan:
    """Plan how the standby (inactive) version of a blue/green upgrade builds its state.

    Cutovers are numbered. ``period`` is the number of the cutover at which the standby last
    became inactive, or 0 if it was never active.

    Raises:
        ConfigError: The new version has to compute a table from the input, but ``rebuild=``
            does not list that table.
    """
    tables = match_tables_across_versions(pairing)
    running = list(flow.processors)
    if pairing.newer.carries_state:
        tables, running = _mark_required_tables_computed(
            pairing, flow, _mark_dormant_tables(tables, flow)
        )
    computed = {name for name, table in tables.items() if table.is_computed}
    for name in computed:
        tables[name] = replace(
            tables[name], inputs=_find_input_topics(name, computed, running, flow)
        )
    idle = [each for each in flow.processors if each not in running]
    skipped = flow.shared
    if running:
        skipped &= _union_names(each.reads for each in idle)
        skipped -= _union_names(each.reads | each.through for each in running)
    added = flow.added | (flow.internal - _union_names(each.sends for each in running))
    read = frozenset(
        t for t in added if _is_read_before_cutover(t, running, flow, computed, tables)
    )
    sources = {table.source for table in tables.values()}
    return ShadowPlan(
        period=period,
        tables=tables,
        dropped=tuple(sorted(pairing.active.tables.keys() - sources)),
        idle_agents=frozenset(each.agent for each in idle if each.agent),
        shared_reads=_union_names(each.uses for each in running) - computed,
        skipped=skipped,
        deferred=added - read,
        consumed=read & _union_names(each.reads for each in running if each.has_output),
        unfed=flow.external
        & _union_names(each.reads for each in running if each.uses & computed)
        & _union_names(each.sends for each in running if each.sends.isdisjoint(each.reads)),
    )


def complete_rebuild(
    pairing: UpgradeVersionPair, flow: ShadowDataflow
) -> tuple[set[str], ShadowPlan]:
    """Return all that a new version must list in ``rebuild=``, and its plan with that list."""
    while True:
        try:
            return {*pairing.standby.rebuild}, plan_standby(pairing, flow, 0)
        except RebuildRequiredError as error:
            pairing = pairing._replace(standby=replace(pairing.standby, rebuild=error.rebuild))


def _mark_dormant_tables(
    tables: Mapping[str, ShadowTablePlan], flow: ShadowDataflow
) -> dict[str, ShadowTablePlan]:
    """Return the table plans, with ``DORMANT`` set on tables that stay empty until cutover.

    A join or a table can own internal tables. In a blue/green upgrade, the standby version may
    copy the owner's state from the active version. If the standby's code gives that owner a
    new internal table, the active version has nothing to copy into it. The new table is then
    marked as dormant.
    """
    carried = {name for name, table in tables.items() if table.treatment is TableTreatment.CARRIED}
    joined = _union_names(each.driven_by for each in flow.processors if each.driven_by & carried)
    return {
        name: replace(table, treatment=TableTreatment.DORMANT)
        if table.treatment is TableTreatment.NEW
        and table.definition.owner
        and (name in joined or table.definition.owner in carried)
        else table
        for name, table in tables.items()
    }


def _mark_required_tables_computed(
    pairing: UpgradeVersionPair, flow: ShadowDataflow, tables: dict[str, ShadowTablePlan]
) -> tuple[dict[str, ShadowTablePlan], list[DataflowProcessor]]:
    """Decide which code the standby of a blue/green upgrade runs, and which tables it computes.

    The standby either copies a table from the active version, or computes the table from the
    input. Only a computed table triggers callbacks and joins.

    Suppose that a callback or join of table A writes to table B. If B is computed, that callback
    or join must run, so A must be computed too. This function applies the rule until nothing
    changes, and updates ``tables`` in place.

    Computing a table that would have been copied discards its old state. Raise `ConfigError` if
    the user has not allowed that with ``rebuild=``. A rollback needs no such permission.

    Returns:
        A pair: ``tables``, and a list of the agents, callbacks and joins that run.
    """
    replaced: dict[str, ShadowTablePlan] = {}
    while True:
        computed = {name for name, table in tables.items() if table.is_computed}
        dormant = {
            name for name, table in tables.items() if table.treatment is TableTreatment.DORMANT
        }
        running = _find_running_processors(computed, dormant, flow)
        # A copied table triggers no callbacks or joins. If they must run, their table is computed
        # from the input instead.
        driving = _union_names(each.driven_by for each in running) - computed
        if not driving:
            break
        for name in driving:
            if name in dormant:
                tables[name] = replace(tables[name], treatment=TableTreatment.NEW)
            else:
                tables[name] = replaced[name] = replace(
                    tables[name], treatment=TableTreatment.REBUILT
                )
    # In an upgrade, recomputing discards the old version's state, so it needs rebuild=. In a
    # rollback, the standby has its own state as of the cutover.
    if replaced and not pairing.is_rollback:
        raise _build_rebuild_error(
            f"Tables that are new or rebuilt depend on the results of {', '.join(sorted(replaced))}"
            ", but carried windows, timers and joins emit nothing before the cutover, and a "
            "carried deduplicate() would drop the old records.",
            replaced,
            pairing.newer,
        )
    return tables, running


def _find_running_processors(
    computed: set[str], dormant: set[str], flow: ShadowDataflow
) -> list[DataflowProcessor]:
    """Return the agents, callbacks and joins that must run to fill the ``computed`` tables.

    In a blue/green upgrade, these tables are computed from the input instead of being copied. The
    ``dormant`` tables stay empty until the cutover, so they trigger no callback or join.
    """
    found = [
        each
        for each in flow.processors
        if each.uses & computed and (each.agent or not each.driven_by & dormant)
    ]
    if computed - _union_names(each.uses for each in found):
        found = [each for each in flow.processors if each.agent or each in found]  # used by a task
    return _add_upstream_processors(found, flow.processors, flow)


def _add_upstream_processors(
    found: Sequence[DataflowProcessor],
    candidates: Sequence[DataflowProcessor],
    flow: ShadowDataflow,
) -> list[DataflowProcessor]:
    """Return the processors in ``found``, plus all ``candidates`` that are upstream of them.

    A processor is an agent, callback or join. Processor A is upstream of processor B if A
    sends to a topic that B reads, directly or through other candidates. A topic is ignored
    if both versions of a blue/green upgrade read it.

    If an agent reads an in-memory channel, all candidate agents count as upstream of it.
    """
    while True:
        topics = _union_names(each.reads for each in found) - flow.shared
        reads_memory = any(each.agent and not each.reads for each in found)
        more = [
            each
            for each in candidates
            if each not in found and (each.sends & topics or (reads_memory and each.agent))
        ]
        if not more:
            return list(found)
        found = [*found, *more]


def _find_input_topics(
    table: str, computed: set[str], running: Sequence[DataflowProcessor], flow: ShadowDataflow
) -> tuple[str, ...]:
    """Return the input topics that feed ``table``, directly or indirectly.

    The table belongs to the standby version in a blue/green upgrade. Only topics that both versions
    read are returned.
    """
    tables = {table}
    while True:
        found = _add_upstream_processors(
            [each for each in running if each.uses & tables], running, flow
        )
        used = _union_names(each.uses for each in found) & computed
        if used <= tables:
            return tuple(
                sorted(_union_names(each.reads | each.through for each in found) & flow.shared)
            )
        tables |= used


def _is_read_before_cutover(
    topic: str,
    running: Sequence[DataflowProcessor],
    flow: ShadowDataflow,
    computed: set[str],
    tables: Mapping[str, ShadowTablePlan],
) -> bool:
    """Return whether the standby in a blue/green upgrade reads ``topic`` before the cutover.

    Call this function only for a topic that the active version does not read.
    """
    readers = [each for each in flow.processors if topic in each.reads]
    used = _union_names(each.uses for each in readers)
    # Until the cutover, the standby cannot write to tables that it copies from the active version.
    if not used or not used.isdisjoint({*tables} - computed):
        return False
    if any(each not in running for each in readers):
        return False
    # The readers' output would be discarded. An event-time table with other inputs needs the topic
    # anyway, or its windows could close without the topic's records. A rebuilt one must not emit
    # the windows that its predecessor has emitted.
    if timed := [tables[each] for each in used & flow.timed & computed]:
        return any(each.inputs or each.source for each in timed)
    return not any(each.has_output for each in readers)


def find_lost_writers(
    plan: ShadowPlan, active: Manifest, own: Collection[Edge], names: Mapping[str, str]
) -> dict[str, list[str]]:
    """Map rebuilt tables to the active version's writers that the standby lacks.

    A writer's counterpart has the same name, or reads one of the same topics.

    Args:
        plan: The standby's plan.
        active: The active version's manifest.
        own: The standby's inputs, its writes, and the uses that no record has exercised yet.
        names: Maps the active version's renamed tables and agents to their names in the standby.
    """
    current = {AGENT + each for each in active.agents} | {CALLBACK + e for e in active.tables}
    edges = dict.fromkeys(each.edge for each in active.edges if each.edge.processor in current)
    theirs = [each.with_names(names) for each in edges]
    lost: dict[str, list[str]] = {}
    for writer, access, name in theirs:
        table = plan.computed.get(name)
        if access is not Access.WRITES or not (table and table.source) or table.definition.owner:
            continue
        inputs = {e.target for e in theirs if e[:2] == (writer, Access.READS)}
        readers = {e.processor for e in own if e.access is Access.READS and e.target in inputs}
        if not any(
            e.processor in (writer, *readers) and e.as_use[1:] == (Access.USES, name) for e in own
        ):
            lost.setdefault(name, []).append(writer)
    return lost


def find_invalidated_tables(published: ShadowPlan, plan: ShadowPlan) -> list[str]:
    """Return the tables whose state would be wrong if the standby switched to a new plan.

    In a blue/green upgrade, a plan says how the standby version fills each table. The standby has
    used ``published`` so far, and ``plan`` is the new plan. A table's state would be wrong in two
    cases:

    - The table changes from being copied to being computed, or the reverse.
    - The table is computed from input that the standby has skipped so far. This case applies
      only to a standby that has never been active.
    """
    has_skipped = bool(published.skipped or published.idle_agents)

    def is_changed(name: str, table: ShadowTablePlan) -> bool:
        before = published.tables.get(name)
        if before is not None and before.is_computed != table.is_computed:
            return True
        # A computed table is wrong if it needs input that the standby has skipped.
        lacks_input = has_skipped if before is None else bool(published.skipped & {*table.inputs})
        return table.is_computed and lacks_input and not plan.period

    return sorted(name for name, table in plan.tables.items() if is_changed(name, table))


def _union_names(sets: Iterable[frozenset[str]]) -> frozenset[str]:
    return frozenset(name for names in sets for name in names)
