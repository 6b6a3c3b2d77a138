"""Reads changelogs for restores, standby replicas, global tables and upgrades.

Polling blocks, so it runs on a thread. Stores are written only on the event loop, because a write
to one store can flush all others.

A copy of a changelog can become wrong in two ways:

- **Records were deleted before they were read.** `ChangelogGuard.admit` checks the offsets at which
  a follower starts. A later deletion makes `ChangelogFollower.poll` raise `DataAtRisk`.
- **Tombstones expired before they were read.** `ChangelogFollower.find_outdated` detects that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Self

from onceflow.decisions.changelog_loss import may_miss_tombstones
from onceflow.engine.clients.changelog_inspection import fingerprint_record
from onceflow.engine.context.worker_context import wall_ms
from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.kafka.blocking_admin_requests import LogStartAndEndOffsets
from onceflow.kafka.configuration import BACKGROUND_READING
from onceflow.limits import RESTORE_POLL_RECORDS, RESTORE_POLL_S
from onceflow.state.restore import RestoreLoader, StoreKeyLayout

if TYPE_CHECKING:
    from onceflow.decisions.changelog_loss import ChangelogStatus
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.stores.changelog_guard import StoredChangelog
    from onceflow.kafka.changelog_reader import ChangelogReader
    from onceflow.kafka.records import RecordRun


class ChangelogEnds(NamedTuple):
    """End offsets, and the Unix time just before they were fetched."""

    offsets: Mapping[Partition, int]
    measured_ms: int


class ChangelogFollower:
    """Reads the committed records of some partitions. Use it as an async context manager.

    Attributes:
        reached: The last ends up to which the caller is known to have every tombstone.
    """

    def __init__(
        self,
        clients: KafkaClients,
        starts: Mapping[Partition, int],
        marks: Mapping[Partition, LogStartAndEndOffsets] | None = None,
        *,
        is_background: bool = False,
    ) -> None:
        self.reached = ChangelogEnds(starts, wall_ms())
        self._clients = clients
        self._starts = starts
        options = BACKGROUND_READING if is_background else None
        self._open_reader = partial(clients.open_reader, starts, marks, options=options)
        self._thread = env.executor(1, "onceflow-changelogs")
        self._readers: list[ChangelogReader] = []

    @classmethod
    def for_admitted(
        cls,
        clients: KafkaClients,
        tables: Mapping[Partition, StoredChangelog],
        statuses: Mapping[Partition, ChangelogStatus],
        *,
        is_background: bool = False,
    ) -> Self:
        """Continue tables with the offsets that `ChangelogGuard.admit` has checked.

        Fetching the offsets again could skip records that were deleted in between.
        """
        starts = {
            partition: max(store.changelog_position(table) or 0, statuses[partition].low)
            for partition, (store, table) in tables.items()
        }
        marks = {p: LogStartAndEndOffsets(at.low, at.high) for p, at in statuses.items()}
        return cls(clients, starts, marks, is_background=is_background)

    async def __aenter__(self) -> Self:
        def open_reader() -> None:
            self._readers.append(self._open_reader())

        try:
            await self._run_on_thread(open_reader)
        except BaseException as error:
            await self.__aexit__(type(error))
            raise
        return self

    async def __aexit__(self, error: object, *_: object) -> None:
        closed = self._thread.submit(lambda: [each.close() for each in self._readers])
        self._thread.shutdown(wait=False)
        if error is None:  # A cancelled caller may hold up a rebalance, so it does not wait.
            await asyncio.shield(asyncio.wrap_future(closed))

    def _run_on_thread[T](self, call: Callable[[], T]) -> asyncio.Future[T]:
        return asyncio.get_running_loop().run_in_executor(self._thread, call)

    @property
    def first_ends(self) -> Mapping[Partition, int]:
        """The end offsets at the start, including open transactions."""
        return self._readers[0].high_watermarks

    async def poll(self, timeout_s: float = RESTORE_POLL_S) -> list[RecordRun]:
        return await self._run_on_thread(
            lambda: self._readers[0].poll(RESTORE_POLL_RECORDS, timeout_s)
        )

    def position(self, partition: Partition) -> int:
        """Return the next offset to read, which is past any transaction markers already seen."""
        return self._readers[0].position(partition)

    def compute_lags(self, ends: Mapping[Partition, int]) -> dict[Partition, int]:
        return {each: max(0, end - self.position(each)) for each, end in ends.items()}

    def has_reached(self, ends: Mapping[Partition, int]) -> bool:
        return all(self.position(each) >= end for each, end in ends.items())

    async def measure_ends(self) -> ChangelogEnds:
        now_ms = wall_ms()
        return ChangelogEnds(await self._clients.admin.fetch_end_offsets([*self._starts]), now_ms)

    def find_outdated(self, ends: ChangelogEnds, trusted_for_ms: int) -> list[Partition]:
        """Return the partitions in which tombstones may have expired on the way to ``ends``."""
        if not may_miss_tombstones(self.reached.measured_ms, wall_ms(), trusted_for_ms):
            return []
        return [each for each, end in ends.offsets.items() if end > self.reached.offsets[each]]


async def load_run(target: StoredChangelog, layout: StoreKeyLayout, run: RecordRun) -> None:
    """Write polled records to a table, and let the event loop run between chunks."""
    loader = RestoreLoader(target.store, target.table, layout)
    target.store.advance_checkpoint(target.table, run.offsets[-1] + 1, fingerprint_record(run, -1))
    for _ in loader.write_changelog_in_chunks(run.keys, run.values, run.offsets, now_ms=wall_ms()):
        await asyncio.sleep(0)
