"""Scans a table partition together with the entries that the current epoch has changed.

A scan costs in proportion to the entries that it passes. The changed entries are indexed when a
scan first needs them, so an epoch without scans pays nothing.
"""

from __future__ import annotations

from abc import abstractmethod
from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from heapq import merge
from itertools import islice
from operator import itemgetter
from typing import Any, Final, NamedTuple

from onceflow.engine.stores.cache_entry import ABSENT, TableCacheEntry
from onceflow.engine.stores.codec_protocol import TableCodec
from onceflow.engine.stores.entry_counts import EntryCounter, PartitionCounter
from onceflow.engine.stores.window_expiry import ExpiringPartition
from onceflow.serialization.tables.key_prefixes import KeyRange
from onceflow.state.task_store import TaskStore
from onceflow.state.window_key_codec import GRACE_KEY

type ScannedEntry = tuple[bytes, bytes | TableCacheEntry]
"""A store key with its committed row, or with its cache entry if the epoch has changed it."""

_INSERTED_MAX: Final = 64
"""For more new keys than this, sorting all keys again is faster than inserting each."""


class RowSelection(NamedTuple):
    """What a scan reads.

    Fields:
        ranges: the store keys to read, in order. With None, all are read, in no stated order.
        has_values: whether the caller uses the values. If not, they may be None.
    """

    ranges: Sequence[KeyRange] | None = None
    has_values: bool = True


ALL_ROWS: Final = RowSelection()


class ChangedEntries:
    """Indexes the entries of a partition that one epoch has changed.

    An entry stays listed after a rollback, which restores its committed contents.

    Attributes:
        indexed: how many of the partition's ``dirty`` entries have been indexed.
    """

    __slots__ = ("_by_key", "_keys", "_sorted_keys", "indexed")

    def __init__(self) -> None:
        self.indexed = 0
        self._by_key: dict[bytes, TableCacheEntry] = {}
        self._keys: list[bytes] = []
        """The store keys in the order of their first change."""
        self._sorted_keys: list[bytes] = []

    def update(self, dirty: list[TableCacheEntry]) -> None:
        for cell in dirty[self.indexed :]:
            if cell.store_key not in self._by_key:
                self._keys.append(cell.store_key)
            self._by_key[cell.store_key] = cell
        self.indexed = len(dirty)

    def overlay_all(self, stored: Iterable[tuple[bytes, bytes]]) -> Iterator[ScannedEntry]:
        """Yield the stored entries, and then those that were added before the iteration began."""
        by_key = self._by_key
        changed = islice(self._keys, len(self._keys))
        passed: set[bytes] = set()
        for store_key, row in stored:
            if (cell := by_key.get(store_key)) is not None:
                passed.add(store_key)
            yield store_key, cell or row
        yield from ((each, by_key[each]) for each in changed if each not in passed)

    def overlay_range(
        self, stored: Iterable[tuple[bytes, bytes]], start: bytes, stop: bytes | None
    ) -> Iterator[ScannedEntry]:
        """Yield the entries of a range in key order. ``stored`` has its committed rows."""
        keys = self._sort_keys()
        end = len(keys) if stop is None else bisect_left(keys, stop)
        changed = {each: self._by_key[each] for each in keys[bisect_left(keys, start) : end]}
        if not changed:
            return iter(stored)
        unchanged = (each for each in stored if each[0] not in changed)
        return merge(changed.items(), unchanged, key=itemgetter(0))

    def _sort_keys(self) -> list[bytes]:
        keys = self._sorted_keys
        added = self._keys[len(keys) :]
        if len(added) > _INSERTED_MAX:
            keys += added
            keys.sort()
        else:
            for each in added:
                insort(keys, each)
        return keys


class ScannedPartition(ExpiringPartition):
    """The part of `TablePartition` that reads or counts many entries."""

    __slots__ = ()

    codec: TableCodec
    store: TaskStore
    dirty: list[TableCacheEntry]
    changed_entries: ChangedEntries | None
    counter: EntryCounter | None
    rows_from: bytes | None
    is_plain: bool

    @abstractmethod
    def decode_cell(self, cell: TableCacheEntry) -> Any:
        """Return the decoded value of a cache entry."""

    def items(self) -> Iterator[tuple[Any, Any]]:
        """Iterate over the (key, value) pairs, including uncommitted changes."""
        return self.iter_pairs(self.iter_rows())

    def iter_pairs(self, rows: Iterable[tuple[bytes, bytes, Any]]) -> Iterator[tuple[Any, Any]]:
        """Yield the decoded key and the value of each row.

        Each row is ``(store key, encoded value, decoded value)``. The encoded value is needed
        only because it may begin with a hint of the key's Python type.
        """
        key_of = self.codec.decode_key
        return ((key_of(store_key, row), value) for store_key, row, value in rows)

    def iter_committed_rows(
        self, selection: RowSelection = ALL_ROWS
    ) -> Iterator[tuple[bytes, bytes, Any]]:
        """Yield (store key, encoded value, value) for each committed entry."""
        ranges = [self._whole_range] if selection.ranges is None else selection.ranges
        stored = (row for each in ranges for row in self.store.scan(self.codec.name, *each))
        return self._decode_entries(stored, selection)

    def iter_rows(self, selection: RowSelection = ALL_ROWS) -> Iterator[tuple[bytes, bytes, Any]]:
        """Yield ``(store key, encoded value, value)`` per entry, including uncommitted changes.

        An encoded value begins with a hint, usually empty, that records the key's Python type. If
        an uncommitted value has not been encoded yet, the second item is only that hint.
        """
        changed = self.changed_entries = self.changed_entries or ChangedEntries()
        changed.update(self.dirty)
        scan = partial(self.store.scan, self.codec.name)
        if selection.ranges is None:
            yield from self._decode_entries(
                changed.overlay_all(scan(*self._whole_range)), selection
            )
        for each in selection.ranges or ():
            yield from self._decode_entries(changed.overlay_range(scan(*each), *each), selection)

    @property
    def _whole_range(self) -> tuple[bytes | None, bytes | None]:
        has_metadata = self.codec.windowed or self.rows_from is not None
        return self.rows_from, GRACE_KEY if has_metadata else None

    def _decode_entries(
        self, entries: Iterable[ScannedEntry], selection: RowSelection
    ) -> Iterator[tuple[bytes, bytes, Any]]:
        # Other kinds of table find out from a value which keys it stands for.
        has_values = selection.has_values or not self.is_plain
        for store_key, found in entries:
            if isinstance(found, bytes):
                yield store_key, found, self.codec.decode_value(found) if has_values else None
            elif found.value is not ABSENT:
                is_decoded = found.fresh or not has_values
                value = found.value if is_decoded else self.decode_cell(found)
                yield store_key, found.row or found.mark, value if has_values else None

    def count_entries(self, *, is_committed: bool) -> int:
        """Return the number of entries of a partition that `is_plain`."""
        counter = self.counter
        if not isinstance(counter, PartitionCounter):
            counter = self.counter = self._create_counter()
        return counter.count(self._get_expiry_cutoff_ms(), is_committed=is_committed)

    def _create_counter(self) -> PartitionCounter:
        return PartitionCounter(self.store, self.codec.name, self.dirty, has_ttl=False)

    def _get_expiry_cutoff_ms(self) -> int | None:
        """Return the write time up to which entries have expired; None if none have."""
