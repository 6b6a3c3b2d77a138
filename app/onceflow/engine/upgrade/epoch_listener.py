"""Adapts a worker's transactions to a blue/green upgrade.

In such an upgrade, each application version has a role: it is either active or the standby.
`decisions.upgrade.table_manifest` explains what a standby does. The role changes only between two
transactions, so each transaction runs under a single role.
"""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.decisions.upgrade.cutover import UpgradeStage
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.gate import release_lists
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.upgrade_records import put_worker_report
from onceflow.engine.metadata.values import WorkerUpgradeReport
from onceflow.engine.output.oversized_records import RecordTooLarge, find_size_errors
from onceflow.engine.stores.changelog_flush import produce_record_with_retry
from onceflow.engine.watermarks.stage_waits import iter_waiting_tables
from onceflow.errors import ConfigError, StaleAttempt, Unreachable
from onceflow.ids import Offset, Partition

if TYPE_CHECKING:
    from onceflow.decisions.upgrade.table_manifest import ShadowPlan
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.delivery.two_phase_participants import TwoPhaseSinkSet
    from onceflow.engine.failures.store_failures import StoreFailureHandler
    from onceflow.engine.intake.record_intake import RecordIntake
    from onceflow.engine.output.sender import OutputRecordSender
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.tasks.task_manager import TaskManager
    from onceflow.engine.upgrade.table_copier import (
        CopiedChangelogRecords,
        UpgradeTableCopier,
    )
    from onceflow.kafka.client_protocols import TxnProducerProtocol


@dataclass(eq=False)
class ShadowEpochListener(EpochListener):
    """Adds the work of a blue/green upgrade to a worker's transactions.

    A standby version commits the table entries that it copies from the active version, and the
    offsets of the input that it skips. The workers of both versions also commit progress reports.

    Attributes:
        requires_commit: Whether the current transaction must be committed, even if it is otherwise
            empty, to publish a progress report.
    """

    context: WorkerContext
    state_registry: StatefulOperatorRegistry
    offset_backup: OffsetBackup
    sender: OutputRecordSender
    participants: TwoPhaseSinkSet
    intake: RecordIntake
    tasks: TaskManager
    copier: UpgradeTableCopier
    store_failures: StoreFailureHandler

    def __post_init__(self) -> None:
        self._upgrade = self.context.upgrade
        self._frozen = self._upgrade.policy.frozen_tables
        self._published: list[MetadataRecord] = []
        self._publishing: list[MetadataRecord] = []
        self._encoded: tuple[ShadowPlan, MetadataRecord] | None = None
        self._copied: list[CopiedChangelogRecords] = []
        self._has_adopted_watermarks = False
        self._released_number: int | None = None
        self.requires_commit = self._is_reporting = False
        self._report: WorkerUpgradeReport | None = None
        """This worker's report of its upgrade progress, to be published by the current commit."""

    @property
    def frozen(self) -> frozenset[str]:
        """The names of the tables, aggregates and joins that this version must not write to.

        The set is empty except in the standby version of a blue/green upgrade. There, it names
        the state that is copied from the active version, or that stays empty until the cutover.
        """
        return self._upgrade.policy.frozen_tables

    async def begin_epoch(self) -> None:
        """At the start of a transaction, adapt the tables to a changed blue/green upgrade role.

        The role determines whether a table is copied from the other version, or written by this
        version's agents.
        """
        before, self._frozen = self._frozen, self._upgrade.policy.frozen_tables
        self.copier.sync_with_tasks()
        if before == self._frozen:
            return
        with self.store_failures.abandon_if_damaged():
            self.tasks.reopen_tables(before ^ self._frozen)
            for table in self.state_registry.list_tables():
                if table.name in before - self._frozen and table.parts:
                    await table.call_recover_callbacks()

    def take_rewind_request(self) -> bool:
        """Return whether the agents must drop their queued input, and clear that request.

        In a blue/green cutover, the active version drains: it finishes its work before the
        other version takes over. The request is made when the draining starts, so that the
        cutover need not wait for the queued records. The other version will process them.

        If the result is True, the caller must abort the transaction that has just begun.
        """
        is_requested, self._upgrade.must_return_input = self._upgrade.must_return_input, False
        return is_requested

    def adapt_fetching_to_role(
        self, committed: Mapping[Partition, Offset]
    ) -> dict[Partition, Offset]:
        """Stop fetching the topics that this version must not read in its current upgrade role.

        After the role in a blue/green upgrade has changed, stopped partitions may become readable
        again. Return those partitions, each with its offset from ``committed``. The caller must
        resume fetching them at these offsets.
        """
        upgrade, suspended = self._upgrade, self.intake.suspended
        if upgrade.role.stage is UpgradeStage.ACTIVE and not suspended:
            return {}
        self.copier.sync_with_tasks()
        unread = {p: at for p, at in committed.items() if not upgrade.should_consume_topic(p.topic)}
        self.intake.suspend_fetching({p: at for p, at in unread.items() if p not in suspended})
        resumed = {p: committed[p] for p in sorted(suspended & committed.keys() - unread.keys())}
        suspended.difference_update(resumed)
        return resumed

    def _is_retimed(self, topic: str) -> bool:
        """Return whether the active version's watermark of a topic is in another event time."""
        names = {
            topic,
            *[each.regex.pattern for each in self.context.topology.find_patterns(topic)],
        }
        return any(not names.isdisjoint(e.retimed) for e in self._upgrade.plan.tables.values())

    def _get_skip_offsets(self, offsets: Mapping[Partition, Offset]) -> dict[Partition, Offset]:
        upgrade = self._upgrade
        if not upgrade.policy.is_shadow or upgrade.latest_role is not upgrade.role:
            return {}
        topics = upgrade.plan.expendable_topics
        return {
            partition: at.offset
            for partition, at in upgrade.active_positions.items()
            if partition.topic in topics
            and partition in self.intake.suspended
            and at.offset > offsets.get(partition, at.offset)
        }

    def on_drained(self, offsets: MutableMapping[Partition, Offset]) -> None:
        """Prepare the offsets and watermarks of a commit, after the agents finish their records.

        In a blue/green upgrade, the standby version skips the input partitions that it does not
        need for its state. After the cutover, it must read these partitions from where the active
        version stopped. This method therefore copies the active version's offsets for these
        partitions into ``offsets``.

        It also decides whether the commit reports this worker's progress in the upgrade.
        """
        upgrade = self._upgrade
        self._release_awaited_lists()
        # A standby skips the input that it does not need for its state. It commits the active
        # version's offsets for that input, to continue from there after the cutover.
        if skipped := self._get_skip_offsets(offsets):
            offsets.update(skipped)
            self.intake.sorted.drop_partitions(frozenset(skipped))  # A sorter cannot skip.
        self.tasks.watermarks.advance_watermarks(offsets)
        self._has_adopted_watermarks = False
        if upgrade.policy.is_shadow and upgrade.latest_role is upgrade.role:
            # Carried windows were closed by the active version's watermarks, even on input read
            # here.
            is_final = upgrade.role.stage is UpgradeStage.READY and bool(self._frozen)
            self._has_adopted_watermarks = self.tasks.watermarks.adopt_watermarks(
                {
                    partition: (at.clock_ms, at.delay_ms)
                    for partition, at in upgrade.active_positions.items()
                    if at.clock_ms is not None
                    and offsets.get(partition) == at.offset
                    and (is_final or partition.topic in upgrade.plan.skipped)
                    and not self._is_retimed(partition.topic)
                }
            )
        self._report = None
        is_done = bool(upgrade.role.other) and self.is_ready_for_cutover()
        self.requires_commit = self._is_reporting = upgrade.is_report_due(is_done=is_done)

    def _release_awaited_lists(self) -> None:
        """Release the incomplete lists of ``take()``, which would hold up a cutover.

        Only the active version has input that can fill them. It learns from each new role number
        that a cutover waits for its internal topics.
        """
        role = self._upgrade.role
        is_new, self._released_number = role.number != self._released_number, role.number
        if role.stage is not UpgradeStage.ACTIVE or (role.other and is_new):
            release_lists(self.sender.gate)

    def request_progress_report(self) -> None:
        """Make the next commit include a progress report for a blue/green upgrade.

        The report shows the other application version which windows this version has closed.
        The call does nothing if the app does not use event time.
        """
        self._is_reporting = self._is_reporting or self.context.topology.has_event_time

    def list_cutover_blockers(self) -> list[str]:
        """Describe the work that this worker must finish before the cutover can proceed."""
        upgrade, stage = self._upgrade, self._upgrade.role.stage
        if not upgrade.is_role_verified:
            return ["reading its role after a rebalance"]
        if stage not in {UpgradeStage.DRAINING, UpgradeStage.READY}:
            return []
        cursors = self.sender.gate.cursors
        busy = {c.owner for c in cursors if c.in_progress or c.batch or c.batches or c.collected}
        found = [f"records of agent {name}" for name in sorted(busy)]
        continuing = self.state_registry.list_state_with_pending_work(upgrade.policy.frozen_tables)
        found += [f"changes of table {name}" for name in continuing]
        if any(task.has_due_left for task in self.tasks.watermarks.tasks_with_pending_watermarks()):
            found.append("windows or timers that are due")
        if stage is UpgradeStage.DRAINING and (self._has_output() or not upgrade.is_delivered):
            found.append("the delivery of output to topics and sinks")
        if self.copier.is_clearing():
            found.append("the start of copying the carried tables")
        if upgrade.role.unsettled is None and (waiting := self._list_waiting_tables()):
            found.append(
                "a command of the same onceflow release as this worker, which closes the windows "
                f"of {', '.join(waiting)} after those that feed them"
            )
        return found

    def _list_waiting_tables(self) -> tuple[str, ...]:
        watermarks = self.tasks.watermarks
        tasks = watermarks.tasks_with_watermarks()
        return tuple(sorted({e for each in tasks for e in iter_waiting_tables(watermarks, each)}))

    def _has_output(self) -> bool:
        return self.sender.has_effects or self.participants.rows.has_rows()

    def is_ready_for_cutover(self) -> bool:
        """Return whether this worker has no work left that blocks the cutover."""
        return not self.list_cutover_blockers()

    def build_progress_report(self) -> WorkerUpgradeReport:
        """Build the report that shows this worker's progress in a blue/green upgrade."""
        upgrade = self._upgrade
        closed = self.tasks.watermarks.get_window_closing_progress()
        waiting = self._list_waiting_tables()
        between = sorted(self.context.topology.repartition_topics | upgrade.intermediate_topics)
        upgrade.waiting_for = self.list_cutover_blockers()
        number, is_done = upgrade.role.number, not upgrade.waiting_for
        return WorkerUpgradeReport(
            self.context.incarnation, number, is_done, tuple(between), closed, waiting
        )

    def has_uncopied_changelog_records(self) -> bool:
        """Return whether fetched changelog records are still waiting to be copied.

        In a blue/green upgrade, the standby version copies them from the active version.
        """
        return self._upgrade.policy.is_shadow and self.copier.has_backlog()

    def has_effects(self) -> bool:
        """Return whether the current transaction has blue/green upgrade data to commit.

        A standby version commits three kinds of upgrade data:

        - watermarks that it has adopted from the active version;
        - its plan for building state, if that plan is not published yet;
        - table entries that it has copied from the active version, and the progress of the copy.
        """
        return (
            self._has_adopted_watermarks or self._is_plan_unpublished() or self.copier.has_effects()
        )

    def is_idle(self, committed: Mapping[Partition, Offset]) -> bool:
        """Return whether a blue/green upgrade has nothing for this worker to commit.

        If the result is False, the worker must commit even without input. A commit is needed
        while the version changes its role. In shadow mode, a commit is also needed to:

        - publish the standby's plan for building its tables;
        - save state that was copied from the active version; or
        - skip input that the standby does not need.
        """
        if self._upgrade.is_changing:
            return False
        if not self._upgrade.policy.is_shadow:
            return True
        return not (
            self._is_plan_unpublished()
            or self.copier.has_effects()
            or self._get_skip_offsets(committed)
        )

    def _is_plan_unpublished(self) -> bool:
        return self._upgrade.policy.is_shadow and self._build_plan_records() != self._published

    def _build_plan_records(self) -> list[MetadataRecord]:
        """Return the metadata records that describe the standby in a blue/green upgrade.

        The records hold the standby's plan for building state, and the ids of earlier application
        versions.
        """
        plan = self._upgrade.plan
        if self._encoded is None or self._encoded[0] is not plan:
            self._encoded = plan, kinds.STANDBY_PLAN.encode(None, plan)
        return [self._encoded[1], *self._upgrade.lineage.build_records()]

    async def seal(self, transaction: TxnProducerProtocol) -> list[CopiedChangelogRecords]:
        """Before a commit, write the standby version's copy progress to the transaction.

        In a blue/green upgrade, the standby copies some tables from the active version. This
        method produces metadata records that say how far copying has got. It also publishes the
        `ShadowPlan`, which says how each table is built, unless the plan is already published.

        Return the copied table entries, which the caller must write to the standby's changelogs.
        If this version is not in shadow mode, do nothing and return an empty list.
        """
        self._copied, self._publishing = [], []
        if not self._upgrade.policy.is_shadow:
            return []
        self._copied, records = self.copier.collect_records_to_commit()
        await self._require_copies_to_fit()
        if self._is_plan_unpublished():
            self._publishing = self._build_plan_records()
            records += self._publishing
        for key, value in records:
            await produce_record_with_retry(
                transaction, self.offset_backup.topic, value, key, partition=0
            )
        return self._copied

    async def _require_copies_to_fit(self) -> None:
        """Raise `ConfigError` if a copied entry is too large even with inherited size limits."""
        if self._find_oversized_copy() is None:
            return
        try:  # The active version's limit may have been raised a moment ago.
            await self.sender.topic_creator.refresh_size_limits()
            await self.sender.topic_creator.inherit_size_limits()
        except Unreachable as unreachable:
            aborted = StaleAttempt(str(unreachable))
            mark_attempt_uncommittable(self.sender.gate, aborted)
            raise aborted from unreachable
        if error := self._find_oversized_copy():
            raise ConfigError(
                f"{self.context.app.conf.id} cannot copy a table entry from "
                f"{self._upgrade.role.other}. The active version is not affected. {error}"
            )

    def _find_oversized_copy(self) -> RecordTooLarge | None:
        for table in self._copied:
            limit = self.sender.size_limits[table.changelog_topic_name]
            for rows in table.rows.values():
                values = rows.get_changelog_values()
                if errors := find_size_errors(limit, rows.changelog_keys, values):
                    return errors[min(errors)]
        return None

    def add_progress_report_if_due(self) -> None:
        """Add the upgrade progress report to the current transaction, if a report is due."""
        upgrade = self._upgrade
        # Closing windows and firing timers may have left work since `on_drained`.
        is_unfinished = upgrade.reported[1] and upgrade.role.other and self.list_cutover_blockers()
        if self._is_reporting or is_unfinished:
            report = self._report = self.build_progress_report()
            put_worker_report(self.offset_backup.store, self.context.settings.worker_id, report)

    def before_table_changes_cleared(self) -> None:
        """Do the bookkeeping of a blue/green upgrade after a commit.

        While this version is draining for a cutover, a commit may still produce output. Mark
        such output as not yet delivered to the sinks.

        In shadow mode, some tables are copied from the active version, and agents must not
        change them. Discard any writes that agents made to these tables.
        """
        upgrade = self._upgrade
        if upgrade.role.stage is UpgradeStage.DRAINING and self._has_output():
            upgrade.is_delivered = False
            upgrade.outputs_while_draining += 1
        for source in self.state_registry.list_state_sources():
            if source.name in upgrade.policy.frozen_tables:
                source.on_abort()  # what agents wrote in shadow mode

    def on_commit(self, ended: EpochEnded) -> None:
        """Mark the upgrade's progress report and metadata as committed.

        The transaction may also have copied entries from the active version into some tables. If
        a running agent uses one of those tables, this method discards the table's cache, so that
        the agent sees the new entries.
        """
        if self._report is not None:
            self._upgrade.reported = self._report.number, self._report.is_done
            self._upgrade.last_report, self._report = self._report, None
        self.copier.on_commit(ended)
        for table in self._copied:
            if table.name in self._upgrade.plan.shared_reads:
                with self.store_failures.abandon_if_damaged():
                    self.tasks.reopen_tables({table.name}, table.rows)
        if self._copied:
            for each in self.state_registry.list_tables():
                each.forget_count()
        self._published = self._publishing or self._published
        self._copied, self._publishing = [], []

    def on_abort(self, ended: EpochEnded) -> None:
        """After an abort, discard the transaction's work for a blue/green upgrade.

        That work is the progress report, the copied table entries and the metadata records.
        """
        self._report = None
        self.copier.on_abort(ended)
        self._copied, self._publishing = [], []
