"""Priority queues of the timers, sessions and windows of one table partition, for `punctuation`.

A queue lives for one epoch, during which the store does not change. It merges the stored entries,
which it reads in order and only a little beyond the watermark, with those that the epoch writes.
Taking an entry is an ordinary deletion, so the end of the epoch needs to know nothing about it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from heapq import heappop, heappush
from itertools import islice
from typing import TYPE_CHECKING, Final, cast

from onceflow.engine.event_time.due_rows import window_arguments
from onceflow.engine.event_time.timer_partition import TimedPartition
from onceflow.engine.stores.table_partition import Cell, TablePartition
from onceflow.state.keys import decode_seconds
from onceflow.state.timer_rows import split_alarm

if TYPE_CHECKING:
    from onceflow.engine.event_time.callbacks import CallbackArguments

_SCAN_KEYS: Final = 256
"""Stored entries that one scan reads at most."""

_LOOKAHEAD_MS: Final = 500
"""How far beyond the watermark the first scan of an epoch reads. The distance doubles with each
scan: a backlog needs few scans, and live traffic does not step over all cancelled timers."""


class DueQueue(ABC):
    """The entries of one table partition, ordered by due time and key.

    The heap may hold outdated items. Each entry has at least one that is not later than its due
    time, and an item is checked against the table when it reaches the top.
    """

    def __init__(self, part: TablePartition) -> None:
        self.part = part
        self._heap: list[tuple[int, bytes]] = []
        self._scan_from = part.expiry.floor
        self._scanned_to: tuple[float, bytes] = (float("-inf"), b"")
        """All stored entries that sort before this item are in the heap."""
        self._lookahead_ms = _LOOKAHEAD_MS

    def first_due_ms(self, watermark_ms: int) -> int | None:
        """Return the due time of the first entry; None unless the watermark has reached it."""
        heap = self._heap
        self._push_written()
        while True:
            if heap and heap[0] < self._scanned_to:
                at_ms, key = heap[0]
                if at_ms > watermark_ms:
                    return None
                if self._due_ms(key) == at_ms:
                    return at_ms
                heappop(heap)
                self._push(key)
            elif self._scanned_to[0] > watermark_ms:
                return None
            else:
                self._scan(watermark_ms)

    def pop(self) -> CallbackArguments:
        """Delete the entry that `first_due_ms` has found; return the arguments of its callback."""
        return self._delete(heappop(self._heap)[1])

    def _push(self, key: bytes) -> None:
        due_ms = self._due_ms(key)
        if due_ms is not None:
            heappush(self._heap, (due_ms, key))

    def _scan(self, watermark_ms: int) -> None:
        part, until_ms = self.part, watermark_ms + self._lookahead_ms
        stop, keys = part.horizon(until_ms), list[bytes]()
        if self._scan_from < stop:
            found = part.store.scan_keys(part.codec.name, self._scan_from or None, stop)
            keys += islice(found, _SCAN_KEYS)
        for each in keys:
            heappush(self._heap, self._item_of(each))
        if len(keys) == _SCAN_KEYS:
            self._scan_from, self._scanned_to = keys[-1] + b"\x00", self._item_of(keys[-1])
        else:
            self._scan_from, self._scanned_to = max(self._scan_from, stop), (until_ms + 1, b"")
            self._lookahead_ms *= 2

    @abstractmethod
    def _item_of(self, store_key: bytes) -> tuple[int, bytes]:
        """Return the heap item of a store key: the earliest due time, and the entry's key."""

    @abstractmethod
    def _push_written(self) -> None:
        """Add the entries that the epoch has written since the last call."""

    @abstractmethod
    def _due_ms(self, key: bytes) -> int | None:
        """Return when an entry is due; None if it does not exist."""

    @abstractmethod
    def _delete(self, key: bytes) -> CallbackArguments:
        """Delete an entry, and return the arguments of its callback."""


class TimedQueue(DueQueue):
    """Timers or sessions."""

    part: TimedPartition

    def __init__(self, part: TimedPartition) -> None:
        super().__init__(part)
        part.changed = [cell.store_key for cell in part.dirty]

    def _item_of(self, store_key: bytes) -> tuple[int, bytes]:
        return split_alarm(store_key)

    def _push_written(self) -> None:
        for key in self.part.take_changed():
            self._push(key)

    def _due_ms(self, key: bytes) -> int | None:
        return self.part.due_at(key)

    def _delete(self, key: bytes) -> CallbackArguments:
        cell = self.part.cell_at(key)
        span = self.part.take_first(cell)
        return self.part.arguments(self.part.codec.key_of(key, cell.mark), span)


class WindowQueue(DueQueue):
    """Tumbling or hopping windows with a grace period."""

    def __init__(self, part: TablePartition) -> None:
        super().__init__(part)
        self._seen = 0
        """How many of the partition's changed cells are in the heap."""

    def _item_of(self, store_key: bytes) -> tuple[int, bytes]:
        return self.part.grace.due_ms(decode_seconds(store_key[:8])), store_key

    def _push_written(self) -> None:
        dirty = self.part.dirty
        seen, self._seen = self._seen, len(dirty)
        for cell in dirty[seen:]:
            # Also if it is deleted now: it is not listed again when a later record rewrites it.
            heappush(self._heap, self._item_of(cell.store_key))

    def _due_ms(self, key: bytes) -> int | None:
        return self._item_of(key)[0] if self.part.has(key) else None

    def _delete(self, key: bytes) -> CallbackArguments:
        part = self.part
        cell = cast("Cell", part.cell_at(key))
        value = cell.value if cell.fresh else part.read(cell)
        arguments = window_arguments(part, key, cell.row or cell.mark, value)
        part.delete(cell)
        return arguments


def queue_of(part: TablePartition) -> DueQueue:
    """Return a queue for a partition of timers, sessions or windows."""
    return TimedQueue(part) if isinstance(part, TimedPartition) else WindowQueue(part)
