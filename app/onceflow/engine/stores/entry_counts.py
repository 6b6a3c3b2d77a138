"""Keeps the number of entries of a table in memory, from the first ``len(table)`` on.

Nothing is stored: the first call counts the keys in the store. From then on, a partition tells its
counter of each entry that is about to change, and the next call compares only those entries.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Mapping
from typing import Final, Protocol

from onceflow.engine.stores.cache_entry import ABSENT, TableCacheEntry
from onceflow.serialization.stored_value import read_write_time_ms
from onceflow.state.task_store import TaskStore

type _WriteTime = int | None
"""All that a count depends on: when an entry was written, or None if it is missing."""

_NEVER_EXPIRES: Final = 1 << 62
"""Stands for the write time of an entry without a TTL."""

_BUCKET_BITS: Final = 16
"""Write times are kept in buckets of about a minute, so that an update moves few of them."""


class EntryCounter(Protocol):
    """What a partition reports to, once its table has been counted."""

    def note_change(self, cell: TableCacheEntry) -> None:
        """Note that an entry is about to be written, deleted or rolled back."""

    def on_commit(self) -> None:
        """Note that the store has got the changes."""

    def on_abort(self, dirty: list[TableCacheEntry]) -> None:
        """Note that the changes, which are in ``dirty``, are about to be discarded."""


class _WriteTimes:
    """Counts entries by their write times. An entry that can expire takes 8 bytes."""

    def __init__(self) -> None:
        self.total = 0
        self._buckets: dict[int, array[int]] = {}
        self._numbers: list[int] = []

    def replace(self, before: _WriteTime, after: _WriteTime) -> None:
        self.total += (after is not None) - (before is not None)
        if after is not None and after != _NEVER_EXPIRES:
            number = after >> _BUCKET_BITS
            if number not in self._buckets:
                self._buckets[number] = array("q")
                insort(self._numbers, number)
            insort(self._buckets[number], after)
        if before is not None and before != _NEVER_EXPIRES:
            number = before >> _BUCKET_BITS
            bucket = self._buckets[number]
            del bucket[bisect_right(bucket, before) - 1]
            if not bucket:
                del self._buckets[number], self._numbers[bisect_left(self._numbers, number)]

    def count_after(self, cutoff_ms: int | None) -> int:
        if cutoff_ms is None:
            return self.total
        numbers = self._numbers[: bisect_right(self._numbers, cutoff_ms >> _BUCKET_BITS)]
        return self.total - sum(bisect_right(self._buckets[each], cutoff_ms) for each in numbers)


class PartitionCounter:
    """Counts the entries of one partition that has a single value per key.

    Args:
        dirty: the entries that the current epoch has changed so far.
    """

    def __init__(
        self, store: TaskStore, table: str, dirty: list[TableCacheEntry], *, has_ttl: bool
    ) -> None:
        self._store = store
        self._table = table
        self._has_ttl = has_ttl
        self._times = _WriteTimes()
        if has_ttl:
            for _, row in store.scan(table):
                self._times.replace(None, self._read_time(row))
        else:
            self._times.total = sum(1 for _ in store.scan_keys(table))
        rows = store.get_many(table, [cell.store_key for cell in dirty]) if dirty else []
        self._counted = dict(zip(dirty, map(self._read_time, rows), strict=True))
        """How ``_times`` counts each entry that has changed since the last update."""
        self._committed: dict[TableCacheEntry, _WriteTime] = {}
        """The same for the entries that the epoch has changed, as they were before it."""
        self._purged: dict[bytes, _WriteTime] = {}

    def count(self, cutoff_ms: int | None, *, is_committed: bool) -> int:
        """Return the number of entries, without those that were written by ``cutoff_ms``."""
        self._update()
        count = self._times.count_after(cutoff_ms)
        for cell, before in self._committed.items() if is_committed else ():
            count += _is_live(before, cutoff_ms) - _is_live(self._get_time(cell), cutoff_ms)
        return count

    def note_change(self, cell: TableCacheEntry) -> None:
        if cell not in self._counted:
            self._counted[cell] = self._get_time(cell)

    def note_purged(self, store_keys: list[bytes]) -> None:
        """Note the expired entries that the epoch deletes without cache entries."""
        rows = self._store.get_many(self._table, store_keys) if store_keys else []
        self._purged.update(zip(store_keys, map(self._read_time, rows), strict=True))

    def on_commit(self) -> None:
        self._update()
        for before in self._purged.values():
            self._times.replace(before, None)
        self._committed.clear()
        self._purged.clear()

    def on_abort(self, dirty: list[TableCacheEntry]) -> None:
        del dirty
        self._update()
        for cell, before in self._committed.items():
            self._times.replace(self._get_time(cell), before)
        self._committed.clear()
        self._purged.clear()

    def _update(self) -> None:
        for cell, before in self._counted.items():
            self._committed.setdefault(cell, before)
            if (after := self._get_time(cell)) != before:
                self._times.replace(before, after)
        self._counted.clear()

    def _get_time(self, cell: TableCacheEntry) -> _WriteTime:
        return None if cell.value is ABSENT else self._read_time(cell.row or b"")

    def _read_time(self, row: bytes | None) -> _WriteTime:
        if row is None:
            return None
        time_ms = read_write_time_ms(row) if self._has_ttl else None
        return _NEVER_EXPIRES if time_ms is None else time_ms


def _is_live(time_ms: _WriteTime, cutoff_ms: int | None) -> bool:
    return time_ms is not None and (cutoff_ms is None or time_ms > cutoff_ms)


class _Partition(Protocol):
    def has_entry(self, store_key: bytes) -> bool: ...


class _Replica(Protocol):
    def get(self, store_key: bytes, skipped: Mapping[int, object], /) -> bytes | None: ...


class GlobalCounter:
    """Counts the keys of a global table, in this worker's partitions and in its replica.

    A key counts once, even if several partitions have it. A worker needs a new counter when it
    gains or loses a partition.
    """

    def __init__(
        self, parts: Mapping[int, _Partition], replica: _Replica | None, count: int
    ) -> None:
        self.parts = parts
        self.replica = replica
        self._count = count
        self._counted: dict[bytes, bool] = {}
        """Whether each key that has changed since the last update is in the count."""

    def count(self) -> int:
        for store_key, is_counted in self._counted.items():
            self._count += self._has_key(store_key) - is_counted
        self._counted.clear()
        return self._count

    def note_change(self, cell: TableCacheEntry) -> None:
        self._note_keys([cell.store_key])

    def note_replica_changes(self, number: int, store_keys: Iterable[bytes | None]) -> None:
        """Note that the replica is about to write or delete keys of partition ``number``."""
        if number not in self.parts:
            self.count()  # It bounds the noted keys, if the program has stopped counting.
            self._note_keys(each for each in store_keys if each is not None)

    def on_commit(self) -> None:
        self.count()

    def on_abort(self, dirty: list[TableCacheEntry]) -> None:
        self._note_keys(cell.store_key for cell in dirty)

    def _note_keys(self, store_keys: Iterable[bytes]) -> None:
        for each in store_keys:
            if each not in self._counted:
                self._counted[each] = self._has_key(each)

    def _has_key(self, store_key: bytes) -> bool:
        if any(part.has_entry(store_key) for part in self.parts.values()):
            return True
        return self.replica is not None and self.replica.get(store_key, self.parts) is not None
