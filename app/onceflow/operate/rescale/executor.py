"""Executes the plan of a split; `shuffle` extends this for other partition counts.

A rescale adds partitions, and then moves table
entries to their new partitions. Like an ``onceflow reset`` that keeps the tables, the
move has three steps:

1. Lock out the workers, by committing offset metadata that no worker accepts.
2. Move the entries in transactions. Each transaction also stores the progress, so a
   killed command resumes when it is run again.
3. Remove the lockout metadata.

The internal topics of `group_by()` and joins may still have unread records. If a key's
entries move, its unread records must move too, so the command resends them to the new
partition. Only workers produce to these topics, so resending keeps the records in order
if no worker has run since the partitions were added. The command therefore resends
records only if it adds the partitions and moves the entries in a single run.

To undo a move, the command copies the entries back, and then deletes them from the new
partitions. It appends any resent records to their old partitions again. Workers then
resume as before, and ignore the new partitions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Any

from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.decisions.rescale_plan import (
    PartitionCopyProgress,
    RescaleStage,
    RescaleState,
    iter_unfinished_partitions,
    list_new_partitions_for_split,
)
from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.engine.clients.rescale_state_storage import (
    RESCALE_KEY,
    RESCALE_PARTITION,
    encode_rescale_state,
)
from onceflow.engine.context.worker_context import offset_backup_topic_name, wall_ms
from onceflow.engine.metadata.fates import build_rescale_tombstones
from onceflow.engine.metadata.key_ranges import iter_implied_range_records
from onceflow.engine.metadata.upgrade_records import iter_rescaled_manifest_records
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.tables.deduplication_table import DeduplicationTable, extract_record_keys
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.cli_transaction_writer import (
    CliTransactionWriter,
    OutgoingPartitionBatch,
    OutgoingRecord,
)
from onceflow.kafka.committed_offsets import (
    CommittedOffsetReader,
    OffsetReadConsistency,
)
from onceflow.kafka.partitioner import partition_for
from onceflow.limits import ADMIN_S_MAX
from onceflow.operate.progress_reporting import PrintLine
from onceflow.operate.rescale.planning import RescaleDirection, RescaleFacts, RescalePlan
from onceflow.operate.rescale.preconditions import (
    find_unread_record_with_moving_key,
    is_outer_join_timer_table,
)
from onceflow.operate.rescale.row_migration import RowPartitionMover, select_record_key_converters
from onceflow.operate.state.changelog_rows import ChangelogRowAccessor, read_log_chunks
from onceflow.operate.state.changelog_writer import ChangelogRowWriter
from onceflow.operate.state.scratch_store import ScratchStore
from onceflow.operate.stopped_app.fencing import RESET_WRITER_NAME
from onceflow.operate.stopped_app.guards import RESCALE_GUARD, strip_offset_guard
from onceflow.operate.stopped_app.lockout import (
    GuardedWriter,
    lock_out_workers,
)
from onceflow.operate.stopped_app.lockout_plan import (
    CommittedOffsetChange,
    LockoutPlan,
    PreservedOffsetMetadata,
    TableResetMode,
)

ImportFunction = Callable[[str], Any]
"""A callable that takes a ``module:name`` string and returns the imported object."""


def create_changelog_row_accessor(
    app: Any, source: Any, form: str, import_function: ImportFunction, report: PrintLine
) -> ChangelogRowAccessor:
    rows = ChangelogRowAccessor.for_source(source, report)
    has_bytes = any(agent.channel.key_type in (None, bytes) for agent in app.agents.values())
    forms = (
        {"deduplicate": extract_record_keys}
        if isinstance(source, DeduplicationTable)
        else select_record_key_converters(rows.shape, form, import_function, has_bytes=has_bytes)
    )
    return replace(rows, forms=forms)


@dataclass(eq=False)
class RescaleExecutor:
    """Executes a rescale plan: adds partitions and moves table entries between them."""

    app: Any
    plan: RescalePlan
    facts: RescaleFacts
    import_function: ImportFunction
    report: PrintLine

    def __post_init__(self) -> None:
        self.runtime = get_runtime(self.app)
        self.config = self.runtime.clients.config
        self.backup_topic = offset_backup_topic_name(self.plan.app_id)
        facts = self.facts
        new = RescaleState(RescaleStage.SETTLING, wall_ms(), facts.topics, earlier=facts.earlier)
        self.rescale = replace(
            facts.growth or new,
            is_shuffle=facts.is_shuffle,
            backlogs=facts.backlogs,
            old_times=facts.old_times,
        )
        self.moved_rows = 0

    def _update_progress_record(self, rescale: RescaleState) -> OutgoingRecord:
        """Set ``self.rescale`` to the new progress, and return a Kafka record that persists it.

        The caller must write the record.
        """
        self.rescale = rescale
        return OutgoingRecord(
            self.backup_topic, RESCALE_PARTITION, RESCALE_KEY, encode_rescale_state(rescale)
        )

    def _increase_partition_counts(self, names: Collection[str]) -> None:
        counts = {name: self.facts.topics[name].count for name in names}
        asyncio.run(self._add_partitions(counts))

    async def _add_partitions(self, counts: Mapping[str, int]) -> None:
        with closing(KafkaAdmin(self.config)) as admin:
            await admin.add_partitions(counts)

    def add_input_partitions(self) -> None:
        """Add partitions to the input and internal topics that are being rescaled.

        First, write a record to Kafka that announces the rescale. This record instructs the workers
        to ignore the new partitions until the state has been moved.
        """
        asyncio.run(self._add_partitions({self.backup_topic: RESCALE_PARTITION + 1}))
        with self._create_transactional_writer() as writer:
            writer.take_over()
            writer.write([self._update_progress_record(self.rescale)])
        # Internal topics grow too. With unequal counts, the consumer group would not assign
        # partition N of every topic to the same worker.
        read = self.facts.inputs | self.facts.between
        self.report(f"ensuring {self.plan.count} partitions in {', '.join(sorted(read))}")
        self._increase_partition_counts(read)

    def _create_transactional_writer(self) -> CliTransactionWriter:
        return CliTransactionWriter(
            self.config,
            transactional_id(self.plan.app_id, RESET_WRITER_NAME),
            self.facts.state.batch_bytes,
        )

    def migrate_state(self) -> int:
        """Move the table entries between partitions, and return how many were moved.

        Workers are locked out during the move. The local state stores are removed.
        """
        plan = self._build_lockout_plan()
        # Installing the guard commits the planned offsets, which would overwrite newer offsets.
        self._check_offsets_unchanged()
        with lock_out_workers(self.app, plan, self.report, self.config) as writer:
            if self.plan.way is RescaleDirection.BACK:
                ended = self._move_rows_to_old_partitions(writer)
            else:
                ended = self._move_rows_to_new_partitions(writer)
            metadata = self.facts.state.metadata
            counts = {name: each.count for name, each in ended.topics.items()}
            counts |= ended.old_partition_counts_in_use
            notes = build_rescale_tombstones(metadata)
            notes += iter_rescaled_manifest_records(metadata, self.plan.app_id, counts)
            writer.plan = replace(self._build_final_plan(), notes=notes)
            writer.final_records.append(self._update_progress_record(ended))
        return self.moved_rows

    def _move_rows_to_new_partitions(self, writer: GuardedWriter) -> RescaleState:
        """Move table entries and unread records of internal topics to their new partitions.

        Return the final rescale state, which the caller must store.
        """
        self._increase_partition_counts(self.facts.topics)
        writer.take_over()
        if self.rescale.stage is RescaleStage.SETTLING:
            topics, forms = self.facts.topics, self.plan.forms
            moving = replace(self.rescale, stage=RescaleStage.MOVING, topics=topics, forms=forms)
            writer.write([self._update_progress_record(moving)])
        self._move_tables(writer)
        self._move_records(writer)
        markers = [parse_marker(metadata.marker) for metadata in writer.plan.stays.values()]
        owners = sorted({each.incarnation for each in markers if each is not None})
        return replace(self.rescale, stage=RescaleStage.DONE, owners=owners)

    def _move_rows_to_old_partitions(self, writer: GuardedWriter) -> RescaleState:
        """Undo a rescale by moving table entries back to their old partitions.

        Return the final rescale state, which the caller must store.
        """
        writer.take_over()
        was_interrupted = self.rescale.stage is RescaleStage.RETURNING
        writer.write(
            [self._update_progress_record(replace(self.rescale, stage=RescaleStage.RETURNING))]
        )
        sources = {
            str(each.changelog_topic_name): each
            for each in self.runtime.state_registry.list_state_sources()
        }
        for partition in sorted(self.rescale.copied):
            if partition.topic in self.facts.between:
                continue
            self.report(f"moving the entries of {partition.topic}[{partition.number}] back")
            at = self.rescale.topics[partition.topic]
            others = list_new_partitions_for_split(partition.number, at.before, at.count)
            mover = self._create_row_mover(sources[partition.topic])
            changelog = self._create_row_writer(writer, mover)
            if self.rescale.is_fully_copied(partition):
                back = mover.iter_undo_rows(partition.number, was_interrupted=was_interrupted)
                self.moved_rows += changelog.merge(partition.number, back)
                self._write_with_progress(
                    writer, [], self.rescale.with_entries_moved_back(partition)
                )
            with ScratchStore() as scratch:
                for other in others:
                    changelog.replace(self.config, other, (), scratch)
            self._write_with_progress(writer, [], self.rescale.without_copy_progress(partition))
        self._resend_to_old_partitions(writer)
        # Commit the offsets first, because the progress from which they derive is about to be
        # cleared.
        plan = self._build_lockout_plan()
        moved = [each._replace(before=each.after) for each in plan.moves]
        writer.guard.check_still_held()
        replace(writer.guard, plan=replace(plan, moves=moved)).install()
        return replace(self.rescale, stage=RescaleStage.SETTLING, forms={}, copied={}, owners=())

    def _check_offsets_unchanged(self) -> None:
        """Raise if a worker has committed offsets since the rescale was planned."""
        known = self.facts.state.committed
        with closing(CommittedOffsetReader(self.config)) as offsets:
            found = offsets.read_blocking(
                self.plan.app_id, frozenset(known), OffsetReadConsistency.LATEST, ADMIN_S_MAX
            )
        if found != known:
            raise DataAtRisk(
                f"A worker of {self.plan.app_id} ran while the command was reading the tables. No "
                "state was moved. Stop all workers, and run the command again."
            )

    def _build_lockout_plan(self) -> LockoutPlan:
        """Return the offsets at which workers resume after the rescale."""
        moves: list[CommittedOffsetChange] = []
        preserved: dict[Partition, PreservedOffsetMetadata] = {}
        state = self.facts.state
        for name in sorted(self.facts.inputs | self.facts.between):
            grown = self.facts.topics[name]
            for number in range(grown.before):
                partition = Partition(name, number)
                last, backup = state.committed[partition], state.kept.get(partition)
                # An interrupted rescale may have left its guard in the metadata.
                offset, text = last.offset or 0, strip_offset_guard(last.metadata)
                tables = None if backup is None else backup.tables
                moves.append(
                    CommittedOffsetChange(
                        partition, offset, self._get_resume_offset(partition, offset)
                    )
                )
                preserved[partition] = PreservedOffsetMetadata(text, tables)
                marker = parse_marker(text)
                begun = "" if marker is None else replace(marker, attempts=0, sort=None).encode()
                for other in range(number + grown.before, grown.count, grown.before):
                    preserved[Partition(name, other)] = PreservedOffsetMetadata(begun, tables)
        new = sorted(each for each in preserved if each.number >= self.plan.before)
        starts = asyncio.run(self._fetch_log_starts(new))
        for each in new:
            at = state.committed.get(each)
            known = None if at is None else at.offset  # of an interrupted run, or of a reset
            after = self._get_resume_offset(each, starts[each] if known is None else known)
            moves.append(CommittedOffsetChange(each, known, after))
        return LockoutPlan(
            app_id=self.plan.app_id,
            moves=moves,
            stays=preserved,
            tables=TableResetMode.KEPT,
            topic_ids=state.topic_ids,
            directories=state.directories,
            batch_bytes=state.batch_bytes,
            guard=RESCALE_GUARD,
            backs_up_guard=False,
            key_range_records=[*iter_implied_range_records(state.metadata)],
        )

    def _build_final_plan(self) -> LockoutPlan:
        """Return the offsets and markers that replace the lockout."""
        return self._build_lockout_plan()

    async def _fetch_log_starts(self, partitions: Collection[Partition]) -> dict[Partition, int]:
        with closing(KafkaAdmin(self.config)) as admin:
            return await admin.fetch_start_offsets(partitions)

    def _get_resume_offset(self, partition: Partition, committed: int) -> int:
        """Return the offset at which workers resume reading a partition after the rescale."""
        copied = self.rescale.copied.get(partition)
        # Skip the unread records that the rescale has resent to their new partitions.
        return committed if copied is None else copied.end

    def _create_row_mover(self, source: Any) -> RowPartitionMover:
        form = self.rescale.forms.get(str(source.name), "json")
        rows = create_changelog_row_accessor(
            self.app, source, form, self.import_function, self.report
        )
        return RowPartitionMover(
            self.config, rows, form, self.plan.before, self.plan.count, self.facts.is_shuffle
        )

    def _move_tables(self, writer: GuardedWriter) -> None:
        sources = {
            str(each.name): each for each in self.runtime.state_registry.list_state_sources()
        }
        for table in self.plan.tables:
            if is_outer_join_timer_table(self.runtime, sources[table]):
                continue  # it is empty
            mover = self._create_row_mover(sources[table])
            self.report(f"moving the rows of {table}")
            all_partitions = [Partition(mover.rows.topic, number) for number in range(mover.before)]
            for partition, is_copied in [*iter_unfinished_partitions(self.rescale, all_partitions)]:
                self._move_partition(writer, mover, partition, is_copied=is_copied)

    def _move_partition(
        self,
        writer: GuardedWriter,
        mover: RowPartitionMover,
        partition: Partition,
        *,
        is_copied: bool,
    ) -> None:
        number, changelog = partition.number, self._create_row_writer(writer, mover)
        if is_copied:
            end = self.rescale.copied[partition].end
            changelog.delete(number, mover.iter_moving_keys(number, end))
        else:
            with ScratchStore() as scratch:
                moved = scratch.create_rows()
                for copies in mover.iter_copy_batches(number, self.rescale.copied.get(partition)):
                    self.moved_rows += len(copies.left)
                    rescale = self.rescale.with_copy_progress(partition, copies.copied)
                    self._write_with_progress(writer, copies.written, rescale)
                    moved.update(copies.left, [b""] * len(copies.left))
                changelog.delete(number, (each.keys for each in moved.iter_batches()))
        done = self.rescale.copied[partition]._replace(is_cleaned=True)
        self._write_with_progress(writer, [], self.rescale.with_copy_progress(partition, done))

    def _create_row_writer(
        self, writer: GuardedWriter, mover: RowPartitionMover
    ) -> ChangelogRowWriter:
        return ChangelogRowWriter(
            mover.rows,
            lambda records: self._write_with_progress(writer, records, self.rescale),
            self.report,
        )

    def _write_with_progress(
        self,
        writer: GuardedWriter,
        records: Collection[OutgoingRecord | OutgoingPartitionBatch],
        rescale: RescaleState,
    ) -> None:
        """Write records and the updated rescale progress in one Kafka transaction."""
        writer.write([*records, self._update_progress_record(rescale)])

    def _move_records(self, writer: GuardedWriter) -> None:
        """Resend the unread records of internal topics, partitioned by the new count.

        A rescale moves the state of some keys to new partitions. Unread records with these keys
        must move too. A partition is skipped if none of its unread records has such a key.
        """
        for name in sorted(self.facts.between):
            for number in range(self.plan.before):
                partition = Partition(name, number)
                start = {partition: (self.facts.state.committed[partition].offset or 0)}
                if partition in self.rescale.copied or find_unread_record_with_moving_key(
                    self.config, start, self.plan.count
                ):
                    self._resend_partition(writer, partition, self.plan.count)

    def _resend_to_old_partitions(self, writer: GuardedWriter) -> None:
        """Move unread records of internal topics back to the old partitions, to undo a rescale.

        The records are read from the new partitions, and appended to the old partitions.
        """
        before, count = self.plan.before, self.plan.count
        if not any(each.topic in self.facts.between for each in self.rescale.copied):
            return
        self._move_records(writer)  # Finish resending first, to keep each key's order.
        for topic, number in sorted(self.rescale.copied):
            others = list_new_partitions_for_split(number, before, count) if number < before else ()
            for other in others:
                self._resend_partition(writer, Partition(topic, other), before)

    def _resend_partition(
        self,
        writer: GuardedWriter,
        partition: Partition,
        count: int,
    ) -> None:
        """Send the unread records of an internal topic's partition to that topic again.

        Each record goes to the partition that its key hashes to among ``count`` partitions. The
        progress is committed with each chunk of records, so an interrupted rescale continues
        where it stopped.
        """
        at = self.rescale.copied.get(partition)
        if at is not None and at.position >= at.end:
            return
        start = (self.facts.state.committed[partition].offset or 0) if at is None else at.position
        for chunk in read_log_chunks(self.config, partition, start, None if at is None else at.end):
            records = [*self._repartition_records(chunk.runs, chunk.end, count)]
            rescale = self.rescale.with_copy_progress(
                partition, PartitionCopyProgress(chunk.position, chunk.end)
            )
            self._write_with_progress(writer, records, rescale)

    def _repartition_records(
        self, runs: Collection[Any], end: int, count: int
    ) -> Iterator[OutgoingRecord]:
        before = self.plan.before
        for run in runs:
            old = run.number % before
            for index, key in enumerate(run.keys):
                if run.offsets[index] < end:
                    chosen = partition_for(key, count)
                    if chosen is None or chosen % before != old:
                        chosen = old  # the application chose the partition explicitly
                    value, at_ms = run.values[index], run.kafka_timestamps[index]
                    headers = None if run.headers is None else run.headers[index]
                    yield OutgoingRecord(run.topic, chosen, key, value, at_ms, headers)
