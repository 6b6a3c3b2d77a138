"""A partition of a table in a table-table join, which notes the event time of each change."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from onceflow.decisions.joins.result_time import NO_TIME
from onceflow.engine.execution.record_event import current_record
from onceflow.engine.stores.cache_entry import TableCacheEntry
from onceflow.engine.stores.table_partition import TablePartition


class JoinedTablePartition(TablePartition, is_plain=True, is_undoable=True):
    """A plain table's partition that tells its joins when entries have changed.

    Fields:
        change_times_ms: the event time of each entry's last change in the current transaction,
            by store key. A write that leaves an entry as it was is no change.
    """

    __slots__ = ("_saved_times_ms", "change_times_ms")

    def __init__(self, codec: Any, number: int, store: Any) -> None:
        super().__init__(codec, number, store)
        self.change_times_ms: dict[bytes, int] = {}
        self._saved_times_ms: dict[TableCacheEntry, int | None] = {}

    def write(self, cell: TableCacheEntry, value: Any) -> None:
        self._track(cell, super().write, value)

    def delete(self, cell: TableCacheEntry) -> None:
        self._track(cell, super().delete)

    def set_row(self, cell: TableCacheEntry, row: bytes | None) -> None:
        self._track(cell, super().set_row, row)

    def _track(self, cell: TableCacheEntry, change: Callable[..., None], *values: Any) -> None:
        if self.saved is not None and cell not in self.saved:
            self._saved_times_ms[cell] = self.change_times_ms.get(cell.store_key)
        before = cell.row
        change(cell, *values)
        if (cell.row or self._encode_cache_entry(cell)) != before:
            record = current_record()
            at_ms = NO_TIME if record is None else record.batch.run.event_times[record.index]
            self.change_times_ms[cell.store_key] = at_ms

    def on_roll_back(self, cells: Iterable[TableCacheEntry]) -> None:
        for cell in cells:
            self.change_times_ms.pop(cell.store_key, None)
            if (at_ms := self._saved_times_ms[cell]) is not None:
                self.change_times_ms[cell.store_key] = at_ms

    def clear_epoch_state(self) -> None:
        self.change_times_ms.clear()
        self._saved_times_ms.clear()
