"""Checks the rebuilt tables of a blue/green upgrade before the cutover.

The standby version rebuilds some tables from the input. A rebuilt table may differ from
the active version's table on purpose. So a difference blocks the cutover only if
something other than the new code may have caused it:

- Input records are missing.
- An entry was edited manually.
- Old records were combined with later entries of a carried table.
- Several input topics may have been processed in another order.
- A timer or an ``on_expire`` call is pending in only one version.
- ``close()`` has left other sessions open in the two versions.
- Another event time has left other windows open; see `retimed_windows`.

While the active version runs, the standby lags behind. The comparison then covers only
the rows that neither version is changing. If this partial comparison cannot rule out a
risk, the check reports a warning.

Later, the cutover pauses the output, and both versions reach the same offsets. The check
is then repeated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from heapq import nsmallest
from itertools import chain
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.decisions.harms import Harm, HarmName
from onceflow.decisions.upgrade.cutover import UpgradeStage, WindowClosingProgress
from onceflow.decisions.upgrade.table_manifest import ShadowPlan, ShadowTablePlan, TtlDefinition
from onceflow.engine.context.upgrade_role_enforcement import merge_closed_windows
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.upgrade_records import find_corrections
from onceflow.engine.metadata.values import StateCorrection
from onceflow.engine.tables.row_decoders import create_row_decoder
from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import (
    LOG_START,
    ChangelogReader,
    LogReadStalled,
    poll_until_end,
)
from onceflow.kafka.committed_offsets import OffsetsPending
from onceflow.kafka.records import RecordRun
from onceflow.operate.upgrade.carried_reads import find_carried_reads
from onceflow.operate.upgrade.cutover_readiness import (
    BacklogKind,
    BacklogRange,
    CutoverBacklogReader,
)
from onceflow.operate.upgrade.legacy_state_edits import (
    AppDowntime,
    find_corrections_during,
    find_downtimes,
)
from onceflow.operate.upgrade.missing_input_check import RebuildInputChecker, has_windows
from onceflow.operate.upgrade.retimed_windows import (
    describe_unmatched_windows,
    emits_retimed_windows,
    omit_event_time,
)
from onceflow.operate.upgrade.table_comparison import (
    RebuildComparisonResult,
    RebuiltTableComparator,
    VersionEntryDifference,
    get_join_interval,
    get_window_lookback_ms,
    is_user_timer_table,
    select_row_decoder,
)
from onceflow.operate.upgrade.version_state_reader import VersionPairReader, VersionSnapshot

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime

_CATCH_UP_S: Final = 10.0
"""How long a table comparison waits for both versions of a blue/green upgrade to catch up.

Each version must reach the other's offsets.
"""

_POLL_S: Final = 0.1

_EXAMPLES_MAX: Final = 3

_CARRY_ADVICE: Final = (
    "the table over: run 'onceflow reset MODULE:APP --execute' for the new version, and start it "
    "with upgrade_from= and without this table in rebuild=."
)

_UNDECIDED_SUFFIX: Final = (
    "Whether this blocks the cutover is decided once both versions can be compared."
)


class RebuiltTableReport(NamedTuple):
    """The result of checking a table that an upgrade's standby has rebuilt from the input.

    Attributes:
        compared: The number of entries that were compared with the active version's table.
        differing: The number of entries that differ from the active version's table.
        examples: A few of the differences, one line each.
        blockers: The reasons why a cutover would give wrong results, each with advice.
        warnings: The risks that do not currently block a cutover.
    """

    name: str
    compared: int
    differing: int
    examples: list[str]
    blockers: list[Harm]
    warnings: list[str]


@dataclass(eq=False)
class _RebuiltTableCheckState:
    """The check results for one table that is rebuilt in a blue/green upgrade.

    The standby version computes such a table from the input topics, instead of copying it
    from the active version.

    Attributes:
        comparison: Compares the table with the active version's table. None if the active
            version has no comparable table.
        outcome: The result of the last comparison. None if the standby was too far behind.
        missing: A description of the input that the table needs but that the standby has not
            read, or "".
        corrections: The store keys of the entries that were edited manually in the active
            version, but not in the standby.
        unrecorded: The manual edits that no metadata record mentions.
        carried_reads: The carried tables whose current contents may have made the table wrong.
    """

    name: str
    plan: ShadowTablePlan
    comparison: RebuiltTableComparator | None
    outcome: RebuildComparisonResult | None = None
    examples: list[str] = field(default_factory=list[str])
    missing: str = ""
    corrections: list[bytes] = field(default_factory=list[bytes])
    unrecorded: list[StateCorrection] = field(default_factory=list[StateCorrection])
    carried_reads: list[str] = field(default_factory=list[str])

    def apply_run(self, run: RecordRun, downtimes: Sequence[AppDowntime]) -> None:
        """Pass changelog records to ``self.comparison``, and detect manual edits among them.

        ``self.comparison`` compares this table with the active version's table. Records of
        unrelated changelogs are ignored.

        ``downtimes`` are the periods in which all workers were stopped. If a record was written
        to the active version's changelog in such a period, it counts as a manual edit. Edits are
        detected only in plain tables.
        """
        if self.comparison is not None and run.topic in self.comparison.changelogs:
            self.comparison.apply_run(run)
            is_plain = self.plan.definition.traits["kind"] == "table"
            if is_plain and run.topic == self.plan.source_changelog:
                self.unrecorded += find_corrections_during(downtimes, run)

    @property
    def is_comparable(self) -> bool:
        return self.comparison is not None and self.comparison.is_readable

    @property
    def may_close_more_entries(self) -> bool:
        """Whether the standby may still have windows to close or timers to fire in this table.

        The standby may lag behind the active version in closing windows and firing timers. When
        it catches up, the callbacks can change any of its tables. Until then, a difference
        between the two versions may be temporary.
        """
        definition = self.plan.definition
        # An outer join emits its unmatched records through timers, which are not compared.
        is_outer_join = bool(definition.owner) and definition.traits["kind"] == "timers"
        return is_outer_join or (self.outcome is not None and bool(self.outcome.has_due))

    @property
    def differences(self) -> list[VersionEntryDifference]:
        return [] if self.outcome is None else self.outcome.differences


class RebuiltTableChecker:
    """Compares rebuilt tables with the active version's tables, before a blue/green cutover.

    The inactive version (the standby) rebuilds the tables from the input. The checker reports the
    differences that block the cutover. It keeps a copy of both versions' tables in memory, so that
    each `refresh` reads only new changelog records. Close it after use.

    From the monotonic time ``deadline_s`` on, it does not wait for a version to catch up.
    """

    def __init__(
        self,
        runtime: EngineRuntime,
        active: VersionSnapshot,
        standby: VersionSnapshot,
        deadline_s: float = inf,
    ) -> None:
        self._deadline_s = deadline_s
        self._runtime = runtime
        self._active: VersionSnapshot = active
        self._standby: VersionSnapshot = standby
        self._versions: VersionPairReader | None = None
        self._plan: ShadowPlan | None = None
        self._tables: list[_RebuiltTableCheckState] = []
        self._readers: dict[str, ChangelogReader] = {}
        self._downtimes: list[AppDowntime] = []
        self._coverage = RebuildInputChecker(runtime.clients)

    def close(self) -> None:
        """Close the clients."""
        while self._readers:
            self._readers.popitem()[1].close()
        if self._versions is not None:
            self._versions.close()
            self._versions = None

    async def refresh(
        self, active: VersionSnapshot, standby: VersionSnapshot, *, is_paused: bool
    ) -> list[RebuiltTableReport]:
        """Check every table that the standby rebuilds, and return one report per table.

        Return an empty list if the standby has not yet published which tables it rebuilds.

        Args:
            active: The current state of the active version.
            standby: The current state of the standby.
            is_paused: Whether the cutover has stopped the two versions at the same offsets. The
                comparison is then exact, but covers only the tables that could block the cutover.
        """
        self._active, self._standby, plan = active, standby, standby.plan
        if plan is None:
            return []
        if plan != self._plan:
            await self._start_table_comparisons(plan)
        if not is_paused:
            await self._compare_while_running()
            for table in self._tables if plan.shared_reads else []:
                table.carried_reads = await find_carried_reads(
                    self._runtime, active, standby, table.name
                )
        inputs = {topic for table in self._tables for topic in table.plan.inputs}
        await self._coverage.refresh(self._active, self._standby, inputs, is_paused=is_paused)
        for table in self._tables:
            await self._find_lost_edits_and_missing_input(table, is_paused=is_paused)
        tables = (
            [*filter(self._must_equal_predecessor, self._comparable_tables)] if is_paused else []
        )
        is_needed = any(each.corrections or each.plan.retimed for each in self._comparable_tables)
        if tables or (is_paused and is_needed):
            await asyncio.gather(*map(self._read_changelogs, self._readers))
            await self._compare_tables(tables, is_paused=True)
        reports = [self._build_report(table, is_paused=is_paused) for table in self._tables]
        for table, report in zip(self._tables, reports, strict=True):
            report.blockers.extend(await self._check_retimed_windows(table, is_paused=is_paused))
        return reports

    async def _check_retimed_windows(
        self, table: _RebuiltTableCheckState, *, is_paused: bool
    ) -> list[Harm]:
        if not emits_retimed_windows(self._runtime, table.name, table.plan):
            return []
        keys: list[str] | None = None if table.comparison is None else []
        if is_paused and table.comparison is not None:
            watermarks = self._get_reported_watermarks(table)
            closed_ms = partial(_compute_due_times_ms, table.plan, *watermarks, None)
            keys = await asyncio.to_thread(table.comparison.list_keys_with_other_windows, closed_ms)
        return [] if keys == [] else [describe_unmatched_windows(table.name, keys)]

    @property
    def _comparable_tables(self) -> list[_RebuiltTableCheckState]:
        return [table for table in self._tables if table.is_comparable]

    @property
    def _was_standby_active_before(self) -> bool:
        """Whether the upgrade's inactive version was active earlier, as in a rollback.

        Such a version only needs to process the input that arrived since it was deactivated.
        """
        was_deactivated = self._plan is not None and self._plan.period > 0
        return was_deactivated or self._active.descends_from(self._standby.name)

    async def _start_table_comparisons(self, plan: ShadowPlan) -> None:
        self.close()
        clients, computed = self._runtime.clients, sorted(plan.computed.items())
        names = [(table.source_changelog, table.definition.changelog) for _, table in computed]
        topics = await clients.admin.describe_topics(filter(None, chain.from_iterable(names)))
        counts = {name: topic.partition_count for name, topic in topics.items()}
        self._tables = [
            _RebuiltTableCheckState(name, table, self._create_comparison(name, table, counts))
            for name, table in computed
        ]
        pairs = [table.comparison.changelogs for table in self._tables if table.comparison]
        for side, version in enumerate((self._active, self._standby) if pairs else ()):
            partitions = [Partition(at[side], n) for at in pairs for n in range(counts[at[side]])]
            positions = dict.fromkeys(partitions, LOG_START)
            self._readers[version.name] = await asyncio.to_thread(clients.open_reader, positions)
        self._plan = plan
        if pairs and not self._was_standby_active_before:
            self._downtimes = await asyncio.to_thread(find_downtimes, clients, self._active.name)

    def _create_comparison(
        self, name: str, table: ShadowTablePlan, counts: Mapping[str, int]
    ) -> RebuiltTableComparator | None:
        changelogs = table.source_changelog, table.definition.changelog
        if not counts.keys() >= {*changelogs}:
            return None
        manifest = self._active.manifest
        source = None if manifest is None else manifest.tables.get(table.source)
        table_kinds = {each.traits.get("kind") for each in (table.definition, source) if each}
        sources = self._runtime.state_registry.list_state_sources()
        declared = [
            create_row_decoder(each) for each in sources if each.name in {name, table.source}
        ]
        if table.retimed and source is not None:
            table = omit_event_time(table, source)
        decoder = select_row_decoder(table, declared) if len(table_kinds) == 1 else None
        if decoder is None:
            return None
        is_copartitioned = counts[changelogs[0]] == counts[changelogs[1]]
        return RebuiltTableComparator(
            decoder,
            changelogs,
            is_copartitioned=is_copartitioned,
            has_timers=is_user_timer_table(table),
        )

    # -- comparing --

    async def _compare_while_running(self) -> None:
        """Compare the rebuilt tables with the active version's tables, without pausing output.

        The two versions keep running, so they are rarely at the same offsets. This method first
        waits until each version has processed its current backlog. Entries that change during the
        wait are not compared, because they may differ without being wrong.
        """
        for table in self._tables:
            table.outcome, table.examples = None, []
        if not self._comparable_tables or self._standby.role.stage is UpgradeStage.INACTIVE:
            return
        active, standby = self._active.name, self._standby.name
        try:
            await asyncio.gather(self._read_changelogs(active), self._read_changelogs(standby))
            await self._read_changelogs(active)
            until_s = min(env.monotonic() + _CATCH_UP_S, self._deadline_s)
            self._ignore_further_writes(active)
            if not await self._wait_for_catch_up(standby, until_s):
                return
            self._ignore_further_writes(standby)
            # The standby may be ahead of what was read of the active version, and may have
            # committed a short-lived entry that never reached the other changelog.
            if await self._wait_for_catch_up(active, until_s) and await self._wait_for_catch_up(
                standby, until_s
            ):
                await self._compare_tables(self._comparable_tables, is_paused=False)
        except LogReadStalled, OffsetsPending:
            return  # The open transaction of a killed worker holds records back.

    def _ignore_further_writes(self, version: str) -> None:
        for table in self._tables:
            if table.comparison is not None:
                table.comparison.ignore_further_writes(is_active=version == self._active.name)

    async def _wait_for_catch_up(self, version: str, until_s: float) -> bool:
        """Wait until an application version clears its current backlog, then read its changelogs.

        Return False if the deadline ``until_s`` passes first.
        """
        if self._versions is None:
            self._versions = VersionPairReader(self._runtime, self._active.name, self._standby.name)
        versions, backlog = self._versions, CutoverBacklogReader(self._versions)
        is_active = version == self._active.name
        hops = len((self._active if is_active else self._standby).internal_topics)
        for work in [BacklogKind.PROCESS] * (not is_active) + [BacklogKind.DRAIN] * hops:
            self._active = await versions.read_version(versions.active, timeout_s=0)
            self._standby = await versions.read_version(versions.standby, timeout_s=0)
            ranges = await backlog.find_unprocessed_ranges(self._active, self._standby)
            ranges = [at for at in ranges if at.work is work and at.subject in {"", version}]
            if work is BacklogKind.DRAIN and not await backlog.drop_empty_ranges(ranges):
                break
            while ranges := await backlog.drop_empty_ranges(ranges):
                if env.monotonic() > until_s:
                    return False
                await asyncio.sleep(_POLL_S)
                ranges = _advance_ranges_to_committed_offsets(
                    ranges, await versions.read_version(version, timeout_s=0)
                )
        await self._read_changelogs(version)
        return True

    async def _read_changelogs(self, version: str) -> None:
        """Read one application version's new changelog records into the in-memory table copies."""
        reader = self._readers[version]
        reader.high_watermarks |= await self._runtime.clients.admin.fetch_end_offsets(
            reader.high_watermarks
        )

        def apply_runs() -> None:
            for run in chain.from_iterable(poll_until_end(reader)):
                for table in self._tables:
                    table.apply_run(run, self._downtimes)

        await asyncio.to_thread(apply_runs)

    async def _compare_tables(
        self, tables: Collection[_RebuiltTableCheckState], *, is_paused: bool
    ) -> None:
        for table in tables:
            if table.comparison is not None:
                # The active version reports its stream time only now and then until a cutover.
                least_ms = (
                    None
                    if is_paused
                    else _find_newest_watermark_ms(self._active, table.plan.inputs)
                )
                closed_ms = partial(
                    _compute_due_times_ms,
                    table.plan,
                    *self._get_reported_watermarks(table),
                    least_ms,
                )
                if any(ttls := self._get_ttls(table)):
                    closed_ms = partial(_compute_ttl_cutoffs_ms, ttls, closed_ms, wall_ms())
                compare = partial(table.comparison.compare, closed_ms, is_paused=is_paused)
                table.outcome = await asyncio.to_thread(compare)
                table.examples = self._format_examples(table, table.differences)

    def _get_ttls(
        self, table: _RebuiltTableCheckState
    ) -> tuple[TtlDefinition | None, TtlDefinition | None]:
        """Return a table's TTL in both versions of a blue/green upgrade, the active one first."""
        manifest = self._active.manifest
        source = None if manifest is None else manifest.tables.get(table.plan.source)
        return None if source is None else source.ttl, table.plan.definition.ttl

    def _has_on_expire(self, table: _RebuiltTableCheckState) -> bool:
        """Return whether a table sets ``on_expire`` in both versions of a blue/green upgrade."""
        return all(each is not None and each.has_callback for each in self._get_ttls(table))

    def _get_reported_watermarks(
        self, table: _RebuiltTableCheckState
    ) -> tuple[WindowClosingProgress | None, WindowClosingProgress | None]:
        """Return a table's watermarks, as reported by both versions of a blue/green upgrade.

        The active version's watermarks come first.
        """
        return (
            merge_closed_windows(self._active.reports.values(), {}).get(table.plan.source),
            merge_closed_windows(self._standby.reports.values(), {}).get(table.name),
        )

    # -- risk assessment --

    async def _find_lost_edits_and_missing_input(
        self, table: _RebuiltTableCheckState, *, is_paused: bool
    ) -> None:
        plan, since = table.plan, 0 if self._plan is None else self._plan.period
        repeated = {at.key: at.at_ms for at in find_corrections(self._standby.notes, table.name)}
        corrections = [*find_corrections(self._active.notes, plan.source), *table.unrecorded]
        table.corrections = sorted(
            {
                at.key
                for at in corrections
                if at.role_number >= since and at.at_ms > repeated.get(at.key, 0)
            }
        )
        is_part = bool(plan.definition.owner) and get_join_interval(plan) is None
        if not self._was_standby_active_before and not is_part:
            comparison = table.comparison if table.is_comparable else None
            table.missing = await self._coverage.describe_missing_input(
                plan, self._get_reported_watermarks(table)[1], comparison, is_paused=is_paused
            )

    def _must_equal_predecessor(self, table: _RebuiltTableCheckState) -> bool:
        """Return whether a rebuilt table must equal the active version's table for a cutover.

        A difference is normally allowed, because the new code may compute other values on
        purpose. Equality is required if the rebuild itself could have caused a difference:

        - Some of the table's input is missing.
        - The table depends on the order of its input.
        - The table holds the user's timers, or has an ``on_expire`` callback.

        None of these applies if the standby was active before, as in a rollback. Sessions that
        ``close()`` ends must always have the same bounds, and reads of changing carried tables
        always count.
        """
        has_cause = (
            bool(table.missing)
            or self._depends_on_input_order(table)
            or is_user_timer_table(table.plan)
            or self._has_on_expire(table)
        )
        is_always_compared = self._uses_close(table) or bool(table.carried_reads)
        return (has_cause and not self._has_shared_history(table)) or is_always_compared

    def _has_shared_history(self, table: _RebuiltTableCheckState) -> bool:
        """Return whether the standby goes on with its own state, by the active version's time."""
        has_callbacks = is_user_timer_table(table.plan) or self._has_on_expire(table)
        return self._was_standby_active_before and not (has_callbacks and table.plan.retimed)

    def _uses_close(self, table: _RebuiltTableCheckState) -> bool:
        """Return whether either version has ended a session of a table with ``close()``."""
        names = (self._active, table.plan.source), (self._standby, table.name)
        return any(each.notes.get(kinds.CLOSED_ON_REQUEST, name) for each, name in names)

    def _depends_on_input_order(self, table: _RebuiltTableCheckState) -> bool:
        """Return whether the order of input records could explain a rebuilt table's differences.

        Kafka does not order records across topics. If a table is computed from several topics, the
        two versions may therefore have processed the same records in a different order.

        The result is False if the table's definition has changed, because differences are then
        expected. It is also False for tables that onceflow itself maintains, such as join buffers.
        """
        plan = table.plan
        is_declared = not plan.definition.owner and get_join_interval(plan) is None
        return len(plan.inputs) > 1 and not plan.difference and is_declared

    def _build_report(
        self, table: _RebuiltTableCheckState, *, is_paused: bool
    ) -> RebuiltTableReport:
        outcome, differences = table.outcome, table.differences
        compared = 0 if outcome is None else outcome.compared
        report = RebuiltTableReport(table.name, compared, len(differences), [], [], [])
        report.examples.extend(table.examples)
        if unreadable := self._coverage.describe_deleted_input(table.plan):
            text = (
                f"{self._standby.name} cannot bring table {table.name} up to date: {unreadable}. "
                "To run this code, deploy it as a new version that carries the table over with "
                "upgrade_from=. To do without those records, --accept alone is not enough: stop "
                f"the workers of {self._standby.name}, run 'onceflow reset MODULE:APP "
                "--keep-tables --to kept --execute' with their code, and start them again."
            )
            report.blockers.append(Harm(HarmName.LOST_INPUT, text))
        if differences and self._uses_close(table) and not _list_unmatched(differences):
            report.warnings.append(
                f"The open sessions of {table.name} have the same bounds in both versions, but "
                "other values. If the condition for close() has changed, they may hold other "
                f"records with equal timestamps. {self._describe_session_remedy(table)}"
            )
        if not table.plan.source and table.missing:
            report.warnings.append(
                f"The new table {table.name} lacks a part of the input: {table.missing}. It "
                "reflects only the remaining records."
            )
        # Callbacks of entries that the standby has yet to close may still change any table.
        is_closing = any(each.may_close_more_entries for each in self._tables)
        is_final = is_paused or not is_closing
        for harm, is_certain in self._iter_risks(table, is_paused=is_paused):
            if is_certain and (is_final or not table.is_comparable):
                report.blockers.append(harm)
            else:
                report.warnings.append(f"{harm.text} {_UNDECIDED_SUFFIX}")
        if table.is_comparable and outcome is None and not is_paused:
            report.warnings.append(
                f"Table {table.name} was not compared with its predecessor, because "
                f"{self._standby.name} has not caught up."
            )
        return report

    def _describe_carried_reads(self, table: _RebuiltTableCheckState, evidence: str) -> str:
        names = ", ".join(table.carried_reads)
        remedy = (
            f"Stop the new version, add {names} to rebuild=, run 'onceflow reset MODULE:APP "
            "--execute' for it, and start it again."
        )
        if self._was_standby_active_before:
            remedy = "Deploy its code as a new version that carries the table over."
        return (
            f"{self._standby.name} computes {table.name} from old records, but with the current "
            f"contents of the carried table {names}. The results are wrong if they depend on "
            f"earlier contents, such as prices or the ids of processed records.{evidence} {remedy}"
        )

    def _format_examples(
        self, table: _RebuiltTableCheckState, differences: Collection[VersionEntryDifference]
    ) -> list[str]:
        comparison, versions = table.comparison, (self._active.name, self._standby.name)
        first = nsmallest(_EXAMPLES_MAX, differences, key=lambda each: each.key.inner)
        return (
            []
            if comparison is None
            else [comparison.describe_difference(at, versions) for at in first]
        )

    def _iter_risks(
        self, table: _RebuiltTableCheckState, *, is_paused: bool
    ) -> Iterator[tuple[Harm, bool]]:
        """Yield the reasons why a rebuilt table could give wrong results after a cutover.

        Each item is ``(harm, is_certain)``. ``is_certain`` is True if the table is known to be
        affected. ``is_paused`` says whether the cutover has stopped both versions at the same
        offsets.
        """
        active, outcome, differences = self._active.name, table.outcome, table.differences
        remedy = _describe_remedy(table.plan)
        evidence = ""
        if differences:
            evidence = (
                f" Entries that differ from {active}: {len(differences):,}, such as "
                f"{table.examples[0]}."
            )
        if table.carried_reads and (differences or not table.is_comparable):
            yield Harm(HarmName.CARRIED_READS, self._describe_carried_reads(table, evidence)), True
        if not table.plan.source:
            return
        if table.missing and (differences or outcome is None or outcome.unsettled):
            # Windows may yet close, and leave only those that the input still covers.
            is_hopeless = not table.is_comparable and (is_paused or not has_windows(table.plan))
            cause = f"The input no longer covers the rebuilt table {table.name}: {table.missing}."
            later = " Or cut over when the affected windows have closed." * has_windows(table.plan)
            harm = Harm(HarmName.LOST_INPUT, f"{cause}{evidence} {remedy}{later}")
            yield harm, bool(differences) or is_hopeless
        yield from self._describe_lost_corrections(table, is_paused=is_paused)
        if self._uses_close(table) and (unmatched := _list_unmatched(differences)):
            text = (
                f"In the rebuilt table {table.name}, close() has left other sessions open than in "
                f"{active}, so their records would be in no result, or in two. Sessions that only "
                f"one version has: {len(unmatched):,}, such as "
                f"{self._format_examples(table, unmatched)[0]}."
            )
            yield (
                Harm(HarmName.UNMATCHED_WINDOWS, f"{text} {self._describe_session_remedy(table)}"),
                True,
            )
            return
        if self._has_shared_history(table) or not differences:
            return
        has_callbacks = is_user_timer_table(table.plan) or self._has_on_expire(table)
        if has_callbacks and (text := self._describe_unmatched_callbacks(table)):
            yield Harm(HarmName.UNMATCHED_TIMERS, f"{text} {remedy}"), True
        elif self._depends_on_input_order(table) and not table.missing:
            cause = (
                f"The rebuilt table {table.name} is computed from several topics "
                f"({', '.join(table.plan.inputs)}), whose records {self._standby.name} may have "
                "processed in another order."
            )
            yield Harm(HarmName.REORDERED_INPUT, f"{cause}{evidence} {remedy}"), True

    def _describe_session_remedy(self, table: _RebuiltTableCheckState) -> str:
        remedy = _describe_remedy(table.plan)
        if self._was_standby_active_before:
            remedy = "Deploy this code as a new version that carries the table over."
        return f"{remedy} Or switch when these sessions have ended in both versions."

    def _describe_lost_corrections(
        self, table: _RebuiltTableCheckState, *, is_paused: bool
    ) -> Iterator[tuple[Harm, bool]]:
        keys, is_certain = table.corrections, True
        comparison, outcome = table.comparison, table.outcome
        if keys and comparison is not None and table.is_comparable:
            if is_paused or outcome is not None:
                keys = [key for key in keys if comparison.is_entry_different(key)]
            stable = (each.key.inner for each in table.differences)
            is_certain = is_paused or not {*keys}.isdisjoint(stable)
        if keys:
            examples = ", ".join(key.decode(errors="replace") for key in keys[:_EXAMPLES_MAX])
            text = (
                "Manual corrections ('onceflow state set', 'delete' or 'import') of table "
                f"{table.plan.source} would be lost, because {self._standby.name} computes the "
                f"table from the input. Corrected entries: {len(keys):,}, such as {examples}. "
                f"Repeat the corrections in {self._standby.name}."
            )
            can_carry = not (self._was_standby_active_before or table.plan.difference)
            text += f" Alternatively, carry {_CARRY_ADVICE}" * can_carry
            yield Harm(HarmName.LOST_CORRECTIONS, text), is_certain

    def _describe_unmatched_callbacks(self, table: _RebuiltTableCheckState) -> str:
        """Describe the timers or ``on_expire`` calls that a cutover would lose or repeat.

        A callback is lost if it is pending only in the active version. It fires twice if it is
        pending only in the standby version. Return "" if there are no such callbacks.
        """
        lost = [each for each in table.differences if each.standby is None]
        repeated = [each for each in table.differences if each.active is None]
        parts = [
            f"{len(timers):,} would fire {where}, such as {self._format_examples(table, timers)[0]}"
            for timers, where in ((lost, "in neither version"), (repeated, "in both versions"))
            if timers
        ]
        kind = (
            "on_expire calls of the rebuilt table"
            if table.plan.definition.ttl
            else "rebuilt timers"
        )
        text = f"Of the {kind} {table.name}, some are pending in one version only"
        return f"{text}: {'; '.join(parts)}." if parts else ""


def _list_unmatched(differences: list[VersionEntryDifference]) -> list[VersionEntryDifference]:
    """Return the entries that only one version has. A session's bounds are part of its key."""
    return [each for each in differences if each.active is None or each.standby is None]


def _describe_remedy(table: ShadowTablePlan) -> str:
    if table.difference:
        return f"To carry it over with upgrade_from=, undo this change: {table.difference}."
    return f"Carry {_CARRY_ADVICE}"


def _advance_ranges_to_committed_offsets(
    ranges: list[BacklogRange], version: VersionSnapshot
) -> list[BacklogRange]:
    offsets = version.offsets
    return [each._replace(start=offsets.get(each.partition, 0)) for each in ranges]


def _find_newest_watermark_ms(version: VersionSnapshot, topics: Collection[str]) -> int | None:
    markers = [
        parse_marker(at.metadata) for p, at in version.committed.items() if p.topic in topics
    ]
    return max((each.clock.clock_ms for each in markers if each and each.clock), default=None)


def _compute_ttl_cutoffs_ms(
    ttls: tuple[TtlDefinition | None, TtlDefinition | None],
    get_watermarks_ms: Callable[[int], tuple[int | None, int | None]],
    now_ms: int,
    number: int,
) -> tuple[int | None, int | None]:
    """Return the TTL cutoffs of partition ``number``, as ``(active, standby)``.

    An entry has expired if it was last written at or before the cutoff. A cutoff is None if
    the table has no TTL in that version, or if the TTL needs a watermark that is unknown.

    ``ttls`` and the result of ``get_watermarks_ms`` are ``(active, standby)`` pairs too.
    """

    def compute_cutoff_ms(ttl: TtlDefinition | None, watermark_ms: int | None) -> int | None:
        time_ms = now_ms if ttl is not None and ttl.is_wall_clock else watermark_ms
        return None if ttl is None or time_ms is None else time_ms - ttl.ttl_ms

    active_ms, standby_ms = map(compute_cutoff_ms, ttls, get_watermarks_ms(number))
    return active_ms, standby_ms


def _compute_due_times_ms(
    table: ShadowTablePlan,
    active: WindowClosingProgress | None,
    standby: WindowClosingProgress | None,
    least_ms: int | None,
    number: int,
) -> tuple[int | None, int | None]:
    """Return the cutoff times for the windows or timers in partition ``number`` of a table.

    Up to the cutoff time, windows count as closed and timers count as due. Each version of a
    blue/green upgrade has its own cutoff, because their timers may have different grace
    periods. The result is ``(active cutoff, standby cutoff)``, or ``(None, None)`` if no
    watermark is known.

    ``active`` and ``standby`` are the progress reports of the two versions. Both cutoffs are
    derived from the watermark in the active version's report. That report may be out of date,
    so the caller can pass a minimum watermark as ``least_ms``.
    """
    if table.retimed:  # Each version has its own time, so it is compared with itself.
        same_time = replace(table, retimed=())
        active_ms, standby_ms = (
            _compute_due_times_ms(same_time, each, each, None, number)[0]
            for each in (active, standby)
        )
        return active_ms, standby_ms
    active, standby = active or standby, standby or active
    if active is None or standby is None:
        return None, None
    # Both times use the active version's watermark, because the standby will eventually close the
    # same entries.
    reported_ms = active.clocks_ms.get(number)
    if active.partitions != standby.partitions:
        reported_ms = min(active.clocks_ms.values(), default=None)
    watermark_ms = max((each for each in (reported_ms, least_ms) if each is not None), default=None)
    if watermark_ms is None:
        return None, None
    if is_user_timer_table(table):  # The time at which a timer is due includes its grace period.
        return watermark_ms, watermark_ms - active.windows.lag_ms + standby.windows.lag_ms
    closed_ms = watermark_ms - active.windows.lag_ms - get_window_lookback_ms(table)
    return closed_ms, closed_ms
