"""Priority queues that order a table partition's timers, sessions and windows by due time.

The `punctuation` module uses these queues to run callbacks between records. A queue lasts
for one epoch (the work of one Kafka transaction). The state store does not change during
that time, because the epoch's writes are not committed yet.

A queue therefore merges two sources: the entries in the store, and the entries that the
epoch writes. The stored entries are read in order of due time, and only a little beyond
the watermark.

Popping an entry also deletes it from the table. That is an ordinary deletion, so the
commit needs no special handling.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from heapq import heappop, heappush
from itertools import islice
from typing import TYPE_CHECKING, Final, cast

from onceflow.engine.event_time.due_entry_scan import WindowCloseArgumentBuilder
from onceflow.engine.event_time.timer_table_partition import TimerOrSessionPartition
from onceflow.engine.stores.cache_entry import TableCacheEntry
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.state.timer_codec import split_timer_index_key
from onceflow.state.window_key_codec import decode_sortable_seconds

if TYPE_CHECKING:
    from onceflow.engine.event_time.window_and_timer_callbacks import WindowOrTimerCallbackArgs

_SCAN_KEYS: Final = 256
"""The maximum number of stored entries that one scan reads."""

_LOOKAHEAD_MS: Final = 500
"""How far past the watermark a timer or window queue initially reads the state store.

Cancelled timers leave deleted entries in the store, and a scan takes time to skip them.
Starting with a short distance avoids most of that work. The distance doubles whenever a
scan covers all of it, so a backlog needs few scans.
"""


class DueTimeQueue(ABC):
    """A heap of one table partition's timers, sessions or windows, in the order they are due.

    Each heap item is a pair (due time, key) that refers to an entry of the table. An item
    becomes outdated if its entry is changed or deleted. So when an item reaches the top of
    the heap, the item is checked against the table.

    An outdated item never makes an entry fire late, because the heap always has an item for
    the entry at or before the entry's due time.
    """

    def __init__(self, part: TablePartition) -> None:
        self.part = part
        self._heap: list[tuple[int, bytes]] = []
        self._scan_from = part.expiry.floor
        self._scanned_to: tuple[float, bytes] = (float("-inf"), b"")
        """The position up to which the store has been scanned, as (due time, key).

        All stored entries before this position are in the heap.
        """
        self._lookahead_ms = _LOOKAHEAD_MS

    def first_due_ms(self, watermark_ms: int) -> int | None:
        """Return the first entry's due time, or None if the watermark has not reached it."""
        heap = self._heap
        self._push_written_entries()
        while True:
            if heap and heap[0] < self._scanned_to:
                at_ms, key = heap[0]
                if at_ms > watermark_ms:
                    return None
                if self.get_due_ms(key) == at_ms:
                    return at_ms
                heappop(heap)
                self._push_at_due_time(key)
            elif self._scanned_to[0] > watermark_ms:
                return None
            else:
                self._load_stored_entries(watermark_ms)

    @property
    def first(self) -> tuple[int, bytes]:
        """The due time and store key of the entry that `first_due_ms` has just found."""
        return self._heap[0]

    def pop(self) -> WindowOrTimerCallbackArgs:
        """Delete the first due window or timer, and return the arguments for its callback.

        Call this only after `first_due_ms` has returned a time.
        """
        return self.delete_entry(heappop(self._heap)[1])

    def _push_at_due_time(self, key: bytes) -> None:
        due_ms = self.get_due_ms(key)
        if due_ms is not None:
            heappush(self._heap, (due_ms, key))

    def _load_stored_entries(self, watermark_ms: int) -> None:
        part, until_ms = self.part, watermark_ms + self._lookahead_ms
        stop, keys = part.horizon_key(until_ms), list[bytes]()
        if self._scan_from < stop:
            found = part.store.scan_keys(part.expiry.table, self._scan_from or None, stop)
            keys += islice(found, _SCAN_KEYS)
        for each in keys:
            heappush(self._heap, self._to_heap_item(each))
        if len(keys) == _SCAN_KEYS:
            self._scan_from, self._scanned_to = keys[-1] + b"\x00", self._to_heap_item(keys[-1])
        else:
            self._scan_from, self._scanned_to = max(self._scan_from, stop), (until_ms + 1, b"")
            self._lookahead_ms *= 2

    @abstractmethod
    def _to_heap_item(self, store_key: bytes) -> tuple[int, bytes]:
        """Convert a store key to a heap item: (earliest possible due time, entry key)."""

    @abstractmethod
    def _push_written_entries(self) -> None:
        """Push the table entries written since the last call onto the heap."""

    @abstractmethod
    def get_due_ms(self, key: bytes) -> int | None:
        """Return an entry's due time, or None if the entry does not exist."""

    @abstractmethod
    def delete_entry(self, key: bytes) -> WindowOrTimerCallbackArgs:
        """Delete an entry, and return the arguments of its callback."""


class TimerQueue(DueTimeQueue):
    """A priority queue of the timers or sessions of one partition, ordered by due time."""

    part: TimerOrSessionPartition

    def __init__(self, part: TimerOrSessionPartition) -> None:
        super().__init__(part)
        part.changed = [cell.store_key for cell in part.dirty]
        self._heap += part.alarms.committed  # A sorted list is a heap.

    def _to_heap_item(self, store_key: bytes) -> tuple[int, bytes]:
        return split_timer_index_key(store_key)

    def _push_written_entries(self) -> None:
        for key in self.part.take_changed_row_keys():
            self._push_at_due_time(key)

    def get_due_ms(self, key: bytes) -> int | None:
        return self.part.get_due_ms(key)

    def delete_entry(self, key: bytes) -> WindowOrTimerCallbackArgs:
        cell = self.part.find_cache_entry_by_store_key(key)
        span = self.part.pop_first_timer_or_session(cell)
        return self.part.build_callback_arguments(self.part.codec.decode_key(key, cell.mark), span)


class WindowQueue(DueTimeQueue):
    """A priority queue of the windows of one partition, ordered by closing time.

    It is used for tumbling and hopping windows that have a grace period.
    """

    def __init__(self, part: TablePartition) -> None:
        super().__init__(part)
        self._seen = 0
        """How many of this transaction's changed windows have been pushed onto the heap.

        The value is an index into ``part.dirty``, the table partition's list of changed entries.
        """
        self._due_ms_by_start: dict[bytes, int] = {}
        self._arguments = WindowCloseArgumentBuilder(part)

    def _to_heap_item(self, store_key: bytes) -> tuple[int, bytes]:
        start, known = store_key[:8], self._due_ms_by_start
        if start not in known:
            known[start] = self.part.grace.due_ms(decode_sortable_seconds(start))
        return known[start], store_key

    def _push_written_entries(self) -> None:
        dirty = self.part.dirty
        seen, self._seen = self._seen, len(dirty)
        for cell in dirty[seen:]:
            # Push the cell even if it is deleted now: it is not listed again when a later record
            # rewrites it.
            heappush(self._heap, self._to_heap_item(cell.store_key))

    def get_due_ms(self, key: bytes) -> int | None:
        return self._to_heap_item(key)[0] if self.part.has_store_key(key) else None

    def delete_entry(self, key: bytes) -> WindowOrTimerCallbackArgs:
        part = self.part
        cell = cast("TableCacheEntry", part.find_cache_entry_by_store_key(key))
        arguments = self._arguments.build_from_cell(cell)
        part.delete(cell)
        return arguments
