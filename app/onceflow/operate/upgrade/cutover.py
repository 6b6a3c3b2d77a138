"""Performs the cutover of a blue/green upgrade, which makes the standby version active.

The standby takes over at exact input offsets. `decisions.upgrade.cutover` describes the
steps. Each step is a transaction that changes the roles of the two versions.

All cutover commands write with the same transactional id, which belongs to the active
version. A new command therefore fences any earlier command, so only one command at a time
can perform steps.

A command that finds an interrupted cutover cancels it and starts over. Cancelling resumes
the output immediately, and starting over ensures that no check is skipped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from onceflow.decisions.harms import list_accepted_harms
from onceflow.decisions.upgrade.cutover import UpgradeRole, UpgradeStage, WindowClosingProgress
from onceflow.decisions.upgrade.cutover_harms import CUTOVER_HARMS
from onceflow.decisions.upgrade.table_manifest import (
    ChangelogCopyPosition,
    Deactivation,
    ShadowPlan,
)
from onceflow.engine.clients.upgrade_role_writer import acquire_role_writer, write_roles
from onceflow.engine.context.upgrade_role_enforcement import merge_closed_windows
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.fates import iter_cutover_records
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.upgrade_records import find_deactivation
from onceflow.environment import env
from onceflow.errors import OnceflowError, OutcomeUnknown, TransactionAborted, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetReadConsistency, OffsetsPending
from onceflow.limits import CUTOVER_S_MAX
from onceflow.operate.upgrade.chained_windows import iter_unordered_chains
from onceflow.operate.upgrade.cutover_readiness import (
    BacklogRange,
    CutoverBacklogReader,
    describe_backlog,
    describe_busy_workers,
    describe_missing_workers,
)
from onceflow.operate.upgrade.status import (
    CutoverRiskChecker,
    CutoverRisks,
    Progress,
    check_no_blockers,
    compute_upgrade_progress,
    describe_window_overlap,
    find_static_cutover_blockers,
)
from onceflow.operate.upgrade.version_state_reader import (
    VersionPairReader,
    VersionSnapshot,
    open_version_pair,
)

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.kafka.cli_transaction_writer import CliTransactionWriter

type PrintMessage = Callable[[str], None]

_PAUSED_POLL_MS: Final = 30
"""How often a cutover polls the old and the new version while the output is paused."""

_POLL_S: Final = 0.2
"""How often a blue/green cutover polls both versions while the inactive one catches up."""

_CAUGHT_UP_S: Final = 2.0
_CAUGHT_UP_COMMITS: Final = 3
"""How many commits the two versions get to clear their backlog before a blue/green cutover.

The cutover may start if both versions clear their backlog within this many commits, or
within `_CAUGHT_UP_S` seconds. Several commits are allowed, because a record needs one commit
for each topic that it passes through.
"""

_ROUND_S_MAX: Final = 10.0
"""How long a blue/green cutover waits per attempt for both versions to clear their backlog."""

_PAUSE_S_MIN: Final = 10.0
"""How long a cutover that has paused the output may continue, even if its deadline is nearer."""

_REPORT_INTERVAL_S: Final = 5.0
"""Interval at which a waiting cutover reports why it is waiting."""

_WATERMARK_STALL_S: Final = 12.0
"""How long a blue/green cutover tolerates a stalled watermark.

The cutover may have to wait for the watermark to reach a window boundary that both versions
share. If the watermark stalls for this long during that wait, the cutover fails.
"""

_TRANSIENT_ERRORS: Final = (Unreachable, OffsetsPending, OutcomeUnknown, TransactionAborted)


@dataclass(frozen=True, slots=True)
class CutoverOptions:
    """The options of a blue/green cutover or rollback.

    The standby is the application version that is about to become active.

    Attributes:
        accept: The names of the harms despite which to proceed.
        now: Whether to switch without waiting for a window boundary that both versions share.
            The standby's first windows may then overlap a period that was already emitted.
        wait_s: How long the command may wait in all, for the standby to start and to catch up.
        with_calls: In a rollback, whether the standby's agents may call external services
            while they catch up. The active version has already made those calls.
    """

    accept: Collection[str] = ()
    now: bool = False
    wait_s: float = 600.0
    with_calls: bool = False


class CutoverDirection(Enum):
    """Which application version a cutover makes active: the new one, or the old one (rollback)."""

    NEW = auto()
    OLD = auto()


async def cut_over(runtime: EngineRuntime, options: CutoverOptions, report: PrintMessage) -> float:
    """Perform a blue/green cutover: make the new application version active.

    Return the number of seconds for which the output was paused.

    Raises:
        ConfigError: There is no upgrade, or a third version is active.
        DataAtRisk: A check found that the cutover could give wrong results.
        OnceflowError: The cutover timed out. The old version is still active.
    """
    _, paused_s = await activate_version(runtime, CutoverDirection.NEW, options, report)
    return paused_s or 0.0


async def roll_back(runtime: EngineRuntime, options: CutoverOptions, report: PrintMessage) -> float:
    """Make the old version active again; return for how many seconds output was paused.

    This function raises the same errors as `cut_over`.
    """
    _, paused_s = await activate_version(runtime, CutoverDirection.OLD, options, report)
    return paused_s or 0.0


def is_cutover_needed(
    direction: CutoverDirection, active: VersionSnapshot, standby: VersionSnapshot
) -> bool:
    """Return whether the version that should become active is still the standby.

    ``direction`` names that version: the new one in a blue/green upgrade, or the old one in
    a rollback.
    """
    return active.descends_from(standby.name) == (direction is CutoverDirection.OLD)


def describe_already_active(direction: CutoverDirection, active: VersionSnapshot) -> str:
    """Explain why a cutover or rollback has nothing to do."""
    text = f"{active.name} is already active."
    if direction is CutoverDirection.OLD and (older := active.begun.after):
        text += f" To roll back further, run this command with the code of {older}."
    return text


async def activate_version(
    runtime: EngineRuntime,
    direction: CutoverDirection,
    options: CutoverOptions,
    report: PrintMessage,
) -> tuple[str, float | None]:
    """Make the version that ``direction`` selects the active version.

    Return its id, and for how many seconds the output was paused; None if it was already active.
    """
    deadline_s = env.monotonic() + options.wait_s
    with closing(await open_version_pair(runtime, options.wait_s, report)) as versions:
        active, standby = await versions.read_both_versions()
        with closing(CutoverExecutor(versions, options, deadline_s, report)) as cutover:
            if is_cutover_needed(direction, active, standby):
                return standby.name, await cutover.run()
            await cutover.cancel_interrupted()
    report(describe_already_active(direction, active))
    return active.name, None


class CutoverExecutor:
    """Performs a blue/green cutover, in which the active and the inactive version swap roles.

    The inactive version is called the standby. Close the executor after use.
    """

    def __init__(
        self,
        versions: VersionPairReader,
        options: CutoverOptions,
        deadline_s: float,
        report: PrintMessage,
    ) -> None:
        self._versions = versions
        self._options = options
        self._report = report
        self._backlog = CutoverBacklogReader(versions)
        self._risk_checker = CutoverRiskChecker(versions.runtime, deadline_s)
        self._writer: CliTransactionWriter | None = None
        self._role_number = 0
        self._deadline_s = deadline_s
        self._paused_at_s = self._last_report_s = env.monotonic()
        self._reported: set[str] = set()

    def close(self) -> None:
        """Close the Kafka clients that the blue/green cutover uses, including its producer."""
        self._risk_checker.close()
        self._release_transactional_id()

    def _release_transactional_id(self) -> None:
        if self._writer is not None:
            self._writer.close()

    async def run(self) -> float:
        """Make the standby active, and return for how many seconds the output was paused.

        This method raises the same errors as `cut_over`.
        """
        while True:
            try:
                await self._attempt_cutover()
                break
            except _TRANSIENT_ERRORS as error:
                if env.monotonic() > self._deadline_s:
                    raise
                self._report(f"Trying again: {_describe_error(error)}")
                await asyncio.sleep(_POLL_S)
        paused_s = env.monotonic() - self._paused_at_s
        self._report(
            f"{self._versions.standby} is now active. Output was paused for {paused_s:.1f} s."
        )
        return paused_s

    async def cancel_interrupted(self) -> None:
        """Cancel a cutover that an earlier command left unfinished, if there is one.

        An interrupted cutover can leave the active version in the draining stage, in which it
        reads no input. Cancelling the cutover makes that version read its input again.
        """
        active, standby = await self._versions.read_both_versions()
        await self._versions.check_can_take_over(active, standby)
        if (
            active.role.stage is UpgradeStage.DRAINING
            and await self._fence_other_commands() is None
        ):
            raise OnceflowError(
                f"Another command has just made {standby.name} active. Nothing was changed. Run "
                "this command again."
            )

    async def _attempt_cutover(self) -> None:
        progress = await self._fence_other_commands()
        if progress is None:
            return
        # Warnings are premature while the standby may be far behind.
        risks = await self._find_risks(progress)
        check_no_blockers(progress.active.name, risks.blockers, self._options.accept)
        await self._assign_roles(
            UpgradeStage.ACTIVE,
            UpgradeStage.SHADOW,
            self._build_allow_external_calls_records(progress.standby),
        )
        await self._check_risks(await self._wait_for_catch_up(is_final=False))
        while True:
            await self._wait_for_catch_up(is_final=True)
            try:
                if await self._pause_output_and_switch_roles():
                    return
            except OnceflowError:
                # A failed write releases the id, because its outcome may be that the standby is
                # active.
                if self._writer is not None and self._writer.holds_transactional_id:
                    await self._assign_roles(UpgradeStage.ACTIVE, UpgradeStage.SHADOW)
                raise

    async def _fence_other_commands(self) -> Progress | None:
        """Fence any other cutover command, and cancel a cutover that it left unfinished.

        Return the upgrade's progress. Return None if the standby is already active, because
        another command has completed the cutover.
        """
        versions = self._versions
        active, standby = await versions.read_both_versions()
        if not _has_standby_become_active(standby, active):
            await versions.check_can_take_over(
                active, standby
            )  # Do not fence another pair's cutover.
            self._release_transactional_id()
            config, names = versions.runtime.clients.config, (active.name, standby.name)
            self._writer = await asyncio.to_thread(acquire_role_writer, config, *names)
            active, standby = await versions.read_both_versions()
        if _has_standby_become_active(standby, active):
            return None
        await versions.check_can_take_over(active, standby)
        self._role_number = max(active.role.number, standby.role.number)
        if active.role.stage is UpgradeStage.DRAINING:
            await self._assign_roles(UpgradeStage.ACTIVE, UpgradeStage.SHADOW)
            self._report(
                f"An interrupted cutover was cancelled, and {active.name} is active again."
            )
            return await self._read_progress()
        return compute_upgrade_progress(versions.runtime, active, standby)

    async def _read_progress(self) -> Progress:
        return await self._verify_roles_unchanged(*await self._versions.read_both_versions())

    async def _read_progress_while_paused(self, stability: OffsetReadConsistency) -> Progress:
        """Read the state of both versions during the cutover, and return the upgrade's progress.

        The output is paused at this point. The standby will take over at the active version's
        committed offsets. ``stability`` says whether the read of these offsets waits for open
        transactions.
        """
        versions = self._versions
        # The output is paused, so read both versions concurrently to save time.
        active = asyncio.ensure_future(
            versions.read_version(versions.active, stability, timeout_s=0)
        )
        standby = asyncio.ensure_future(versions.read_version(versions.standby, timeout_s=0))
        # A read must not outlive an error of the other one, because the next read uses its clients.
        await asyncio.wait([active, standby])
        return await self._verify_roles_unchanged(*await asyncio.gather(active, standby))

    async def _verify_roles_unchanged(
        self, active: VersionSnapshot, standby: VersionSnapshot
    ) -> Progress:
        """Check that the cutover can continue, and return the upgrade's progress.

        Each application version has a role, such as active or shadow mode. Another command
        or a worker may change the roles while this command runs. This method then raises
        `OnceflowError`. It also checks that ``standby`` can still take over from ``active``.
        """
        versions = self._versions
        if {active.role.number, standby.role.number} != {self._role_number}:
            self._release_transactional_id()
            raise OnceflowError(
                f"Another command or a worker has changed the roles of {active.name} and "
                f"{standby.name}, so this command has stopped. No records are lost or duplicated. "
                "Check the roles with 'onceflow upgrade status', and run the command again."
            )
        await versions.check_can_take_over(active, standby)
        return compute_upgrade_progress(versions.runtime, active, standby)

    async def _assign_roles(
        self,
        active: UpgradeStage,
        standby: UpgradeStage,
        metadata: Mapping[str, Iterable[MetadataRecord]] | None = None,
        unsettled: tuple[str, ...] | None = None,
    ) -> None:
        """Write the next upgrade stage of the active version and of the standby to Kafka.

        ``metadata`` has additional records to write with the change, by application id.
        """
        if self._writer is None or not self._writer.holds_transactional_id:
            raise Unreachable("the connection for changing the roles was lost")
        stages = {self._versions.active: active, self._versions.standby: standby}
        # Each change gets a new role number, which workers acknowledge in their status reports.
        roles = {self._versions.active: UpgradeRole(number=self._role_number)}
        await asyncio.to_thread(write_roles, self._writer, roles, stages, metadata, unsettled)
        self._role_number += 1

    def _build_allow_external_calls_records(
        self, standby: VersionSnapshot
    ) -> dict[str, list[MetadataRecord]]:
        if not self._options.with_calls:
            return {}
        period = find_deactivation(standby.notes).period
        return {
            standby.name: [kinds.DEACTIVATION.encode(None, Deactivation(period, allows_calls=True))]
        }

    async def _find_risks(self, progress: Progress, *, is_paused: bool = False) -> CutoverRisks:
        if {*CUTOVER_HARMS}.issubset(self._options.accept):  # No comparison could block it.
            return CutoverRisks([*find_static_cutover_blockers(progress)], [], [])
        return await self._risk_checker.find_risks(progress, is_paused=is_paused)

    async def _check_risks(self, progress: Progress, *, is_paused: bool = False) -> None:
        self._check_harms(progress, await self._find_risks(progress, is_paused=is_paused))

    def _check_harms(self, progress: Progress, risks: CutoverRisks) -> None:
        check_no_blockers(progress.active.name, risks.blockers, self._options.accept)
        lines = [f"Warning: {each}" for each in risks.warnings]
        for line in [*lines, *list_accepted_harms(risks.blockers, self._options.accept)]:
            if line not in self._reported:
                self._reported.add(line)
                self._report(line)

    async def _wait_for_catch_up(self, *, is_final: bool) -> Progress:
        """Wait until the upgrade's inactive version has caught up with the active version.

        The two versions may use different windows. The inactive version's first window could
        then cover a period for which the active version has already emitted results. With
        ``is_final``, also wait until the window boundaries of both versions coincide, which
        avoids this overlap. The option ``--now`` accepts the overlap instead.
        """
        stall_detector = _WatermarkStallDetector()
        while True:
            progress, causes = await self._wait_for_backlog()
            overlaps = is_final and not self._options.now and bool(progress.overlap_ms)
            if not causes and not overlaps:
                return progress
            blockers = find_static_cutover_blockers(progress)
            check_no_blockers(progress.active.name, blockers, self._options.accept)
            if stall_detector.is_stalled(progress.active) and overlaps:
                raise OnceflowError(
                    f"Cannot cut over: {describe_window_overlap(progress)}. The watermark is not "
                    "advancing, because no newer records are arriving. Nothing was changed: "
                    f"{progress.active.name} is still active. Run the command again when records "
                    "arrive, or with --now."
                )
            cause = "; ".join(causes or [describe_window_overlap(progress)])
            if env.monotonic() > self._deadline_s:
                raise self._build_timeout_error(cause)
            if env.monotonic() - self._last_report_s > _REPORT_INTERVAL_S:
                self._last_report_s = env.monotonic()
                self._report(f"Waiting: {cause}.")
            await asyncio.sleep(_POLL_S)

    def _build_timeout_error(self, cause: str) -> OnceflowError:
        advice = "Run the command again, or increase --wait."
        if f"no worker of {self._versions.active} is running" in cause:
            advice = (
                "A cutover needs its workers: start them, and run the command again. If an error "
                "such as table_key_split stops them, stop the new workers, run 'onceflow upgrade "
                "finish MODULE:APP --abandon --execute', and undo version=, upgrade_from= and "
                "rebuild= in the new code. Then recompute the state with 'onceflow reset "
                "MODULE:APP --execute', which emits all results again."
            )
        return OnceflowError(
            f"{self._versions.standby} was not ready for the cutover within "
            f"{self._options.wait_s:.0f} s: {cause}. Nothing was changed: {self._versions.active} "
            f"is still active. {advice}"
        )

    async def _wait_for_backlog(self) -> tuple[Progress, list[str]]:
        """Wait briefly for the active version and the standby to process their current backlog.

        Return the upgrade's progress, and the reasons why the cutover cannot start yet.
        """
        progress = await self._read_progress()
        if causes := describe_missing_workers(progress.active, progress.standby):
            return progress, causes
        ranges = await self._backlog.find_unprocessed_ranges(progress.active, progress.standby)
        targets = {(each.subject, each.partition): each.end for each in ranges}
        began_s, commits, has_committed = env.monotonic(), 0, True
        while True:
            if has_committed and commits < _CAUGHT_UP_COMMITS:
                # A new role number makes workers commit, and record copy positions and windows.
                await self._assign_roles(UpgradeStage.ACTIVE, UpgradeStage.SHADOW)
                commits += 1
            await asyncio.sleep(_POLL_S)
            progress = await self._read_progress()
            active, standby = progress.active, progress.standby
            causes = describe_missing_workers(active, standby)
            ranges = await self._backlog.find_unprocessed_ranges(active, standby)
            backlog = await self._backlog.drop_empty_ranges(
                _clip_ranges_to_end_offsets(targets, ranges)
            )
            causes += describe_backlog(active, standby, backlog)
            # Reports of the latest role number have the current window boundaries.
            unacked = [*_describe_unacked_workers(active), *_describe_unacked_workers(standby)]
            has_committed = not unacked
            elapsed_s = env.monotonic() - began_s
            is_over = not causes or (commits == _CAUGHT_UP_COMMITS and elapsed_s > _CAUGHT_UP_S)
            is_over |= env.monotonic() > self._deadline_s and elapsed_s > _CAUGHT_UP_S
            if (has_committed and is_over) or elapsed_s > _ROUND_S_MAX:
                return progress, [*causes, *unacked]

    async def _pause_output_and_switch_roles(self) -> bool:
        """Pause the active version's output, make the standby active, and return True.

        The active version may close another window just before it pauses. The standby's first
        window could then overlap a period that was already emitted. In that case, resume the
        output and return False, so that the caller tries again. ``--now`` accepts the overlap.
        """
        self._paused_at_s = env.monotonic()
        await self._assign_roles(UpgradeStage.DRAINING, UpgradeStage.SHADOW)
        progress = await self._wait_until_stopped()
        if progress.overlap_ms and not self._options.now:  # Another window has closed meanwhile.
            if env.monotonic() > self._deadline_s:
                raise self._build_timeout_error(describe_window_overlap(progress))
            await self._assign_roles(UpgradeStage.ACTIVE, UpgradeStage.SHADOW)
            self._report("Output was resumed, because a window boundary was missed. Trying again.")
            return False
        chains = iter_unordered_chains(self._versions.runtime, progress.active, progress.standby)
        self._check_harms(progress, CutoverRisks([*chains], [], []))
        progress = await self._close_standby_windows(progress.standby.plan or ShadowPlan())
        await self._check_risks(progress, is_paused=True)
        await self._assign_roles(
            UpgradeStage.INACTIVE, UpgradeStage.ACTIVE, await self._build_handover_records(progress)
        )
        return True

    async def _close_standby_windows(self, plan: ShadowPlan) -> Progress:
        """Let the standby close what the active version has closed, earlier tables first."""
        unsettled = {*plan.computed}
        while True:
            names = tuple(sorted(unsettled))
            await self._assign_roles(UpgradeStage.DRAINING, UpgradeStage.READY, unsettled=names)
            progress = await self._wait_until_stopped()
            reports = [
                e for e in progress.standby.reports.values() if e.number == self._role_number
            ]
            if not (waiting := {name for each in reports for name in each.waiting or ()}):
                return progress
            # If only waiting tables are left, they wait for each other, and must close together.
            unsettled = set[str]() if unsettled <= waiting else unsettled & waiting

    async def _wait_until_stopped(self) -> Progress:
        """Wait until the active version and the standby have stopped at the same input offsets.

        Both versions must also have processed all records in their internal topics. Return the
        upgrade's progress at that point.
        """
        limit_s = min(CUTOVER_S_MAX, max(_PAUSE_S_MIN, self._deadline_s - self._paused_at_s))
        while True:
            progress = await self._read_progress_while_paused(OffsetReadConsistency.LATEST)
            active, standby = progress.active, progress.standby
            if not (causes := _describe_unfinished_workers(progress)):
                backlog = await self._backlog.find_unprocessed_ranges(active, standby)
                causes = describe_backlog(
                    active, standby, await self._backlog.drop_empty_ranges(backlog)
                )
            if not causes:
                # Reports are read before offsets. A worker may have taken up new work in between.
                reread = await self._read_progress_while_paused(OffsetReadConsistency.STABLE)
                causes = _describe_unfinished_workers(reread) or _describe_changing_versions(
                    progress, reread
                )
                if not causes:
                    return reread
            if env.monotonic() - self._paused_at_s > limit_s:
                raise OnceflowError(
                    f"The cutover was cancelled after {limit_s:.0f} s, and {active.name} is "
                    f"active again. It was waiting because {'; '.join(causes)}. No records are "
                    "lost or duplicated. Look for the event cutover_cancelled in the logs of "
                    "those workers, and try again."
                )
            await asyncio.sleep(env.limit("cutover_poll_ms", _PAUSED_POLL_MS) / 1000)

    async def _build_handover_records(self, progress: Progress) -> dict[str, list[MetadataRecord]]:
        """Return the metadata records to write when the active version and the standby swap roles.

        A *carried* table is a table that the standby has copied from the active version. The
        result maps the application id of each version to a list of metadata records:

        - For the old active version, the list marks that version as inactive. It also holds the
          end offsets of the standby's changelogs for the carried tables. A later rollback copies
          the tables back, starting at these offsets.
        - For the standby, the list holds the history of manual edits to the carried tables.
        """
        admin, period = self._versions.runtime.clients.admin, self._role_number + 1
        plan = progress.standby.plan or ShadowPlan()
        topics = await admin.describe_topics(
            each.definition.changelog for each in plan.carried.values()
        )
        changelogs = [
            Partition(t.name, n) for t in topics.values() for n in range(t.partition_count)
        ]
        ends = await admin.fetch_end_offsets(changelogs) if changelogs else {}
        now_ms = int(env.time() * 1000)
        # A later rollback copies the carried tables back, starting at these changelog offsets.
        positions = [
            kinds.COPY_POSITION.encode(
                each, ChangelogCopyPosition(period, topics[each.topic].topic_id, end, now_ms)
            )
            for each, end in sorted(ends.items())
        ]
        return {
            progress.active.name: [
                kinds.DEACTIVATION.encode(None, Deactivation(period)),
                *positions,
            ],
            progress.standby.name: [*iter_cutover_records(progress.active.notes, plan)],
        }


def _has_standby_become_active(standby: VersionSnapshot, active: VersionSnapshot) -> bool:
    return standby.role.stage is UpgradeStage.ACTIVE and active.role.stage is UpgradeStage.INACTIVE


def _describe_unacked_workers(version: VersionSnapshot) -> Iterator[str]:
    """Describe each worker that has not yet confirmed the current step of a blue/green cutover."""
    acked = {name for name, at in version.reports.items() if at.number == version.role.number}
    return describe_busy_workers(version, {*version.owners.values()} - acked)


def _clip_ranges_to_end_offsets(
    targets: Mapping[tuple[str, Partition], int], ranges: list[BacklogRange]
) -> list[BacklogRange]:
    """Cut off each backlog range, so that new records do not prolong a cutover's wait.

    When the cutover begins to wait for the backlog, it saves the end offset of each range.
    ``targets`` holds these offsets, keyed by the range's ``subject`` and ``partition``. Each
    range is cut off at its saved offset. A range without a saved offset becomes empty.
    """
    return [
        each._replace(end=min(each.end, targets.get((each.subject, each.partition), 0)))
        for each in ranges
    ]


def _describe_unfinished_workers(progress: Progress) -> list[str]:
    """Describe the workers that have not completed the current step of the cutover."""
    active, standby = progress.active, progress.standby
    causes = [
        *describe_missing_workers(active, standby),
        *describe_busy_workers(active, active.unfinished),
    ]
    if standby.role.stage is UpgradeStage.READY:
        causes += describe_busy_workers(standby, standby.unfinished)
    return causes


def _describe_changing_versions(before: Progress, after: Progress) -> list[str]:
    """Return a message for each application version that is still changing.

    A cutover pauses the versions, and then takes two snapshots, ``before`` and ``after``. A
    version is still changing if its offsets, partition owners or plan differ between them.
    The standby is checked only in the stage READY.
    """
    pairs = [(before.active, after.active)]
    if after.standby.role.stage is UpgradeStage.READY:
        pairs.append((before.standby, after.standby))
    return [
        f"{new.name} is still committing offsets, or its partitions are changing owners"
        for old, new in pairs
        if (old.offsets, old.owners, old.plan) != (new.offsets, new.owners, new.plan)
    ]


def _describe_error(error: OnceflowError) -> str:
    if isinstance(error, OffsetsPending):
        partitions = ", ".join(sorted({each.topic for each in error.partitions}))
        return f"an open transaction, probably of a killed worker, holds back {partitions}."
    return str(error)


class _WatermarkStallDetector:
    """Detects that no more windows are closing during a blue/green cutover.

    This means that the watermark has stalled.
    """

    def __init__(self) -> None:
        self._closed: Mapping[str, WindowClosingProgress] = {}
        self._since_s = env.monotonic()

    def is_stalled(self, version: VersionSnapshot) -> bool:
        closed = merge_closed_windows(version.reports.values(), {})
        if closed != self._closed:
            self._closed, self._since_s = closed, env.monotonic()
        return env.monotonic() - self._since_s > _WATERMARK_STALL_S
