"""Opens, restores, updates and closes the state stores of this worker's partitions.

A task covers one partition number of co-partitioned topics and tables. Each task has one RocksDB
database, with one column family per table.

A restore runs on a thread, outside the consumer's rebalance callbacks. It first fetches the high
watermark of each changelog. It ends when the consumer's *position* has reached all of these
offsets. Waiting for a record at the last offset would not work, because transactions end in control
records that consumers never receive.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from onceflow.decisions.changelog_loss import RecordFingerprint
from onceflow.decisions.commit.copartition import find_fully_assigned_tasks as tasks_of
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.engine.clients.changelog_inspection import fingerprint_record
from onceflow.engine.clients.worker_context import WorkerContext, wall_ms
from onceflow.engine.event_time.task_watermarks import TaskWatermarks
from onceflow.engine.event_time.upstream_watermarks import UpstreamWatermarks
from onceflow.engine.stores.changelog_guard import ChangelogGuard, StoredChangelog
from onceflow.engine.stores.state_source import StateSource
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.task import OpenTasks, Task
from onceflow.engine.tables.interactive_query_reads import has_keys_in_wrong_partition
from onceflow.engine.tables.row_decoders import RowDecoder, create_row_decoder
from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
from onceflow.engine.tasks.table_backfill import TableBackfill
from onceflow.environment import env
from onceflow.errors import ConfigError, DeserializationError, invariant
from onceflow.ids import Partition, TaskId
from onceflow.kafka.blocking_admin_requests import LogStartAndEndOffsets
from onceflow.kafka.changelog_reader import LOG_START, ChangelogReader
from onceflow.limits import RESTORE_POLL_RECORDS, RESTORE_POLL_S, STORE_HEARTBEAT_S
from onceflow.observe import metric_definitions
from onceflow.observe.health import TaskState, WorkerState, format_task_name
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.state.restore import RestoreLoader
from onceflow.state.task_store import TableChanges, TaskStore

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.execution.consumer_lag_tracker import ReadProgress
    from onceflow.engine.intake.topic_registry import TopicRegistry
    from onceflow.engine.stores.changelog_flush import EpochStoreChanges
    from onceflow.engine.stores.global_table_replica import GlobalReplicaManager
    from onceflow.engine.stores.static_member_id import StaticMemberId
    from onceflow.engine.stores.store_manager import StoreManager, WorkerLivenessFiles
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

log = EventLogger(__name__)

RESTORE_PROGRESS_S = 1.0
"""How often the progress of a restore is reported."""


class _TablePartitionBeingRestored(NamedTuple):
    task: TaskId
    table: str
    loader: RestoreLoader
    store: TaskStore


class TaskManager:
    """Opens, restores and closes this worker's tasks, and applies commits to their stores.

    A task handles one partition, such as partition 3, of all the topics and tables that are
    co-partitioned.

    Fields:
        open: Maps the id of each open task to the task.
        changelogs: Checks that the changelogs have lost no records.
        watermarks: Tracks how far event time has advanced in each task.
        backfill: Fills a new materialized table with the earlier records of its source topic.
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
        progress: ReadProgress,
    ) -> None:
        self._context = context
        self._state_registry = state_registry
        self._clients = clients
        self._store_manager = stores
        self.changelogs = changelogs
        self._replicas = replicas
        self.open: OpenTasks = {}
        inputs = progress.inputs
        following = UpstreamWatermarks(context, clients, graph, inputs)
        self.watermarks = TaskWatermarks(
            context, state_registry, graph, following, progress, self.open
        )
        self.backfill = TableBackfill(
            clients.open_reader, topic_registry.time_extractors, str(context.app.conf.id), inputs
        )
        self._closing: set[asyncio.Future[None]] = set()
        self.scattered: set[str] = set()
        self._shapes: dict[str, RowDecoder] = {}

    def record_if_keys_misplaced(
        self, table: StoredTable | WindowedAggregate, number: int, store_keys: Iterable[bytes]
    ) -> None:
        """Add a table's name to ``scattered`` if it has a key in the wrong partition.

        ``store_keys`` are keys that are stored in partition ``number``. Only a sample of them is
        checked. A key is in the wrong partition if it hashes to a different partition number.
        """
        name = table.name
        if name not in self.scattered:
            shape = self._shapes.get(name) or self._shapes.setdefault(
                name, create_row_decoder(table)
            )
            if has_keys_in_wrong_partition(shape, store_keys, number, table.partition_count):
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
        found = tasks_of(frozenset(partitions), self._context.partition_counts)
        return {task: frozenset(inputs) for task, inputs in found.items()}

    def report_takeover_started(self, partitions: Iterable[Partition]) -> None:
        """Add the tasks of newly assigned partitions to the worker's health status."""
        self._context.health.set_assigned_tasks(
            [*self.open, *self._group_partitions_by_task(partitions)]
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
        count = self._context.partition_counts[partition.topic]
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
        count = self._context.partition_counts[partition.topic]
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
            task.is_running = True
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

    async def restore(self, partitions: Iterable[Partition]) -> None:
        """Open the tasks of these input partitions and restore their stores."""
        identity = await self._store_manager.fetch_cluster_and_topic_ids()
        await self._wait_for_closing_stores()
        opened = self._group_partitions_by_task(partitions)
        self._context.report_state(WorkerState.RESTORING)
        restoring: dict[Partition, _TablePartitionBeingRestored] = {}
        for task, inputs in opened.items():
            self.open[task] = Task(task, inputs, applied_s=env.monotonic())
            self._context.health.task(task, TaskState.RESTORING)
            tables = self._get_tables_of_task(task)
            if not tables:
                continue
            name = f"{task.partition_count}-{task.number}"
            store = self._store_manager.open_store(name, identity, list(tables))
            self.open[task].store = store
            for name, table in tables.items():
                changelog = Partition(table.changelog_topic_name, task.number)
                loader = RestoreLoader(store, name, table.layout)
                restoring[changelog] = _TablePartitionBeingRestored(task, name, loader, store)
        if restoring:
            await self._restore_changelogs(restoring)
        await self._replicas.wait_until_caught_up()
        for task in opened:
            store = self.open[task].store
            if store is None:
                continue
            for name, table in self._get_tables_of_task(task).items():
                table.open_part(task.number, store)
                self.record_if_keys_misplaced(table, task.number, store.scan_keys(name))
        self._replicas.on_partitions_changed()
        for table in self._state_registry.list_tables():
            await table.call_recover_callbacks()
        await self._context.app.on_rebalance_complete.send()

    def _report_rebuilt_stores(self, task: TaskId, store: TaskStore) -> None:
        for name, reason in store.rebuild_reasons.items():
            log.warning(
                LogEvent.STORE_REBUILT,
                task=format_task_name(task),
                table=name,
                reason=str(reason),
                meaning="the local state is discarded, and the table is restored from its "
                "changelog",
            )

    async def _restore_changelogs(
        self, restoring: dict[Partition, _TablePartitionBeingRestored]
    ) -> None:
        """Load changelog partitions into their state stores, up to the high watermarks."""
        started_s = env.monotonic()
        positions: dict[Partition, int] = {}
        tables = {p: StoredChangelog(each.store, each.table) for p, each in restoring.items()}
        statuses = await self.changelogs.admit(tables)
        marks = {p: LogStartAndEndOffsets(at.low, at.high) for p, at in statuses.items()}
        for task, store in {each.task: each.store for each in restoring.values()}.items():
            self._report_rebuilt_stores(task, store)
        for partition, each in restoring.items():
            await _prepare_ttl_index(each.store, self._get_tables_of_task(each.task)[each.table])
            position = each.store.changelog_position(each.table)
            positions[partition] = LOG_START if position is None else position
            begin = max(position or 0, marks[partition].low)
            self._context.status_board.update_restore_progress(
                format_task_name(each.task), each.table, marks[partition].high - begin
            )
        loaders = {partition: each.loader for partition, each in restoring.items()}
        open_reader = partial(self._clients.open_reader, watermarks=marks)
        job = ChangelogRestoreJob(
            open_reader, positions, loaders, self._context.crash_if_configured
        )
        stores = self._store_manager
        before = stores.restored

        def on_progress() -> None:
            stores.restored = before + job.records
            self._report_progress(job, restoring)

        try:
            await job.run(on_progress)
        except DeserializationError as error:  # a retry would read the same records
            raise ConfigError(str(error)) from error
        for partition, last in job.last_records.items():
            tables[partition].store.advance_checkpoint(tables[partition].table, *last)
        self.changelogs.owned |= tables
        for each in restoring.values():
            each.loader.mark_caught_up(now_ms=wall_ms())
            self._report_offsets_left_to_restore(each, 0)
        log.info(
            LogEvent.TASK_RESTORED,
            tasks=_list_task_names(restoring),
            records=job.records,
            changelogs=len(restoring),
            elapsed_s=env.monotonic() - started_s,
        )

    def _report_progress(
        self, job: ChangelogRestoreJob, restoring: dict[Partition, _TablePartitionBeingRestored]
    ) -> None:
        left = job.get_remaining_offsets()
        log.info(
            LogEvent.TASK_RESTORING,
            tasks=_list_task_names(restoring),
            records=job.records,
            remaining=sum(left.values()),
        )
        of_tasks: dict[TaskId, int] = {}
        for partition, each in restoring.items():
            self._report_offsets_left_to_restore(each, left[partition])
            of_tasks[each.task] = of_tasks.get(each.task, 0) + left[partition]
        for task, remaining in of_tasks.items():
            self._context.health.task(task, TaskState.RESTORING, remaining)

    def _report_offsets_left_to_restore(
        self, restoring: _TablePartitionBeingRestored, remaining: int
    ) -> None:
        task, table = format_task_name(restoring.task), restoring.table
        self._context.metrics.update(metric_definitions.RESTORE_REMAINING, remaining, task, table)
        self._context.status_board.update_restore_progress(task, table, remaining)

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
        sources = {source.name: source for source in self._state_registry.list_state_sources()}
        self.changelogs.on_apply()
        by_task: dict[TaskId, dict[str, TableChanges]] = {}
        for (name, number), change in sealed.changes.items():
            by_task.setdefault(TaskId(sources[name].partition_count, number), {})[name] = change
        for task_id, changes in by_task.items():
            store = self.get_store(task_id)
            if store is not None and task_id.number in numbers:
                before = {name: store.changelog_position(name) or 0 for name in changes}
                for name, change in changes.items():
                    count, key, value = sealed.appended[name, task_id.number]
                    position = self.changelogs.record_append(
                        Partition(sources[name].changelog_topic_name, task_id.number),
                        change.position or 0,
                        count,
                        RecordFingerprint.of(key, value, now_ms),
                    )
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
        """Close every task that contains one of these partitions, including its state store."""
        gone = frozenset(partitions)
        closing: list[TaskStore] = []
        for task in [each for each in self.open.values() if each.partitions & gone]:
            del self.open[task.id]
            for table in self._get_tables_of_task(task.id).values():
                table.close_part(task.id.number)
            if task.store is not None:
                closing.append(task.store)
            self._context.metrics.remove_gauges(task=format_task_name(task.id))
            self._context.status_board.remove_task_restores(format_task_name(task.id))
            log.info(LogEvent.TASK_CLOSED, task=format_task_name(task.id))
        self.changelogs.forget_stores(closing)
        self.watermarks.progress.inputs.drop_partitions(gone)
        self.watermarks.drop_partitions(gone)
        self._replicas.on_partitions_changed()
        self._context.health.set_assigned_tasks(list(self.open))
        if closing:
            # Closing a store takes about 0.1 s, and longer on a slow disk.
            job = asyncio.ensure_future(asyncio.to_thread(_close_stores, closing))
            self._closing.add(job)
            job.add_done_callback(self._closing.discard)
            await asyncio.shield(job)

    async def _wait_for_closing_stores(self) -> None:
        """Wait for the stores that are being closed to release their directory locks."""
        if self._closing:
            await asyncio.wait(self._closing)

    async def close_all(self) -> None:
        await self.close([p for task in self.open.values() for p in task.partitions])
        await self._wait_for_closing_stores()


def _list_task_names(restoring: Mapping[Partition, _TablePartitionBeingRestored]) -> list[str]:
    return [format_task_name(task) for task in sorted({each.task for each in restoring.values()})]


def _close_stores(stores: list[TaskStore]) -> None:
    for store in stores:
        store.close()


class ChangelogRestoreJob:
    """Restores a set of changelog partitions. ``records`` counts the records read so far."""

    def __init__(
        self,
        open_reader: Callable[[Mapping[Partition, int]], ChangelogReader],
        positions: Mapping[Partition, int],
        loaders: Mapping[Partition, RestoreLoader],
        crash: Callable[[CrashPoint], None],
    ) -> None:
        self.records = 0
        self.last_records: dict[Partition, tuple[int, RecordFingerprint]] = {}
        """The offset after the last restored record of each partition, and that record."""
        self._open_reader = open_reader
        self._positions = positions
        self._loaders = loaders
        self._crash = crash
        self._stopping = env.event()
        self._left: dict[Partition, int] = dict.fromkeys(positions, 0)

    async def run(self, show_progress: Callable[[], None]) -> None:
        """Run the restore on a thread, calling ``show_progress`` about once a second."""
        thread = asyncio.ensure_future(asyncio.to_thread(self._read_to_end))
        try:
            while not thread.done():
                await asyncio.wait({thread}, timeout=RESTORE_PROGRESS_S)
                if not thread.done():
                    show_progress()
        except asyncio.CancelledError:
            self._stopping.set()
            await asyncio.wait({thread})
            raise
        await thread

    def get_remaining_offsets(self) -> dict[Partition, int]:
        """Return the number of offsets left to restore in each changelog partition.

        The restore thread updates these numbers periodically.
        """
        return self._left

    def _read_to_end(self) -> None:
        reader = self._open_reader(self._positions)
        try:
            self._update_remaining_offsets(reader)
            while reader.count_remaining() and not self._stopping.is_set():
                self._read_for_interval(reader)
        finally:
            reader.close()

    def _read_for_interval(self, reader: ChangelogReader) -> None:
        until_s = env.monotonic() + RESTORE_PROGRESS_S
        while (
            reader.count_remaining() and env.monotonic() < until_s and not self._stopping.is_set()
        ):
            for run in reader.poll(RESTORE_POLL_RECORDS, RESTORE_POLL_S):
                self._crash(CrashPoint.DURING_RESTORE)
                pieces = self._loaders[run.partition].write_changelog_in_chunks(
                    run.keys, run.values, run.offsets, now_ms=wall_ms()
                )
                for _ in pieces:
                    pass
                self.records += len(run)
                self.last_records[run.partition] = run.offsets[-1] + 1, fingerprint_record(run, -1)
        self._update_remaining_offsets(reader)

    def _update_remaining_offsets(self, reader: ChangelogReader) -> None:
        high = reader.high_watermarks
        self._left = {p: max(0, high[p] - reader.position(p)) for p in self._positions}


async def _prepare_ttl_index(store: TaskStore, table: StateSource) -> None:
    """Open the index that tracks when a table's entries expire (the TTL index).

    If the table has no TTL, delete any index that is left from an earlier configuration.
    """
    if (layout := table.ttl_index_layout) is None:
        store.delete_ttl_index(table.name)
        return
    for _ in store.open_ttl_index(table.name, layout, now_ms=wall_ms()):
        env.reach("ttl_index_rebuilt")
        await asyncio.sleep(0)
