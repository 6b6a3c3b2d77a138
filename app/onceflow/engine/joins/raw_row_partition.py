"""The base class of the partitions of a table-table join's internal tables."""

from __future__ import annotations

from typing import Any

from onceflow.engine.stores.cache_entry import TableCacheEntry
from onceflow.engine.stores.table_partition import TablePartition


class RawRowPartition(TablePartition):
    """A table partition whose rows are written as bytes, without encoding.

    Fields:
        message_times_ms: the event times of the subscriptions or responses that the current
            transaction has stored, by store key.
    """

    __slots__ = ("message_times_ms",)

    def __init__(self, codec: Any, number: int, store: Any) -> None:
        super().__init__(codec, number, store)
        self.message_times_ms: dict[bytes, int] = {}

    def clear_epoch_state(self) -> None:
        self.message_times_ms.clear()

    def put(self, store_key: bytes, row: bytes | None) -> None:
        """Write a row, or delete it if ``row`` is None."""
        cell = self.by_store_key.get(store_key)
        if cell is None:
            cell = self.by_store_key[store_key] = TableCacheEntry(store_key, None)
        self.set_row(cell, row)
