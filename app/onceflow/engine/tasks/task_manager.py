"""Opens, restores, updates and closes the stores of this worker's partitions.

A task is one partition number of a co-partitioned set of topics and tables; it has one RocksDB with
a column family per table. Restores run on a thread, outside of the group's callbacks. They end when
every changelog's *position* has reached the high watermark taken at the start (not at a last
record: transactions end in control records that are never delivered).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from onceflow.decisions.commit.copartition import tasks as tasks_of
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.engine.clients.context import Context, wall_ms
from onceflow.engine.event_time.task_watermarks import TaskClocks
from onceflow.engine.event_time.upstream_watermarks import Following
from onceflow.engine.stores.task import OpenTasks, Task
from onceflow.engine.tables.query_reads import is_scattered
from onceflow.engine.tables.row_layouts import Shape, shape_of
from onceflow.engine.tasks.table_backfill import Earlier
from onceflow.environment import env
from onceflow.errors import ConfigError, DeserializationError, invariant
from onceflow.ids import Partition, TaskId
from onceflow.kafka.changelog_reader import LOG_START, ChangelogReader
from onceflow.limits import (
    RESTORE_POLL_RECORDS,
    RESTORE_POLL_S,
    RESTORE_PROGRESS_S,
    STORE_HEARTBEAT_S,
)
from onceflow.observe import catalogue
from onceflow.observe.health import TaskState, WorkerState, task_name
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.state.restore import RestoreLoader
from onceflow.state.task_store import Changes, TaskStore

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.execution.read_progress import ReadProgress
    from onceflow.engine.intake.topic_registry import TopicRegistry
    from onceflow.engine.stores.epoch_seal import Sealed
    from onceflow.engine.stores.global_replica import Replicas
    from onceflow.engine.stores.static_member_id import LastingName
    from onceflow.engine.stores.store_manager import Lives, Stores
    from onceflow.engine.tables.state_registry import StateRegistry
    from onceflow.engine.topology.dataflow_graph import Graph

log = EventLogger(__name__)


class _Restoring(NamedTuple):
    task: TaskId
    table: str
    loader: RestoreLoader
    store: TaskStore


class Tasks:
    """The open tasks of this worker.

    Fields:
        open: by id.
        clocks: the event time of each task.
        earlier: records that new tables have missed.
        scattered: names of tables of which a row was seen in another partition than its key's.
    """

    def __init__(
        self,
        context: Context,
        state_registry: StateRegistry,
        topic_registry: TopicRegistry,
        graph: Graph,
        clients: Clients,
        stores: Stores,
        replicas: Replicas,
        progress: ReadProgress,
    ) -> None:
        self._context = context
        self._state_registry = state_registry
        self._clients = clients
        self._opened_by = stores
        self._replicas = replicas
        self.open: OpenTasks = {}
        inputs = progress.inputs
        following = Following(context, clients, graph, inputs)
        self.clocks = TaskClocks(context, state_registry, graph, following, progress, self.open)
        self.earlier = Earlier(
            clients.open_reader, topic_registry.times, str(context.app.conf.id), inputs
        )
        self._closing: set[asyncio.Future[None]] = set()
        self.scattered: set[str] = set()
        self._shapes: dict[str, Shape] = {}

    def look_at_keys(self, table: Any, number: int, store_keys: Iterable[bytes]) -> None:
        """Notice a table whose rows lie in other partitions than their keys would."""
        name = table.name
        if name not in self.scattered:
            shape = self._shapes.get(name) or self._shapes.setdefault(name, shape_of(table))
            if is_scattered(shape, store_keys, number, table.partition_count):
                self.scattered.add(name)

    def _tables(self, task: TaskId) -> dict[str, Any]:
        """Return the tables and aggregates with the task's partition count."""
        return {
            source.name: source
            for source in self._state_registry.sources()
            if source.partition_count == task.partition_count
        }

    def _stores(self) -> list[tuple[Task, TaskStore]]:
        return [(task, task.store) for task in self.open.values() if task.store is not None]

    def _of(self, partitions: Iterable[Partition]) -> dict[TaskId, frozenset[Partition]]:
        found = tasks_of(frozenset(partitions), self._context.partition_counts)
        return {task: frozenset(inputs) for task, inputs in found.items()}

    def taking_over(self, partitions: Iterable[Partition]) -> None:
        """Report that the tasks of these partitions are being taken over."""
        self._context.health.assigned([*self.open, *self._of(partitions)])

    def taken_over(self, partitions: Iterable[Partition], fenced: Iterable[str]) -> None:
        """Log that no other worker can write for these partitions any more."""
        for task, inputs in self._of(partitions).items():
            log.info(
                LogEvent.TASK_TAKEN_OVER,
                task=task_name(task),
                partitions=[f"{p.topic}-{p.number}" for p in sorted(inputs)],
                fenced=sorted(fenced),
            )

    def _followers(self, partition: Partition) -> list[Any]:
        count = self._context.partition_counts[partition.topic]
        return [
            table
            for table in self._state_registry.tables()
            if partition.topic in table.followed and table.partition_count == count
        ]

    def complete_followers(self, partition: Partition) -> tuple[str, ...]:
        """Return the names of the tables here that follow a partition and lack no record of it."""
        tables = self._followers(partition)
        return tuple(each.name for each in tables if not self.earlier.is_due(each, partition))

    def late_followers(self, partition: Partition, complete: Collection[str] | None) -> list[Any]:
        """Return the tables here that follow a partition, and lack records of it."""
        count = self._context.partition_counts[partition.topic]
        store = self.store(TaskId(count, partition.number))
        if store is None:
            return []
        return [
            table
            for table in self._followers(partition)
            if table.name not in self._context.succession.frozen
            # A table without any row is new, or its changelog was deleted.
            if not store.changelog_position(table.name)
            or (complete is not None and table.name not in complete)
        ]

    def reopen(self, names: Collection[str], numbers: Collection[int] | None = None) -> None:
        """Discard what some tables have cached of their partitions, as a takeover does."""
        for task, store in self._stores():
            number = task.id.number
            for name, table in self._tables(task.id).items():
                if name in names and number in table.parts and (not numbers or number in numbers):
                    table.close_part(number)
                    table.open_part(number, store)
        self._replicas.partitions_changed()

    def store(self, task: TaskId) -> TaskStore | None:
        """Return the open store of a task; None if it is not here, or has no tables."""
        return self.open[task].store if task in self.open else None

    def begin(self) -> bool:
        """Let the restored tasks process records, now that they are claimed; False without one."""
        claimed = [task for _, task in sorted(self.open.items()) if not task.is_running]
        for task in claimed:
            task.is_running = True
            self._context.health.task(task.id, TaskState.RUNNING)
            log.info(LogEvent.TASK_RUNNING, task=task_name(task.id))
        return bool(claimed)

    @property
    def lives(self) -> Lives:
        """The workers that used this data directory, and died."""
        return self._opened_by.lives

    @property
    def lasting_name(self) -> LastingName:
        """The worker's name in the consumer group, which this data directory keeps."""
        return self._opened_by.lasting_name

    async def restore(self, partitions: Iterable[Partition]) -> None:
        """Open the tasks of these input partitions and restore their stores."""
        identity = await self._opened_by.identify()
        await self._closed()
        opened = self._of(partitions)
        self._context.show(WorkerState.RESTORING)
        restoring: dict[Partition, _Restoring] = {}
        for task, inputs in opened.items():
            self.open[task] = Task(task, inputs, applied_s=env.monotonic())
            self._context.health.task(task, TaskState.RESTORING)
            tables = self._tables(task)
            if not tables:
                continue
            name = f"{task.partition_count}-{task.number}"
            store = self._opened_by.open(name, identity, list(tables))
            self._report_rebuilds(task, store)
            self.open[task].store = store
            for name, table in tables.items():
                changelog = Partition(table.changelog_topic_name, task.number)
                loader = RestoreLoader(store, name, table.layout)
                restoring[changelog] = _Restoring(task, name, loader, store)
        if restoring:
            await self._replay(restoring)
        await self._replicas.caught_up()
        for task in opened:
            store = self.open[task].store
            if store is None:
                continue
            for name, table in self._tables(task).items():
                table.open_part(task.number, store)
                self.look_at_keys(table, task.number, store.scan_keys(name))
        self._replicas.partitions_changed()
        for table in self._state_registry.tables():
            await table.call_recover_callbacks()
        await self._context.app.on_rebalance_complete.send()

    def _report_rebuilds(self, task: TaskId, store: TaskStore) -> None:
        for name, reason in store.rebuild_reasons.items():
            log.warning(
                LogEvent.STORE_REBUILT,
                task=task_name(task),
                table=name,
                reason=str(reason),
                meaning="the local state is discarded, and the table is restored from its "
                "changelog",
            )

    async def _replay(self, restoring: dict[Partition, _Restoring]) -> None:
        """Replay changelogs until each position reaches its high watermark."""
        started_s = env.monotonic()
        positions: dict[Partition, int] = {}
        marks, cut = await self._clients.admin.watermarks(restoring), dict[str, str]()
        for partition, each in restoring.items():
            if not each.store.check_position(each.table, marks[partition].high):
                self._report_rebuilds(each.task, each.store)
            position = each.store.changelog_position(each.table)
            positions[partition] = LOG_START if position is None else position
            begin = max(position or 0, marks[partition].low)
            if begin > (position or 0) and self._tables(each.task)[each.table].layout.is_lasting:
                cut[each.table] = partition.topic
            self._context.board.restoring(
                task_name(each.task), each.table, marks[partition].high - begin
            )
        if cut:
            await self._opened_by.check_beginnings(cut)
        loaders = {partition: each.loader for partition, each in restoring.items()}
        open_reader = partial(self._clients.open_reader, watermarks=marks)
        job = RestoreJob(open_reader, positions, loaders, self._context.crash)
        stores = self._opened_by
        before = stores.restored

        def progressed() -> None:
            stores.restored = before + job.records
            self._show_progress(job, restoring)

        try:
            await job.run(progressed)
        except DeserializationError as error:  # what a changelog has stays there
            raise ConfigError(str(error)) from error
        for each in restoring.values():
            each.loader.caught_up(now_ms=wall_ms())
            self._show_remaining(each, 0)
        log.info(
            LogEvent.TASK_RESTORED,
            tasks=_names(restoring),
            records=job.records,
            changelogs=len(restoring),
            elapsed_s=env.monotonic() - started_s,
        )

    def _show_progress(self, job: RestoreJob, restoring: dict[Partition, _Restoring]) -> None:
        left = job.remaining()
        log.info(
            LogEvent.TASK_RESTORING,
            tasks=_names(restoring),
            records=job.records,
            remaining=sum(left.values()),
        )
        of_tasks: dict[TaskId, int] = {}
        for partition, each in restoring.items():
            self._show_remaining(each, left[partition])
            of_tasks[each.task] = of_tasks.get(each.task, 0) + left[partition]
        for task, remaining in of_tasks.items():
            self._context.health.task(task, TaskState.RESTORING, remaining)

    def _show_remaining(self, restoring: _Restoring, remaining: int) -> None:
        task, table = task_name(restoring.task), restoring.table
        self._context.metrics.update(catalogue.RESTORE_REMAINING, remaining, task, table)
        self._context.board.restoring(task, table, remaining)

    def measure(self) -> None:
        """Update the gauges of stores and event time."""
        update, index_bytes = self._context.metrics.update, 0
        for task, store in self._stores():
            label = task_name(task.id)
            for name, source in self._tables(task.id).items():
                part = source.parts.get(task.id.number)
                if part is not None and part.event_time_s is not None:
                    update(catalogue.EVENT_TIME_WATERMARK, part.event_time_s, label, name)
            for name, sizes in store.sizes().items():
                update(catalogue.STORE_BYTES, sizes.sst_bytes, label, name)
                update(catalogue.ROCKSDB_MEMTABLES, sizes.memtable_bytes, label, name)
                pending_bytes = sizes.pending_compaction_bytes
                update(catalogue.ROCKSDB_PENDING_COMPACTION, pending_bytes, label, name)
                update(catalogue.ROCKSDB_BACKGROUND_ERRORS, sizes.background_errors, label, name)
                index_bytes += sizes.index_bytes
        self._opened_by.measure(index_bytes)

    def apply(self, sealed: Sealed, held: frozenset[Partition]) -> None:
        """Write a committed epoch into the stores of tasks that this worker still owns.

        INV-STATE-1: call it only after Kafka committed the epoch.
        """
        invariant(
            sealed.is_committed,
            "INV-STATE-1: only an epoch that Kafka has committed may be applied to a state store",
        )
        numbers, now_ms = {partition.number for partition in held}, wall_ms()
        counts = {source.name: source.partition_count for source in self._state_registry.sources()}
        by_task: dict[TaskId, dict[str, Changes]] = {}
        for (name, number), change in sealed.changes.items():
            by_task.setdefault(TaskId(counts[name], number), {})[name] = change
        for task_id, changes in by_task.items():
            store = self.store(task_id)
            if store is not None and task_id.number in numbers:
                before = {name: store.changelog_position(name) or 0 for name in changes}
                store.apply(changes, now_ms=now_ms)
                self.open[task_id].applied_s = env.monotonic()
                for name, change in changes.items():
                    self._replicas.feed(name, task_id.number, before[name], change)

    def heartbeat(self) -> None:
        """Mark a store as complete after an hour without changes, so that it stays trusted.

        One in each call: the event loop waits for the write, and a worker may have a thousand.
        """
        for task, store in self._stores():
            quiet_s = env.monotonic() - task.applied_s
            if quiet_s > STORE_HEARTBEAT_S and self._is_open(task.id):
                store.apply({}, now_ms=wall_ms())
                task.applied_s = env.monotonic()
                return

    def _is_open(self, task: TaskId) -> bool:
        return any(task.number in table.parts for table in self._tables(task).values())

    async def close(self, partitions: Iterable[Partition]) -> None:
        """Close the tasks that any of these partitions belongs to.

        Stores are closed on a thread, because each takes some 0.1 s, and more on a slow disk.
        """
        gone = frozenset(partitions)
        closing: list[TaskStore] = []
        for task in [each for each in self.open.values() if each.partitions & gone]:
            del self.open[task.id]
            for table in self._tables(task.id).values():
                table.close_part(task.id.number)
            if task.store is not None:
                closing.append(task.store)
            self._context.metrics.forget(task=task_name(task.id))
            self._context.board.task_closed(task_name(task.id))
            log.info(LogEvent.TASK_CLOSED, task=task_name(task.id))
        self.clocks.progress.inputs.leave(gone)
        self.clocks.leave(gone)
        self._replicas.partitions_changed()
        self._context.health.assigned(list(self.open))
        if closing:
            job = asyncio.ensure_future(asyncio.to_thread(_close_all, closing))
            self._closing.add(job)
            job.add_done_callback(self._closing.discard)
            await asyncio.shield(job)

    async def _closed(self) -> None:
        """Wait for stores that are still being closed: they lock their directories."""
        if self._closing:
            await asyncio.wait(self._closing)

    async def close_all(self) -> None:
        await self.close([p for task in self.open.values() for p in task.partitions])
        await self._closed()


def _names(restoring: Mapping[Partition, _Restoring]) -> list[str]:
    return [task_name(task) for task in sorted({each.task for each in restoring.values()})]


def _close_all(stores: list[TaskStore]) -> None:
    for store in stores:
        store.close()


class RestoreJob:
    """One restore of some changelog partitions; ``records`` counts what was read so far."""

    def __init__(
        self,
        open_reader: Callable[[Mapping[Partition, int]], ChangelogReader],
        positions: Mapping[Partition, int],
        loaders: Mapping[Partition, RestoreLoader],
        crash: Callable[[CrashPoint], None],
    ) -> None:
        self.records = 0
        self._open_reader = open_reader
        self._positions = positions
        self._loaders = loaders
        self._crash = crash
        self._stopping = env.event()
        self._left: dict[Partition, int] = dict.fromkeys(positions, 0)

    async def run(self, show_progress: Callable[[], None]) -> None:
        """Restore; calls ``show_progress`` about once a second."""
        thread = asyncio.ensure_future(asyncio.to_thread(self._read_up))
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

    def remaining(self) -> dict[Partition, int]:
        """Return how many offsets each partition has left, as of the last read."""
        return self._left

    def _read_up(self) -> None:
        reader = self._open_reader(self._positions)
        try:
            self._look(reader)
            while reader.remaining() and not self._stopping.is_set():
                self._read_some(reader)
        finally:
            reader.close()

    def _read_some(self, reader: ChangelogReader) -> None:
        until_s = env.monotonic() + RESTORE_PROGRESS_S
        while reader.remaining() and env.monotonic() < until_s and not self._stopping.is_set():
            for run in reader.poll(RESTORE_POLL_RECORDS, RESTORE_POLL_S):
                self._crash(CrashPoint.DURING_RESTORE)
                pieces = self._loaders[run.partition].load_pieces(
                    run.keys, run.values, run.offsets, now_ms=wall_ms()
                )
                for _ in pieces:
                    pass
                self.records += len(run)
        self._look(reader)

    def _look(self, reader: ChangelogReader) -> None:
        high = reader.high_watermarks
        self._left = {p: max(0, high[p] - reader.position(p)) for p in self._positions}
