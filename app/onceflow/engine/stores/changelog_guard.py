"""Stops a worker whose changelog has lost records, and preserves the store that still has them.

Before a restore, `ChangelogGuard.admit` checks the changelog. Only then may an outdated table be
discarded. While a task runs, each commit must append its records after the previous ones, and the
changelogs of idle tables are measured periodically.

The checkpoints of a task are copied to Kafka with its offset backups, and before the worker stops
for a loss. The next owner therefore stops too, even if it has no store.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from onceflow.decisions.changelog_loss import (
    ChangelogCheckpoint,
    ChangelogCopy,
    ChangelogLoss,
    ChangelogStatus,
    RecordFingerprint,
    build_loss_error,
)
from onceflow.engine.clients.offset_backup import IDLE_CHECK_S, OffsetBackup
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.environment import env
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.state.task_store import RebuildCause, RebuildReason, TaskStore

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.stores.store_manager import StoreManager

log = EventLogger(__name__)

_COMMIT_POLL_S: Final = 0.001
"""How often a stopping worker checks whether its commit has ended; less than any epoch."""


class StoredChangelog(NamedTuple):
    """The table of a store that holds one changelog partition."""

    store: TaskStore
    table: str

    @property
    def checkpoint(self) -> ChangelogCheckpoint:
        return self.store.checkpoints.tables[self.table]


@dataclass(eq=False, kw_only=True)
class ChangelogGuard:
    """Checks the changelogs of a worker's stores.

    Attributes:
        is_committing: Returns whether Kafka may have committed changes that the stores lack.
    """

    context: WorkerContext
    clients: KafkaClients
    offset_backup: OffsetBackup
    stores: StoreManager
    is_committing: Callable[[], bool]

    def __post_init__(self) -> None:
        self.owned: dict[Partition, StoredChangelog] = {}
        """The changelog partitions of the restored tasks."""
        self.replicated: Mapping[Partition, StoredChangelog] = {}
        """The changelog partitions of the global tables' replicas."""
        self._unverified: dict[Partition, list[ChangelogCheckpoint]] = {}
        self._has_uncommitted_records = False
        self._published_s = env.monotonic()
        self._lost: dict[Partition, ChangelogCheckpoint] = {}
        self._stopping: asyncio.Task[None] | None = None

    async def admit(
        self, tables: Mapping[Partition, StoredChangelog]
    ) -> dict[Partition, ChangelogStatus]:
        """Check that a restore will make these tables complete, and discard the outdated ones.

        Raises:
            DataAtRisk: A changelog has lost records. No table was changed.
        """
        inspector = await self.stores.create_inspector()
        marks, metadata = await asyncio.gather(
            self.clients.admin.fetch_watermarks([*tables]), self.offset_backup.refresh()
        )
        statuses = await inspector.fetch_statuses(marks, metadata)
        copies = {p: store.describe_copy(table) for p, (store, table) in tables.items()}
        losses = await inspector.find_losses(statuses, copies)
        await self._publish(
            {
                partition: statuses[partition].merge_checkpoints(copies[partition])
                for partition, loss in losses.items()
                if loss is ChangelogLoss.TAIL
            }
        )
        reasons = {p: _find_rebuild_reason(tables[p], statuses[p], copies[p]) for p in tables}
        for partition, status in statuses.items():
            if status.has_lost_head and (reasons[partition] or not copies[partition].position):
                losses.setdefault(partition, ChangelogLoss.HEAD)
        if losses:
            raise build_loss_error(self.context.app.conf.id, losses)
        if any(at.merge_checkpoints(copies[p]).offset > at.high for p, at in statuses.items()):
            return await self.admit(tables)  # The end offsets were outdated.
        for partition, (store, table) in tables.items():
            checkpoint = statuses[partition].merge_checkpoints(copies[partition])
            store.begin_restore(table, checkpoint, reasons[partition])
        if cut := sorted(p for p, status in statuses.items() if status.may_have_lost_head):
            log.warning(
                LogEvent.CHANGELOG_TRUNCATED,
                partitions=[f"{each.topic}-{each.number}" for each in cut],
                meaning="the oldest records of these changelogs were deleted, so some table "
                "entries may exist only in a state store",
                action="keep the data directories, and run 'onceflow state repair MODULE:APP'",
            )
        return statuses

    async def require_head(self, partition: Partition) -> None:
        """Raise `DataAtRisk` if a changelog partition has lost its oldest records."""
        inspector = await self.stores.create_inspector()
        marks = await self.clients.admin.fetch_watermarks([partition])
        statuses = await inspector.fetch_statuses(marks, self.offset_backup.store.snapshot)
        if statuses[partition].has_lost_head:
            raise build_loss_error(self.context.app.conf.id, {partition: ChangelogLoss.HEAD})

    def forget_stores(self, stores: Collection[TaskStore]) -> None:
        """Stop watching the changelogs of stores that are being closed."""
        self.owned = {p: each for p, each in self.owned.items() if each.store not in stores}

    def on_seal(self) -> None:
        """Note that an epoch is about to produce its changelog records."""
        if self._has_uncommitted_records:
            # The records of the aborted epoch may have filled the offsets of lost records.
            for partition, stored in self.owned.items():
                self._unverified.setdefault(partition, []).append(stored.checkpoint)
        self._has_uncommitted_records = True

    def on_apply(self) -> None:
        """Note that the sealed epoch is committed."""
        self._has_uncommitted_records = False

    def record_append(
        self, partition: Partition, end: int, count: int, last: RecordFingerprint
    ) -> int:
        """Note that ``count`` committed records end at ``end``. Return the store's new offset.

        If they overlap earlier records, the worker stops. The epoch's results are right, and the
        store must still receive them, so its offset continues as if nothing had been lost.
        """
        stored = self.owned[partition]
        expected = stored.checkpoint.offset + count
        stored.store.advance_checkpoint(stored.table, max(end, expected), last)
        if end < expected:
            self._stop_worker(partition, replace(stored.checkpoint, loss=ChangelogLoss.TAIL))
        return max(end, expected)

    async def check_owned(self) -> None:
        """Stop the worker if the changelog of one of its tasks was truncated."""
        unverified = {p: [*each] for p, each in self._unverified.items()}
        latest = {p: each[-1] for p, each in unverified.items()}
        latest |= {p: each.checkpoint for p, each in self.owned.items() if each.checkpoint.offset}
        if latest and self._stopping is None:
            marks = await self.clients.admin.fetch_watermarks([*latest])
            expected = {
                p: [replace(each, record=None), *unverified.get(p, ())]
                for p, each in latest.items()
            }
            inspector = await self.stores.create_inspector()
            for partition in await inspector.find_truncated(expected, marks):
                checkpoint, stored = latest[partition], self.owned.get(partition)
                if partition in unverified:
                    self._stop_worker(partition, replace(checkpoint, loss=ChangelogLoss.TAIL))
                elif stored is None or stored.checkpoint == checkpoint:
                    # Otherwise a later commit has checked the end offset, at the actual leader.
                    self._stop_worker(partition, checkpoint)
            self._unverified = {
                partition: left
                for partition, known in self._unverified.items()
                if (left := [each for each in known if each not in unverified.get(partition, ())])
            }
        if self._stopping is not None:
            await asyncio.shield(self._stopping)

    def build_checkpoint_records(self, numbers: Collection[int]) -> Iterator[MetadataRecord]:
        """Yield the changed checkpoints for a transaction. This runs on the transaction thread.

        ``numbers`` are the partitions whose offsets the transaction backs up. Timers and upgrades
        change tables without input, so all other partitions are included from time to time.
        """
        if is_due := env.monotonic() - self._published_s > IDLE_CHECK_S:
            self._published_s = env.monotonic()
        elif not numbers:
            return
        recorded = self.offset_backup.store.snapshot
        due = {p: each for p, each in [*self.owned.items()] if is_due or p.number in numbers}
        # A global table that another program writes may have no task that records checkpoints.
        counts = {*self.context.topology.partition_counts.values()}
        sizes = Counter(partition.topic for partition in self.replicated)
        due |= {
            partition: each
            for partition, each in self.replicated.items()
            if sizes[partition.topic] not in counts and (is_due or 0 in numbers)
        }
        for partition, stored in due.items():
            if stored.checkpoint != recorded.get(kinds.CHANGELOG_CHECKPOINT, partition):
                yield kinds.CHANGELOG_CHECKPOINT.encode(partition, stored.checkpoint)

    def _stop_worker(self, partition: Partition, checkpoint: ChangelogCheckpoint) -> None:
        self._lost[partition] = checkpoint
        if checkpoint.loss and (stored := self.owned.get(partition)):
            store, table = stored
            store.checkpoints.tables[table] = replace(stored.checkpoint, loss=checkpoint.loss)
            store.save_checkpoints()
        if self._stopping is None:
            self._stopping = asyncio.ensure_future(self._publish_and_fail())

    async def _publish_and_fail(self) -> None:
        # The broker may have truncated other partitions too, so all checkpoints are published.
        await self._publish(self._lost | {p: each.checkpoint for p, each in self.owned.items()})
        while self.is_committing():  # noqa: ASYNC110 - a commit can end in several places
            await asyncio.sleep(_COMMIT_POLL_S)
        losses = dict.fromkeys(self._lost, ChangelogLoss.TAIL)
        self.context.fail(build_loss_error(self.context.app.conf.id, losses))

    async def _publish(self, checkpoints: Mapping[Partition, ChangelogCheckpoint]) -> None:
        """Write checkpoints to the offset backup topic, outside of a transaction."""
        if checkpoints and self.offset_backup.is_enabled:
            records = [kinds.CHANGELOG_CHECKPOINT.encode(*each) for each in checkpoints.items()]
            try:
                await self.clients.retry_transient_errors(partial(self._send, records))
            except OnceflowError as error:  # The worker must still stop for the loss.
                self.context.transient_errors.record(error)

    async def _send(self, records: list[MetadataRecord]) -> None:
        topic = self.offset_backup.topic
        producer = self.clients.get_plain_producer(topic)
        await asyncio.gather(*(producer.send(topic, value, key, 0) for key, value in records))


def _find_rebuild_reason(
    stored: StoredChangelog, status: ChangelogStatus, copy: ChangelogCopy
) -> RebuildReason | None:
    """Return why a table must be restored from the start of its changelog, or None."""
    reason = stored.store.rebuild_reasons.get(stored.table)
    if not copy.position:
        return reason
    if status.is_superseded(copy):
        return RebuildReason(RebuildCause.REPAIRED, "its changelog was repaired or reset")
    if status.low and status.has_records_before(copy.position, status.high):
        return None  # However old the table is, it has missed nothing, and Kafka has less.
    if status.is_permanent and not status.has_records_before(copy.position, status.low):
        return RebuildReason(
            RebuildCause.TOO_OLD,
            f"it is at offset {copy.position}, but its changelog starts at {status.low}",
        )
    return reason
