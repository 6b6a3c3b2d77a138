"""Commits or discards all effects of a transaction together.

The effects are table changes, output records and sink rows.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.event_time.window_and_timer_callbacks import WindowAndTimerCallbackRunner
from onceflow.engine.execution.side_effect_guard import CallbackRequestFailed
from onceflow.engine.output.sender import OutputRecordSender
from onceflow.engine.punctuation.window_closing import (
    close_due_entries,
    get_wall_clock_timers,
    is_wall_clock_timer_due,
)
from onceflow.engine.stores.changelog_flush import EpochStoreChanges, produce_epoch_changelogs
from onceflow.engine.stores.table_partition import trim_partition_caches
from onceflow.engine.watermarks.upstream_close_times import record_upstream_close_times
from onceflow.errors import ProcessingError, invariant
from onceflow.ids import AttemptId, Offset, Partition, TaskId
from onceflow.observe import metric_definitions
from onceflow.observe.health import WorkerState

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.commit.edge_guard import EdgeGuard
    from onceflow.engine.commit.group_membership import GroupMembership
    from onceflow.engine.delivery.two_phase_participants import TwoPhaseSinkSet
    from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
    from onceflow.engine.intake.record_intake import RecordIntake
    from onceflow.engine.punctuation.punctuation import DueCallbackPunctuator
    from onceflow.engine.stores.table_base import StoredTable
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
    from onceflow.engine.tasks.task_manager import TaskManager
    from onceflow.engine.upgrade.epoch_listener import ShadowEpochListener


@dataclass(eq=False)
class OpenEpoch:
    """Manages the current transaction's table changes, output records and sink rows.

    Before the commit, this class produces the changelog records. After the commit, it writes the
    changes to the state stores. After an abort, it discards the changes.

    Fields:
        listeners: The components to notify when the transaction ends, in this order.
        sealed: The table changes that have been sent to the changelogs, but not yet written to the
            state stores. None at other times.
    """

    context: WorkerContext
    state_registry: StatefulOperatorRegistry
    clients: KafkaClients
    sender: OutputRecordSender
    intake: RecordIntake
    tasks: TaskManager
    membership: GroupMembership
    participants: TwoPhaseSinkSet
    punctuator: DueCallbackPunctuator
    edges: EdgeGuard
    standby: ShadowEpochListener
    listeners: Sequence[EpochListener]

    def __post_init__(self) -> None:
        self.gate = self.sender.gate
        self._store_failures = self.membership.failures.stores
        self.sealed: EpochStoreChanges | None = None
        self._changed_bytes: dict[int, int] = {}

    def on_gate_opened(self) -> None:
        """Update the worker's state and metrics when record processing starts or resumes."""
        has_begun = self.tasks.mark_restored_tasks_running()
        if self.membership.hooks.end_rebalance() or has_begun:
            self.context.report_state(WorkerState.RUNNING)
        self._changed_bytes.clear()
        self.tasks.watermarks.opened()
        self.edges.on_epoch_opened()
        self.punctuator.reset()
        self.membership.on_gate_opened()
        self.tasks.backfill.on_epoch_opened()
        self.intake.on_epoch_opened()

    def has_effects(self) -> bool:
        """Return whether the transaction has anything to commit besides input offsets.

        That includes table writes, sends, sink rows, and windows or timers that are due.
        """
        return (
            self.sender.has_effects
            or self.participants.rows.has_rows()
            or self.tasks.watermarks.is_due
            or is_wall_clock_timer_due(
                get_wall_clock_timers(self.context, self.state_registry),
                self.context.mode.clock.wall_ms(),
            )
            or any(s.is_dirty() for s in self._get_writable_tables_and_aggregates())
            or self.standby.has_effects()
        )

    def _get_writable_tables_and_aggregates(self) -> list[StoredTable | WindowedAggregate]:
        """Return the tables and aggregates that this application version may update.

        Normally that is all of them. In the standby of a blue/green upgrade, some are read-only.
        """
        return self.context.exclude_read_only_tables(self.state_registry.list_state_sources())

    def has_due_work(self) -> bool:
        """Return whether the last transaction left background work undone, such as due timers."""
        context = self.context
        if self.standby.has_uncopied_changelog_records():
            return True
        return not context.is_event_time_frozen and (
            any(task.has_due_left for task in self.tasks.open.values())
            or bool(self.state_registry.list_state_with_pending_work(self.standby.frozen))
        )

    def estimate_memory_bytes(self, number: int) -> int:
        """Estimate how much memory the transaction uses, after a run of the task ``number``.

        The estimate covers input records, sends, table writes, sink rows, and results of async I/O
        calls.
        """
        parts = [table.parts.get(number) for table in self.state_registry.list_tables()]
        self._changed_bytes[number] = sum(
            [each.changed_bytes for each in parts if each is not None]
        )
        changed_bytes = sum(self._changed_bytes.values())
        rows_bytes = self.participants.rows.size_bytes
        given_bytes = self.membership.calls.delivered_bytes
        read_bytes = self.intake.size_bytes
        return self.sender.sent_bytes + rows_bytes + changed_bytes + given_bytes + read_bytes

    def may_run_user_callbacks(self) -> bool:
        """Return whether the app's window or timer callbacks may run before the next commit."""
        return any(
            table.kind.time_source is not None and table.closes_windows()
            for table in self.state_registry.list_tables()
        )

    async def close_due_windows_and_timers(self) -> bool:
        """Close due windows and fire due timers. Return False if any of their callbacks failed.

        After a failure, the transaction must be aborted, and repeated without the failed callback.
        """
        callbacks = WindowAndTimerCallbackRunner(
            self.context,
            self.state_registry,
            self.sender,
            self.tasks.open,
            self.punctuator.skipped,
        )
        await close_due_entries(callbacks, self.tasks.watermarks)
        return not callbacks.has_failed()

    async def seal(self) -> Collection[str]:
        """Produce the transaction's changelog records, and the results of joins and aggregates.

        This is the last output before the commit. Return the changelog topics that were written to.
        """
        update, unfrozen = self.context.metrics.update, self.context.exclude_read_only_tables
        invariant(
            not self.gate.closed_sessions.waiting,
            "INV-DUE-2: on_window_close must run in the epoch that closes the session",
        )
        record_upstream_close_times(self.context, self.edges.graph.flow, self.tasks.watermarks)
        for source in unfrozen([*self.state_registry.table_joins, *self.state_registry.aggregates]):
            produced = await source.emit(self.clients.transaction, self.tasks.watermarks)
            for topic, records in produced.items():
                self.sender.produced[topic] = self.sender.produced.get(topic, 0) + records
        for aggregate in self.state_registry.aggregates:
            update(metric_definitions.WINDOWS_CLOSED, aggregate.windows_closed, aggregate.name)
        copied = await self.standby.seal(self.clients.transaction)
        self.tasks.changelogs.on_seal()
        self.sealed = await produce_epoch_changelogs(
            [*self._get_writable_tables_and_aggregates(), *copied], self.clients.transaction
        )
        by_name = {source.name: source for source in self.state_registry.list_state_sources()}
        counts = {name: source.partition_count for name, source in by_name.items()}
        for (name, number), change in self.sealed.changes.items():
            task = TaskId(counts[name], number)
            invariant(
                task in self.tasks.open,
                "INV-STATE-3: only the owner of a task writes its changelogs",
                table=name,
            )
            written = (store_key for store_key, row in change.rows if row is not None)
            self.tasks.record_if_keys_misplaced(by_name[name], task, written)
        self.context.diagnostics.raise_if_refused()
        return self.sealed.records

    def apply(self, held: frozenset[Partition]) -> int:
        """After the commit, write the transaction's table changes to the state stores.

        ``held`` contains the partitions that this worker still owns. Only their stores are
        written. Return the number of table entries that agents changed in the transaction.
        """
        sealed, self.sealed = self.sealed, None
        if sealed is not None:
            sealed.attach_changelog_offsets()
            with self._store_failures.abandon_if_damaged():
                self.tasks.apply(sealed, held)
            for topic, records in sealed.records.items():
                self.context.metrics.update(metric_definitions.RECORDS_PRODUCED, records, topic)
        self.standby.before_table_changes_cleared()
        parts = [
            part for table in self.state_registry.list_tables() for part in table.parts.values()
        ]
        rows = sum([len(part.dirty) for part in parts])
        for source in (
            *self._get_writable_tables_and_aggregates(),
            *self.state_registry.table_joins,
        ):
            with self._store_failures.abandon_if_damaged():
                source.on_commit()
        if self.tasks.watermarks.scope.is_sweep or self.intake.records > len(parts):
            trim_partition_caches(parts, int(self.context.settings.state_memory_bytes) // 2)
        return rows

    def notify_committed(self, ended: EpochEnded) -> None:
        """Notify all listeners that the transaction is committed and written to the stores."""
        for listener in self.listeners:
            listener.on_commit(ended)

    async def discard_uncommitted_work(self, attempt_id: AttemptId, ended: EpochEnded) -> None:
        """Discard all table writes, sends, sink rows and buffered records after an abort.

        New agent instances are then started.
        """
        # No limits: those of the aborted epoch would let replayed records through before the next
        # transaction has begun.
        self.gate.close(())
        if isinstance(rejected := self.gate.rejected, CallbackRequestFailed):
            self.membership.failures.on_epoch_results_failed(ProcessingError(str(rejected)))
        self.gate.attempt_id, self.gate.rejected = attempt_id, None
        self.gate.is_punctuating = self.gate.is_read_only = False
        self.gate.oversized.clear()
        self.gate.closed_sessions.clear()
        self.sealed = None
        for source in self.state_registry.list_state_sources():
            source.on_abort()
        for listener in self.listeners:
            listener.on_abort(ended)
        for cursor in self.gate.cursors:
            cursor.reset()
        self.intake.requeue_uncommitted()
        await self.membership.hooks.replace_actors()

    def rewind_cursors(
        self, offsets: Mapping[Partition, Offset], held: frozenset[Partition]
    ) -> dict[Partition, Offset]:
        """Reset the read positions of all agents to ``offsets``.

        ``held`` lists the paused partitions, which must not be fetched yet. Return the
        offsets of all other partitions, from which the caller fetches again.
        """
        for partition, offset in offsets.items():
            for cursor in self.intake.get_cursors(partition):
                cursor.done[partition] = offset
        return {partition: offset for partition, offset in offsets.items() if partition not in held}

    async def drop_partitions(self, partitions: frozenset[Partition]) -> None:
        """Close the state stores of revoked partitions, and drop their buffered records."""
        self.intake.drop_partitions(partitions)
        self.intake.isolation.policy.forget_partitions(partitions)
        for cursor in self.gate.cursors:
            cursor.drop_partitions(partitions)
        await self.tasks.close(partitions)
