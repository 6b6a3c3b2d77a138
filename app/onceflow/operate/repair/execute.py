"""Executes ``onceflow state repair``, which rewrites changelogs from state stores.

The command may be killed at any time, and never changes a store:

1. Record the losses in the checkpoints. Workers that start from now on exit with code 4.
2. Append the store's entries to the changelog, and tombstones for the keys that it lacks.
3. Record the repair. Workers then discard their copies of the partition, and restore it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from onceflow.decisions.changelog_loss import ChangelogCheckpoint, ChangelogLoss, RecordFingerprint
from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores.topic_id_check import unpin_topics
from onceflow.environment import env
from onceflow.errors import ConfigError, Unreachable
from onceflow.kafka.cli_transaction_writer import (
    CliTransactionWriter,
    OutgoingPartitionBatch,
    OutgoingRecord,
    choose_bulk_batch_bytes,
)
from onceflow.kafka.configuration import ClientConfig
from onceflow.operate.repair.changelog_check import start_next_generation
from onceflow.operate.repair.planning import (
    PartitionRepair,
    RepairSource,
    plan_repairs,
    read_last_owners,
    read_store,
)
from onceflow.operate.state.changelog_rows import ChangelogRowAccessor
from onceflow.operate.state.changelog_writer import Batches, ChangelogRowWriter
from onceflow.operate.state.scratch_store import ScratchStore, group_into_batches
from onceflow.operate.stopped_app.fencing import RESET_WRITER_NAME, fence_former_workers
from onceflow.operate.stopped_app.inspection import find_store_directories

_Row = tuple[bytes, bytes | None]


async def execute_repairs(app: Any, accepted: RepairSource | None) -> list[PartitionRepair]:
    """Plan and execute the repairs, and return them; see `plan_repairs`."""
    runtime = get_runtime(app)
    config, topic = runtime.clients.config, runtime.offset_backup.topic
    if not await runtime.clients.admin.describe_topics([topic]):
        raise ConfigError(
            f"A repair is recorded in the topic {topic}, which does not exist. Nothing was "
            "changed. Create it as 'onceflow topology MODULE:APP --resources' describes."
        )
    owners = await read_last_owners(app)
    await asyncio.to_thread(fence_former_workers, config, app.conf.id, sorted({*owners.values()}))
    sources = {each.name: each for each in runtime.state_registry.list_state_sources()}
    written = [topic, *(each.changelog_topic_name for each in sources.values())]
    existing = await runtime.clients.admin.describe_topics(written)
    batch_bytes = await choose_bulk_batch_bytes(runtime.clients.admin, existing)
    writer_id = transactional_id(app.conf.id, RESET_WRITER_NAME)
    with CliTransactionWriter(config, writer_id, batch_bytes) as writer:
        await asyncio.to_thread(writer.take_over)
        rewriter, repairs = _Rewriter(config, writer, topic), await plan_repairs(app, accepted)
        recreated = {r.partition.topic for r in repairs if r.checkpoint.loss is ChangelogLoss.TOPIC}
        await asyncio.to_thread(rewriter.record_losses, repairs, recreated)
        if await read_last_owners(app) != owners:
            raise ConfigError(
                f"A worker of {app.conf.id} ran during the command. No changelog was changed. Stop "
                "all workers, and run the command again."
            )
        for directory in find_store_directories(app):
            unpin_topics(directory, recreated)
        for repair in repairs:
            if repair.source is not None:
                rows = ChangelogRowAccessor.for_source(sources[repair.table])
                await asyncio.to_thread(rewriter.repair_partition, repair, rows)
    return repairs


@dataclass(frozen=True, slots=True)
class _Rewriter:
    """Writes the transactions of a repair, with blocking I/O."""

    config: ClientConfig
    writer: CliTransactionWriter
    backup_topic: str

    def record_losses(self, repairs: Iterable[PartitionRepair], recreated: Iterable[str]) -> None:
        records: list[_Row] = [
            kinds.CHANGELOG_CHECKPOINT.encode(each.partition, each.checkpoint)
            for each in repairs
            # A worker whose store has the deleted head may go on until the repair begins.
            if each.source or each.checkpoint.loss is not ChangelogLoss.HEAD
        ]
        records += [kinds.TOPIC.encode(name, None) for name in sorted(recreated)]
        if records:
            self._write(OutgoingRecord(self.backup_topic, 0, *each) for each in records)

    def repair_partition(self, repair: PartitionRepair, rows: ChangelogRowAccessor) -> None:
        last: OutgoingRecord | None = None

        def commit(batches: list[OutgoingPartitionBatch]) -> None:
            nonlocal last
            self._write(batches)
            env.reach("changelog_rewritten")
            key, value = batches[-1].keys[-1], batches[-1].values[-1]
            if last is None or value is not None:  # Compaction soon removes a tombstone.
                last = OutgoingRecord(*repair.partition, key, value)

        if repair.store is not None and repair.source is RepairSource.STORE:
            with read_store(repair.store.path) as (store, _):
                batches = group_into_batches(store.scan(repair.table))
                stored = ((rows.from_store_keys(keys), values) for keys, values in batches)
                self._rewrite(repair, ChangelogRowWriter(rows, commit), stored)
        self._write(self._iter_final_records(repair, last))

    def _rewrite(
        self, repair: PartitionRepair, writer: ChangelogRowWriter, stored: Batches
    ) -> None:
        number = repair.partition.number
        with ScratchStore() as scratch:
            if repair.checkpoint.loss is not ChangelogLoss.HEAD:
                writer.replace(self.config, number, stored, scratch)
                return
            # Without its head, the changelog still has the latest record of each of its keys.
            missing = scratch.create_rows()
            for batch in stored:
                missing.update(*batch)
            for keys, _ in writer.table.iter_changes(self.config, number):
                missing.delete(keys)
            writer.merge(number, missing.iter_batches())

    def _iter_final_records(
        self, repair: PartitionRepair, last: OutgoingRecord | None
    ) -> Iterator[OutgoingRecord]:
        done, offset, record = start_next_generation(repair.status), 0, None
        if last is not None:
            # Repeating the last record gives a checkpoint, which protects the rewritten records.
            offset = self.writer.produce_and_get_offsets([last])[0] + 1
            record = RecordFingerprint.of(last.key, last.value, wall_ms())
        new = ChangelogCheckpoint(done.topic_id, offset, record, done.log_start, done.generation)
        for key, value in (
            kinds.CHANGELOG_REPAIR.encode(repair.partition, done),
            kinds.CHANGELOG_CHECKPOINT.encode(repair.partition, new),
        ):
            yield OutgoingRecord(self.backup_topic, 0, key, value)

    def _write(self, records: Iterable[OutgoingRecord | OutgoingPartitionBatch]) -> None:
        if not self.writer.holds_transactional_id:
            raise Unreachable(
                "The connection to Kafka was interrupted, and the repair is incomplete. The state "
                "stores are unchanged. Run the command again."
            )
        self.writer.write(records)
