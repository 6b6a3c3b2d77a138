"""Keeps a local replica of each GlobalTable by reading the table's changelog.

One read_committed consumer reads all partitions of these changelogs. Each replica is a store
with one column family and one changelog offset per partition. Before an existing store is
reused, it is checked like a task's store. The checks cover its application, cluster, topic
id, age and offset.

A running replica can fall so far behind, for example while its worker is suspended, that Kafka
removes tombstones before they are read. Agents are using the replica, so it is not rebuilt. Instead
the keys that the changelog no longer has are deleted from it.

A partition that is assigned to this worker is stored twice: in the store of its task, and in
the replica. The worker writes each committed transaction to both. While the task is open,
reads use the task's store. If the partition moves to another worker, reads switch to the
replica. The replica is already up to date, so reads never go back to older values.

The replica receives only committed data (INV-STATE-1). Polling the consumer is a blocking
call, so it runs on a thread. The stores are used only on the event loop.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Container, Iterator
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from onceflow.decisions.memory_budget import DEFAULT_BUFFER_SIZES, BufferSizes
from onceflow.engine.clients.changelog_inspection import fingerprint_record
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.stores.changelog_follower import ChangelogEnds, ChangelogFollower
from onceflow.engine.stores.changelog_guard import ChangelogGuard, StoredChangelog
from onceflow.environment import env
from onceflow.errors import DataAtRisk, invariant
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.limits import (
    REPLICA_POLL_S,
    REPLICA_ROWS_CACHED_MAX,
    STORE_HEARTBEAT_S,
    TOPICS_CHECK_INTERVAL_S,
)
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.state.restore import RestoreLoader, StoreKeyLayout, to_store_rows
from onceflow.state.task_store import StoreIdentity, TableChanges, TaskStore

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.stores.entry_counts import GlobalCounter
    from onceflow.engine.stores.store_manager import StoreManager

log = EventLogger(__name__)

_CACHE_SHARE = 1 / 16
"""The size of the entries that a replica may cache, as a part of ``state_memory_bytes``."""


class ReplicaSpec(NamedTuple):
    """A global table's name, changelog topic and key layout."""

    name: str
    topic: str
    partition_count: int
    layout: StoreKeyLayout


class GlobalTableReplica:
    """This worker's local copy of all partitions of one GlobalTable.

    Each partition is stored in a separate RocksDB column family.
    """

    def __init__(
        self, spec: ReplicaSpec, store: TaskStore, buffers: BufferSizes = DEFAULT_BUFFER_SIZES
    ) -> None:
        self.spec = spec
        self.store = store
        self.numbers = range(spec.partition_count)
        self.loaders = {n: RestoreLoader(store, str(n), spec.layout) for n in self.numbers}
        self._read_cache: dict[bytes, tuple[int, bytes] | None] = {}
        self._cached_bytes = 0
        self.counter: GlobalCounter | None = None
        self._cached_bytes_max = buffers.state_memory_bytes * _CACHE_SHARE

    def log_rebuilt_partitions(self) -> None:
        """Log each partition whose local data was discarded and must be restored, and why."""
        for number, reason in self.store.rebuild_reasons.items():
            log.warning(
                LogEvent.STORE_REBUILT,
                table=self.spec.name,
                partition=number,
                reason=f"{reason.reason.value}: {reason.text}",
                meaning="the local replica is discarded, and the table is restored from its "
                "changelog",
            )

    def position(self, number: int) -> int:
        """Return the offset from which to continue reading changelog partition ``number``."""
        return self.store.changelog_position(str(number)) or 0

    def get(self, store_key: bytes, skipped: Container[int]) -> bytes | None:
        """Return a key's encoded value, or None. The partitions in ``skipped`` are ignored.

        If several partitions have the key, the first partition wins.
        """
        try:
            known = self._read_cache[store_key]
        except KeyError:
            known = self._find_in_store(store_key, skipped)
            if (
                len(self._read_cache) >= REPLICA_ROWS_CACHED_MAX
                or self._cached_bytes > self._cached_bytes_max
            ):
                self.clear_read_cache()
            self._cached_bytes += len(store_key) + (len(known[1]) if known else 0)
            self._read_cache[store_key] = known
        if known is None:
            return None
        number, row = known
        return row if number not in skipped else None

    def _find_in_store(self, store_key: bytes, skipped: Container[int]) -> tuple[int, bytes] | None:
        for number in self.numbers:
            if number not in skipped:
                row = self.store.get(str(number), store_key)
                if row is not None:
                    return number, row
        return None

    def scan_keys(self, start: bytes, stop: bytes, skipped: Container[int]) -> Iterator[bytes]:
        """Iterate over the keys of a range in all partitions except those ``skipped``."""
        for number in self.numbers:
            if number not in skipped:
                yield from self.store.scan_keys(str(number), start, stop)

    def first_key(self, start: bytes, stop: bytes, skipped: Container[int]) -> bytes | None:
        """Return the lowest store key in a range, outside of the ``skipped`` partitions."""
        families = (str(number) for number in self.numbers if number not in skipped)
        found = (next(self.store.scan_keys(each, start, stop), None) for each in families)
        return min(filter(None, found), default=None)

    def load_changelog_records(self, run: RecordRun, now_ms: int) -> Iterator[int]:
        """Write polled changelog records to the replica's store, one chunk at a time.

        After each chunk, yield the changelog offset that the store has reached. Records that the
        store already has are skipped.
        """
        loader = self.loaders[run.number]
        # Looked up for each piece: an epoch of this worker may be fed in between.
        while (start := bisect_left(run.offsets, self.position(run.number))) < len(run.offsets):
            if self.counter is not None:
                self.counter.note_replica_changes(run.number, run.keys[start:])
            pieces = loader.write_changelog_in_chunks(
                run.keys[start:], run.values[start:], run.offsets[start:], now_ms=now_ms
            )
            position = next(pieces)
            self.clear_read_cache()
            yield position

    def apply_local_commit(
        self, number: int, before: int, change: TableChanges, now_ms: int
    ) -> None:
        """Apply this worker's own commit to the replica, without waiting for the changelog.

        ``number`` is the changelog partition, and ``before`` is the changelog offset that the
        table had reached prior to the commit. If the replica is still behind that offset, this
        method does nothing. The replica then gets the changes later, from the changelog.
        """
        position = change.position
        invariant(
            position is not None,
            "INV-STATE-2: the changes of an epoch must have a changelog offset",
        )
        # A replica that has not reached `before` gets the changes later, from the changelog.
        if before <= self.position(number) <= (position or 0):
            self.replay(number, change, now_ms)

    def replay(self, number: int, change: TableChanges, now_ms: int) -> None:
        """Write changes to partition ``number``."""
        if self.counter is not None:
            self.counter.note_replica_changes(number, (store_key for store_key, _ in change.rows))
        self.store.replay(str(number), change, now_ms=now_ms)
        self.clear_read_cache()

    def clear_read_cache(self) -> None:
        """Clear the read cache.

        Call this method when the replica's entries change, and when this worker gains or loses
        partitions.
        """
        self._read_cache.clear()
        self._cached_bytes = 0


class GlobalReplicaManager:
    """Keeps a worker's GlobalTable replicas up to date, using one changelog consumer."""

    def __init__(
        self,
        stores: StoreManager,
        changelogs: ChangelogGuard,
        clients: KafkaClients,
        fail: Callable[[BaseException | None], None],
    ) -> None:
        """Create the manager. ``fail`` stops the worker if reading the changelogs fails."""
        self._stores = stores
        self._changelogs = changelogs
        self._clients = clients
        self._fail = fail
        self.by_table: dict[str, GlobalTableReplica] = {}
        self._by_topic: dict[str, GlobalTableReplica] = {}
        self._exit_stack = AsyncExitStack()
        self._tail_task: asyncio.Task[None] | None = None
        self._progress = asyncio.Event()
        self._stored_to: dict[Partition, int] = {}
        """Maps each changelog partition to the offset up to which its replica is written.

        The consumer may have read further.
        """
        self._heartbeat_s = 0.0
        self.complete_ms: int | None = None
        """When the replicas were last fully caught up; None if they never were."""

    @property
    def partitions(self) -> list[Partition]:
        """The changelog partitions of all global tables."""
        return [
            Partition(topic, number)
            for topic, replica in self._by_topic.items()
            for number in replica.numbers
        ]

    async def start(self, specs: list[ReplicaSpec]) -> None:
        """Open the stores and start tailing the changelogs. Idempotent."""
        if self._tail_task is not None or not specs:
            return
        identity = await self._stores.fetch_cluster_and_topic_ids()
        for spec in specs:
            replica = GlobalTableReplica(
                spec, self._open_store(spec, identity), self._clients.config.buffers
            )
            self.by_table[spec.name] = self._by_topic[spec.topic] = replica
        tables = {
            each: StoredChangelog(self._by_topic[each.topic].store, str(each.number))
            for each in self.partitions
        }
        statuses = await self._clients.retry_transient_errors(
            partial(self._changelogs.admit, tables)
        )
        self._changelogs.replicated = tables
        for replica in self.by_table.values():
            replica.log_rebuilt_partitions()
        reader = ChangelogFollower.for_admitted(self._clients, tables, statuses)
        await self._exit_stack.enter_async_context(reader)
        self._tail_task = asyncio.ensure_future(self._tail_changelogs(reader))
        self._tail_task.add_done_callback(self._on_tail_done)

    def _open_store(self, spec: ReplicaSpec, identity: StoreIdentity) -> TaskStore:
        topic_id = identity.changelog_topic_ids[spec.name]
        numbers = [str(number) for number in range(spec.partition_count)]
        return self._stores.open_store(
            f"global-{spec.name}",
            identity._replace(changelog_topic_ids=dict.fromkeys(numbers, topic_id)),
            numbers,
        )

    async def _tail_changelogs(self, reader: ChangelogFollower) -> None:
        """Copy changelog records into the stores forever, retrying while brokers are down."""
        retry, poll = self._clients.retry_transient_errors, partial(self._poll, reader)
        target: ChangelogEnds | None = ChangelogEnds(reader.first_ends, wall_ms())
        while True:
            for run in await retry(poll):
                replica = self._by_topic[run.topic]
                for _ in replica.load_changelog_records(run, wall_ms()):
                    await asyncio.sleep(0)
                replica.store.advance_checkpoint(
                    str(run.number), run.offsets[-1] + 1, fingerprint_record(run, -1)
                )
            age_s = abs(wall_ms() - reader.reached.measured_ms) / 1000
            if target is None and age_s > TOPICS_CHECK_INTERVAL_S:
                target = await retry(reader.measure_ends)
            if target and reader.has_reached(target.offsets):
                await retry(partial(self._record_caught_up, reader, target))
                target = None
            self._stored_to = {each: reader.position(each) for each in self.partitions}
            if reader.has_reached(reader.first_ends):
                self.complete_ms = wall_ms()
            self._progress.set()

    async def _poll(self, reader: ChangelogFollower) -> list[RecordRun]:
        try:
            return await reader.poll(REPLICA_POLL_S)
        except DataAtRisk:
            # If this worker owns the truncated partition, the next owner must learn of the loss.
            await self._changelogs.check_owned()
            raise

    async def _delete_compacted_keys(self, partition: Partition) -> None:
        """Delete the keys of a replica's partition that have no record in the changelog."""
        replica, table = self._by_topic[partition.topic], str(partition.number)
        low, high = (await self._clients.admin.fetch_watermarks([partition]))[partition]
        inspector, spec = await self._stores.create_inspector(), replica.spec
        absent = {*replica.store.scan_keys(table)}

        def discard_present_keys(start: int, stop: int) -> None:
            for run in inspector.read_ranges({partition: (start, stop)}):
                absent.difference_update(
                    to_store_rows(spec.name, spec.layout, run.keys, run.values)
                )

        await self._changelogs.require_head(partition)
        await asyncio.to_thread(discard_present_keys, low, high)
        # Meanwhile, compaction may have replaced records with later ones, and this worker may have
        # committed keys.
        end = (await self._clients.admin.fetch_end_offsets([partition]))[partition]
        while absent and (end := max(end, replica.position(partition.number))) > high:
            await asyncio.to_thread(discard_present_keys, high, end)
            high = end
        tombstones = TableChanges([(key, None) for key in sorted(absent)])
        replica.replay(partition.number, tombstones, wall_ms())

    def _on_tail_done(self, tail: asyncio.Task[None]) -> None:
        """Fail the worker if the task that reads the changelogs ends unexpectedly.

        Otherwise newly assigned partitions would wait forever for the replicas to catch up.
        """
        if not tail.cancelled():
            self._fail(tail.exception())

    async def _record_caught_up(self, reader: ChangelogFollower, ends: ChangelogEnds) -> None:
        """Record that the replicas have reached ``ends``, and make up for expired tombstones."""
        for partition in reader.find_outdated(ends, self._stores.trusted_for_ms):
            if not self._by_topic[partition.topic].spec.layout.has_sets:
                await self._delete_compacted_keys(partition)
        reader.reached = ends
        for replica in self.by_table.values():
            replica.store.save_checkpoints()
        if env.monotonic() - self._heartbeat_s < STORE_HEARTBEAT_S:
            return
        self._heartbeat_s = env.monotonic()
        # A store without a recent time would be discarded when it is next opened.
        for replica in self.by_table.values():
            for loader in replica.loaders.values():
                loader.mark_caught_up(now_ms=ends.measured_ms)

    async def wait_until_caught_up(self) -> None:
        """Wait until the replicas contain everything that is currently in the changelogs.

        The target is the high watermark of each partition. An open transaction therefore delays the
        wait, at most until that transaction times out.
        """
        if self._tail_task is None:
            return
        for replica in self.by_table.values():
            replica.clear_read_cache()
        ends = await self._clients.admin.fetch_end_offsets(self.partitions)
        logged_s = env.monotonic()
        while left := sum(max(0, end - self._stored_to.get(p, 0)) for p, end in ends.items()):
            if env.monotonic() - logged_s > _PROGRESS_S:
                logged_s = env.monotonic()
                log.info(LogEvent.REPLICA_FOLLOWING, remaining=left)
            self._progress.clear()
            await self._progress.wait()
            self._stores.restored += 1

    def apply_local_commit(
        self, table: str, number: int, before: int, change: TableChanges
    ) -> None:
        """Apply this worker's committed changes to the replica of a global table.

        ``number`` is the changed partition, and ``before`` is its changelog offset before the
        commit. Do nothing if ``table`` is not a global table.
        """
        replica = self.by_table.get(table)
        if replica is not None:
            replica.apply_local_commit(number, before, change, wall_ms())

    def on_partitions_changed(self) -> None:
        """Clear the replicas' read caches after this worker gains or loses partitions."""
        for replica in self.by_table.values():
            replica.clear_read_cache()

    async def stop(self) -> None:
        """Stop the reader and close the stores."""
        if self._tail_task is not None:
            self._tail_task.cancel()
            await asyncio.gather(self._tail_task, return_exceptions=True)
            self._tail_task = None
        await self._exit_stack.aclose()
        for replica in self.by_table.values():
            replica.store.save_checkpoints()
            replica.store.close()
        self.by_table.clear()
        self._by_topic.clear()


def get_replica_manager(app: AppT) -> GlobalReplicaManager:
    """Return the object that manages this worker's copies of the app's global tables.

    The app's broker must be ``onceflow://``.
    """
    return get_component_registry(app)[GlobalReplicaManager]


_PROGRESS_S = 1.0
"""How often, in seconds, progress is logged while GlobalTable replicas catch up."""
