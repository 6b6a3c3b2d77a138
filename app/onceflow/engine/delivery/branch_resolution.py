"""Performs the steps that resolve branches in two-phase sinks.

Takeovers and the scan (both in `decisions.commit.branch_recovery`) decide. The scan runs once a
minute and cleans up branches, and transactions in the register, that no takeover will see. Each
effect is performed here and answered by one event. Calls to servers that do not answer are repeated
without end: nothing may be claimed or given up before the answer is known.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, assert_never

from onceflow.decisions.commit import branch_recovery as bs
from onceflow.decisions.commit.branch_recovery import unreleased
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.commit.marker import NO_COMMIT_EPOCH, CommittedOffset, unknown
from onceflow.engine.clients.kafka_clients import Clients, read_by_owner, transactional_ids
from onceflow.environment import env
from onceflow.errors import (
    DataAtRisk,
    Fenced,
    OnceflowError,
    OutcomeUnknown,
    ParticipantUnavailable,
    Unreachable,
)
from onceflow.ids import BranchId, Incarnation, Partition
from onceflow.kafka.producer import fence
from onceflow.kafka.threads import CallThread
from onceflow.limits import FENCE_S_MAX, SCAN_INTERVAL_S
from onceflow.observe import catalogue
from onceflow.observe.catalogue import BranchEnd
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.delivery.coordinator_reports import Ledger
    from onceflow.engine.delivery.participants import Participants
    from onceflow.engine.execution.epoch_inbox import Inbox

log = EventLogger(__name__)

_STUCK_S = FENCE_S_MAX * 4


@dataclass(eq=False)
class BranchSteps:
    """Performs each step in Kafka, in the sinks, or in both."""

    context: Context
    clients: Clients
    inbox: Inbox
    participants: Participants
    ledger: Ledger

    def __post_init__(self) -> None:
        self._ending: asyncio.Future[None] | None = None

    async def perform(self, effect: bs.BranchEffect) -> bs.BranchEvent:
        """Perform one effect and return the event that answers it."""
        match effect:
            case bs.FenceIncarnations(incarnations):
                await self.fence(incarnations)
                return bs.IncarnationsFenced()
            case bs.ListBranches(incarnations, after_s):
                await asyncio.sleep(after_s)
                branches = await self.participants.branches(incarnations)
                own = self.inbox.machine.branch
                return bs.BranchesListed(branches, own.dropped, own.last_committed)
            case bs.ReadAllMarkers():
                return bs.AllMarkersRead(await self.read_all())
            case bs.FinishBranches():
                return await self._finish(effect)
            case bs.RaiseMarkers(incarnations):
                return await self._raise(incarnations)
            case bs.ReadMarkerRows(incarnations):
                rows = await self.participants.marker_rows(incarnations)
                return bs.MarkerRowsRead(
                    {
                        at: NO_COMMIT_EPOCH if row is None else row.commit_epoch
                        for at, row in rows.items()
                    }
                )
            case _:
                assert_never(effect)

    def end_transactions(self, dead: Iterable[Incarnation]) -> None:
        """Begin to end what dead workers left open, while this one is still starting.

        A fence waits half a second for an open transaction, and the takeover then finds none.
        """
        ending = self._ending = asyncio.ensure_future(self._fence(dead))
        ending.add_done_callback(lambda ended: ended.cancelled() or ended.exception())

    async def fence(self, incarnations: Iterable[Incarnation]) -> None:
        """Fence both transactional ids of each incarnation."""
        if self._ending is not None:
            await asyncio.wait({self._ending})
        for incarnation in sorted(incarnations):
            log.info(LogEvent.INCARNATION_FENCED, incarnation=incarnation)
        await self._fence(incarnations)

    async def _fence(self, incarnations: Iterable[Incarnation]) -> None:
        app = self.context.app.conf.id
        ids = [each for incarnation in incarnations for each in transactional_ids(app, incarnation)]
        await asyncio.gather(*map(self._fence_id, ids))

    async def _fence_id(self, transactional_id: str) -> None:
        async def attempt() -> None:
            thread = CallThread("onceflow-fence")  # The process does not wait for it when it exits.
            try:
                config = self.clients.config
                await thread.run(fence, config, transactional_id, FENCE_S_MAX, timeout_s=_STUCK_S)
            except (Fenced, OutcomeUnknown) as error:  # Others may fence this id at the same time.
                raise Unreachable(str(error)) from error
            finally:
                thread.stop()

        await self.clients.answered(attempt)

    async def read_all(self) -> dict[Partition, CommittedOffset]:
        """Read the markers of all partitions that the group committed, stable.

        Includes topics that this version of the app no longer reads: a marker there may prove an
        epoch, which would otherwise be rolled back.

        Partitions of different owners are read at different times. That is safe: a marker that
        proves an epoch stays on each of its partitions until the epoch's branches are finished, and
        an owner that could commit meanwhile is fenced, or named by the marker of its claim.
        """
        # A broker may not know topics yet that were just created.
        ours, clients = self.context.subscribed, self.clients
        markers = await read_by_owner(
            clients, ours | await clients.answered(clients.admin.partitions)
        )
        message = unknown({partition: markers[partition] for partition in ours & markers.keys()})
        if message is not None:
            raise DataAtRisk(message)
        return markers

    async def _finish(self, effect: bs.FinishBranches) -> bs.BranchesFinished:
        commits = {branch for _, branch in effect.commits}
        aborts = {branch for _, branch in effect.roll_backs}
        self.ledger.decided(sorted(commits), sorted(aborts))
        missing = await self.participants.commit_branches(effect.commits)
        await self.participants.roll_back_branches(effect.roll_backs)
        self.ledger.ended(sorted((commits | aborts) - {branch for _, branch in missing}))
        ends = {
            BranchEnd.COMMITTED: effect.commits - missing,
            BranchEnd.ROLLED_BACK: effect.roll_backs,
        }
        for end, branches in ends.items():
            self.context.metrics.update(catalogue.BRANCHES_RESOLVED, len(branches), end)
        log.info(
            LogEvent.BRANCHES_RESOLVED,
            **{
                end.value: [
                    f"{name} {branch.incarnation} {branch.commit_epoch}" for name, branch in at
                ]
                for end, found in ends.items()
                if (at := sorted(found))
            },
        )
        return bs.BranchesFinished(frozenset(missing))

    async def _raise(
        self, incarnations: frozenset[Incarnation]
    ) -> bs.MarkersRaised | bs.RaiseRefused:
        try:
            await self.participants.raise_markers(incarnations)
        except ParticipantUnavailable as error:
            log.warning(
                LogEvent.PARTICIPANT_UNAVAILABLE,
                operation="raise_marker",
                error=str(error),
                meaning="fencing the previous owner in the sink failed; the worker checks the "
                "sink for prepared transactions and then retries",
            )
            return bs.RaiseRefused()
        self.context.crash(CrashPoint.AFTER_RAISE)
        return bs.MarkersRaised()


async def scan_branches(steps: BranchSteps) -> int:
    """Scan all sinks once; returns how many branches were rolled back."""
    scan = bs.scan_branches(steps.context.incarnation)
    effect = next(scan)
    while not isinstance(effect, bs.ScanEnded):
        effect = scan.send(await steps.perform(effect))
    return effect.rolled_back


async def close_abandoned(steps: BranchSteps) -> frozenset[Incarnation]:
    """Close transactions in the register whose owner is gone; returns the owners.

    A takeover reports their end, unless its worker dies first or the coordinator has no majority.
    As in the scan, owners are fenced, then their branches listed, then markers read. Owners with
    prepared branches are left to the next scan. Transactions with sinks that this app does not have
    stay open, because their branches cannot be listed here.

    Closes only transactions that are open now: an owner that is merely cut off may report more
    later.
    """
    ledger = steps.ledger
    if ledger.records is None:
        return frozenset()
    try:
        found = await ledger.records.left_open()
    except OnceflowError:
        return frozenset()  # tried again in a minute; the register's client logs it
    listable = frozenset(steps.participants.names)
    left = frozenset(owner for owner, rows in found.items() if rows.participants <= listable)
    if left:
        left -= unreleased(await steps.read_all())
    if not left:
        return left
    await steps.fence(left)
    left -= {branch.incarnation for _, branch in await steps.participants.branches(left)}
    markers = await steps.read_all()
    left -= unreleased(markers)
    named = bs.epochs_named(markers)
    for owner in left:
        last = BranchId(owner, max(named.get(owner, {NO_COMMIT_EPOCH})))
        if last.commit_epoch:
            ledger.decided([last], ())
        highest = BranchId(owner, max(last.commit_epoch, found[owner].commit_epoch))
        ledger.ended([highest])
    return left


async def scan_for_ever(steps: BranchSteps) -> None:
    """Scan about once a minute, until cancelled."""
    while True:
        # Random, so that workers that start together do not scan at the same moment.
        await asyncio.sleep(SCAN_INTERVAL_S * env.uniform(0.75, 1.25))
        await scan_branches(steps)
        await close_abandoned(steps)
