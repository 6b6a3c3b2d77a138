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
from onceflow.engine.clients.kafka_clients import transactional_id, transactional_ids
from onceflow.engine.clients.worker_context import wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores.topic_id_check import unpin_topics
from onceflow.engine.tables.row_decoders import create_row_decoder
from onceflow.environment import env
from onceflow.errors import ConfigError, Unreachable
from onceflow.kafka.cli_transaction_writer import (
    CliTransactionWriter,
    OutgoingPartitionBatch,
    OutgoingRecord,
)
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.producer import fence_transactional_id
from onceflow.limits import FENCE_S_MAX, RESCALE_PIECE_BYTES, RESCALE_PIECE_RECORDS
from onceflow.operate.repair.changelog_check import start_next_generation
from onceflow.operate.repair.planning import (
    PartitionRepair,
    RepairSource,
    plan_repairs,
    read_last_owners,
    read_store,
)
from onceflow.operate.reset.execute import RESET_WRITER_NAME, find_store_directories
from onceflow.operate.state.changelog_rows import ChangelogRowAccessor
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.window_key_codec import from_changelog_key, to_changelog_key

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
    for owner in sorted({*owners.values()}):
        for each in transactional_ids(app.conf.id, owner):
            await asyncio.to_thread(fence_transactional_id, config, each, FENCE_S_MAX)
    sources = {each.name: each for each in runtime.state_registry.list_state_sources()}
    with CliTransactionWriter(config, transactional_id(app.conf.id, RESET_WRITER_NAME)) as writer:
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
                decoder = create_row_decoder(sources[repair.table])
                rows = ChangelogRowAccessor(repair.table, repair.partition.topic, decoder)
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
        for chunk in _split_into_transactions(self._iter_rows_to_write(repair, rows)):
            batch = rows.build_records(repair.partition.number, [*chunk], [*chunk.values()])
            self._write([batch])
            env.reach("changelog_rewritten")
            last = OutgoingRecord(*repair.partition, batch.keys[-1], batch.values[-1])
        self._write(self._iter_final_records(repair, last))

    def _iter_rows_to_write(
        self, repair: PartitionRepair, rows: ChangelogRowAccessor
    ) -> Iterator[_Row]:
        if repair.store is None or repair.source is not RepairSource.STORE:
            return
        logged: set[bytes] = set()
        for chunk in rows.read_partition_chunks(self.config, repair.partition.number):
            logged.update(*rows.collect_latest_values(chunk.runs))
        is_windowed = rows.layout is StoreKeyLayout.WINDOWED
        with read_store(repair.store.path) as (store, _):
            # Without its head, the changelog still has the latest record of each of its keys.
            if repair.checkpoint.loss is not ChangelogLoss.HEAD:
                for key in sorted(logged):
                    store_key = from_changelog_key(key) if is_windowed else key
                    if store.get(repair.table, store_key) is None:
                        yield key, None
                logged.clear()
            for key, value in store.scan(repair.table):
                if key not in logged:
                    yield to_changelog_key(key) if is_windowed else key, value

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


def _split_into_transactions(rows: Iterable[_Row]) -> Iterator[dict[bytes, bytes | None]]:
    chunk, size_bytes = dict[bytes, bytes | None](), 0
    for key, value in rows:
        chunk[key] = value
        size_bytes += len(key) + len(value or b"")
        if len(chunk) >= RESCALE_PIECE_RECORDS or size_bytes >= RESCALE_PIECE_BYTES:
            yield chunk
            chunk, size_bytes = {}, 0
    if chunk:
        yield chunk
