"""Commits or rolls back the prepared transactions (branches) left in two-phase sinks.

The decisions come from takeovers and the scan, both in `decisions.commit.prepared_txn_recovery`.
The scan runs once a minute and cleans up branches, and entries of the coordinator's transaction
log, that no takeover will see. Each effect is performed here and answered by one event. Calls to
unavailable servers are retried indefinitely: nothing may be claimed or released before the result
is known.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, assert_never

from onceflow.decisions.commit import prepared_txn_recovery as bs
from onceflow.decisions.commit.commit_marker import (
    NO_COMMIT_EPOCH,
    CommittedOffset,
    explain_lost_offsets,
)
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.commit.prepared_txn_recovery import find_owners_that_may_still_write
from onceflow.engine.clients.kafka_clients import (
    KafkaClients,
    read_offsets_by_owner,
    transactional_ids,
)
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
from onceflow.kafka.blocking_call_thread import BlockingCallThread
from onceflow.kafka.producer import fence_transactional_id
from onceflow.limits import FENCE_S_MAX, SCAN_INTERVAL_S
from onceflow.observe import metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.metric_definitions import PreparedTransactionResolution

if TYPE_CHECKING:
    from onceflow.engine.clients.worker_context import WorkerContext
    from onceflow.engine.delivery.coordinator_reports import CoordinatorEpochReporter
    from onceflow.engine.delivery.two_phase_participants import TwoPhaseSinkSet
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox

log = EventLogger(__name__)

_STUCK_S = FENCE_S_MAX * 4


@dataclass(eq=False)
class InDoubtTransactionResolver:
    """Resolves leftover prepared sink transactions by calling Kafka and the sinks."""

    context: WorkerContext
    clients: KafkaClients
    inbox: CommitEventInbox
    participants: TwoPhaseSinkSet
    reports: CoordinatorEpochReporter

    def __post_init__(self) -> None:
        self._early_fencing: asyncio.Future[None] | None = None

    async def perform(self, effect: bs.BranchEffect) -> bs.BranchEvent:
        """Perform one step of transaction recovery, and return its result as an event."""
        match effect:
            case bs.FenceIncarnations(incarnations):
                await self.fence(incarnations)
                return bs.IncarnationsFenced()
            case bs.ListPreparedSinkTxns(incarnations, after_s):
                await asyncio.sleep(after_s)
                branches = await self.participants.list_prepared_transactions(incarnations)
                own = self.inbox.machine.branch
                return bs.PreparedSinkTxnsListed(branches, own.dropped, own.last_committed)
            case bs.ReadAllCommitMarkers():
                return bs.AllCommitMarkersRead(await self.read_all_commit_markers())
            case bs.CommitOrRollBackSinkTxns():
                return await self._commit_or_roll_back_prepared(effect)
            case bs.FenceIncarnationsInSinks(incarnations):
                return await self._fence_in_sinks(incarnations)
            case bs.ReadLastSinkCommits(incarnations):
                rows = await self.participants.read_marker_rows(incarnations)
                return bs.LastSinkCommitsRead(
                    {
                        at: NO_COMMIT_EPOCH if row is None else row.commit_epoch
                        for at, row in rows.items()
                    }
                )
            case _:
                assert_never(effect)

    def start_early_fencing(self, dead: Iterable[Incarnation]) -> None:
        """Start fencing dead workers in the background while this worker is still starting.

        Fencing takes half a second if a transaction is open. After early fencing, the takeover
        finds no open transaction and does not have to wait.
        """
        fencing = self._early_fencing = asyncio.ensure_future(self._fence_transactional_ids(dead))
        fencing.add_done_callback(lambda ended: ended.cancelled() or ended.exception())

    async def fence(self, incarnations: Iterable[Incarnation]) -> None:
        """Fence both Kafka transactional ids of each of these worker instances."""
        if self._early_fencing is not None:
            await asyncio.wait({self._early_fencing})
        for incarnation in sorted(incarnations):
            log.info(LogEvent.INCARNATION_FENCED, incarnation=incarnation)
        await self._fence_transactional_ids(incarnations)

    async def _fence_transactional_ids(self, incarnations: Iterable[Incarnation]) -> None:
        app = self.context.app.conf.id
        ids = [each for incarnation in incarnations for each in transactional_ids(app, incarnation)]
        await asyncio.gather(*map(self._fence_transactional_id, ids))

    async def _fence_transactional_id(self, transactional_id: str) -> None:
        async def try_fence() -> None:
            thread = BlockingCallThread(
                "onceflow-fence"
            )  # The process does not wait for it when it exits.
            try:
                config = self.clients.config
                await thread.run(
                    fence_transactional_id,
                    config,
                    transactional_id,
                    FENCE_S_MAX,
                    timeout_s=_STUCK_S,
                )
            except (Fenced, OutcomeUnknown) as error:  # Others may fence this id at the same time.
                raise Unreachable(str(error)) from error
            finally:
                thread.stop()

        await self.clients.retry_transient_errors(try_fence)

    async def read_all_commit_markers(self) -> dict[Partition, CommittedOffset]:
        """Read the metadata (commit marker) of every offset that the group has committed.

        The reads are stable: they wait for open transactions. Topics that this version of the app
        no longer reads are included. A marker there may be the only evidence that an epoch
        committed, and without it the epoch would be rolled back in the sinks.

        The partitions of different owners are read at different times, which is safe for two
        reasons. The marker of a committed epoch stays on each of its partitions until all sinks
        have finished that epoch. And an owner that could commit meanwhile is either fenced, or
        named in the marker that it wrote when it took the partition.
        """
        # A broker may not yet know about newly created topics.
        ours, clients = self.context.subscribed_partitions, self.clients
        markers = await read_offsets_by_owner(
            clients, ours | await clients.retry_transient_errors(clients.admin.list_partitions)
        )
        message = explain_lost_offsets(
            {partition: markers[partition] for partition in ours & markers.keys()}
        )
        if message is not None:
            raise DataAtRisk(message)
        return markers

    async def _commit_or_roll_back_prepared(
        self, effect: bs.CommitOrRollBackSinkTxns
    ) -> bs.SinkTxnsCommittedOrRolledBack:
        commits = {branch for _, branch in effect.commits}
        aborts = {branch for _, branch in effect.roll_backs}
        self.reports.report_commits_and_aborts(sorted(commits), sorted(aborts))
        missing = await self.participants.commit_prepared_transactions(effect.commits)
        await self.participants.roll_back_prepared_transactions(effect.roll_backs)
        self.reports.report_ended(sorted((commits | aborts) - {branch for _, branch in missing}))
        resolutions = {
            PreparedTransactionResolution.COMMITTED: effect.commits - missing,
            PreparedTransactionResolution.ROLLED_BACK: effect.roll_backs,
        }
        for resolution, branches in resolutions.items():
            self.context.metrics.update(
                metric_definitions.BRANCHES_RESOLVED, len(branches), resolution
            )
        log.info(
            LogEvent.BRANCHES_RESOLVED,
            **{
                resolution.value: [
                    f"{name} {branch.incarnation} {branch.commit_epoch}" for name, branch in at
                ]
                for resolution, found in resolutions.items()
                if (at := sorted(found))
            },
        )
        return bs.SinkTxnsCommittedOrRolledBack(frozenset(missing))

    async def _fence_in_sinks(
        self, incarnations: frozenset[Incarnation]
    ) -> bs.IncarnationsFencedInSinks | bs.SinkFenceRejected:
        try:
            await self.participants.fence_in_sinks(incarnations)
        except ParticipantUnavailable as error:
            log.warning(
                LogEvent.PARTICIPANT_UNAVAILABLE,
                operation="raise_marker",
                error=str(error),
                meaning="fencing the previous owner in the sink failed; the worker checks the "
                "sink for prepared transactions and then retries",
            )
            return bs.SinkFenceRejected()
        self.context.crash_if_configured(CrashPoint.AFTER_RAISE)
        return bs.IncarnationsFencedInSinks()


async def resolve_orphaned_sink_txns(resolver: InDoubtTransactionResolver) -> int:
    """Scan all sinks once for leftover prepared transactions. Return the number of transactions
    that were rolled back.
    """
    scan = bs.resolve_orphaned_sink_txns(resolver.context.incarnation)
    effect = next(scan)
    while not isinstance(effect, bs.OrphanedSinkTxnScanFinished):
        effect = scan.send(await resolver.perform(effect))
    return effect.rolled_back


async def close_abandoned_transactions(
    resolver: InDoubtTransactionResolver,
) -> frozenset[Incarnation]:
    """Close the coordinator's log entries for transactions whose worker is gone.

    Return the ids of those worker instances. Normally the next owner of the partitions closes the
    entries. It cannot if it dies first, or if the coordinator has no majority.

    The steps are those of the periodic scan: fence the workers, list their prepared sink
    transactions, then read the commit markers. A worker that still has prepared transactions is
    left to the next scan. An entry stays open if it involves a sink that this app does not have,
    because that sink cannot be queried here.

    Only entries that are open now are closed. A worker that is merely disconnected may report more
    transactions later.
    """
    reports = resolver.reports
    if reports.reporter is None:
        return frozenset()
    try:
        found = await reports.reporter.find_orphaned_txns()
    except OnceflowError:
        return frozenset()  # tried again in a minute; the coordinator client logs it
    listable = frozenset(resolver.participants.names)
    abandoned = frozenset(owner for owner, rows in found.items() if rows.participants <= listable)
    if abandoned:
        abandoned -= find_owners_that_may_still_write(await resolver.read_all_commit_markers())
    if not abandoned:
        return abandoned
    await resolver.fence(abandoned)
    abandoned -= {
        branch.incarnation
        for _, branch in await resolver.participants.list_prepared_transactions(abandoned)
    }
    markers = await resolver.read_all_commit_markers()
    abandoned -= find_owners_that_may_still_write(markers)
    named = bs.collect_committed_epochs(markers)
    for owner in abandoned:
        last = BranchId(owner, max(named.get(owner, {NO_COMMIT_EPOCH})))
        if last.commit_epoch:
            reports.report_commits_and_aborts([last], ())
        highest = BranchId(owner, max(last.commit_epoch, found[owner].commit_epoch))
        reports.report_ended([highest])
    return abandoned


async def resolve_orphaned_txns_periodically(resolver: InDoubtTransactionResolver) -> None:
    """Clean up leftover sink transactions about once a minute, until cancelled.

    Abandoned entries of the transaction log are also closed at once. They block ``rescale`` and
    ``reset``, and an operator may run a worker for only a few seconds to resolve them.
    """
    await close_abandoned_transactions(resolver)
    while True:
        # Random, so that workers that start together do not scan at the same moment.
        await asyncio.sleep(SCAN_INTERVAL_S * env.uniform(0.75, 1.25))
        await resolve_orphaned_sink_txns(resolver)
        await close_abandoned_transactions(resolver)
