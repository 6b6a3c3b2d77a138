"""Reports the status of a blue/green upgrade.

The status shows how far the inactive version (the standby) has caught up, and the risks of a
cutover.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple

from onceflow.decisions.dataflow import (
    AGENT,
    CALLBACK,
    Access,
    Edge,
    EdgeOrigin,
    describe_processor,
)
from onceflow.decisions.deployment.state_changes import (
    CHANGES_OF_KEYS,
    compare_state,
    list_table_versions,
)
from onceflow.decisions.upgrade.cutover import WindowClosingProgress, window_overlap_ms
from onceflow.decisions.upgrade.table_manifest import Manifest, ShadowPlan, TableTreatment
from onceflow.engine.context.upgrade_role_enforcement import (
    map_renamed_tables_and_agents,
    merge_closed_windows,
)
from onceflow.engine.context.worker_context import dead_letter_topic_name
from onceflow.engine.event_time.grid_windows import load_grid
from onceflow.engine.metadata import kinds
from onceflow.engine.runtime.deployment_review import map_pending_topics
from onceflow.engine.runtime.program_checks import describe_standby_copy
from onceflow.engine.watermarks.window_timing_settings import has_sessions
from onceflow.errors import DataAtRisk
from onceflow.ids import PATTERN_SUFFIX, Partition
from onceflow.operate.lag import fetch_last_rescale
from onceflow.operate.progress_reporting import pluralize
from onceflow.operate.rescale_aftermath import iter_cutover_blockers
from onceflow.operate.upgrade.cutover_readiness import (
    BacklogKind,
    CutoverBacklogReader,
    VersionPairOffsets,
    describe_backlog,
    describe_missing_workers,
    find_shared_topics,
    pair_input_offsets,
)
from onceflow.operate.upgrade.dead_letter_impact import ShadowFailures, count_shadow_failures
from onceflow.operate.upgrade.rebuild_checks import RebuiltTableChecker, RebuiltTableReport
from onceflow.operate.upgrade.stranded_input import find_stranded_input
from onceflow.operate.upgrade.version_state_reader import VersionPairReader, VersionSnapshot

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime


class Progress(NamedTuple):
    """How far the standby of a blue/green upgrade has caught up with the active version.

    Tables are identified by their names in the standby.

    Attributes:
        inputs: The two versions' committed offsets in each input partition that both read.
        only_active, only_standby: The windowed tables and timers that exist only in the active
            version, or only in the standby.
        overlap_ms: If a rebuilt table's window size has changed, the standby's first window
            may overlap windows that the active version has already emitted. This maps each
            such table to the length of the overlap.
        cut_sessions: The rebuilt tables whose session windows close earlier in the standby
            than in the active version. A cutover could lose some of their sessions.
    """

    active: VersionSnapshot
    standby: VersionSnapshot
    inputs: list[VersionPairOffsets]
    only_active: list[str]
    only_standby: list[str]
    overlap_ms: dict[str, int]
    cut_sessions: tuple[str, ...] = ()

    @property
    def is_rollback(self) -> bool:
        return self.active.descends_from(self.standby.name)

    def find_unshared_topics(self, version: VersionSnapshot) -> list[str]:
        """Return the input topics that only ``version`` reads, not the upgrade's other version."""
        shared = find_shared_topics(self.active, self.standby)
        unshared = version.topics - version.internal_topics - shared
        return sorted(each for each in unshared if not each.endswith(PATTERN_SUFFIX))


def compute_upgrade_progress(
    runtime: EngineRuntime, active: VersionSnapshot, standby: VersionSnapshot
) -> Progress:
    """Compute an upgrade's progress from snapshots of the active version and the standby.

    ``runtime`` may belong to either version.
    """
    names = map_renamed_tables_and_agents(active.begun, standby.name, standby.begun)
    carried = (standby.plan or ShadowPlan()).carried

    def get_windowed_tables(
        version: VersionSnapshot, renamed: Mapping[str, str]
    ) -> dict[str, WindowClosingProgress]:
        tables = merge_closed_windows(version.reports.values(), renamed)
        return {name: closed for name, closed in sorted(tables.items()) if name not in carried}

    emitted, computed = get_windowed_tables(active, names), get_windowed_tables(standby, {})
    both = [name for name in emitted if name in computed]
    overlap_ms = {
        name: _compute_overlap_ms(emitted[name], computed[name])
        for name in both
        if computed[name].partitions
    }
    sessions = {
        str(each.name) for each in runtime.state_registry.list_state_sources() if has_sessions(each)
    }
    if runtime.app.conf.id == active.name:
        sessions = {names.get(name, name) for name in sessions}
    return Progress(
        active,
        standby,
        pair_input_offsets(active, standby),
        [name for name in emitted if name not in computed],
        [name for name in computed if name not in emitted],
        {name: each for name, each in overlap_ms.items() if each},
        tuple(
            name
            for name in both
            if name in sessions and computed[name].windows.lag_ms < emitted[name].windows.lag_ms
        ),
    )


def _compute_overlap_ms(emitted: WindowClosingProgress, computed: WindowClosingProgress) -> int:
    windows = computed.windows
    grid = load_grid(windows.grid) if windows.grid else None
    return window_overlap_ms(emitted, windows, computed.partitions, grid, computed.grid_ends_ms)


def describe_window_overlap(progress: Progress) -> str:
    """Return the status message for a cutover that waits because windows would overlap.

    If a blue/green upgrade changes the window size, a new window may cover a period that the
    old version has already emitted. The cutover then waits for a window boundary that both
    versions share.
    """
    return (
        f"windows of {', '.join(progress.overlap_ms)} would overlap a period that "
        f"{progress.active.name} has already emitted, until the window boundaries of both versions "
        "coincide (--now accepts the overlap)"
    )


class CutoverRisks(NamedTuple):
    """The ways in which results could be wrong after a blue/green cutover.

    Attributes:
        blockers: The risks that block the cutover, unless the user passes ``--accept``.
        warnings: The risks that do not block the cutover.
        tables: One report for each table that the standby rebuilds from the input.
    """

    blockers: list[str]
    warnings: list[str]
    tables: list[RebuiltTableReport]


def find_static_cutover_blockers(progress: Progress) -> Iterator[str]:
    """Yield a message for each obstacle to a cutover that metadata alone reveals.

    No table is read. An example is an agent that is paused in the active version, but would
    start running in the standby.
    """
    active, standby = progress.active.name, progress.standby.name
    if not progress.is_rollback:  # The old version has always lacked the new version's tables.
        yield from _describe_possible_renames(progress)
    plan = progress.standby.plan or ShadowPlan()
    if plan.unfed:
        yield (
            f"{standby} sends to {', '.join(sorted(plan.unfed))}, but that was unknown at its "
            "start, so shadow mode has discarded those records. The tables that are computed from "
            "them would be incomplete. List the topic in uses= of the sender, and run 'onceflow "
            f"reset MODULE:APP --execute' for {standby}."
        )
    for table, writers in _list_lost_writers(plan, progress.standby.manifest):
        names = ", ".join(map(describe_processor, writers))
        yield (
            f"In {active}, table {table} is written by {names}, but {standby} has rebuilt it "
            "without that writer so far. If the writer still exists, list the table in its uses=, "
            f"and run 'onceflow reset MODULE:APP --execute' for {standby}. Otherwise carry the "
            "table over."
        )
    if progress.cut_sessions:
        yield (
            f"The session windows of {', '.join(progress.cut_sessions)} close earlier in {standby} "
            f"than in {active}. Sessions that are still open in {active} and already closed in "
            f"{standby} would be lost. Use the same gap and grace in both versions."
        )
    names, manifest = (
        map_renamed_tables_and_agents(progress.active.begun, standby, progress.standby.begun),
        progress.standby.manifest,
    )
    paused = {names.get(each, each) for each in progress.active.notes.scan(kinds.PAUSED_AGENT)}
    paused -= progress.standby.notes.scan(kinds.PAUSED_AGENT).keys()
    if paused := sorted(paused if manifest is None else paused.intersection(manifest.agents)):
        yield (
            f"These agents are paused in {active}, and would run in {standby}: "
            f"{', '.join(paused)}. Resume them with 'onceflow agent resume MODULE:APP AGENT' in "
            f"{active}."
        )


def _list_lost_writers(
    plan: ShadowPlan, manifest: Manifest | None
) -> Iterator[tuple[str, list[str]]]:
    """Yield the plan's lost writers by table, except those that have written since it was made."""
    written: set[Edge] = set()
    if manifest is not None:
        current = {AGENT + e for e in manifest.agents} | {CALLBACK + e for e in manifest.tables}
        own = [each.edge for each in manifest.edges if each.origin is not EdgeOrigin.INHERITED]
        written = {each for each in own if each.processor in current}
    for table, writers in sorted(plan.lost_writers.items()):
        if lost := [each for each in writers if Edge(each, Access.WRITES, table) not in written]:
            yield table, lost


def _describe_possible_renames(progress: Progress) -> Iterator[str]:
    active, standby = progress.active, progress.standby
    advice = "If you renamed them, restart the workers of the new version with --renamed NEW=OLD"
    manifest, former, plan = standby.manifest, active.manifest, standby.plan
    carries_state = manifest is not None and manifest.carries_state
    advice += ", after 'onceflow reset MODULE:APP --execute' for it." if carries_state else "."
    if progress.only_active and progress.only_standby:
        yield (
            f"Only {active.name} has the windowed tables or timers "
            f"{', '.join(progress.only_active)}, and only {standby.name} has "
            f"{', '.join(progress.only_standby)}. If they were only renamed, some results would be "
            f"lost or duplicated. {advice}"
        )
    elif carries_state and former is not None and plan is not None:
        # The cutover drains pending topics, so the marks of their finished records are no state.
        marks = {*map_pending_topics(former.repartition_topics).values()}
        dropped = {
            name: table
            for name, table in former.tables.items()
            if name in plan.dropped and table.changelog not in marks
        }
        twins = [
            f"{name}={old_name}"
            for name, new in sorted(plan.tables.items())
            if not new.source and not new.definition.owner
            for old_name, old in sorted(dropped.items())
            if not old.owner and not new.definition.describe_difference(old)
        ]
        if twins:
            yield (
                f"{standby.name} drops tables of {active.name}, and has new tables with the same "
                f"definition: {', '.join(twins)}. If they were only renamed, their state would be "
                f"lost. {advice}"
            )


def _iter_repartitioned_tables(active: VersionSnapshot, standby: VersionSnapshot) -> Iterator[str]:
    """Yield a warning for each carried table whose records now arrive with other keys."""
    if standby.plan is None or standby.manifest is None or active.manifest is None:
        return
    carried = standby.plan.carried
    new = {
        carried[e.name].source: e
        for e in list_table_versions(standby.manifest)
        if e.name in carried
    }
    old = {each.name: each for each in list_table_versions(active.manifest) if each.name in new}
    for change in compare_state(old, new):
        if change.kind in CHANGES_OF_KEYS:
            yield (
                f"{standby.name} carries {change.subject} over, but {change.detail}. Unless each "
                "key keeps its partition, agents will not find its entry: add "
                f"{change.subject} to rebuild=, run 'onceflow reset MODULE:APP --execute' for the "
                "new version, and start it again."
            )


class CutoverRiskChecker:
    """Runs all checks that precede a blue/green cutover.

    Repeated checks read only new data from Kafka. Close the checker after use.
    """

    def __init__(self, runtime: EngineRuntime) -> None:
        self._runtime = runtime
        self._rebuilds: RebuiltTableChecker | None = None
        self._no_failures_until: Mapping[Partition, int] | None = None

    def close(self) -> None:
        """Close the clients."""
        if self._rebuilds is not None:
            self._rebuilds.close()

    async def find_risks(self, progress: Progress, *, is_paused: bool = False) -> CutoverRisks:
        """Return the ways in which a cutover could give wrong results.

        ``is_paused`` means that the cutover has stopped the active version and the standby at the
        same input offsets.
        """
        active, standby = progress.active, progress.standby
        risks = CutoverRisks([*find_static_cutover_blockers(progress)], [], [])
        risks.warnings.extend(_iter_repartitioned_tables(active, standby))
        is_own = standby.name == self._runtime.app.conf.id  # Only the own suffix is known.
        if is_own and (copy := describe_standby_copy(standby.name, active.name)):
            risks.warnings.append("{}. Fix: {}.".format(*copy))
        if not is_paused:  # Watermarks only rise, so the check before the pause still holds.
            clients = self._runtime.clients
            rescale = await fetch_last_rescale(clients.config, clients.admin, active.name)
            risks.blockers.extend(iter_cutover_blockers(rescale, active.committed))
        if not (is_paused or progress.is_rollback):
            for message, is_certain in await find_stranded_input(self._runtime.clients, standby):
                (risks.blockers if is_certain else risks.warnings).append(message)
        count, uncertain = await self._count_shadow_failures(standby.name)
        if uncertain:
            risks.warnings.append(
                f"{standby.name} has dead-lettered {pluralize(uncertain, 'record')} whose topic "
                "was deleted or recreated after the replay. Its state lacks such a record unless "
                "it processed the copy before that. Check the affected keys, which the "
                "dead-letter queue shows."
            )
        if count:
            # Failures from before the old version's own cutover look the same as new ones.
            may_be_old = progress.is_rollback and bool(standby.begun.after)
            (risks.warnings if may_be_old else risks.blockers).append(
                f"{standby.name} has dead-lettered (given up on) {count:,} "
                f"{'record' if count == 1 else 'records'} that its state lacks. Inspect the "
                "dead-letter records with 'onceflow dlq list MODULE:APP', fix the cause, and send "
                "them back with 'onceflow dlq replay MODULE:APP --all --execute'."
            )
        plan = standby.plan
        if plan is not None and plan.computed:
            if self._rebuilds is None:
                self._rebuilds = RebuiltTableChecker(self._runtime, active, standby)
            risks.tables.extend(await self._rebuilds.refresh(active, standby, is_paused=is_paused))
        for table in risks.tables:
            risks.blockers.extend(table.blockers)
            risks.warnings.extend(table.warnings)
        return risks

    async def _count_shadow_failures(self, standby: str) -> ShadowFailures:
        """Count the records that failed in the standby version of a blue/green upgrade.

        Counting reads the standby's dead-letter topic. If the count is zero, the topic is not
        read again until it grows.
        """
        admin = self._runtime.clients.admin
        topics = await admin.describe_topics([dead_letter_topic_name(standby)])
        partitions = [
            Partition(t.name, n) for t in topics.values() for n in range(t.partition_count)
        ]
        ends = await admin.fetch_end_offsets(partitions) if partitions else {}
        if not any(ends.values()) or ends == self._no_failures_until:
            return ShadowFailures()
        counts = await count_shadow_failures(self._runtime, standby)
        self._no_failures_until = None if any(counts) else ends
        return counts


def check_no_blockers(active: str, blockers: Iterable[str]) -> None:
    """Reject a cutover if anything blocks it.

    Raises:
        DataAtRisk: there are blockers. The message lists all of them, and the exit code is 4.
    """
    if text := "\n".join(blockers):
        raise DataAtRisk(
            f"{text}\nNothing was changed: {active} is still active. To proceed anyway, add "
            "--accept. See 'onceflow docs blue-green'."
        )


def report_accepted_blockers(blockers: Iterable[str], report: Callable[[str], None]) -> None:
    """Report the blockers that ``--accept`` overrides."""
    for each in blockers:
        report(f"Accepted: {each}")


class TableUpgradeStatus(NamedTuple):
    """The status of one table in a blue/green upgrade.

    The inactive version (the standby) fills the table before it takes over.

    Attributes:
        treatment: How the standby fills the table, as a `TableTreatment` value. "dropped" if the
            standby no longer has the table.
        source: The table's name in the active version. "" if that version lacks the table.
        copy_lag: For a table that is copied from the active version, the number of changelog
            offsets that remain to be copied.
        is_read_in_shadow_mode: Whether the standby's agents read this table while it is still being
            copied from the active version.
        report: For a table that is rebuilt from the input, the result of comparing it with the
            active version's table.
    """

    name: str
    treatment: str
    source: str = ""
    copy_lag: int | None = None
    is_read_in_shadow_mode: bool = False
    report: RebuiltTableReport | None = None


class UpgradeStatus(NamedTuple):
    """The status of a blue/green upgrade: its progress, its tables and the cutover's risks.

    Attributes:
        waiting_for: The reasons why a cutover would have to wait now. ``--accept`` does not
            override them.
    """

    progress: Progress
    tables: list[TableUpgradeStatus]
    risks: CutoverRisks
    waiting_for: list[str]


async def read_upgrade_status(versions: VersionPairReader) -> UpgradeStatus:
    """Read the state of an upgrade, and run the checks of a cutover. Changes nothing."""
    active, standby = await versions.read_both_versions()
    await versions.check_can_take_over(active, standby)
    with closing(CutoverRiskChecker(versions.runtime)) as checks:
        risks = await checks.find_risks(compute_upgrade_progress(versions.runtime, active, standby))
    progress, reader = (
        compute_upgrade_progress(versions.runtime, *await versions.read_both_versions()),
        CutoverBacklogReader(versions),
    )
    active, standby = progress.active, progress.standby
    backlog = await reader.drop_empty_ranges(await reader.find_unprocessed_ranges(active, standby))
    plan, reports = standby.plan or ShadowPlan(), {each.name: each for each in risks.tables}
    copying = {BacklogKind.COPY, BacklogKind.BEGIN_COPY, BacklogKind.UNASSIGNED_COPY}
    copies = [each for each in backlog if each.work in copying]
    tables = [
        TableUpgradeStatus(
            name,
            table.treatment.value,
            table.source,
            sum(at.end - at.start for at in copies if at.subject == name)
            if table.treatment is TableTreatment.CARRIED
            else None,
            name in plan.shared_reads,
            reports.get(name),
        )
        for name, table in sorted(plan.tables.items())
    ]
    tables += [TableUpgradeStatus(name, "dropped", name) for name in plan.dropped]
    waiting_for = [
        *describe_missing_workers(active, standby),
        *describe_backlog(active, standby, backlog),
    ]
    waiting_for += [describe_window_overlap(progress)] if progress.overlap_ms else []
    return UpgradeStatus(progress, tables, risks, waiting_for)
