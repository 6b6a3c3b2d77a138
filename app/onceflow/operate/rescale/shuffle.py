"""Executes a *shuffle*: a rescale in which any partition may get keys from any other.

Unread records go to a backlog topic (`kafka.backlog`), and table entries move as in a split. The
lockout keeps the old offsets and markers until the last step, so every step can be repeated. An
interrupted copy of the records begins again behind its own remains, which nobody reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Final

from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.decisions.progress.initial_load import BACKLOG, OPEN
from onceflow.decisions.rescale_plan import (
    Backlog,
    PartitionCopyProgress,
    RescaleStage,
    RescaleState,
)
from onceflow.engine.clients.topic_creation import REPARTITION_CONFIG
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.ordering.initial_loads import read_initial_load
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.cli_transaction_writer import OutgoingRecord
from onceflow.kafka.record_size import TOPIC_LIMIT_CONFIG
from onceflow.kafka.replication import build_in_sync_config
from onceflow.operate.lag import read_offset_backup_topic
from onceflow.operate.rescale.event_time_merge import (
    collect_old_inputs,
    merge_table_metadata,
    merge_watermarks,
    read_event_times,
)
from onceflow.operate.rescale.executor import RescaleExecutor
from onceflow.operate.rescale.unread_records import UnreadRecords
from onceflow.operate.stopped_app.lockout import GuardedWriter
from onceflow.operate.stopped_app.lockout_plan import LockoutPlan

_RECORD_BYTES_MAX: Final = 1_000_000
"""Kafka's default limit, which a backlog topic exceeds only if one of its records does."""

_BATCH_OVERHEAD_BYTES: Final = 4096


def format_backlog_topic(app_id: str, topic: str, count: int) -> str:
    return f"{app_id}-{topic.replace(f'{app_id}-', '_', 1)}-{count}-backlog"


class ShuffleExecutor(RescaleExecutor):
    """Moves unread records along with the entries, and merges the partitions' event times."""

    _unread: UnreadRecords

    def migrate_state(self) -> int:
        # The most likely steps to fail come before the lockout.
        left = (self.facts.inputs | self.facts.between) - {e.topic for e in self.rescale.copied}
        topics = {each: self.facts.topics[each] for each in sorted(left)}
        read_times = partial(read_event_times, self.runtime)
        with closing(UnreadRecords(self.config, topics, read_times)) as self._unread:
            self.report("sorting the unread records")
            self._unread.load(self.facts.state, self.rescale.backlogs, has_new_partitions=True)
            asyncio.run(self._create_backlog_topics())
            return super().migrate_state()

    def _format_backlog_topic(self, topic: str) -> str:
        return format_backlog_topic(self.plan.app_id, topic, self.plan.count)

    async def _create_backlog_topics(self) -> None:
        config = dict(REPARTITION_CONFIG)
        if (size_bytes := self._unread.largest_bytes + _BATCH_OVERHEAD_BYTES) > _RECORD_BYTES_MAX:
            config[TOPIC_LIMIT_CONFIG] = str(size_bytes)
            options = {**self.config.options, "message.max.bytes": str(size_bytes)}
            self.config = replace(self.config, options=options)
        names = [self._format_backlog_topic(each.topic) for each in self._unread.backlogs]
        with closing(KafkaAdmin(self.config)) as admin:
            found = await admin.describe_topics([self.backup_topic, *names])
            replicas = found[self.backup_topic].replication_factor
            config |= build_in_sync_config(replicas)
            for name in names:
                if name not in found or found[name].partition_count != self.plan.count:
                    await admin.create_topic(
                        name, self.plan.count, replication_factor=replicas, config=config
                    )

    def _move_tables(self, writer: GuardedWriter) -> None:
        inputs = collect_old_inputs(writer.plan, self.facts.state.kept, self.plan.before)
        if not any(  # An interrupted run may have replaced the times already.
            each.count == self.plan.before and each.inputs.keys() & inputs
            for each in self.rescale.old_times
        ):
            registry = self.runtime.state_registry
            sources = [e for e in registry.list_state_sources() if e.name in self.plan.tables]
            tables = [self._create_row_mover(each).rows for each in sources]
            expiring = [each.name for each in registry.list_tables() if each.expires]
            expiring += [e.name for e in registry.aggregates if e.spec.expires_ms is not None]
            merged = merge_table_metadata(
                self.config, tables, expiring, inputs, self.rescale, self.facts.state.metadata
            )
            self._write_with_progress(writer, *merged)
        super()._move_tables(writer)

    def _move_records(self, writer: GuardedWriter) -> None:
        for each in self._unread.backlogs:
            self.report(each.describe())
            self._write_backlog(writer, each.topic)

    def _write_backlog(self, writer: GuardedWriter, topic: str) -> None:
        name, numbers = self._format_backlog_topic(topic), range(self.plan.count)
        starts, filled = asyncio.run(self._fetch_ends(name)), set[int | None]()
        for copies in self._unread.iter_copies(topic, name):
            self._write_with_progress(writer, copies, self.rescale)
            filled.update(each.number for each in copies)
        ends, rescale = asyncio.run(self._fetch_ends(name)), self.rescale
        for partition in (partitions := [Partition(topic, number) for number in numbers]):
            offset, number = self._unread.ends[partition], partition.number
            if number in filled:
                earlier = rescale.backlogs.get(partition)
                backlog = Backlog.create(name, range(starts[number], ends[number]), offset, earlier)
                rescale = replace(rescale, backlogs={**rescale.backlogs, partition: backlog})
                offset = backlog.to_input_offset(backlog.start)
            rescale = rescale.with_copy_progress(partition, PartitionCopyProgress(offset, offset))
        self._write_with_progress(writer, [*self._extend_initial_load(partitions)], rescale)

    async def _fetch_ends(self, topic: str) -> list[int]:
        partitions = [Partition(topic, number) for number in range(self.plan.count)]
        with closing(KafkaAdmin(self.config)) as admin:
            ends = await admin.fetch_end_offsets(partitions)
        return [ends[each] for each in partitions]

    def _extend_initial_load(self, partitions: list[Partition]) -> Iterator[OutgoingRecord]:
        """Make the backlog of a followed topic part of its initial load, if that is unfinished."""
        if partitions[0].topic not in self.runtime.state_registry.materialized_topics:
            return
        metadata = read_offset_backup_topic(self.config, self.plan.app_id)
        loads = {each: read_initial_load(metadata, each) for each in partitions}
        is_unfinished = any(
            loads[p].extends_to(at) for p, at in self._unread.firsts.items() if p in loads
        )
        is_open = any(each.end == OPEN for each in loads.values())
        for partition, load in loads.items():
            if is_open or is_unfinished or load.end == BACKLOG:
                end = OPEN if is_open else BACKLOG * is_unfinished
                record = kinds.INITIAL_LOAD.encode(partition, end)
                yield OutgoingRecord(self.backup_topic, 0, *record)

    def _move_rows_to_new_partitions(self, writer: GuardedWriter) -> RescaleState:
        owners = super()._move_rows_to_new_partitions(writer).owners
        # Until now, the input may have received misplaced records.
        return replace(self.rescale, stage=RescaleStage.DONE, owners=owners, since_ms=wall_ms())

    def _build_final_plan(self) -> LockoutPlan:
        plan = super()._build_final_plan()
        copied = self.rescale.copied
        unread = {each.partition for each in plan.moves if each.after < 0}
        unread |= self._unread.firsts.keys() - copied.keys()
        stays = merge_watermarks(plan, self.rescale.old_times[-1], self.facts.state.kept, unread)
        for partition, at in stays.items():
            if partition in copied and (marker := parse_marker(at.marker)) is not None:
                begun = replace(marker, attempts=0, sort=None)
                stays[partition] = at._replace(marker=begun.encode())
        return replace(plan, stays=stays)
