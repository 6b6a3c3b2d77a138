"""Adapts the epochs of a worker to its version's role in a blue/green upgrade.

`decisions.upgrade.manifest` explains what a standby does. A role changes only between two epochs,
so an epoch either belongs to the active version or to the standby.
"""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.decisions.upgrade.cutover import Stage
from onceflow.engine.clients.offset_backup import record_of
from onceflow.engine.clients.upgrade_metadata import Note, plan_note
from onceflow.engine.clients.upgrade_role import Report, report_note
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded
from onceflow.engine.stores.epoch_seal import produce_one
from onceflow.ids import Offset, Partition

if TYPE_CHECKING:
    from onceflow.decisions.upgrade.manifest import StandbyPlan
    from onceflow.engine.clients.context import Context
    from onceflow.engine.clients.offset_backup import Positions
    from onceflow.engine.delivery.participants import Participants
    from onceflow.engine.intake.record_intake import Intake
    from onceflow.engine.output.sender import Sender
    from onceflow.engine.tables.state_registry import StateRegistry
    from onceflow.engine.tasks.task_manager import Tasks
    from onceflow.engine.tasks.upgrade_table_copies import CopiedTable, TableCopies
    from onceflow.kafka.producer import TransactionalProducer


@dataclass(eq=False)
class StandbyEpochs(EndsWithEpoch):
    """The listener through which an upgrade takes part in the epochs of a worker.

    It adds the copies of carried tables, the offsets of skipped input and the worker's progress
    report to epochs.

    Attributes:
        requires_commit: whether the drained epoch must be committed to publish a progress report.
    """

    context: Context
    state_registry: StateRegistry
    positions: Positions
    sender: Sender
    participants: Participants
    inflow: Intake
    tasks: Tasks
    copies: TableCopies

    def __post_init__(self) -> None:
        self._succession = self.context.succession
        self._frozen = self._succession.frozen
        self._published: list[Note] = []
        self._publishing: list[Note] = []
        self._encoded: tuple[StandbyPlan, Note] | None = None
        self._copied: list[CopiedTable] = []
        self._has_adopted_clocks = False
        self.requires_commit = self._is_reporting = False
        self._report: Report | None = None
        """The progress report that the sealed epoch publishes for the other version."""

    @property
    def frozen(self) -> frozenset[str]:
        """The tables, aggregates and joins that the open epoch must not compute."""
        return self._succession.frozen

    async def begin_epoch(self) -> None:
        """Switch tables between being copied and being written, if the role has changed."""
        before, self._frozen = self._frozen, self._succession.frozen
        self.copies.follow_tasks()
        if before != self._frozen:
            self.tasks.reopen(before ^ self._frozen)
            for table in self.state_registry.tables():
                if table.name in before - self._frozen and table.parts:
                    await table.call_recover_callbacks()

    def take_rewind_request(self) -> bool:
        """Return whether to abort the new epoch and drop its buffered input; true once per request.

        A cutover requests this, so that it need not wait until that input is processed.
        """
        is_requested, self._succession.gives_back = self._succession.gives_back, False
        return is_requested

    def sync_fetching(self, committed: Mapping[Partition, Offset]) -> dict[Partition, Offset]:
        """Stop fetching the input that the role does not read; return the partitions to resume."""
        succession, suspended = self._succession, self.inflow.suspended
        if succession.role.stage is Stage.SPEAKS and not suspended:
            return {}
        self.copies.follow_tasks()
        unread = {p: at for p, at in committed.items() if not succession.is_fetched(p.topic)}
        self.inflow.suspend({p: at for p, at in unread.items() if p not in suspended})
        resumed = {p: committed[p] for p in sorted(suspended & committed.keys() - unread.keys())}
        suspended.difference_update(resumed)
        return resumed

    def _skips(self, offsets: Mapping[Partition, Offset]) -> dict[Partition, Offset]:
        succession = self._succession
        if not succession.is_silent or succession.heard is not succession.role:
            return {}
        topics = succession.plan.passed_over
        return {
            partition: at.offset
            for partition, at in succession.active_positions.items()
            if partition.topic in topics
            and partition in self.inflow.suspended
            and at.offset > offsets.get(partition, at.offset)
        }

    def drained(self, offsets: MutableMapping[Partition, Offset]) -> None:
        """Move skipped input to the active version's offsets, and compute the epoch's clocks."""
        succession = self._succession
        offsets.update(self._skips(offsets))
        self.tasks.clocks.drained(offsets)
        self._has_adopted_clocks = False
        if succession.is_silent and succession.heard is succession.role:
            # Carried windows were closed by the active version's clocks, also on input read here.
            is_final = succession.role.stage is Stage.READY and bool(self._frozen)
            self._has_adopted_clocks = self.tasks.clocks.adopt(
                {
                    partition: (at.clock_ms, at.delay_ms)
                    for partition, at in succession.active_positions.items()
                    if at.clock_ms is not None
                    and offsets.get(partition) == at.offset
                    and (is_final or partition.topic in succession.plan.skipped)
                }
            )
        self._report = None
        is_done = bool(succession.role.other) and self.is_done()
        self.requires_commit = self._is_reporting = succession.is_report_due(is_done=is_done)

    def request_report(self) -> None:
        """Add a progress report to the drained epoch, if the application has windows to report."""
        self._is_reporting = self._is_reporting or self.context.has_event_time

    def unfinished(self) -> list[str]:
        """Return what this worker still has to do before a cutover can take its next step."""
        succession, stage = self._succession, self._succession.role.stage
        if not succession.is_sure:
            return ["reading its role after a rebalance"]
        if stage not in {Stage.FINISHES, Stage.READY}:
            return []
        cursors = self.sender.gate.cursors
        busy = {c.owner for c in cursors if c.in_progress or c.batch or c.batches or c.collected}
        found = [f"records of agent {name}" for name in sorted(busy)]
        continuing = self.state_registry.names_with_backlog(succession.frozen)
        found += [f"changes of table {name}" for name in continuing]
        if any(task.has_due_left for task in self.tasks.clocks.pending()):
            found.append("windows or timers that are due")
        if stage is Stage.FINISHES and (self._has_output() or not succession.is_delivered):
            found.append("the delivery of output to topics and sinks")
        if self.copies.is_clearing():
            found.append("the start of copying the carried tables")
        return found

    def _has_output(self) -> bool:
        return self.sender.has_effects or self.participants.rows.exist()

    def is_done(self) -> bool:
        """Return whether nothing is `unfinished`."""
        return not self.unfinished()

    def report(self) -> Report:
        """Return how far this worker is with the open epoch, for another version."""
        succession, closed = self._succession, self.tasks.clocks.closed()
        between = sorted(self.context.repartition_topics | succession.between)
        succession.waiting_for = self.unfinished()
        number, is_done = succession.role.number, not succession.waiting_for
        return Report(self.context.incarnation, number, is_done, tuple(between), closed)

    def has_backlog(self) -> bool:
        """Return whether a standby has fetched changelog records that it has not copied yet."""
        return self._succession.is_silent and self.copies.has_backlog()

    def has_effects(self) -> bool:
        """Return whether the drained epoch has to be committed for the standby's sake."""
        return self._has_adopted_clocks or self._is_plan_due() or self.copies.has_effects()

    def is_idle(self, committed: Mapping[Partition, Offset]) -> bool:
        """Return whether the upgrade has nothing to commit, and does not wait for this worker."""
        if self._succession.is_changing:
            return False
        if not self._succession.is_silent:
            return True
        return not (self._is_plan_due() or self.copies.has_effects() or self._skips(committed))

    def _is_plan_due(self) -> bool:
        return self._succession.is_silent and self._plan_notes() != self._published

    def _plan_notes(self) -> list[Note]:
        """Return the notes with the plan, and with the versions whose state this one inherits."""
        plan = self._succession.plan
        if self._encoded is None or self._encoded[0] is not plan:
            self._encoded = plan, plan_note(plan)
        return [self._encoded[1], *self._succession.lineage.notes()]

    async def seal(self, transaction: TransactionalProducer) -> list[CopiedTable]:
        """Produce the standby's notes; return the copied records, to be sealed like tables."""
        self._copied, self._publishing = [], []
        if not self._succession.is_silent:
            return []
        self._copied, notes = self.copies.take()
        if self._is_plan_due():
            self._publishing = self._plan_notes()
            notes += self._publishing
        for key, value in [record_of(*note) for note in notes]:
            await produce_one(transaction, self.positions.topic, value, key, partition=0)
        return self._copied

    def after_seal(self) -> None:
        """Add the progress report to the sealed epoch's transaction, if one is due."""
        if self._is_reporting:
            self._report = self.report()
            name = self.context.settings.worker_id or self.context.incarnation
            self.positions.report = record_of(*report_note(name, self._report))

    def before_settle(self) -> None:
        """Count the committed epoch's output during a cutover, and drop writes to frozen tables."""
        succession = self._succession
        if succession.role.stage is Stage.FINISHES and self._has_output():
            succession.is_delivered = False
            succession.outputs_while_draining += 1
        for source in self.state_registry.sources():
            if source.name in succession.frozen:
                source.drop()  # what agents wrote in shadow mode

    def committed(self, ended: EpochEnded) -> None:
        """Let running agents see the entries that the epoch has copied."""
        if self._report is not None:
            self._succession.reported = self._report.number, self._report.is_done
            self._report = None
        self.copies.committed(ended)
        for table in self._copied:
            if table.name in self._succession.plan.shared_reads:
                self.tasks.reopen({table.name}, table.rows)
        self._published = self._publishing or self._published
        self._copied, self._publishing = [], []

    def aborted(self, ended: EpochEnded) -> None:
        """Forget what the epoch would have published."""
        self._report = None
        self.copies.aborted(ended)
        self._copied, self._publishing = [], []
