"""Reports this worker's transactions to the coordinator's transaction log.

Only operators and tools use that log. Crash recovery reads Kafka and the sinks instead. So a commit
never waits for the coordinator. If no coordinator is configured, nothing is reported.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from onceflow.coordinator.connection_options import options_from_settings
from onceflow.coordinator.findings import Finding
from onceflow.decisions.commit.offset_metadata_codec import CommitMarker
from onceflow.decisions.commit.prepared_txn_recovery import (
    SinkKafkaMismatchFound,
    SinkKafkaMismatchKind,
)
from onceflow.engine.context.worker_context import WorkerContext, wall_ms
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Partition
from onceflow.limits import COORDINATOR_STOP_S
from onceflow.sinks.gid import Scope, format_gid

if TYPE_CHECKING:
    from onceflow.coordinator.commit_reporter import CoordinatorReporter
    from onceflow.engine.clients.kafka_clients import KafkaClients

COORDINATOR_TRY_S = 5.0
"""Timeout of one attempt to report to the coordinator. A leader change takes half a second."""


_FINDINGS = {
    SinkKafkaMismatchKind.BEHIND: Finding.ROW_BEHIND,
    SinkKafkaMismatchKind.AHEAD: Finding.ROW_AHEAD,
}


class CoordinatorEpochReporter(EpochListener):
    """Reports this worker's transactions to the coordinator's transaction log.

    Fields:
        reporter: the client that sends the reports. It is None if no coordinator is configured.
        scope: identifies the app and its Kafka cluster in the ids of prepared transactions. It is
            None if the app has no two-phase sinks.
        sink_names: the sorted names of the app's two-phase sinks.
    """

    def __init__(self, context: WorkerContext) -> None:
        self.reporter: CoordinatorReporter | None = None
        self.scope: Scope | None = None
        self.sink_names: tuple[str, ...] = ()
        self._context = context

    async def start(self, clients: KafkaClients) -> None:
        """Start sending reports to the coordinator, if a coordinator is configured."""
        context = self._context
        options = options_from_settings(context.settings, COORDINATOR_TRY_S)
        if options is None:
            return
        from onceflow.coordinator.commit_reporter import CoordinatorReporter, ReporterIdentity  # noqa: PLC0415 - few name a group

        app_id, worker_id = context.app.conf.id, context.settings.worker_id or ""
        scope = Scope.of(await clients.admin.fetch_cluster_id(), app_id)
        identity = ReporterIdentity(scope.scope, app_id, context.incarnation, worker_id)
        self.reporter = CoordinatorReporter(
            options, identity, metrics=context.metrics, clock_ms=wall_ms
        )
        self.reporter.start()

    def report_begun(self, branch: BranchId, partitions: Iterable[Partition]) -> None:
        """Report to the coordinator that the sinks are about to prepare a transaction.

        ``branch`` is the id of that transaction.
        """
        if self.reporter is not None:
            self.reporter.report_begun(branch, partitions, self.sink_names)

    def report_prepared(self, branch: BranchId, partitions: Iterable[Partition]) -> None:
        """Report to the coordinator that every sink has prepared a transaction."""
        if self.reporter is None or self.scope is None:
            return
        marker = CommitMarker(*branch, branch.commit_epoch, participants=self.sink_names).encode()
        gids = [(name, format_gid(self.scope, branch, name)) for name in self.sink_names]
        self.reporter.report_prepared(branch, partitions, gids, marker)

    def report_commits_and_aborts(
        self, commits: Iterable[BranchId], aborts: Iterable[BranchId]
    ) -> None:
        """Report to the coordinator which transactions Kafka has committed or aborted.

        ``aborts`` lists transactions that Kafka will never commit.
        """
        if self.reporter is not None:
            for branch in commits:
                self.reporter.committed(branch)
            for branch in aborts:
                self.reporter.report_aborted(branch)

    def report_ended(self, branches: Iterable[BranchId]) -> None:
        """Report that every sink has committed or rolled back these transactions."""
        if self.reporter is not None:
            for branch in branches:
                self.reporter.report_ended(branch)

    def report_all_worker_txns_ended(self, owners: Mapping[Incarnation, CommitEpoch]) -> None:
        """Report to the coordinator that every transaction of some worker instances has ended.

        ``owners`` maps each instance to the number (epoch) of its last committed transaction. The
        report also covers transactions that were never prepared, and transactions that the
        coordinator does not know of yet.

        The instances must already be fenced in the sinks, so that they cannot prepare another
        transaction. For an instance that is not fenced, use `report_ended`.
        """
        if self.reporter is not None:
            for incarnation, commit_epoch in owners.items():
                self.reporter.report_incarnation_resolved(BranchId(incarnation, commit_epoch))

    async def report_missing(self, branches: Iterable[tuple[str, BranchId]], message: str) -> None:
        """Report to the coordinator that sinks have lost prepared transactions.

        Kafka has committed these transactions, so the sinks should have committed them too. Call
        this before the worker exits.
        """
        if self.reporter is not None:
            for name, branch in branches:
                self.reporter.report_heuristic(branch, name, Finding.BRANCH_MISSING, message)
            await self.reporter.flush(COORDINATOR_STOP_S)

    async def report_contradiction(self, found: SinkKafkaMismatchFound) -> None:
        """Report that a sink and Kafka disagree about the outcome of a transaction.

        Call this before the worker exits.
        """
        if self.reporter is not None:
            finding = _FINDINGS[found.contradiction]
            self.reporter.report_heuristic(found.branch, found.participant, finding, found.message)
            await self.reporter.flush(COORDINATOR_STOP_S)

    def on_commit(self, ended: EpochEnded) -> None:
        """Report to the coordinator which offsets the Kafka transaction has committed."""
        if self.reporter is not None:
            self.reporter.report_offsets(ended.commit_epoch, "", ended.offsets)
