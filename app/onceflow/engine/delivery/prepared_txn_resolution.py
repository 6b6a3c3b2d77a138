"""Commits or rolls back prepared transactions that were left behind in two-phase sinks.

This recovery runs at two points:

- When a worker takes over a partition. It resolves the transactions of the previous owner.
- In a scan once a minute. The scan resolves the transactions that takeovers do not check,
  such as those of a worker that died without owning a partition. It also closes abandoned
  entries of the coordinator's transaction log.

`decisions.commit.prepared_txn_recovery` decides on each step. This module performs the
step, and returns the result as an event.

If a server is unavailable, the call to it is retried indefinitely. The worker must know
the call's result before it takes over or releases any partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, assert_never

from msgspec import structs

from onceflow.decisions.commit import prepared_txn_recovery as bs
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.commit.offset_metadata_codec import (
    NO_COMMIT_EPOCH,
    CommittedOffset,
    explain_lost_offsets,
)
from onceflow.decisions.commit.prepared_txn_recovery import find_owners_that_may_still_write
from onceflow.engine.clients.kafka_clients import (
    KafkaClients,
    read_offsets_by_owner,
    transactional_ids,
)
from onceflow.engine.delivery.sink_loss_detection import SinkLossDetector, find_recorded_commits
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
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.kafka.producer import fence_transactional_id
from onceflow.limits import FENCE_S_MAX
from onceflow.observe import metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.metric_definitions import PreparedTransactionResolution

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.delivery.coordinator_reports import CoordinatorEpochReporter
    from onceflow.engine.delivery.two_phase_participants import TwoPhaseSinkSet
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox

log = EventLogger(__name__)

SCAN_INTERVAL_S = 60.0
"""How often a worker scans for prepared sink transactions that no worker will finish. Such
transactions hold locks in the sink, but do not block the stream.
"""


_STUCK_S = FENCE_S_MAX * 4


@dataclass(eq=False)
class InDoubtTransactionResolver:
    """Commits or rolls back the prepared transactions that were left behind in sinks.

    This class makes the calls to Kafka and the sinks. `decisions.commit.prepared_txn_recovery`
    decides which calls to make.
    """

    context: WorkerContext
    clients: KafkaClients
    inbox: CommitEventInbox
    participants: TwoPhaseSinkSet
    losses: SinkLossDetector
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
        """Start fencing dead workers in the background, while this worker is still starting.

        This worker must fence them before it takes over their partitions. Fencing a producer
        with an open transaction takes half a second, so an early start speeds up the takeover.
        """
        fencing = self._early_fencing = asyncio.ensure_future(self._fence_transactional_ids(dead))
        fencing.add_done_callback(lambda ended: ended.cancelled() or ended.exception())

    async def fence(self, incarnations: Iterable[Incarnation]) -> None:
        """Fence these worker instances in Kafka, so that they can no longer commit.

        Each instance has two transactional producers. The ids of both are fenced.
        """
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
        """Read every committed offset of the consumer group, with its metadata (commit marker).

        The reads wait for open transactions to end. Topics that the app no longer reads are
        included, because their markers may be the only evidence that a transaction committed.
        """
        # A broker may not yet know about newly created topics.
        ours, clients = self.context.topology.subscribed_partitions, self.clients
        # Reading each worker's partitions at a different time is safe, because a marker stays until
        # all sinks have finished its transaction. A worker that could commit between the reads is
        # either fenced, or visible through the marker of its takeover.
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
    """Scan all sinks once, and resolve the prepared transactions that were left behind.

    Return the number of transactions that were rolled back.
    """
    scan = bs.resolve_orphaned_sink_txns(resolver.context.incarnation)
    effect = next(scan)
    while not isinstance(effect, bs.OrphanedSinkTxnScanFinished):
        event = await resolver.perform(effect)
        if effect == bs.ListPreparedSinkTxns(None):
            listed = bs.check_response_type(event, bs.PreparedSinkTxnsListed)
            event = await _omit_other_owners(resolver, listed)
        elif isinstance(event, bs.AllCommitMarkersRead):
            recorded = find_recorded_commits(await resolver.losses.read_metadata())
            event = bs.AllCommitMarkersRead(event.markers, recorded)
        effect = scan.send(event)
    return effect.rolled_back


async def _omit_other_owners(
    resolver: InDoubtTransactionResolver, listed: bs.PreparedSinkTxnsListed
) -> bs.PreparedSinkTxnsListed:
    """Omit the prepared transactions of other workers that own partitions, which a scan leaves.

    The scan's own read of the owners waits for open transactions, and a healthy worker whose
    commits are slow always has one. An outdated result here only defers work to the next scan.
    """
    others = {branch.incarnation for _, branch in listed.branches} - {resolver.context.incarnation}
    if not others:
        return listed
    clients, partitions = resolver.clients, resolver.context.topology.subscribed_partitions
    markers = await clients.retry_transient_errors(
        lambda: clients.read_offsets(partitions, OffsetReadConsistency.LATEST)
    )
    owners = others & find_owners_that_may_still_write(markers)
    kept = frozenset(at for at in listed.branches if at[1].incarnation not in owners)
    return structs.replace(listed, branches=kept)


async def close_abandoned_transactions(
    resolver: InDoubtTransactionResolver,
) -> frozenset[Incarnation]:
    """Mark the transactions of dead workers as ended in the coordinator's transaction log.

    Normally, the worker that takes over a dead worker's partitions does this. But the
    transactions stay open in the log if that worker dies too, or if the coordinator has no
    majority at the time.

    Return the ids of the worker instances whose transactions were marked as ended.
    """
    reports = resolver.reports
    if reports.reporter is None:
        return frozenset()
    try:
        found = await reports.reporter.find_orphaned_txns()
    except OnceflowError:
        return frozenset()  # tried again in a minute; the coordinator client logs it
    listable = frozenset(resolver.participants.names)
    # A sink that this app does not have cannot be queried, so its entries stay open.
    abandoned = frozenset(owner for owner, rows in found.items() if rows.participants <= listable)
    if abandoned:
        abandoned -= find_owners_that_may_still_write(await resolver.read_all_commit_markers())
    if not abandoned:
        return abandoned
    await resolver.fence(abandoned)
    # A worker that still has prepared transactions is left for the next scan.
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
        # Close only the entries that are open now: a disconnected worker may report more later.
        highest = BranchId(owner, max(last.commit_epoch, found[owner].commit_epoch))
        reports.report_ended([highest])
    return abandoned


async def resolve_orphaned_txns_periodically(resolver: InDoubtTransactionResolver) -> None:
    """Clean up leftover sink transactions about once a minute, until cancelled.

    Each round also closes the entries that dead workers left open in the coordinator's transaction
    log.
    """
    # Do not wait for the first scan. Open entries block `rescale` and `reset`, and an operator may
    # run a worker for only a few seconds to close them.
    await close_abandoned_transactions(resolver)
    while True:
        # Random, so that workers that start together do not scan at the same moment.
        await asyncio.sleep(SCAN_INTERVAL_S * env.uniform(0.75, 1.25))
        await resolve_orphaned_sink_txns(resolver)
        await close_abandoned_transactions(resolver)
