"""The two passes over a followed partition that prepare its tables before records are processed.

`tasks.table_backfill` reads their records, and spreads the writes over transactions. A pass stores
no progress. It can be repeated from its beginning, because the partition's offset stands still
until the pass is committed.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Collection, Iterator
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

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.input_partition import InputPartition
    from onceflow.engine.execution.topic_subscription import SubscribedTopic
    from onceflow.engine.ordering.sort_buffer import SortBuffer
    from onceflow.engine.stores.table_base import StoredTable
    from onceflow.engine.tasks.unreadable_records import UnreadableRecordHandler
    from onceflow.kafka.records import RecordRun

_UNREADABLE: Final = (DecodeError, DeserializationError, SerializationError, TypeError, ValueError)

type _Errors = dict[int, Exception]
"""The errors of unreadable records, by offset."""

type _Failures = dict[int, list[tuple[StoredTable, Exception]]]
"""The tables that cannot read a record, each with its error, by offset."""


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
        failed: _Failures = {}
        for recipients, batch, untimed in self._split(run):
            for table in self.tables:
                if recipients and table.follower not in recipients:
                    continue
                selected, errors = _select_records(table, batch)
                errors |= untimed | self._write_batch(table, selected)
                for offset, error in errors.items():
                    failed.setdefault(offset, []).append((table, error))
        if failed:
            self._handle_failures(run, failed)

    def _split(self, whole: RecordRun) -> Iterator[tuple[frozenset[str], RecordBatch, _Errors]]:
        """Yield batches with their recipients, if any, and the records without a time."""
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
            untimed = {at: run.untimed[at] for at in run.offsets if at in run.untimed}
            yield pop_readers_header(run), batch, untimed

    def _list_own_indexes(self, run: RecordRun) -> list[int]:
        return [*range(len(run))]

    @abstractmethod
    def _write_batch(self, table: StoredTable, batch: RecordBatch) -> _Errors:
        """Write the readable records, and return the errors of the others."""

    @abstractmethod
    def _handle_failures(self, run: RecordRun, failed: _Failures) -> None: ...


def _select_records(table: StoredTable, batch: RecordBatch) -> tuple[RecordBatch, _Errors]:
    """Return the records that ``select=`` passes, and its errors."""
    channel = cast("SubscribedTopic", table.app.agents[str(table.follower)].channel)
    if (selection := channel.selection) is None:
        return batch, {}
    errors: _Errors = {}
    for index, offset in enumerate(batch.offsets):
        try:
            selection.selects(batch, index)
        except DeserializationError as error:
            errors[offset] = error
    return selection.filter_batch(batch), errors


@dataclass(eq=False, kw_only=True)
class MissedRecordsPass(TablePass):
    """Applies the records that the application had consumed before a table followed the topic.

    Fields:
        followed: The names of the tables that have already had these records, and are only rebuilt.
    """

    unreadable: UnreadableRecordHandler
    followed: Collection[str]

    def _write_batch(self, table: StoredTable, batch: RecordBatch) -> _Errors:
        if not len(batch):
            return {}
        try:
            table.apply_changes(table.parts[batch.partition], batch)
        except _UNREADABLE as error:
            if len(batch) == 1:
                return {batch.offsets[0]: error}
            middle = len(batch) // 2
            errors = self._write_batch(table, batch[:middle])
            return errors | self._write_batch(table, batch[middle:])
        return {}

    def _handle_failures(self, run: RecordRun, failed: _Failures) -> None:
        sort_keys = None if self.buffer is None else run.sort_keys
        for index, offset in enumerate(run.offsets):
            if offset in failed:
                place = sort_keys[index].hex() if sort_keys else "", offset
                self.unreadable.handle(run, index, place, failed[offset], self.followed)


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

    def _write_batch(self, table: StoredTable, batch: RecordBatch) -> _Errors:
        known: set[bytes | None] = set()
        for key, row, at_ms in zip(batch.keys, batch.values, batch.timestamps, strict=True):
            if key not in known and self._try_write(table, key, row, at_ms):
                known.add(key)
        return {}

    def _handle_failures(self, run: RecordRun, failed: _Failures) -> None:
        """Do nothing, because these records fail again in their turn."""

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
