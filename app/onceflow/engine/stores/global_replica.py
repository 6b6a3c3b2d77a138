"""Replicas of the changelogs of GlobalTables.

One read_committed reader follows all partitions of these changelogs. Each table has a store with a
column family per partition, so that each partition has its own position. The store is trusted as
task stores are: by app, cluster, topic id, age and position.

This worker's own partitions are followed too, and its committed epochs are written here at the same
moment as into the task's store. So a partition that moves to another worker never appears older
than before. Reads skip partitions that are open here.

INV-STATE-1 holds because only committed records are read and only committed epochs are fed. Reading
blocks and runs on a thread; stores are used on the event loop only.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Container, Iterator
from concurrent.futures import Executor
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from onceflow.engine.clients.components import components_of
from onceflow.engine.clients.context import wall_ms
from onceflow.environment import env
from onceflow.errors import invariant
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_START, ChangelogReader
from onceflow.kafka.records import Run
from onceflow.limits import (
    REPLICA_POLL_RECORDS,
    REPLICA_POLL_S,
    REPLICA_ROWS_REMEMBERED_MAX,
    STORE_HEARTBEAT_S,
)
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.state.restore import KeyLayout, RestoreLoader
from onceflow.state.task_store import Changes, StoreIdentity, TaskStore

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.stores.store_manager import Stores

log = EventLogger(__name__)


class ReplicaSpec(NamedTuple):
    """A GlobalTable's name, its changelog, and how store keys are made of changelog keys."""

    name: str
    topic: str
    partition_count: int
    layout: KeyLayout


class Replica:
    """The replica of one GlobalTable: a column family and a loader per partition."""

    def __init__(self, spec: ReplicaSpec, store: TaskStore) -> None:
        self.spec = spec
        self.store = store
        self.numbers = range(spec.partition_count)
        self.loaders = {n: RestoreLoader(store, str(n), spec.layout) for n in self.numbers}
        self._remembered: dict[bytes, tuple[int, bytes] | None] = {}

    def report_rebuilds(self) -> None:
        """Log which partitions start empty, and why."""
        for number, reason in self.store.rebuild_reasons.items():
            log.warning(
                LogEvent.STORE_REBUILT,
                table=self.spec.name,
                partition=number,
                reason=str(reason),
                meaning="the local replica is discarded, and the table is restored from its "
                "changelog",
            )

    def position(self, number: int) -> int:
        """Return the next changelog offset of a partition."""
        return self.store.changelog_position(str(number)) or 0

    def get(self, store_key: bytes, skipped: Container[int]) -> bytes | None:
        """Return the row of the first partition that has the key, except those ``skipped``."""
        try:
            known = self._remembered[store_key]
        except KeyError:
            known = self._find(store_key, skipped)
            if len(self._remembered) >= REPLICA_ROWS_REMEMBERED_MAX:
                self._remembered.clear()
            self._remembered[store_key] = known
        if known is None:
            return None
        number, row = known
        return row if number not in skipped else None

    def _find(self, store_key: bytes, skipped: Container[int]) -> tuple[int, bytes] | None:
        for number in self.numbers:
            if number not in skipped:
                row = self.store.get(str(number), store_key)
                if row is not None:
                    return number, row
        return None

    def scan(self, skipped: Container[int]) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the rows of all partitions except those ``skipped``."""
        for number in self.numbers:
            if number not in skipped:
                yield from self.store.scan(str(number))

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

    def load(self, run: Run, now_ms: int) -> Iterator[int]:
        """Write a run's records beyond the partition's position, in pieces."""
        loader = self.loaders[run.number]
        # Looked up for each piece: an epoch of this worker may be fed in between.
        while (start := bisect_left(run.offsets, self.position(run.number))) < len(run.offsets):
            pieces = loader.load_pieces(
                run.keys[start:], run.values[start:], run.offsets[start:], now_ms=now_ms
            )
            position = next(pieces)
            self.forget_reads()
            yield position

    def feed(self, number: int, before: int, change: Changes, now_ms: int) -> None:
        """Write what an epoch of this worker committed to its own partition.

        ``before`` is the task store's position before the epoch. If the replica is behind it,
        nothing is written: the reader will bring the same records.
        """
        position = change.position
        invariant(
            position is not None,
            "INV-STATE-2: the changes of an epoch must have a changelog offset",
        )
        if before <= self.position(number) <= (position or 0):
            self.store.replay(str(number), change, now_ms=now_ms)
            self.forget_reads()

    def forget_reads(self) -> None:
        """Clear cached reads: rows changed, or partitions were opened or closed here."""
        self._remembered.clear()


class Replicas:
    """All replicas of a worker, by table name, and the reader that they share."""

    def __init__(
        self, stores: Stores, clients: Clients, fail: Callable[[BaseException | None], None]
    ) -> None:
        """Follow nothing yet; ``fail`` ends the worker if following ends."""
        self._stores = stores
        self._clients = clients
        self._fail = fail
        self.by_table: dict[str, Replica] = {}
        self._by_topic: dict[str, Replica] = {}
        self._reader: ChangelogReader | None = None
        self._thread: Executor | None = None
        self._tail: asyncio.Task[None] | None = None
        self._progress = asyncio.Event()
        self._stored_to: dict[Partition, int] = {}
        """Offsets up to which the stores are written; the reader may be ahead."""
        self._noted_s = 0.0
        self.complete_ms: int | None = None
        """When the replicas last had all that was committed; None before that."""

    @property
    def partitions(self) -> list[Partition]:
        """The changelog partitions that are followed."""
        return [
            Partition(topic, number)
            for topic, replica in self._by_topic.items()
            for number in replica.numbers
        ]

    async def start(self, specs: list[ReplicaSpec]) -> None:
        """Open the stores and begin to follow. Idempotent."""
        if self._tail is not None or not specs:
            return
        identity = await self._stores.identify()
        for spec in specs:
            replica = Replica(spec, self._open(spec, identity))
            self.by_table[spec.name] = self._by_topic[spec.topic] = replica
            replica.report_rebuilds()
        marks = await self._clients.admin.watermarks(self.partitions)
        positions: dict[Partition, int] = {}
        for partition, mark in marks.items():
            replica, number = self._by_topic[partition.topic], str(partition.number)
            if not replica.store.check_position(number, mark.high):
                replica.report_rebuilds()
            position = replica.store.changelog_position(number)
            positions[partition] = LOG_START if position is None else position
        self._thread = env.executor(1, "onceflow-replicas")
        reader: ChangelogReader = await self._on_thread(self._clients.open_reader, positions)
        self._reader = reader
        self._tail = asyncio.ensure_future(self._follow(reader))
        self._tail.add_done_callback(self._ended)

    def _open(self, spec: ReplicaSpec, identity: StoreIdentity) -> TaskStore:
        topic_id = identity.changelog_topic_ids[spec.name]
        numbers = [str(number) for number in range(spec.partition_count)]
        return self._stores.open(
            f"global-{spec.name}",
            identity._replace(changelog_topic_ids=dict.fromkeys(numbers, topic_id)),
            numbers,
        )

    async def _on_thread(self, call: Any, *args: Any) -> Any:
        return await asyncio.get_running_loop().run_in_executor(self._thread, call, *args)

    async def _follow(self, reader: ChangelogReader) -> None:
        """Loop root: read and write; retry while brokers are away."""
        poll = partial(self._on_thread, reader.poll, REPLICA_POLL_RECORDS, REPLICA_POLL_S)
        while True:
            for run in await self._clients.answered(poll):
                for _ in self._by_topic[run.topic].load(run, wall_ms()):
                    await asyncio.sleep(0)
            self._stored_to = {each: reader.position(each) for each in self.partitions}
            self._note_caught_up(reader)
            self._progress.set()

    def _ended(self, tail: asyncio.Task[None]) -> None:
        """End the worker if following ended by itself: takeovers would wait for ever."""
        if not tail.cancelled():
            self._fail(tail.exception())

    def _note_caught_up(self, reader: ChangelogReader) -> None:
        """Mark complete stores about once an hour, so that they stay trusted."""
        if reader.remaining():
            return
        now_ms = self.complete_ms = wall_ms()
        if env.monotonic() - self._noted_s < STORE_HEARTBEAT_S:
            return
        self._noted_s = env.monotonic()
        for replica in self.by_table.values():
            for loader in replica.loaders.values():
                loader.caught_up(now_ms=now_ms)

    async def caught_up(self) -> None:
        """Wait until the replicas have what is in the changelogs at this moment.

        Waits for the high watermarks, so for open transactions as well, at most until their
        timeout.
        """
        if self._reader is None:
            return
        for replica in self.by_table.values():
            replica.forget_reads()
        ends = await self._clients.admin.end_offsets(self.partitions)
        shown_s = env.monotonic()
        while left := sum(max(0, end - self._stored_to.get(p, 0)) for p, end in ends.items()):
            if env.monotonic() - shown_s > _PROGRESS_S:
                shown_s = env.monotonic()
                log.info(LogEvent.REPLICA_FOLLOWING, remaining=left)
            self._progress.clear()
            await self._progress.wait()
            self._stores.restored += 1

    def feed(self, table: str, number: int, before: int, change: Changes) -> None:
        """Write what an epoch of this worker committed, if ``table`` is a GlobalTable."""
        replica = self.by_table.get(table)
        if replica is not None:
            replica.feed(number, before, change, wall_ms())

    def partitions_changed(self) -> None:
        """Clear cached reads, because partitions were opened or closed here."""
        for replica in self.by_table.values():
            replica.forget_reads()

    async def stop(self) -> None:
        """End the reader and close the stores."""
        if self._tail is not None:
            self._tail.cancel()
            await asyncio.gather(self._tail, return_exceptions=True)
            self._tail = None
        if self._thread is not None:
            if self._reader is not None:
                await self._on_thread(self._reader.close)
            self._thread.shutdown()
        for replica in self.by_table.values():
            replica.store.close()
        self.by_table.clear()
        self._by_topic.clear()


def replicas_of(app: AppT) -> Replicas:
    """Return the replicas of an app whose broker is ``onceflow://``."""
    return components_of(app)[Replicas]


_PROGRESS_S = 1.0
"""How often catching up is logged."""
