"""The two passes over a followed partition that prepare its tables before records are processed.

`tasks.table_backfill` reads their records, and spreads the writes over transactions. A pass stores
no progress. It can be repeated from its beginning, because the partition's offset stands still
until the pass is committed.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, cast

from faust.exceptions import DecodeError

from onceflow.columns.record_batch import RecordBatch
from onceflow.engine.execution.batch_slicing import slice_record_run, split_record_run
from onceflow.engine.failures.dead_letters import (
    count_leading_same_recipients,
    is_for_other_app,
    pop_readers_header,
)
from onceflow.engine.intake.misrouted_records import is_misrouted
from onceflow.engine.stores.cache_entry import ABSENT
from onceflow.engine.stores.joined_partition import JoinedTablePartition
from onceflow.engine.stores.topic_materialization import decode_change_key
from onceflow.errors import DeserializationError, SerializationError
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.input_partition import InputPartition
    from onceflow.engine.execution.topic_subscription import SubscribedTopic
    from onceflow.engine.ordering.sort_buffer import SortBuffer
    from onceflow.engine.stores.table_base import StoredTable
    from onceflow.kafka.records import RecordRun

_UNREADABLE: Final = (DecodeError, DeserializationError, SerializationError, TypeError, ValueError)


@dataclass(eq=False, kw_only=True)
class TablePass(ABC):
    """Writes the records of a range of offsets to some tables.

    Fields:
        unread: The offsets that have yet to be read.
        includes: Says from its sort key and offset whether a record belongs to the pass.
        buffer: Sorts the records, if the topic is sorted.
        ready: The records that can be written.
        written: The records that the open transaction has written.
    """

    context: WorkerContext
    at: InputPartition
    tables: list[StoredTable]
    unread: range
    includes: Callable[[bytes, int], bool]
    buffer: SortBuffer | None
    ready: deque[RecordRun] = field(default_factory=deque["RecordRun"])
    written: list[RecordRun] = field(default_factory=list["RecordRun"])

    @property
    def is_read(self) -> bool:
        """Whether no further records will become ready."""
        return not self.unread and (self.buffer is None or self.buffer.first is None)

    def write(self, run: RecordRun) -> None:
        """Give each table the records that the agent which fills it would get."""
        self.written.append(run)
        for recipients, batch, untimed in self._split(run):
            for table in self.tables:
                if recipients and table.follower not in recipients:
                    continue
                channel = cast("SubscribedTopic", table.app.agents[table.follower].channel)
                selected, others = batch, 0
                if (selection := channel.selection) is not None:
                    selected = selection.filter_batch(batch)
                    others = sum(selection.excludes(batch, index) for index in range(len(batch)))
                self._write_batch(table, selected, untimed + len(batch) - len(selected) - others)

    def _split(self, whole: RecordRun) -> Iterator[tuple[frozenset[str], RecordBatch, int]]:
        """Yield batches with their recipients, if any, and the number of records without a time."""
        # A copy keeps the headers for the case that an abort makes the pass write the run again.
        rest: RecordRun | None = slice_record_run(whole, 0, len(whole))
        while rest is not None:
            run, rest = split_record_run(rest, count_leading_same_recipients(rest))
            if is_for_other_app(self.context.accepted_app_ids, run):
                continue
            own = self._list_own_indexes(run)
            timed = [index for index in own if run.offsets[index] not in run.untimed]
            batch = RecordBatch(
                *run.partition,
                [run.keys[index] for index in timed],
                [run.values[index] for index in timed],
                [run.offsets[index] for index in timed],
                [run.event_times[index] for index in timed],
                run.headers and [run.headers[index] for index in timed],
            )
            yield pop_readers_header(run), batch, len(own) - len(timed)

    def _list_own_indexes(self, run: RecordRun) -> list[int]:
        return [*range(len(run))]

    @abstractmethod
    def _write_batch(self, table: StoredTable, batch: RecordBatch, failed: int) -> None:
        """``failed`` counts the records that ``time=`` or ``select=`` has failed on."""


class MissedRecordsPass(TablePass):
    """Applies the records that the application had consumed before a table followed the topic."""

    def _write_batch(self, table: StoredTable, batch: RecordBatch, failed: int) -> None:
        if failed + _apply_readable_changes(table, batch):
            self.context.diagnostics.report(
                DiagnosticKind.EARLIER_RECORDS_SKIPPED,
                table=table.name,
                meaning=f"some records that were consumed from {batch.topic}-{batch.partition} "
                "before the table followed that topic cannot be read, so the table lacks them",
            )


def _apply_readable_changes(table: StoredTable, batch: RecordBatch) -> int:
    """Return the number of records that were skipped."""
    if not len(batch):
        return 0
    try:
        table.apply_changes(table.parts[batch.partition], batch)
    except _UNREADABLE:
        if len(batch) == 1:
            return 1
        halves = batch[: len(batch) // 2], batch[len(batch) // 2 :]
        return sum([_apply_readable_changes(table, each) for each in halves])
    return 0


@dataclass(eq=False, kw_only=True)
class FirstValuesPass(TablePass):
    """Gives each key the value of its first record, which also holds for all earlier times.

    The merge applies that record again in its turn. That changes nothing, so a table join emits
    nothing for it. A record that cannot be applied is skipped here, and fails in its turn.

    Fields:
        start: The partition's committed offset.
        deleted: The table names and store keys of the keys whose first record is a tombstone.
    """

    start: int
    deleted: set[tuple[str, bytes]] = field(default_factory=set[tuple[str, bytes]])

    def _list_own_indexes(self, run: RecordRun) -> list[int]:
        """Leave out the records that the merge will not apply in this partition."""
        left_out = self.context.upgrade.left_out.get(run.partition, ())
        found = [index for index, offset in enumerate(run.offsets) if offset not in left_out]
        if self.context.rescale is None:
            return found
        return [index for index in found if not is_misrouted(self.context, run, index)]

    def _write_batch(self, table: StoredTable, batch: RecordBatch, failed: int) -> None:
        del failed
        known: set[bytes | None] = set()
        for key, row, at_ms in zip(batch.keys, batch.values, batch.timestamps, strict=True):
            if key not in known and self._try_write(table, key, row, at_ms):
                known.add(key)

    def _try_write(
        self, table: StoredTable, key: bytes | None, row: bytes | None, at_ms: int
    ) -> bool:
        """Write a record unless its key had an earlier one. Return whether it is readable."""
        part = table.parts[self.at.partition.number]
        codecs = table.get_source_codecs()
        try:
            table_key = decode_change_key(table, key, codecs)
            value = None if row is None else codecs.decode_value(row)
        except Exception:  # noqa: BLE001 - the error policy applies in the record's turn
            return False
        try:
            cell = part.cell_to_write(table_key)
            if cell.value is not ABSENT or (table.name, cell.store_key) in self.deleted:
                return True
            if value is None:
                self.deleted.add((table.name, cell.store_key))
                return True
            part.write(cell, value)
        except _UNREADABLE:
            return False
        if isinstance(part, JoinedTablePartition):
            part.change_times_ms[cell.store_key] = at_ms
        return True
