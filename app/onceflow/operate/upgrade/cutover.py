"""Makes the standby the active version, at exact input offsets.

`decisions.upgrade.cutover` describes the steps. Each one is a transaction that changes the roles of
both versions. Only one command can take steps, because each takes over the active version's
transactional id. A command that finds an interrupted cutover cancels it and begins again, so the
output resumes immediately and no check is skipped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Final, TypeAlias

from onceflow.decisions.upgrade.cutover import Closed, Role, Stage
from onceflow.decisions.upgrade.manifest import CopyPosition, Deactivation, StandbyPlan
from onceflow.engine.clients.state_provenance import inherited_corrections
from onceflow.engine.clients.upgrade_metadata import (
    Note,
    copy_note,
    deactivation_in,
    deactivation_note,
)
from onceflow.engine.clients.upgrade_role import closed_in
from onceflow.engine.clients.upgrade_role_writer import give_roles, take_roles
from onceflow.environment import env
from onceflow.errors import OnceflowError, OutcomeUnknown, TransactionAborted, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.offsets import Pending, Stability
from onceflow.limits import SWITCH_S_MAX
from onceflow.operate.upgrade.backlog import (
    Backlog,
    BacklogReader,
    InputOffsets,
    busy_workers,
    describe_backlog,
    missing_workers,
)
from onceflow.operate.upgrade.status import (
    Progress,
    RiskChecks,
    accept,
    definition_risks,
    describe_overlap,
    progress,
    refuse,
)
from onceflow.operate.upgrade.versions import Version, Versions, versions_of

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import Runtime
    from onceflow.kafka.producer import ToolWriter

Say: TypeAlias = Callable[[str], None]

_PAUSED_POLL_MS: Final = 30
"""How often the versions are read while the output is paused."""

_POLL_S: Final = 0.2
"""How often they are read while the standby catches up."""

_NEAR_S: Final = 2.0
_NEAR_COMMITS: Final = 3
"""The output is paused only once both versions clear their backlog within this time, or within this
many commits if those take longer. A record needs one commit for each topic that it passes."""

_ROUND_S_MAX: Final = 10.0
"""How long one attempt to clear the backlog waits for those commits."""

_SAY_S: Final = 5.0
"""How often a waiting command reports the cause."""

_STILL_S: Final = 12.0
"""How long stream time may stand still while a cutover waits for a window boundary."""

_TRANSIENT: Final = (Unreachable, Pending, OutcomeUnknown, TransactionAborted)


@dataclass(frozen=True, slots=True)
class CutoverOptions:
    """The options of a cutover or rollback.

    Attributes:
        accept: whether to proceed despite blockers.
        now: whether to accept that the first windows overlap a period that was already emitted.
        wait_s: how long to wait for the standby to start and to catch up.
        with_calls: whether an inactive version may call external services while it catches up.
    """

    accept: bool = False
    now: bool = False
    wait_s: float = 600.0
    with_calls: bool = False


class Direction(Enum):
    """Which version of a pair is to become active."""

    NEW = auto()
    OLD = auto()


async def cut_over(runtime: Runtime, options: CutoverOptions, say: Say) -> float:
    """Make the new version active; return for how many seconds the output was paused.

    Raises:
        ConfigError: there is no upgrade, or a third version is active.
        DataAtRisk: a check has failed.
        OnceflowError: it did not happen in time. The roles are as before.
    """
    with closing(await versions_of(runtime, options.wait_s, say)) as versions:
        return await activate(versions, Direction.NEW, options, say) or 0.0


async def roll_back(runtime: Runtime, options: CutoverOptions, say: Say) -> float:
    """Make the old version active again; returns and raises as `cut_over`."""
    with closing(await versions_of(runtime, options.wait_s, say)) as versions:
        return await activate(versions, Direction.OLD, options, say) or 0.0


def is_due(direction: Direction, active: Version, standby: Version) -> bool:
    """Return whether the version that is to become active is the standby."""
    return active.descends_from(standby.name) == (direction is Direction.OLD)


def describe_done(direction: Direction, active: Version) -> str:
    """Explain why a cutover or rollback has nothing to do."""
    text = f"{active.name} is already active."
    if direction is Direction.OLD and (older := active.begun.after):
        text += f" To roll back further, run this command with the code of {older}."
    return text


async def activate(
    versions: Versions, direction: Direction, options: CutoverOptions, say: Say
) -> float | None:
    """Make one version active; return the seconds of the pause, or None if it already was."""
    active, standby = await versions.both()
    with closing(Cutover(versions, options, say)) as cutover:
        if is_due(direction, active, standby):
            return await cutover.run()
        await cutover.cancel_interrupted()
    say(describe_done(direction, active))
    return None


class Cutover:
    """Exchanges the roles of the active version and the standby. Close it after use."""

    def __init__(self, versions: Versions, options: CutoverOptions, say: Say) -> None:
        self._versions = versions
        self._options = options
        self._say = say
        self._backlog = BacklogReader(versions)
        self._checks = RiskChecks(versions.runtime)
        self._writer: ToolWriter | None = None
        self._number = 0
        self._deadline_s = env.monotonic() + options.wait_s
        self._paused_at_s = self._said_s = env.monotonic()
        self._warnings: set[str] = set()

    def close(self) -> None:
        """Close the clients."""
        self._checks.close()
        self._release_id()

    def _release_id(self) -> None:
        if self._writer is not None:
            self._writer.close()

    async def run(self) -> float:
        """Cut over; return the seconds of the pause. Raises as `cut_over`."""
        while True:
            try:
                await self._attempt()
                break
            except _TRANSIENT as error:
                if env.monotonic() > self._deadline_s:
                    raise
                self._say(f"Trying again: {_cause_of(error)}")
                await asyncio.sleep(_POLL_S)
        paused_s = env.monotonic() - self._paused_at_s
        self._say(
            f"{self._versions.standby} is now active. Output was paused for {paused_s:.1f} s."
        )
        return paused_s

    async def cancel_interrupted(self) -> None:
        """Make sure that the active version is really active, and not left draining."""
        active, standby = await self._versions.both()
        await self._versions.require_active(active, standby)
        if active.role.stage is Stage.FINISHES and await self._take_control() is None:
            raise OnceflowError(
                f"Another command has just made {standby.name} active. Nothing was changed. Run "
                "this command again."
            )

    async def _attempt(self) -> None:
        found = await self._take_control()
        if found is None:
            return
        if self._options.accept:
            accept(definition_risks(found), self._say)
        else:  # Warnings are premature while the standby may be far behind.
            refuse(found.active.name, (await self._checks.run(found)).blockers)
        await self._assign(Stage.SPEAKS, Stage.FOLLOWS, self._call_permission(found.standby))
        if not self._options.accept:
            await self._check(await self._catch_up(is_final=False))
        while True:
            await self._catch_up(is_final=True)
            try:
                if await self._switch():
                    return
            except OnceflowError:
                # A failed write gives up the id: its outcome may be that the standby is active.
                if self._writer is not None and self._writer.holds_id:
                    await self._assign(Stage.SPEAKS, Stage.FOLLOWS)
                raise

    async def _take_control(self) -> Progress | None:
        """Fence other commands, and cancel their cutover; return None if the standby is active."""
        versions = self._versions
        active, standby = await versions.both()
        if not _has_taken_over(standby, active):
            await versions.require_active(active, standby)  # Do not fence another pair's cutover.
            self._release_id()
            config, names = versions.runtime.clients.config, (active.name, standby.name)
            self._writer = await asyncio.to_thread(take_roles, config, *names, active.manifest)
            active, standby = await versions.both()
        if _has_taken_over(standby, active):
            return None
        await versions.require_active(active, standby)
        self._number = max(active.role.number, standby.role.number)
        if active.role.stage is Stage.FINISHES:
            await self._assign(Stage.SPEAKS, Stage.FOLLOWS)
            self._say(f"An interrupted cutover was cancelled, and {active.name} is active again.")
            return await self._look()
        return progress(versions.runtime, active, standby)

    async def _look(self) -> Progress:
        return await self._verified(*await self._versions.both())

    async def _look_while_paused(self, stability: Stability) -> Progress:
        """Read both versions concurrently; ``stability`` applies to the cutover offsets."""
        versions = self._versions
        active = asyncio.ensure_future(versions.look(versions.active, stability, patience_s=0))
        standby = asyncio.ensure_future(versions.look(versions.standby, patience_s=0))
        # A read must not outlive an error of the other one, because the next read uses its clients.
        await asyncio.wait([active, standby])
        return await self._verified(*await asyncio.gather(active, standby))

    async def _verified(self, active: Version, standby: Version) -> Progress:
        """Compare the versions, provided that they still have the roles that this command gave."""
        versions = self._versions
        if {active.role.number, standby.role.number} != {self._number}:
            self._release_id()
            raise OnceflowError(
                f"Another command or a worker has changed the roles of {active.name} and "
                f"{standby.name}, so this command has stopped. No records are lost or duplicated. "
                "Check the roles with 'onceflow upgrade status', and run the command again."
            )
        await versions.require_active(active, standby)
        return progress(versions.runtime, active, standby)

    async def _assign(
        self, active: Stage, standby: Stage, notes: Mapping[str, Iterable[Note]] | None = None
    ) -> None:
        """Give both versions a stage and a new role number, with which their workers report."""
        if self._writer is None or not self._writer.holds_id:
            raise Unreachable("the connection for changing the roles was lost")
        stages = {self._versions.active: active, self._versions.standby: standby}
        roles = {self._versions.active: Role(number=self._number)}
        await asyncio.to_thread(give_roles, self._writer, roles, stages, notes)
        self._number += 1

    def _call_permission(self, standby: Version) -> dict[str, list[Note]]:
        if not self._options.with_calls:
            return {}
        period = deactivation_in(standby.notes).period
        return {standby.name: [deactivation_note(Deactivation(period, allows_calls=True))]}

    async def _check(self, found: Progress, *, is_paused: bool = False) -> None:
        if self._options.accept:
            return
        risks = await self._checks.run(found, is_paused=is_paused)
        for warning in risks.warnings:
            if warning not in self._warnings:
                self._warnings.add(warning)
                self._say(f"Warning: {warning}")
        refuse(found.active.name, risks.blockers)

    async def _catch_up(self, *, is_final: bool) -> Progress:
        """Wait until the pause would be short; if ``is_final``, also for a window boundary."""
        stream_time = _StreamTime()
        while True:
            found, causes = await self._clear_backlog()
            overlaps = is_final and not self._options.now and bool(found.overlap_ms)
            if not causes and not overlaps:
                return found
            if not self._options.accept:
                refuse(found.active.name, definition_risks(found))
            if stream_time.stands_still(found.active) and overlaps:
                raise OnceflowError(
                    f"Cannot cut over: {describe_overlap(found)}. The watermark is not advancing, "
                    "because no newer records are arriving. Nothing was changed: "
                    f"{found.active.name} is still active. Run the command again when records "
                    "arrive, or with --now."
                )
            cause = "; ".join(causes or [describe_overlap(found)])
            if env.monotonic() > self._deadline_s:
                raise self._timeout(cause)
            if env.monotonic() - self._said_s > _SAY_S:
                self._said_s = env.monotonic()
                self._say(f"Waiting: {cause}.")
            await asyncio.sleep(_POLL_S)

    def _timeout(self, cause: str) -> OnceflowError:
        return OnceflowError(
            f"{self._versions.standby} was not ready for the cutover within "
            f"{self._options.wait_s:.0f} s: {cause}. Nothing was changed: {self._versions.active} "
            "is still active. Run the command again, or increase --wait."
        )

    async def _clear_backlog(self) -> tuple[Progress, list[str]]:
        """Give the versions a moment to clear their present backlog; describe what remains."""
        found = await self._look()
        if causes := missing_workers(found.active, found.standby):
            return found, causes
        ranges = await self._backlog.ranges(found.active, found.standby)
        targets = {(each.subject, each.partition): each.end for each in ranges}
        began_s, commits, has_committed = env.monotonic(), 0, True
        while True:
            if has_committed and commits < _NEAR_COMMITS:
                # A new role number makes workers commit, and record copy positions and windows.
                await self._assign(Stage.SPEAKS, Stage.FOLLOWS)
                commits += 1
            await asyncio.sleep(_POLL_S)
            found = await self._look()
            active, standby = found.active, found.standby
            causes = missing_workers(active, standby)
            ranges = await self._backlog.ranges(active, standby)
            backlog = await self._backlog.with_records(_up_to(targets, ranges))
            causes += describe_backlog(active, standby, backlog)
            # Reports of the latest role number have the current window boundaries.
            unaware = [*_unaware_workers(active), *_unaware_workers(standby)]
            has_committed = not unaware
            elapsed_s = env.monotonic() - began_s
            is_over = not causes or (commits == _NEAR_COMMITS and elapsed_s > _NEAR_S)
            if (has_committed and is_over) or elapsed_s > _ROUND_S_MAX:
                return found, [*causes, *unaware]

    async def _switch(self) -> bool:
        """Take the steps during which the output is paused; return False if it was resumed."""
        self._paused_at_s = env.monotonic()
        await self._assign(Stage.FINISHES, Stage.FOLLOWS)
        found = await self._settle()
        if found.overlap_ms and not self._options.now:  # Another window has closed meanwhile.
            if env.monotonic() > self._deadline_s:
                raise self._timeout(describe_overlap(found))
            await self._assign(Stage.SPEAKS, Stage.FOLLOWS)
            self._say("Output was resumed, because a window boundary was missed. Trying again.")
            return False
        await self._assign(Stage.FINISHES, Stage.READY)
        found = await self._settle()
        await self._check(found, is_paused=True)
        await self._assign(Stage.RESTS, Stage.SPEAKS, await self._handover_notes(found))
        return True

    async def _settle(self) -> Progress:
        """Wait until both versions have stopped at the cutover offsets, with nothing left to do."""
        while True:
            found = await self._look_while_paused(Stability.LATEST)
            active, standby = found.active, found.standby
            if not (causes := _unfinished(found)):
                backlog = await self._backlog.ranges(active, standby)
                causes = describe_backlog(
                    active, standby, await self._backlog.with_records(backlog)
                )
            if not causes:
                # Reports are read before offsets. A worker may have taken up new work in between.
                again = await self._look_while_paused(Stability.STABLE)
                causes = _unfinished(again) or _moving(found, again)
                if not causes:
                    return again
            if env.monotonic() - self._paused_at_s > SWITCH_S_MAX:
                raise OnceflowError(
                    f"The cutover was cancelled after {SWITCH_S_MAX:.0f} s, and {active.name} is "
                    f"active again. It was waiting because {'; '.join(causes)}. No records are "
                    "lost or duplicated. Look for the event cutover_cancelled in the logs of "
                    "those workers, and try again."
                )
            await asyncio.sleep(env.limit("cutover_poll_ms", _PAUSED_POLL_MS) / 1000)

    async def _handover_notes(self, found: Progress) -> dict[str, list[Note]]:
        """Return the notes of the final step, above all where the copy in reverse begins."""
        admin, period = self._versions.runtime.clients.admin, self._number + 1
        plan = found.standby.plan or StandbyPlan()
        topics = await admin.topics(each.definition.changelog for each in plan.carried.values())
        changelogs = [
            Partition(t.name, n) for t in topics.values() for n in range(t.partition_count)
        ]
        ends = await admin.end_offsets(changelogs) if changelogs else {}
        now_ms = int(env.time() * 1000)
        positions = [
            copy_note(each, CopyPosition(period, topics[each.topic].topic_id, end, now_ms))
            for each, end in sorted(ends.items())
        ]
        return {
            found.active.name: [deactivation_note(Deactivation(period)), *positions],
            found.standby.name: [*inherited_corrections(found.active.notes, plan)],
        }


Switch = Cutover
Place = InputOffsets
"""The names of these classes in `onceflow.operate.succession`."""


def _has_taken_over(standby: Version, active: Version) -> bool:
    return standby.role.stage is Stage.SPEAKS and active.role.stage is Stage.RESTS


def _unaware_workers(version: Version) -> Iterator[str]:
    """Describe the owners of partitions that have not reported with the current role number."""
    aware = {name for name, at in version.reports.items() if at.number == version.role.number}
    return busy_workers(version, {*version.owners.values()} - aware)


def _up_to(targets: Mapping[tuple[str, Partition], int], ranges: list[Backlog]) -> list[Backlog]:
    """Return the parts of the ranges that already existed when the targets were taken."""
    return [
        each._replace(end=min(each.end, targets.get((each.subject, each.partition), 0)))
        for each in ranges
    ]


def _unfinished(found: Progress) -> list[str]:
    """Describe the workers that have not done what the current step requires."""
    active, standby = found.active, found.standby
    causes = [*missing_workers(active, standby), *busy_workers(active, active.unfinished)]
    if standby.role.stage is Stage.READY:
        causes += busy_workers(standby, standby.unfinished)
    return causes


def _moving(before: Progress, after: Progress) -> list[str]:
    """Name the versions that have changed between two reads although they should have stopped."""
    pairs = [(before.active, after.active)]
    if after.standby.role.stage is Stage.READY:
        pairs.append((before.standby, after.standby))
    return [
        f"{new.name} is still committing offsets, or its partitions are changing owners"
        for old, new in pairs
        if (old.offsets, old.owners, old.plan) != (new.offsets, new.owners, new.plan)
    ]


def _cause_of(error: OnceflowError) -> str:
    if isinstance(error, Pending):
        partitions = ", ".join(sorted({each.topic for each in error.partitions}))
        return f"an open transaction, probably of a killed worker, holds back {partitions}."
    return str(error)


class _StreamTime:
    """Detects that a version closes no more windows, because its stream time stands still."""

    def __init__(self) -> None:
        self._closed: Mapping[str, Closed] = {}
        self._since_s = env.monotonic()

    def stands_still(self, version: Version) -> bool:
        closed = closed_in(version.reports.values(), {})
        if closed != self._closed:
            self._closed, self._since_s = closed, env.monotonic()
        return env.monotonic() - self._since_s > _STILL_S
