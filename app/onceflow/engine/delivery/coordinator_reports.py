"""Reports this worker's epochs to the coordinator's register.

The register is for operators and tools; recovery reads Kafka and the sinks. So no epoch waits for
the coordinator, and without one nothing is reported.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from onceflow.coordinator.connection_options import client_options
from onceflow.coordinator.messages import Finding
from onceflow.decisions.commit.branch_recovery import Contradiction, HeuristicFound
from onceflow.decisions.commit.marker import Marker
from onceflow.engine.clients.context import Context, wall_ms
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded
from onceflow.errors import ConfigError
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Partition
from onceflow.limits import COORDINATOR_STOP_S, COORDINATOR_TRY_S
from onceflow.sinks.gid import Scope, gid_of

if TYPE_CHECKING:
    from onceflow.coordinator.reporter import Records
    from onceflow.engine.clients.kafka_clients import Clients


_FINDINGS = {Contradiction.BEHIND: Finding.ROW_BEHIND, Contradiction.AHEAD: Finding.ROW_AHEAD}


class Ledger(EndsWithEpoch):
    """This worker's reports to the register.

    Fields:
        records: client of the register; None if the settings name no coordinator.
        is_required: whether two-phase sinks are refused without a coordinator.
        scope: names the app's branches; None if the app has no two-phase sinks.
        names: of the app's two-phase sinks, sorted.
    """

    def __init__(self, context: Context) -> None:
        self.records: Records | None = None
        self.is_required = True
        self.scope: Scope | None = None
        self.names: tuple[str, ...] = ()
        self._context = context

    async def start(self, clients: Clients) -> None:
        """Start reporting, if the settings name a coordinator."""
        context = self._context
        options = client_options(context.settings, COORDINATOR_TRY_S)
        if options is None:
            return
        from onceflow.coordinator.reporter import Records, Teller  # noqa: PLC0415 - few name a group

        app_id, worker_id = context.app.conf.id, context.settings.worker_id or ""
        scope = Scope.of(await clients.admin.cluster_id(), app_id)
        teller = Teller(scope.scope, app_id, context.incarnation, worker_id)
        self.records = Records(options, teller, metrics=context.metrics, clock_ms=wall_ms)
        self.records.start()

    def require(self) -> None:
        """Refuse two-phase sinks without a coordinator."""
        if self.is_required and self.records is None:
            raise ConfigError(
                "The app has two-phase-commit sinks but no coordinator, so their in-doubt "
                "transactions could not be listed while this worker is down. No records were "
                "processed. Start the app with `onceflow worker` or `onceflow dev`, which run an "
                "embedded coordinator, or set coordinator to the addresses of a coordinator "
                "cluster (`onceflow meta serve`). See app/docs/concepts/two-phase-commit.md."
            )

    def begun(self, branch: BranchId, partitions: Iterable[Partition]) -> None:
        """Report that an epoch is about to be prepared."""
        if self.records is not None:
            self.records.begun(branch, partitions, self.names)

    def prepared(self, branch: BranchId, partitions: Iterable[Partition]) -> None:
        """Report that every sink has prepared an epoch."""
        if self.records is None or self.scope is None:
            return
        marker = Marker(*branch, branch.commit_epoch, participants=self.names).encode()
        gids = [(name, gid_of(self.scope, branch, name)) for name in self.names]
        self.records.prepared(branch, partitions, gids, marker)

    def decided(self, commits: Iterable[BranchId], aborts: Iterable[BranchId]) -> None:
        """Report epochs that Kafka committed, and epochs that it never will."""
        if self.records is not None:
            for branch in commits:
                self.records.committed(branch)
            for branch in aborts:
                self.records.aborted(branch)

    def ended(self, branches: Iterable[BranchId]) -> None:
        """Report that these epochs have no branch left."""
        if self.records is not None:
            for branch in branches:
                self.records.ended(branch)

    def all_ended(self, owners: Mapping[Incarnation, CommitEpoch]) -> None:
        """Report that all epochs of these owners have ended; each with its last committed epoch.

        For takeovers, which raised the owners' marker rows. Covers epochs that the owners report
        late, and those that were begun but never prepared, which no sink lists. A scan raises
        nothing and uses `ended`.
        """
        if self.records is not None:
            for incarnation, commit_epoch in owners.items():
                self.records.settled(BranchId(incarnation, commit_epoch))

    async def missing(self, branches: Iterable[tuple[str, BranchId]], message: str) -> None:
        """Report branches of committed epochs that are lost, before the worker ends."""
        if self.records is not None:
            for name, branch in branches:
                self.records.heuristic(branch, name, Finding.BRANCH_MISSING, message)
            await self.records.flush(COORDINATOR_STOP_S)

    async def contradicted(self, found: HeuristicFound) -> None:
        """Report that a sink contradicts Kafka, before the worker ends."""
        if self.records is not None:
            finding = _FINDINGS[found.contradiction]
            self.records.heuristic(found.branch, found.participant, finding, found.message)
            await self.records.flush(COORDINATOR_STOP_S)

    def committed(self, ended: EpochEnded) -> None:
        """Report the offsets that the epoch committed."""
        if self.records is not None:
            self.records.offsets(ended.commit_epoch, "", ended.offsets)
