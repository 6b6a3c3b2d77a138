"""Opens, restores, updates and closes the state stores of this worker's partitions.

A task covers one partition number of co-partitioned topics and tables. Each task has one RocksDB
database, with one column family per table.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from onceflow.decisions.changelog_loss import RecordFingerprint
from onceflow.decisions.commit.copartition import group_by_task
from onceflow.engine.context.worker_context import WorkerContext, wall_ms
from onceflow.engine.stores.changelog_guard import ChangelogGuard
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.task import OpenTasks, Task
from onceflow.engine.tables.interactive_query_reads import has_keys_in_wrong_partition
from onceflow.engine.tables.row_decoders import RowDecoder, create_row_decoder
from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
from onceflow.engine.tasks.restore import RestoringStore, StoreRestorer
from onceflow.engine.tasks.standby_stores import StandbyStores
from onceflow.engine.tasks.suspended_tasks import SuspendedTasks
from onceflow.engine.tasks.table_backfill import TableBackfill
from onceflow.engine.tasks.unreadable_records import UnreadableRecordHandler
from onceflow.engine.watermarks.task_watermarks import TaskWatermarks
from onceflow.engine.watermarks.upstream_watermarks import UpstreamWatermarks
from onceflow.environment import env
from onceflow.errors import invariant
from onceflow.ids import EMPTY_TOPIC_SUFFIXES, Partition, TaskId
from onceflow.limits import STORE_HEARTBEAT_S
from onceflow.observe import metric_definitions
from onceflow.observe.health import TaskState, WorkerState, format_task_name
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.state.task_store import TableChanges, TaskStore

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.execution.consumer_lag_tracker import ReadProgress
    from onceflow.engine.intake.topic_registry import TopicRegistry
    from onceflow.engine.ordering.initial_loads import InitialLoads
    from onceflow.engine.ordering.progress_poller import ProgressPoller
    from onceflow.engine.ordering.sorted_inputs import SortedInputs
    from onceflow.engine.stores.changelog_flush import EpochStoreChanges
    from onceflow.engine.stores.global_table_replica import GlobalReplicaManager
    from onceflow.engine.stores.static_member_id import StaticMemberId
    from onceflow.engine.stores.store_manager import StoreManager, WorkerLivenessFiles
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

log = EventLogger(__name__)

DEFERRED_LAG_MIN = 100_000
"""The lag in offsets from which a restore takes longer than a second takeover."""


class TaskManager:
    """Opens, restores and closes this worker's tasks, and applies commits to their stores.

    A task handles one partition, such as partition 3, of all the topics and tables that are
    co-partitioned.

    Fields:
        open: Maps the id of each open task to the task.
        suspended: Keeps the stores of tasks that a rebalance may return.
        changelogs: Checks that the changelogs have lost no records.
        watermarks: Tracks how far event time has advanced in each task.
        backfill: Gives the tables that follow a topic their missed records and first values.
        has_deferred: Is set when a takeover defers tasks; see `commit.standby_manager`.
        undeferrable: The deferred tasks that the next takeover must restore, however long it takes.
        scattered: The names of the tables in which a misplaced key was found. A key is
            misplaced if it is stored in one partition, but hashes to another.
    """

    def __init__(  # noqa: PLR0913 - collaborators
        self,
        *,
        context: WorkerContext,
        state_registry: StatefulOperatorRegistry,
        topic_registry: TopicRegistry,
        graph: DataflowGraph,
        clients: KafkaClients,
        stores: StoreManager,
        changelogs: ChangelogGuard,
        replicas: GlobalReplicaManager,
        offset_backup: OffsetBackup,
        inbox: CommitEventInbox,
        progress: ReadProgress,
        sorts: SortedInputs,
        poller: ProgressPoller,
        loads: InitialLoads,
        unreadable: UnreadableRecordHandler,
    ) -> None:
        self._context = context
        self._state_registry = state_registry
        self._clients = clients
        self._inbox = inbox
        self._store_manager = stores
        self.changelogs = changelogs
        self._replicas = replicas
        self.open: OpenTasks = {}
        inputs = progress.inputs
        following = UpstreamWatermarks(
            context, graph, inputs, sorts, poller, topic_registry.time_extractors
        )
        self.watermarks = TaskWatermarks(
            context, state_registry, graph, following, progress, self.open, offset_backup, inbox
        )
        self.backfill = TableBackfill(
            context=context,
            clients=clients,
            topic_registry=topic_registry,
            graph=graph,
            inbox=inbox,
            loads=loads,
            unreadable=unreadable,
            list_tables=self._get_materialized_tables,
            get_sort_state=sorts.committed.get,
        )
        self.suspended = SuspendedTasks(context, stores)
        self.restorer = StoreRestorer(context, clients, stores, changelogs, self.suspended)
        self.standbys = StandbyStores(self.restorer)
        self.has_deferred = asyncio.Event()
        self.undeferrable: set[TaskId] = set()
        self._has_run = False
        self.scattered: set[str] = set()
        self._shapes: dict[str, RowDecoder] = {}

    def record_if_keys_misplaced(
        self, table: StoredTable | WindowedAggregate, task: TaskId, store_keys: Iterable[bytes]
    ) -> None:
        """Add a table's name to ``scattered`` if it has a key in the wrong partition.

        ``store_keys`` are keys that are stored in ``task``. Only a sample of them is
        checked. A key is in the wrong partition if it hashes to a different partition number.
        """
        name = table.name
        if name not in self.scattered:
            shape = self._shapes.get(name) or self._shapes.setdefault(
                name, create_row_decoder(table)
            )
            if has_keys_in_wrong_partition(shape, store_keys, task.number, task.partition_count):
                self.scattered.add(name)

    def _get_tables_of_task(self, task: TaskId) -> dict[str, StoredTable | WindowedAggregate]:
        """Return the task's tables and aggregates, keyed by name.

        These are the tables and aggregates whose partition count equals ``task.partition_count``.
        """
        return {
            source.name: source
            for source in self._state_registry.list_state_sources()
            if source.partition_count == task.partition_count
        }

    def _list_open_stores(self) -> list[tuple[Task, TaskStore]]:
        return [(task, task.store) for task in self.open.values() if task.store is not None]

    def _group_partitions_by_task(
        self, partitions: Iterable[Partition]
    ) -> dict[TaskId, frozenset[Partition]]:
        found = group_by_task(frozenset(partitions), self._context.topology.partition_counts)
        return {task: frozenset(inputs) for task, inputs in found.items()}

    def on_assignment_changed(
        self, assigned: Iterable[Partition], *, may_return: bool = False
    ) -> None:
        """Begin to close the suspended tasks that are not assigned, unless they ``may_return``."""
        counts = self._context.topology.partition_counts
        tasks = frozenset(TaskId(counts[p.topic], p.number) for p in assigned if p.topic in counts)
        if may_return:
            self.suspended.expect_assignment(tasks)
        else:
            self.suspended.keep_only(tasks)

    def report_takeover_started(self, partitions: Iterable[Partition]) -> None:
        """Add the tasks of newly assigned partitions to the worker's health status."""
        deferred = self._inbox.machine.deferred if self._inbox.is_running else ()
        self._context.health.set_assigned_tasks(
            [*self.open, *self._group_partitions_by_task({*partitions, *deferred})]
        )

    def log_takeover_done(self, partitions: Iterable[Partition], fenced: Iterable[str]) -> None:
        """Log that this worker has taken over ``partitions``.

        ``fenced`` identifies the earlier owners that the worker has fenced.
        """
        for task, inputs in self._group_partitions_by_task(partitions).items():
            log.info(
                LogEvent.TASK_TAKEN_OVER,
                task=format_task_name(task),
                partitions=[f"{p.topic}-{p.number}" for p in sorted(inputs)],
                fenced=sorted(fenced),
            )

    def _get_materialized_tables(self, partition: Partition) -> list[StoredTable]:
        count = self._context.topology.partition_counts[partition.topic]
        return [
            table
            for table in self._state_registry.list_tables()
            if partition.topic in table.materialized_topics and table.partition_count == count
        ]

    def list_tables_needing_no_backfill(self, partition: Partition) -> tuple[str, ...]:
        """Return the names of the tables that have missed no record of this input partition.

        Only tables that are materialized from the partition's topic are considered. A table
        that was added to the application later lacks the earlier records. Such a table is left
        out until its backfill is done.
        """
        tables = self._get_materialized_tables(partition)
        return tuple(each.name for each in tables if not self.backfill.is_pending(each, partition))

    def find_tables_to_backfill(
        self, partition: Partition, complete: Collection[str] | None
    ) -> list[StoredTable]:
        """Return the tables that are materialized from ``partition`` but have missed records.

        ``complete`` names the tables that are known to be complete. A table has missed records
        in two cases:

        - Its changelog is empty, because the table is new or the changelog was deleted.
        - Its name is missing from ``complete``. This check is skipped if ``complete`` is None.
        """
        count = self._context.topology.partition_counts[partition.topic]
        store = self.get_store(TaskId(count, partition.number))
        if store is None:
            return []
        return [
            table
            for table in self._get_materialized_tables(partition)
            if table.name not in self._context.upgrade_policy.frozen_tables
            # A table without any row is new, or its changelog was deleted.
            if not store.changelog_position(table.name)
            or (complete is not None and table.name not in complete)
        ]

    def reopen_tables(self, names: Collection[str], numbers: Collection[int] | None = None) -> None:
        """Close and reopen the partitions of the named tables, to discard their caches.

        If ``numbers`` is given, only the partitions with these numbers are reopened.
        """
        for task, store in self._list_open_stores():
            number = task.id.number
            for name, table in self._get_tables_of_task(task.id).items():
                if name in names and number in table.parts and (not numbers or number in numbers):
                    table.close_part(number)
                    table.open_part(number, store)
        self._replicas.on_partitions_changed()

    def get_store(self, task: TaskId) -> TaskStore | None:
        """Return a task's store, or None if the task is not open here or has no tables."""
        return self.open[task].store if task in self.open else None

    def mark_restored_tasks_running(self) -> bool:
        """Mark all newly restored tasks as running. Return whether there were any."""
        claimed = [task for _, task in sorted(self.open.items()) if not task.is_running]
        for task in claimed:
            task.is_running = self._has_run = True
            self.undeferrable.discard(task.id)
            if task.store is not None:
                task.store.checkpoints.owner = self._context.incarnation
                task.store.save_checkpoints()
            self._context.health.task(task.id, TaskState.RUNNING)
            log.info(LogEvent.TASK_RUNNING, task=format_task_name(task.id))
        return bool(claimed)

    @property
    def liveness_files(self) -> WorkerLivenessFiles:
        """The files that show which workers in this data directory are alive or dead."""
        return self._store_manager.liveness_files

    @property
    def static_member_id(self) -> StaticMemberId:
        """The worker's static member id, which is stored in its data directory."""
        return self._store_manager.static_member_id

    async def restore(self, partitions: Iterable[Partition]) -> frozenset[Partition]:
        """Open the tasks of these input partitions and restore their stores.

        The partitions of a topic that was subscribed to later join their task, if it is open. A
        task opens without them as long as they are not assigned.

        If some tasks should be deferred, restore nothing, and return their partitions.
        """
        identity = await self._store_manager.fetch_cluster_and_topic_ids()
        grouped = self._group_partitions_by_task(partitions)
        opened = {task: inputs for task, inputs in grouped.items() if task not in self.open}
        self._context.report_state(WorkerState.RESTORING)
        for task, inputs in opened.items():
            self.open[task] = Task(task, inputs, applied_s=env.monotonic())
            self._context.health.task(task, TaskState.RESTORING)
        await self.standbys.release(opened)
        await self.suspended.wait_for_other_workers(opened)
        await self._store_manager.wait_until_closed()
        restoring: list[RestoringStore] = []
        for task in filter(self._get_tables_of_task, opened):
            self.clear_reports(task)
            restoring.append(self.restorer.open(task, identity))
            self.open[task].store = restoring[-1].store
        if restoring:
            await self.restorer.admit(restoring)
            if deferred := self._find_tasks_to_defer(restoring):
                log.info(LogEvent.TASK_DEFERRED, tasks=[*map(format_task_name, deferred)])
                self.has_deferred.set()
                return frozenset(each for task in deferred for each in opened[task])
            await self.restorer.restore(restoring)
        await self._replicas.wait_until_caught_up()
        for task in opened:
            store = self.open[task].store
            if store is None:
                self.suspended.take(task)
                continue
            for name, table in self._get_tables_of_task(task).items():
                table.open_part(task.number, store)
                self.record_if_keys_misplaced(table, task, store.scan_keys(name))
        self._replicas.on_partitions_changed()
        for table in self._state_registry.list_tables():
            await table.call_recover_callbacks()
        await self._context.app.on_rebalance_complete.send()
        return frozenset()

    def _find_tasks_to_defer(self, restoring: list[RestoringStore]) -> list[TaskId]:
        """Return the tasks whose restore would hold up other tasks.

        The first takeover defers nothing, because the application's background tasks start after
        it, and may expect complete tables.
        """
        cold = {each.task for each in restoring if each.lag >= DEFERRED_LAG_MIN} - self.undeferrable
        others = (p for task in self.open.values() if task.id not in cold for p in task.partitions)
        has_others = any(not each.topic.endswith(EMPTY_TOPIC_SUFFIXES) for each in others)
        return sorted(cold) if self._has_run and has_others and not self._context.is_bounded else []

    def update_metrics(self) -> None:
        """Update each task's metrics for state store sizes and event-time watermarks."""
        update, index_bytes = self._context.metrics.update, 0
        for task, store in self._list_open_stores():
            label = format_task_name(task.id)
            for name, source in self._get_tables_of_task(task.id).items():
                part = source.parts.get(task.id.number)
                if part is not None and part.event_time_s is not None:
                    update(metric_definitions.EVENT_TIME_WATERMARK, part.event_time_s, label, name)
            for name, sizes in store.read_table_sizes().items():
                update(metric_definitions.STORE_BYTES, sizes.sst_bytes, label, name)
                update(metric_definitions.ROCKSDB_MEMTABLES, sizes.memtable_bytes, label, name)
                pending_bytes = sizes.pending_compaction_bytes
                update(metric_definitions.ROCKSDB_PENDING_COMPACTION, pending_bytes, label, name)
                update(
                    metric_definitions.ROCKSDB_BACKGROUND_ERRORS,
                    sizes.background_errors,
                    label,
                    name,
                )
                index_bytes += sizes.index_bytes
        self._store_manager.update_metrics(index_bytes)

    def apply(self, sealed: EpochStoreChanges, held: frozenset[Partition]) -> None:
        """Write the table changes of a committed transaction to the local state stores.

        Only the partitions in ``held``, which this worker still owns, are written.

        INV-STATE-1: call this method only after Kafka has committed the transaction.
        """
        invariant(
            sealed.is_committed,
            "INV-STATE-1: only an epoch that Kafka has committed may be applied to a state store",
        )
        numbers, now_ms = {partition.number for partition in held}, wall_ms()
        sources = self._state_registry.list_state_sources()
        counts = {each.name: each.partition_count for each in sources}
        topics = {each.name: each.changelog_topic_name for each in sources}
        self.changelogs.on_apply()
        by_task: dict[TaskId, dict[str, TableChanges]] = {}
        for (name, number), change in sealed.changes.items():
            by_task.setdefault(TaskId(counts[name], number), {})[name] = change
        for task_id, changes in by_task.items():
            store = self.get_store(task_id)
            if store is not None and task_id.number in numbers:
                before = {name: store.changelog_position(name) or 0 for name in changes}
                for name, change in changes.items():
                    count, key, value = sealed.appended[name, task_id.number]
                    position = self.changelogs.record_append(
                        Partition(topics[name], task_id.number),
                        change.position or 0,
                        count,
                        RecordFingerprint.of(key, value, now_ms),
                    )
                    if position != change.position:
                        changes[name] = change._replace(position=position)
                store.save_checkpoints()
                store.apply(changes, now_ms=now_ms)
                self.open[task_id].applied_s = env.monotonic()
                for name, change in changes.items():
                    self._replicas.apply_local_commit(name, task_id.number, before[name], change)

    def heartbeat(self) -> None:
        """Write the current time to at most one state store that has had no recent writes.

        A store whose last write is too old is rebuilt from its changelog. The heartbeat prevents
        this for stores that are merely idle (see `STORE_HEARTBEAT_S`).
        """
        for task, store in self._list_open_stores():
            quiet_s = env.monotonic() - task.applied_s
            if quiet_s > STORE_HEARTBEAT_S and self._is_task_open(task.id):
                store.apply({}, now_ms=wall_ms())
                task.applied_s = env.monotonic()
                # One store per call: the write blocks the event loop, and a worker may have a
                # thousand stores.
                return

    def _is_task_open(self, task: TaskId) -> bool:
        return any(task.number in table.parts for table in self._get_tables_of_task(task).values())

    async def close(self, partitions: Iterable[Partition]) -> None:
        """Discard every task that has one of these partitions, and suspend or close its store."""
        gone = frozenset(partitions)
        stopped: list[TaskStore] = []
        closing: list[TaskStore] = []
        for task in [each for each in self.open.values() if each.partitions & gone]:
            del self.open[task.id]
            for table in self._get_tables_of_task(task.id).values():
                table.close_part(task.id.number)
            if task.store is not None:
                stopped.append(task.store)
            self.clear_reports(task.id)
            closing += self.suspended.suspend_or_close(task.id, task.store)
        self.changelogs.forget_stores(stopped)
        self.watermarks.progress.inputs.drop_partitions(gone)
        self.watermarks.drop_partitions(gone)
        self._replicas.on_partitions_changed()
        self.report_takeover_started(())
        await self._store_manager.close_stores(closing)

    def clear_reports(self, task: TaskId) -> None:
        """Remove a task from the metrics and the status page."""
        self._context.metrics.remove_gauges(task=format_task_name(task))
        self._context.status_board.remove_task_restores(format_task_name(task))

    async def release_standbys(self, partitions: Iterable[Partition]) -> None:
        """Close the stores of deferred tasks, as a worker in the same directory may get them."""
        self.undeferrable.clear()
        await self.standbys.release(self._group_partitions_by_task(partitions))
        if self.static_member_id.has_other_holders():  # Suspended tasks may still be closing.
            await self._store_manager.wait_until_closed()

    async def close_all(self) -> None:
        self.on_assignment_changed(())
        await self.close([p for task in self.open.values() for p in task.partitions])
        await self.standbys.release_others(frozenset())
        await self._store_manager.wait_until_closed()
