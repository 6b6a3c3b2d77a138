"""A table partition as a detached record sees it: reads are noted, and writes are buffered."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import dataclass
from typing import Any, NoReturn, cast

from msgspec import Struct

from onceflow.decisions.dataflow import Access
from onceflow.engine.execution.cross_thread_calls import WrongThreadError
from onceflow.engine.execution.detached_event import DetachedEvent, EntryId, TableEntry
from onceflow.engine.execution.side_effect_guard import TABLE_WRITE
from onceflow.engine.serde.table_codec import UnwindowedTableCodec
from onceflow.engine.stores.cache_entry import ABSENT
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.errors import StaleAttempt


def is_plain_table(table: Any) -> bool:
    """Return whether a table or aggregate has nothing but one value per key."""
    kind = getattr(table, "kind", None)
    return getattr(kind, "part", None) is TablePartition and table.kind.codec is None


def get_detached_part(table: Any, event: DetachedEvent, *, is_write: bool) -> Any:
    """Return what stands in for the `TablePartition` of ``event``."""
    if (loop := table.gate.loop).is_other_thread:
        raise WrongThreadError(f"An access to table {table.name}", loop)
    is_checked = event.checked_tables.get(table.name) is table
    if not (is_checked or (is_plain_table(table) and table.app is event.app)):
        event.reject(f"uses the table {table.name}, which is not a plain table of its application")
    if not event.is_owned():
        event.effects.is_void = True
        raise StaleAttempt(
            f"Table {table.name} is unavailable during a rebalance. The record will be reprocessed."
        )
    is_read_only = table.is_global or table.materialized_topics
    if not is_checked:  # Like a grant, this holds for good; see `side_effect_guard`.
        table.gate.hooks.on_partition_access(event, Access.USES, table.name)
        if not is_read_only:
            table.check_copartitioned(event.batch.partition.topic)
        event.checked_tables[table.name] = table
    if is_read_only:
        if is_write:
            event.reject(f"writes the global or followed table {table.name}")
        return table.parts.get(event.batch.number)
    return _DetachedPartition(table, table.parts[event.batch.number], event)


class _Cell(Struct, frozen=True):
    key: Any
    entry_id: EntryId
    fresh: bool = False


@dataclass(slots=True)
class _DetachedPartition:
    """Has the methods of `TablePartition` that access by key needs."""

    table: Any
    part: TablePartition
    event: DetachedEvent
    is_plain = False

    def __getattr__(self, name: str) -> NoReturn:
        self.event.reject(f"scans the table {self.table.name}")

    def cell_to_write(self, key: Any) -> _Cell:
        cell = self.part.cell_to_read(key)
        if key.__class__ is str:
            return _Cell(key, (self.table.name, cell.store_key))
        if cell.value is ABSENT and not isinstance(key, str | bytes):
            # The table cannot find an equal key, such as 1 for 1.0, that is only in the buffer.
            for entry_id, entry in self.event.effects.writes.items():
                if entry.table is self.table and entry.key == key:
                    return _Cell(entry.key, entry_id)
        return _Cell(deepcopy(key), (self.table.name, cell.store_key))

    def get_value(self, key: Any) -> Any:
        return self.decode_cell(self.cell_to_write(key))

    def decode_cell(self, cell: _Cell) -> Any:
        entry = self._find_entry(cell) or self._note_read(cell, self._peek_entry(cell))
        return ABSENT if entry.row is None else self.part.codec.decode_value(entry.row)

    def _peek_entry(self, cell: _Cell) -> TableEntry:
        """Return the entry as the other records have left it."""
        buffered = self.event.find_buffered(self.part.number, cell.entry_id)
        return buffered or TableEntry(self.table, cell.key, self.part.read_row(cell.key))

    def _note_read(self, cell: _Cell, entry: TableEntry) -> TableEntry:
        self.event.effects.reads[cell.entry_id] = entry
        return entry

    def _find_entry(self, cell: _Cell) -> TableEntry | None:
        """Return the entry as the record has last written or read it."""
        effects = self.event.effects
        return effects.writes.get(cell.entry_id) or effects.reads.get(cell.entry_id)

    def write(self, cell: _Cell, value: Any) -> None:
        codec = cast("UnwindowedTableCodec", self.part.codec)
        entry = self._find_entry(cell)
        if entry is None:
            entry = self._peek_entry(cell)
            if entry.row is not None and codec.values.has_fields_to_inherit(entry.row):
                self._note_read(cell, entry)  # Only then does the write depend on the entry.
        self._buffer(cell, codec.encode_with_copy(value, entry.row, seen=entry.row)[0])

    def delete(self, cell: _Cell) -> None:
        self._buffer(cell, None)

    def _buffer(self, cell: _Cell, row: bytes | None) -> None:
        name, store_key = cell.entry_id
        self.part.check_entry_size(store_key, row)
        writes = self.event.get_effects(f"{TABLE_WRITE} {name}").writes
        writes[cell.entry_id] = TableEntry(self.table, cell.key, row)
