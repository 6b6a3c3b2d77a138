"""Rules of the commit protocol that can be observed in Kafka and in the two-phase sink.

Breaking one of these rules corrupts results only if a second, rare event coincides with it.
Checking the rules themselves finds such a fault in far fewer seeds than the oracle would.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    PartitionReleaseState,
    parse_marker,
)
from onceflow.ids import BranchId, Incarnation, Partition
from onceflow.operate.stopped_app.fencing import RESET_WRITER_NAME
from onceflow.simulation.kafka import CommittedTransaction
from onceflow.simulation.simulation import GuaranteeViolation, Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from onceflow.simulation.worker import SimulatedWorker
from simulation.workers.model import APP_ID
from simulation.workers.versions import owner_of

DUE_WORK_S = 0.7
"""How long an idle worker may leave due windows open. The idle interval is one second."""


class _Commit(NamedTuple):
    """The last commit for a partition, and the producer that made it."""

    marker: CommitMarker
    transactional_id: str
    producer_epoch: int

    @property
    def branch(self) -> BranchId:
        return BranchId(self.marker.incarnation, self.marker.with_participants)


def check_open_tasks(workers: Iterable[SimulatedWorker]) -> Iterator[GuaranteeViolation]:
    """Check that idle workers have open stores only for their own partitions."""
    for worker in workers:
        if runtime := worker.runtime:
            opened = {each for task in runtime.tasks.open.values() for each in task.partitions}
            if stale := opened - runtime.membership.assigned:
                yield GuaranteeViolation(
                    "store of a partition that is not assigned", f"{worker}: {stale}"
                )
            counts, group = runtime.context.topology.partition_counts, runtime.membership
            own = {(counts[each.topic], each.number) for each in group.assigned}
            if group.is_member and (moved := runtime.tasks.suspended.stores.keys() - own):
                yield GuaranteeViolation("store of a task that has moved", f"{worker}: {moved}")


class ProtocolChecker:
    """Checks every commit and every PREPARE of one version, and reports to the simulation.

    Only a run that ``is_undisturbed`` by faults and pauses is checked for needless waiting.
    """

    def __init__(
        self,
        simulation: Simulation,
        database: SimulatedDatabase | None,
        version: int = 1,
        *,
        is_undisturbed: bool = False,
    ) -> None:
        self._version = version
        self._is_undisturbed = is_undisturbed
        self._simulation = simulation
        self._sink = database
        self._last: dict[Partition, _Commit] = {}
        self._superseded: set[Incarnation] = set()
        """The instances that have lost a partition without releasing it."""

    @property
    def _database(self) -> SimulatedDatabase | None:
        """The two-phase sink's database, as long as it shows all that the workers have done."""
        return None if self._sink is None or self._sink.has_lost_commits else self._sink

    def start(self) -> None:
        self._simulation.kafka.on_commit.append(self._check_commit)
        self._simulation.environment.on_reach.append(self._check_prepare)

    def _check_commit(self, transaction: CommittedTransaction) -> None:
        name = transaction.transactional_id
        if owner_of(name) != self._version:
            return
        if name.endswith(RESET_WRITER_NAME):
            self._last.clear()  # The operator's command has checked that no worker is running.
            return
        if not transaction.offsets and any(each.topic == "out" for each in transaction.records):
            self._simulation.report_problem("INV-EPOCH-1: output committed without offsets", name)
        markers = {
            partition: parse_marker(at.metadata) for partition, at in transaction.offsets.items()
        }
        producer_epoch = self._simulation.kafka.producer_epoch(name)
        for partition, marker in markers.items():
            previous = self._last.get(partition)
            if previous is not None and previous.marker.incarnation != marker.incarnation:
                self._check_claim(partition, previous)
            self._last[partition] = _Commit(marker, name, producer_epoch)
        if markers and all(
            each.released is PartitionReleaseState.HELD for each in markers.values()
        ):
            self._check_owner(list(markers.values()))

    def _check_claim(self, partition: Partition, previous: _Commit) -> None:
        report, database = self._simulation.report_problem, self._database
        owner, detail = previous.marker.incarnation, f"{partition} after {previous}"
        if database is not None and previous.branch in database.prepared:
            report("INV-2PC-5: claimed before the sink was resolved", detail)
        if previous.marker.released is not PartitionReleaseState.HELD:
            return
        self._superseded.add(owner)
        producer_epoch = self._simulation.kafka.producer_epoch(previous.transactional_id)
        if producer_epoch == previous.producer_epoch:
            report("INV-TAKEOVER-4: claimed before the previous owner was fenced", detail)
        if database is not None and not database.has_fenced(owner):
            report("INV-2PC-4: claimed before the sink had fenced the previous owner", detail)

    def _check_owner(self, markers: list[CommitMarker]) -> None:
        simulation, marker = self._simulation, markers[0]
        if marker.incarnation in self._superseded and marker.with_participants:
            simulation.report_problem("commit by an instance that the sink has fenced", str(marker))
        if self._is_undisturbed and any(each.clock and each.clock.has_due_left for each in markers):
            simulation.scheduler.count_path("program.due_windows_left")
            simulation.scheduler.call_later(DUE_WORK_S, self._check_not_idle, marker)

    def _check_not_idle(self, marker: CommitMarker) -> None:
        """Check that the epoch after one that left due windows has ended, unless it has records."""
        kafka = self._simulation.kafka
        for worker in self._simulation.workers:
            runtime = worker.runtime
            if (
                runtime is None
                or runtime.context.incarnation != marker.incarnation
                or runtime.gate.closed
                # The marker also has the flag while results wait for an upstream watermark.
                or not any(task.has_marked_due for task in runtime.tasks.open.values())
            ):
                continue
            is_next = runtime.inbox.machine.commit_epoch == marker.commit_epoch + 1
            if is_next and not kafka.lag(APP_ID, {each.topic for each in self._last}):
                self._simulation.report_problem(
                    "idle while windows are due", f"{worker} after {marker}"
                )

    def _check_prepare(self, point: str) -> None:
        if point != CrashPoint.BEFORE_PREPARE or self._database is None:
            return
        simulation = self._simulation
        worker = next(e for e in simulation.workers if e.process is simulation.scheduler.current)
        committed = {each.branch for each in self._last.values()}
        for branch in committed.intersection(self._database.prepared):
            if branch.incarnation == worker.runtime.context.incarnation:
                simulation.report_problem(
                    "INV-2PC-5: prepared before the last epoch finished", str(branch)
                )
