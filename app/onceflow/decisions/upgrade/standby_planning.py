"""Derives a `StandbyPlan` from the manifests of two versions and the standby's dataflow.

`decisions.upgrade.manifest` explains the plan. It is made in three steps:

1. `match_tables` pairs each table with its counterpart, and decides whether it can be carried.
2. Every processor that a computed table depends on has to run. A callback or a join runs only if
   its own state is computed too, because a carried table never fires or emits.
3. The topics that running agents need are read. All other input is skipped or deferred.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from onceflow.decisions.upgrade.manifest import (
    Manifest,
    StandbyPlan,
    TableDefinition,
    TablePlan,
    Treatment,
    is_listed,
    source_of,
)
from onceflow.errors import ConfigError


class Processor(NamedTuple):
    """An agent, a table's callback or a join, as far as its code shows.

    Attributes:
        agent: the name of the agent; "" for other processors.
        reads: the topics that it gets records from. An agent without any reads a channel in memory.
        sends: the topics that it sends to.
        through: those of ``sends`` that it may read back, as ``through()`` does.
        uses: the tables that it may read or write.
        driven_by: the tables whose state makes it emit, such as a callback's own table.
        has_output: whether it may send records or write to sinks.
    """

    agent: str = ""
    reads: frozenset[str] = frozenset()
    sends: frozenset[str] = frozenset()
    through: frozenset[str] = frozenset()
    uses: frozenset[str] = frozenset()
    driven_by: frozenset[str] = frozenset()
    has_output: bool = True


class Dataflow(NamedTuple):
    """The processors and topics of the standby.

    Attributes:
        shared: the topics that both versions read.
        internal: the topics that only the standby writes and reads.
        added: the other topics that only the standby reads.
        timed: the tables whose entries become due by event time.
        external: those of ``added`` that neither version's code names as an output.
    """

    processors: Sequence[Processor]
    shared: frozenset[str]
    internal: frozenset[str]
    added: frozenset[str]
    timed: frozenset[str]
    external: frozenset[str] = frozenset()


class Pairing(NamedTuple):
    """The standby and the active version.

    Attributes:
        standby: the standby's manifest.
        active: the active version's manifest.
        names: the standby's tables that have another name in the active version.
        is_rollback: whether the standby is the older of the two.
    """

    standby: Manifest
    active: Manifest
    names: Mapping[str, str]
    is_rollback: bool

    @property
    def newer(self) -> Manifest:
        """The manifest that says how the upgrade treats state, in both directions."""
        return self.active if self.is_rollback else self.standby


def match_tables(pairing: Pairing) -> dict[str, TablePlan]:
    """Pair each table of the standby with that of the active version.

    Raises:
        ConfigError: a table of a new version cannot be carried, and ``rebuild=`` does not list it,
            or ``renamed=`` gives two tables the same source.
    """
    sources = _sources_of(pairing)
    tables = {name: _match(name, source, pairing) for name, source in sources.items()}
    newer = pairing.newer
    if not newer.carries_state or pairing.is_rollback:
        return tables
    unlisted = {
        name: table
        for name, table in tables.items()
        if table.difference and not is_listed(name, table.definition, newer.rebuild)
    }
    if unlisted:
        causes = "; ".join(f"{name} has {table.difference}" for name, table in unlisted.items())
        raise _must_rebuild(
            f"Some tables cannot take the state of the old version: {causes}.", unlisted, newer
        )
    return tables


def _sources_of(pairing: Pairing) -> dict[str, str]:
    """Return each table's name in the active version; "" if a renamed table has taken that name."""
    tables = pairing.standby.tables
    sources = {name: source_of(name, table, pairing.names) for name, table in tables.items()}
    renamed = Counter(source for name, source in sources.items() if source != name)
    if repeated := sorted(source for source, count in renamed.items() if count > 1):
        raise ConfigError(
            f"renamed= gives the state of {', '.join(repeated)} to more than one table. No records "
            "were processed. List each old name only once. See app/docs/blue-green.md."
        )
    return {
        name: "" if source == name and name in renamed else source
        for name, source in sources.items()
    }


def _match(name: str, source: str, pairing: Pairing) -> TablePlan:
    own, newer = pairing.standby.tables[name], pairing.newer
    theirs = pairing.active.tables.get(source)
    if theirs is None:
        return TablePlan(Treatment.NEW, own)
    difference = own.difference(theirs)
    listed: tuple[str, TableDefinition] = (source, theirs) if pairing.is_rollback else (name, own)
    is_carried = newer.carries_state and not difference and not is_listed(*listed, newer.rebuild)
    treatment = Treatment.CARRIED if is_carried else Treatment.REBUILT
    return TablePlan(treatment, own, source, theirs.changelog, difference)


def _must_rebuild(cause: str, tables: Mapping[str, TablePlan], newer: Manifest) -> ConfigError:
    names = {table.definition.owner or name for name, table in tables.items()}
    return ConfigError(
        f"{cause} No records were processed. To compute them from the input, start this version "
        f"with rebuild={sorted({*newer.rebuild, *names})}. See app/docs/blue-green.md."
    )


def plan_standby(pairing: Pairing, flow: Dataflow, period: int) -> StandbyPlan:
    """Return what the standby does.

    Raises:
        ConfigError: ``rebuild=`` of a new version lacks a table that has to be computed.
    """
    tables = match_tables(pairing)
    running = list(flow.processors)
    if pairing.newer.carries_state:
        tables, running = _compute_dependencies(pairing, flow, _with_dormant(tables, flow))
    computed = {name for name, table in tables.items() if table.is_computed}
    for name in computed:
        tables[name] = replace(tables[name], inputs=_inputs_of(name, computed, running, flow))
    idle = [each for each in flow.processors if each not in running]
    skipped = flow.shared
    if running:
        skipped &= _union(each.reads for each in idle)
        skipped -= _union(each.reads | each.through for each in running)
    added = flow.added | (flow.internal - _union(each.sends for each in running))
    read = frozenset(t for t in added if _is_read_early(t, running, flow, computed, tables))
    sources = {table.source for table in tables.values()}
    return StandbyPlan(
        period=period,
        tables=tables,
        dropped=tuple(sorted(pairing.active.tables.keys() - sources)),
        idle_agents=frozenset(each.agent for each in idle if each.agent),
        shared_reads=_union(each.uses for each in running) - computed,
        skipped=skipped,
        deferred=added - read,
        consumed=read & _union(each.reads for each in running if each.has_output),
        unfed=flow.external
        & _union(each.reads for each in running if each.uses & computed)
        & _union(each.sends for each in running if each.sends.isdisjoint(each.reads)),
    )


def _with_dormant(tables: Mapping[str, TablePlan], flow: Dataflow) -> dict[str, TablePlan]:
    """Leave the new parts of joins and tables empty where they belong to carried state.

    They are filled once the version is active, as after a rolling restart that adds them.
    """
    carried = {name for name, table in tables.items() if table.treatment is Treatment.CARRIED}
    joined = _union(each.driven_by for each in flow.processors if each.driven_by & carried)
    return {
        name: replace(table, treatment=Treatment.DORMANT)
        if table.treatment is Treatment.NEW
        and table.definition.owner
        and (name in joined or table.definition.owner in carried)
        else table
        for name, table in tables.items()
    }


def _compute_dependencies(
    pairing: Pairing, flow: Dataflow, tables: dict[str, TablePlan]
) -> tuple[dict[str, TablePlan], list[Processor]]:
    """Compute every table that drives a running processor; return the tables and processors.

    An old version can always do so, because it has its own state as of the cutover. A new version
    would replace carried state, so the user has to ask for that.
    """
    replaced: dict[str, TablePlan] = {}
    while True:
        computed = {name for name, table in tables.items() if table.is_computed}
        dormant = {name for name, table in tables.items() if table.treatment is Treatment.DORMANT}
        running = _running(computed, dormant, flow)
        driving = _union(each.driven_by for each in running) - computed
        if not driving:
            break
        for name in driving:
            if name in dormant:
                tables[name] = replace(tables[name], treatment=Treatment.NEW)
            else:
                tables[name] = replaced[name] = replace(tables[name], treatment=Treatment.REBUILT)
    if replaced and not pairing.is_rollback:
        raise _must_rebuild(
            f"Tables that are new or rebuilt depend on the results of {', '.join(sorted(replaced))}"
            ", but carried windows, timers and joins emit nothing before the cutover.",
            replaced,
            pairing.newer,
        )
    return tables, running


def _running(computed: set[str], dormant: set[str], flow: Dataflow) -> list[Processor]:
    """Return the processors that use a computed table, and all that send records to those."""
    found = [
        each
        for each in flow.processors
        if each.uses & computed and (each.agent or not each.driven_by & dormant)
    ]
    if computed - _union(each.uses for each in found):
        found = [each for each in flow.processors if each.agent or each in found]  # used by a task
    return _with_upstream(found, flow.processors, flow)


def _with_upstream(
    found: Sequence[Processor], candidates: Sequence[Processor], flow: Dataflow
) -> list[Processor]:
    """Add the candidates whose records reach these processors without passing a shared topic."""
    while True:
        topics = _union(each.reads for each in found) - flow.shared
        reads_memory = any(each.agent and not each.reads for each in found)
        more = [
            each
            for each in candidates
            if each not in found and (each.sends & topics or (reads_memory and each.agent))
        ]
        if not more:
            return list(found)
        found = [*found, *more]


def _inputs_of(
    table: str, computed: set[str], running: Sequence[Processor], flow: Dataflow
) -> tuple[str, ...]:
    """Return the shared topics whose records can change a computed table, also through others."""
    tables = {table}
    while True:
        found = _with_upstream([each for each in running if each.uses & tables], running, flow)
        used = _union(each.uses for each in found) & computed
        if used <= tables:
            return tuple(sorted(_union(each.reads | each.through for each in found) & flow.shared))
        tables |= used


def _is_read_early(
    topic: str,
    running: Sequence[Processor],
    flow: Dataflow,
    computed: set[str],
    tables: Collection[str],
) -> bool:
    """Return whether a topic that only the standby reads is processed before the cutover.

    Its records would have no output then, and no effect on carried tables. So it is read only if
    they have neither, or if they would be late for windows that close before the cutover.
    """
    readers = [each for each in flow.processors if topic in each.reads]
    used = _union(each.uses for each in readers)
    if not used or not used.isdisjoint({*tables} - computed):
        return False
    if any(each not in running for each in readers):
        return False
    return bool(used & flow.timed) or not any(each.has_output for each in readers)


def changed_tables(published: StandbyPlan, plan: StandbyPlan) -> list[str]:
    """Return the tables whose state would be wrong if the standby continued with another plan.

    A computed table needs the input that the standby has skipped, and a carried one must not have
    entries of its own.
    """
    has_skipped = bool(published.skipped or published.idle_agents)

    def is_changed(name: str, table: TablePlan) -> bool:
        before = published.tables.get(name)
        if before is not None and before.is_computed != table.is_computed:
            return True
        lacks_input = has_skipped if before is None else bool(published.skipped & {*table.inputs})
        return table.is_computed and lacks_input and not plan.period

    return sorted(name for name, table in plan.tables.items() if is_changed(name, table))


def _union(sets: Iterable[frozenset[str]]) -> frozenset[str]:
    return frozenset(name for names in sets for name in names)
