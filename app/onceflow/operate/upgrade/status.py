"""Reports the status of a blue/green upgrade.

The status shows how far the inactive version (the standby) has caught up, and the risks of a
cutover.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from onceflow.decisions.dataflow import (
    AGENT,
    CALLBACK,
    Access,
    Edge,
    EdgeOrigin,
    describe_processor,
)
from onceflow.decisions.deployment.input_changes import (
    describe_topics_in_former_time,
    list_topics_in_former_time,
)
from onceflow.decisions.harms import Harm, HarmName, list_refusals
from onceflow.decisions.upgrade.cutover import WindowClosingProgress, window_overlap_ms
from onceflow.decisions.upgrade.table_manifest import Manifest, ShadowPlan, TableTreatment
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.context.upgrade_role_enforcement import (
    map_renamed_tables_and_agents,
    merge_closed_windows,
)
from onceflow.engine.context.worker_context import dead_letter_topic_name
from onceflow.engine.event_time.grid_windows import load_grid
from onceflow.engine.metadata import kinds
from onceflow.engine.runtime.program_checks import describe_standby_copy
from onceflow.engine.upgrade.dead_letter_reader import (
    count_waiting_dead_letters,
    get_previously_active_versions,
)
from onceflow.engine.upgrade.pending_marks import map_pending_topics
from onceflow.engine.watermarks.window_timing_settings import has_sessions
from onceflow.errors import DataAtRisk
from onceflow.ids import PATTERN_SUFFIX, Partition
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.operate.dlq.dead_letters import map_repartition_topics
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
from onceflow.operate.upgrade.dead_letter_impact import (
    ShadowFailures,
    count_shadow_failures,
)
from onceflow.operate.upgrade.moved_keys import find_changed_counts, iter_changed_keys
from onceflow.operate.upgrade.rebuild_checks import RebuiltTableChecker, RebuiltTableReport
from onceflow.operate.upgrade.stranded_input import find_stranded_input
from onceflow.operate.upgrade.version_state_reader import VersionPairReader, VersionSnapshot
from onceflow.operate.upgrade_version_history import read_version_family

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
    plan = standby.plan or ShadowPlan()
    both = [name for name in emitted if name in computed and not plan.is_retimed(name)]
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
        blockers: The risks that block the cutover, unless the user accepts them by name.
        warnings: The risks that do not block the cutover.
        tables: One report for each table that the standby rebuilds from the input.
    """

    blockers: list[Harm]
    warnings: list[str]
    tables: list[RebuiltTableReport]


def find_static_cutover_blockers(progress: Progress) -> Iterator[Harm]:
    """Yield each obstacle to a cutover that metadata alone reveals.

    No table is read. An example is an agent that is paused in the active version, but would
    start running in the standby.
    """
    active, standby = progress.active.name, progress.standby.name
    if not progress.is_rollback:  # The old version has always lacked the new version's tables.
        yield from _describe_possible_renames(progress)
    plan = progress.standby.plan or ShadowPlan()
    yield from iter_changed_keys(progress.active, progress.standby)
    if silenced := _list_consumed_topics(progress.standby):
        yield Harm(
            HarmName.LOST_OUTPUT,
            f"Only {standby} reads {', '.join(silenced)}. It has processed records of that input "
            "in shadow mode, because an event-time table needs them, so they have produced no "
            f"output. To get it, stop {standby}, take that input out of its code, run 'onceflow "
            "reset MODULE:APP --execute' for it, and start it again. Add the input after the "
            "cutover.",
        )
    if plan.unfed:
        yield Harm(
            HarmName.SKIPPED_INPUT,
            f"{standby} sends to {', '.join(sorted(plan.unfed))}, but that was unknown at its "
            "start, so shadow mode has discarded those records. The tables that are computed from "
            "them would be incomplete. List the topic in uses= of the sender, and run 'onceflow "
            f"reset MODULE:APP --execute' for {standby}.",
        )
    for table, writers in _list_lost_writers(plan, progress.standby.manifest):
        names = ", ".join(map(describe_processor, writers))
        yield Harm(
            HarmName.LOST_WRITER,
            f"In {active}, table {table} is written by {names}, but {standby} has rebuilt it "
            "without that writer so far. If the writer still exists, list the table in its uses=, "
            f"and run 'onceflow reset MODULE:APP --execute' for {standby}. Otherwise carry the "
            "table over.",
        )
    yield from _iter_unmatched_windows(progress)
    names, manifest = (
        map_renamed_tables_and_agents(progress.active.begun, standby, progress.standby.begun),
        progress.standby.manifest,
    )
    paused = {names.get(each, each) for each in progress.active.notes.scan(kinds.PAUSED_AGENT)}
    paused -= progress.standby.notes.scan(kinds.PAUSED_AGENT).keys()
    if paused := sorted(paused if manifest is None else paused.intersection(manifest.agents)):
        yield Harm(
            HarmName.PAUSED_AGENT,
            f"These agents are paused in {active}, and would run in {standby}: "
            f"{', '.join(paused)}. Resume them with 'onceflow agent resume MODULE:APP AGENT' in "
            f"{active}.",
        )


def _iter_unmatched_windows(progress: Progress) -> Iterator[Harm]:
    active, standby = progress.active.name, progress.standby.name
    plan, manifest = progress.standby.plan or ShadowPlan(), progress.standby.manifest or Manifest()
    if topics := list_topics_in_former_time(plan, manifest):
        advice = (
            f"Before that, stop {standby}, and run 'onceflow upgrade finish MODULE:APP --abandon "
            "--execute' with its code. Then use the next version number."
        )
        if plan.period:
            advice = "Deploy that code as a new version."
        text = f"{describe_topics_in_former_time(topics)} {advice}"
        yield Harm(HarmName.UNMATCHED_WINDOWS, text)
    if progress.cut_sessions:
        yield Harm(
            HarmName.UNMATCHED_WINDOWS,
            f"The session windows of {', '.join(progress.cut_sessions)} close earlier in {standby} "
            f"than in {active}. Sessions that are still open in {active} and already closed in "
            f"{standby} would be lost. Use the same gap and grace in both versions.",
        )


def _list_consumed_topics(standby: VersionSnapshot) -> list[str]:
    """Return the topics that only the standby reads, and for which it has discarded output."""
    consumed = (standby.plan or ShadowPlan()).consumed
    return sorted(
        {
            partition.topic
            for partition, offset in standby.offsets.items()
            if partition.topic in consumed
            and offset > (standby.notes.get(kinds.FIRST_OFFSET, partition) or 0)
        }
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


def _describe_possible_renames(progress: Progress) -> Iterator[Harm]:
    active, standby = progress.active, progress.standby
    advice = "If you renamed them, restart the workers of the new version with --renamed NEW=OLD"
    manifest, former, plan = standby.manifest, active.manifest, standby.plan
    carries_state = manifest is not None and manifest.carries_state
    advice += ", after 'onceflow reset MODULE:APP --execute' for it." if carries_state else "."
    if progress.only_active and progress.only_standby:
        yield Harm(
            HarmName.LOST_ENTRIES,
            f"Only {active.name} has the windowed tables or timers "
            f"{', '.join(progress.only_active)}, and only {standby.name} has "
            f"{', '.join(progress.only_standby)}. If they were only renamed, some results would be "
            f"lost or duplicated. {advice}",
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
            yield Harm(
                HarmName.LOST_ENTRIES,
                f"{standby.name} drops tables of {active.name}, and has new tables with the same "
                f"definition: {', '.join(twins)}. If they were only renamed, their state would be "
                f"lost. {advice}",
            )


class CutoverRiskChecker:
    """Runs all checks that precede a blue/green cutover.

    Repeated checks read only new data from Kafka. Close the checker after use. From the monotonic
    time ``deadline_s`` on, it does not wait for a version to catch up.
    """

    def __init__(self, runtime: EngineRuntime, deadline_s: float = inf) -> None:
        self._deadline_s = deadline_s
        self._runtime = runtime
        self._rebuilds: RebuiltTableChecker | None = None
        self._harmless_ends: dict[str, Mapping[Partition, int]] = {}
        """For each version, the end offsets up to which its dead letters block nothing."""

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
        if not is_paused:  # Their results cannot get worse during the pause.
            risks.blockers.extend(await self._find_lasting_blockers(progress))
        risks.blockers.extend(await self._find_stranded_dead_letters(active, standby))
        failures = await self._count_shadow_failures(standby.name)
        plan = standby.plan
        if plan is not None and plan.computed:
            if self._rebuilds is None:
                self._rebuilds = RebuiltTableChecker(
                    self._runtime, active, standby, self._deadline_s
                )
            risks.tables.extend(await self._rebuilds.refresh(active, standby, is_paused=is_paused))
        for table in risks.tables:
            risks.blockers.extend(table.blockers)
            risks.warnings.extend(table.warnings)
        _add_shadow_failures(risks, standby.name, failures, is_paused=is_paused)
        return risks

    async def _find_lasting_blockers(self, progress: Progress) -> list[Harm]:
        runtime, active, standby = self._runtime, progress.active, progress.standby
        clients = runtime.clients
        rescale = await fetch_last_rescale(clients.config, clients.admin, active.name)
        texts = iter_cutover_blockers(rescale, active.committed)
        harms = [Harm(HarmName.UNMATCHED_WINDOWS, each) for each in texts]
        if not progress.is_rollback:
            harms += await find_stranded_input(clients, standby)
        if standby.name != runtime.app.conf.id:  # Only the own suffix and code are known.
            return harms
        # Ignoring the diagnostic states that the output is meant to move.
        is_wanted = runtime.context.diagnostics.is_wanted(DiagnosticKind.COPY_IS_STANDBY, "")
        if is_wanted and (copy := describe_standby_copy(standby.name, active.name)):
            harms.append(Harm(HarmName.MOVED_OUTPUT, "{}. Fix: {}.".format(*copy)))
        return harms + await find_changed_counts(runtime, standby)

    async def _find_stranded_dead_letters(
        self, active: VersionSnapshot, standby: VersionSnapshot
    ) -> list[Harm]:
        """Find the records that have failed in an internal topic which nothing takes over."""
        kept = {*standby.notes.scan(kinds.TOPIC)}
        if standby.plan is None or not kept:  # It has not run yet.
            return []
        metadata = {each.name: each.notes for each in (active, standby)}
        kept.update(map_repartition_topics(active.name, standby.name, metadata))
        internal = {*(active.manifest or Manifest()).repartition_topics}
        former = get_previously_active_versions(active.notes).keys() - {standby.name}
        harms: list[Harm] = []
        for name in (active.name, *sorted(former)):
            if name == active.name and internal <= kept:
                continue
            if not (ends := await self._fetch_unchecked_ends(name)):
                continue
            obsolete = active.notes | standby.notes
            if name != active.name:
                obsolete = (await read_version_family(self._runtime)).inherited_metadata
            waiting = await count_waiting_dead_letters(self._runtime.clients, name, obsolete)
            topics = [e for e in waiting if e in internal or e.endswith(REPARTITION_SUFFIX)]
            if count := sum(waiting[each] for each in topics if each not in kept):
                harms.append(_describe_stranded_letters(count, name, active.name, standby.name))
            else:
                self._harmless_ends[name] = ends
        return harms

    async def _count_shadow_failures(self, standby: str) -> ShadowFailures:
        if not (ends := await self._fetch_unchecked_ends(standby)):
            return ShadowFailures()
        if not any(counts := await count_shadow_failures(self._runtime, standby)):
            self._harmless_ends[standby] = ends
        return counts

    async def _fetch_unchecked_ends(self, version: str) -> Mapping[Partition, int]:
        """Return the end offsets of a version's dead-letter topic, if it has to be read."""
        admin = self._runtime.clients.admin
        topics = await admin.describe_topics([dead_letter_topic_name(version)])
        partitions = [
            Partition(t.name, n) for t in topics.values() for n in range(t.partition_count)
        ]
        ends = await admin.fetch_end_offsets(partitions) if partitions else {}
        return ends if any(ends.values()) and ends != self._harmless_ends.get(version) else {}


def _describe_stranded_letters(count: int, owner: str, active: str, standby: str) -> Harm:
    option = f" --of {owner}" * (owner != active)
    text = (
        f"{owner} has dead-lettered {pluralize(count, 'record')} in its internal topics, whose "
        f"output would be lost, because {standby} cannot replay them. Fix the cause in {active}, "
        f"and first run 'onceflow dlq replay MODULE:APP --all --execute{option}' with its code."
    )
    return Harm(HarmName.LOST_DEAD_LETTERS, text)


def _add_shadow_failures(
    risks: CutoverRisks, standby: str, failures: ShadowFailures, *, is_paused: bool
) -> None:
    if failures.missing:
        text = (
            f"{standby} has dead-lettered (given up on) {pluralize(failures.missing, 'record')} "
            "that its state lacks. Inspect the dead-letter records with 'onceflow dlq list "
            "MODULE:APP', fix the cause, and send them back with 'onceflow dlq replay MODULE:APP "
            "--all --execute'."
        )
        risks.blockers.append(Harm(HarmName.LOST_DEAD_LETTERS, text))
    if not failures.uncertain:
        return
    cause = (
        f"{standby} has dead-lettered {pluralize(failures.uncertain, 'record')} whose topic was "
        "deleted or recreated after the replay."
    )
    if any(each.differing or (is_paused and not each.compared) for each in risks.tables):
        text = (
            f"{cause} Its state lacks such a record unless it processed the copy before that. "
            "Check the affected keys, which the dead-letter queue shows."
        )
        risks.blockers.append(Harm(HarmName.LOST_DEAD_LETTERS, text))
    else:
        risks.warnings.append(f"{cause} That blocks the cutover if its tables differ.")


def check_no_blockers(active: str, blockers: Iterable[Harm], accepted: Collection[str]) -> None:
    """Reject a cutover if it would cause a harm whose name the user has not accepted.

    Raises:
        DataAtRisk: there are such harms. The message lists all of them, and the exit code is 4.
    """
    if text := "\n".join(list_refusals(blockers, accepted)):
        raise DataAtRisk(
            f"{text}\nNothing was changed: {active} is still active. "
            "See 'onceflow docs blue-green'."
        )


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
