"""Compares the versions of an upgrade: how far the standby is, and what a cutover would risk."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple

from onceflow.decisions.upgrade.cutover import Closed, counted_twice_ms
from onceflow.decisions.upgrade.manifest import StandbyPlan, Treatment
from onceflow.engine.clients.context import dead_letter_topic
from onceflow.engine.clients.offset_backup import paused_in
from onceflow.engine.clients.upgrade_role import closed_in, names_of
from onceflow.engine.event_time.close_delay import has_sessions
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition
from onceflow.operate.upgrade.backlog import (
    BacklogReader,
    InputOffsets,
    Work,
    describe_backlog,
    input_offsets,
    missing_workers,
    shared_topics,
)
from onceflow.operate.upgrade.dead_letters import shadow_failures
from onceflow.operate.upgrade.rebuild_checks import RebuildChecks, TableReport
from onceflow.operate.upgrade.versions import Version, Versions

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import Runtime


class Progress(NamedTuple):
    """The progress of an upgrade. Tables have their names in the standby.

    Attributes:
        inputs: the offsets in the partitions that both read.
        only_active, only_standby: the windowed tables and timers that only one version has.
        overlap_ms: for each computed table, how much of its first window was already emitted.
        cut_sessions: the computed tables whose sessions close earlier than the active version's.
    """

    active: Version
    standby: Version
    inputs: list[InputOffsets]
    only_active: list[str]
    only_standby: list[str]
    overlap_ms: dict[str, int]
    cut_sessions: tuple[str, ...] = ()

    @property
    def is_rollback(self) -> bool:
        return self.active.descends_from(self.standby.name)

    def unshared_topics(self, version: Version) -> list[str]:
        """Return the input topics that only this one of the two versions reads."""
        shared = shared_topics(self.active, self.standby)
        return sorted(version.topics - version.internal_topics - shared)


def progress(runtime: Runtime, active: Version, standby: Version) -> Progress:
    """Compare the versions; ``runtime`` belongs to either one."""
    names = names_of(active.begun, standby.name, standby.begun)
    carried = (standby.plan or StandbyPlan()).carried

    def windowed(version: Version, renamed: Mapping[str, str]) -> dict[str, Closed]:
        tables = closed_in(version.reports.values(), renamed)
        return {name: closed for name, closed in sorted(tables.items()) if name not in carried}

    emitted, computed = windowed(active, names), windowed(standby, {})
    both = [name for name in emitted if name in computed]
    overlap_ms = {
        name: counted_twice_ms(emitted[name], computed[name].windows)
        for name in both
        if computed[name].partitions
    }
    sessions = {str(each.name) for each in runtime.state_registry.sources() if has_sessions(each)}
    if runtime.app.conf.id == active.name:
        sessions = {names.get(name, name) for name in sessions}
    return Progress(
        active,
        standby,
        input_offsets(active, standby),
        [name for name in emitted if name not in computed],
        [name for name in computed if name not in emitted],
        {name: each for name, each in overlap_ms.items() if each},
        tuple(
            name
            for name in both
            if name in sessions and computed[name].windows.lag_ms < emitted[name].windows.lag_ms
        ),
    )


def describe_overlap(found: Progress) -> str:
    """Explain why a cutover waits for the windows in ``overlap_ms``."""
    return (
        f"windows of {', '.join(found.overlap_ms)} would overlap a period that "
        f"{found.active.name} has already emitted, until the window boundaries of both versions "
        "coincide (--now accepts the overlap)"
    )


class Risks(NamedTuple):
    """How results could be wrong after a cutover.

    Attributes:
        blockers: the risks for which it is refused without ``--accept``.
        warnings: the other risks.
        tables: the reports on the computed tables.
    """

    blockers: list[str]
    warnings: list[str]
    tables: list[TableReport]


def definition_risks(found: Progress) -> Iterator[str]:
    """Yield the blockers that follow from the definitions and notes of the two versions."""
    active, standby = found.active.name, found.standby.name
    if not found.is_rollback:  # The old version has always lacked the new version's tables.
        yield from _possible_renames(found)
    if unfed := (found.standby.plan or StandbyPlan()).unfed:
        yield (
            f"Code of {standby} can reach {', '.join(sorted(unfed))} only through an object or "
            "another package, so shadow mode treats it as external input and discards records that "
            "are sent there. The tables that are computed from it would lack them. If the code "
            "sends there, use the topic directly in the sending agent, and run 'onceflow reset' "
            f"for {standby}."
        )
    if found.cut_sessions:
        yield (
            f"The session windows of {', '.join(found.cut_sessions)} close earlier in {standby} "
            f"than in {active}. Sessions that are still open in {active} and already closed in "
            f"{standby} would be lost. Use the same gap and grace in both versions."
        )
    names, manifest = (
        names_of(found.active.begun, standby, found.standby.begun),
        found.standby.manifest,
    )
    paused = {names.get(each, each) for each in paused_in(found.active.notes)}
    paused -= paused_in(found.standby.notes)
    if paused := sorted(paused if manifest is None else paused.intersection(manifest.agents)):
        yield (
            f"These agents are paused in {active}, and would run in {standby}: "
            f"{', '.join(paused)}. Resume them with 'onceflow agent resume' in {active}."
        )


def _possible_renames(found: Progress) -> Iterator[str]:
    active, standby = found.active, found.standby
    advice = "If you renamed them, restart the workers of the new version with --renamed NEW=OLD"
    manifest, former, plan = standby.manifest, active.manifest, standby.plan
    carries_state = manifest is not None and manifest.carries_state
    advice += ", after 'onceflow reset'." if carries_state else "."
    if found.only_active and found.only_standby:
        yield (
            f"Only {active.name} has the windowed tables or timers {', '.join(found.only_active)}, "
            f"and only {standby.name} has {', '.join(found.only_standby)}. If they were only "
            f"renamed, some results would be lost or duplicated. {advice}"
        )
    elif carries_state and former is not None and plan is not None:
        dropped = {name: table for name, table in former.tables.items() if name in plan.dropped}
        twins = [
            f"{name}={old_name}"
            for name, new in sorted(plan.tables.items())
            if not new.source and not new.definition.owner
            for old_name, old in sorted(dropped.items())
            if not old.owner and not new.definition.difference(old)
        ]
        if twins:
            yield (
                f"{standby.name} drops tables of {active.name}, and has new tables with the same "
                f"definition: {', '.join(twins)}. If they were only renamed, their state would be "
                f"lost. {advice}"
            )


class RiskChecks:
    """Runs all checks of a cutover. Repeated checks read only what has changed. Close it."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._rebuilds: RebuildChecks | None = None
        self._no_failures_until: Mapping[Partition, int] | None = None

    def close(self) -> None:
        """Close the clients."""
        if self._rebuilds is not None:
            self._rebuilds.close()

    async def run(self, found: Progress, *, is_paused: bool = False) -> Risks:
        """Return the risks; ``is_paused`` states that both versions are at the cutover offsets."""
        active, standby = found.active, found.standby
        risks = Risks([*definition_risks(found)], [], [])
        if count := await self._failures(standby.name):
            # Failures from before the old version's own cutover look the same as new ones.
            may_be_old = found.is_rollback and bool(standby.begun.after or not standby.manifest)
            (risks.warnings if may_be_old else risks.blockers).append(
                f"{standby.name} has dead-lettered (given up on) {count:,} "
                f"{'record' if count == 1 else 'records'} that its state lacks. Inspect the "
                "dead-letter records with 'onceflow dlq list', fix the cause, and send them back "
                "with 'onceflow dlq replay'."
            )
        plan = standby.plan
        if plan is not None and plan.computed:
            if self._rebuilds is None:
                self._rebuilds = RebuildChecks(self._runtime, active, standby)
            risks.tables.extend(await self._rebuilds.refresh(active, standby, is_paused=is_paused))
        for table in risks.tables:
            risks.blockers.extend(table.blockers)
            risks.warnings.extend(table.warnings)
        return risks

    async def _failures(self, standby: str) -> int:
        """Count shadow failures; skip that if there were none, and the queue has not grown."""
        admin = self._runtime.clients.admin
        topics = await admin.topics([dead_letter_topic(standby)])
        partitions = [
            Partition(t.name, n) for t in topics.values() for n in range(t.partition_count)
        ]
        ends = await admin.end_offsets(partitions) if partitions else {}
        if not any(ends.values()) or ends == self._no_failures_until:
            return 0
        count = await shadow_failures(self._runtime, standby)
        self._no_failures_until = None if count else ends
        return count


def refuse(active: str, blockers: Iterable[str]) -> None:
    """Refuse a cutover if there are blockers.

    Raises:
        DataAtRisk: with all of them; exit 4.
    """
    if text := "\n".join(blockers):
        raise DataAtRisk(
            f"{text}\nNothing was changed: {active} is still active. To proceed anyway, add "
            "--accept. See app/docs/blue-green.md."
        )


def accept(blockers: Iterable[str], say: Callable[[str], None]) -> None:
    """Report the blockers that ``--accept`` overrides."""
    for each in blockers:
        say(f"Accepted: {each}")


class TableStatus(NamedTuple):
    """The treatment of one table in a cutover.

    Attributes:
        treatment: a `Treatment`, or "dropped".
        source: its name in the active version; "" if it has none.
        copy_lag: for a carried table, the changelog offsets that the standby has yet to record.
        is_read_in_shadow_mode: whether it is carried, and running agents use its current contents.
        report: for a computed table, the comparison with its predecessor.
    """

    name: str
    treatment: str
    source: str = ""
    copy_lag: int | None = None
    is_read_in_shadow_mode: bool = False
    report: TableReport | None = None


class Status(NamedTuple):
    """The state of an upgrade.

    Attributes:
        waiting_for: what a cutover would wait for; ``--accept`` does not override it.
    """

    progress: Progress
    tables: list[TableStatus]
    risks: Risks
    waiting_for: list[str]


async def status_of(versions: Versions) -> Status:
    """Read the state of an upgrade, and run the checks of a cutover. Changes nothing."""
    active, standby = await versions.both()
    await versions.require_active(active, standby)
    with closing(RiskChecks(versions.runtime)) as checks:
        risks = await checks.run(progress(versions.runtime, active, standby))
    found, reader = progress(versions.runtime, *await versions.both()), BacklogReader(versions)
    active, standby = found.active, found.standby
    backlog = await reader.with_records(await reader.ranges(active, standby))
    plan, reports = standby.plan or StandbyPlan(), {each.name: each for each in risks.tables}
    copying = {Work.COPY, Work.BEGIN_COPY, Work.UNASSIGNED_COPY}
    copies = [each for each in backlog if each.work in copying]
    tables = [
        TableStatus(
            name,
            table.treatment.value,
            table.source,
            sum(at.end - at.start for at in copies if at.subject == name)
            if table.treatment is Treatment.CARRIED
            else None,
            name in plan.shared_reads,
            reports.get(name),
        )
        for name, table in sorted(plan.tables.items())
    ]
    tables += [TableStatus(name, "dropped", name) for name in plan.dropped]
    waiting_for = [*missing_workers(active, standby), *describe_backlog(active, standby, backlog)]
    waiting_for += [describe_overlap(found)] if found.overlap_ms else []
    return Status(found, tables, risks, waiting_for)
