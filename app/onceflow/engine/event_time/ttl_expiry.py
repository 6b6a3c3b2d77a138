"""Finds and deletes the expired entries of tables with a TTL.

If a table has an ``on_expire`` callback, each entry expires like a timer, in time order with the
other timers. `TtlQueue` handles expiry between records, and `DueTtlEntries` handles expiry just
before a commit.

If a table has no such callback, the order does not matter. `purge_expired_entries` then deletes the
entries in bulk, after all callbacks have run.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import filterfalse, islice
from typing import cast

from onceflow.engine.event_time.due_entry_scan import MORE_DUE_KEY, DueEntryCollector
from onceflow.engine.event_time.timer_queues import DueTimeQueue
from onceflow.engine.event_time.ttl_partition import TtlCallbackPartition, TtlPartition
from onceflow.engine.event_time.window_and_timer_callbacks import WindowOrTimerCallbackArgs
from onceflow.engine.stores.cache_entry import TableCacheEntry
from onceflow.engine.stores.table_base import StoredTable
from onceflow.environment import env
from onceflow.serialization.stored_value import (
    TIME_DIGITS,
    build_index_keys,
    find_keys_written_by,
    read_write_time_ms,
)
from onceflow.state.ttl_codec import split_index_key

_SCANNED_PER_WRITE = 2
"""How many extra TTL index entries a transaction may scan per changed table entry.

Each transaction scans a limited part of the TTL index to find expired entries. The limit
grows with the number of writes, so that expiry keeps up with any write rate.
"""


def _scan_due_entries(part: TtlPartition, watermark_ms: int) -> tuple[list[bytes], list[bytes]]:
    """Scan the TTL index for the table entries that may have expired at a watermark.

    An index key consists of a time and the store key of a table entry. One RocksDB entry of
    the index can hold a block of several index keys. The scan has a size limit, which grows
    with the number of entries that the transaction has changed.

    Returns:
        The keys of the RocksDB entries that were read, and the index keys that they hold.
    """
    extra = _SCANNED_PER_WRITE * len(part.dirty)
    return part.expiry.scan_ttl_index(part.horizon_key(watermark_ms), extra)


def purge_expired_entries(part: TtlPartition, watermark_ms: int) -> int:
    """Delete the stored entries that have expired at a watermark, and return their number."""
    watermark_ms = part.limit_time_ms(watermark_ms)
    if not (part.is_dirty or part.has_due_rows(watermark_ms)):
        part.skip_search(watermark_ms)
        return 0
    stored_keys, index_keys = _scan_due_entries(part, watermark_ms)
    horizon = part.horizon_key(watermark_ms)
    part.postponed += filter(horizon.__le__, index_keys)  # the rest of a partly due block
    rows = _read_indexed_rows(part, [*filter(horizon.__gt__, index_keys)])
    expired = find_keys_written_by(rows.items(), watermark_ms - part.ttl_ms)
    cached = part.by_store_key
    part.purge([*filterfalse(cached.__contains__, expired)])
    for store_key in filter(cached.__contains__, expired):
        part.delete(cached[store_key])
    _finish_index_range(part, stored_keys, rows, expired, watermark_ms)
    return len(expired)


def _read_indexed_rows(
    part: TtlPartition, index_keys: Sequence[bytes]
) -> dict[bytes, bytes | None]:
    """Return the table rows that TTL index keys point to, as a dict by store key.

    The result includes uncommitted writes. A deleted row is None.
    """
    store_keys = [each[TIME_DIGITS:] for each in index_keys]
    stored = part.store.get_many(part.codec.name, store_keys) if store_keys else []
    rows = dict(zip(store_keys, stored, strict=True))
    cached = part.by_store_key
    rows.update({key: cached[key].row for key in filter(cached.__contains__, store_keys)})
    return rows


def _finish_index_range(
    part: TtlPartition,
    index_keys: Sequence[bytes],
    rows: Mapping[bytes, bytes | None],
    deleted_keys: Collection[bytes],
    watermark_ms: int,
) -> None:
    """Update the TTL index after a range of it was scanned for expired rows.

    The scanned index entries are scheduled for removal. Some of their rows may not have
    expired, for example because they were written again. These rows get new index entries.

    A row has no write time if it was written before the table had a TTL. The TTL of such a
    row starts at ``watermark_ms``.

    Args:
        part: The table partition.
        index_keys: The keys of the scanned index entries, in order.
        rows: The table rows that these entries point to, by store key. A missing row is None.
        deleted_keys: The store keys of the rows that were deleted because they expired.
        watermark_ms: The table's watermark.
    """
    if not index_keys:
        return
    # A range from the start of the index would overlap all earlier ones, which slows reads.
    part.handled_range = index_keys[0], index_keys[-1] + b"\x00"
    if len(deleted_keys) == len(rows):
        return
    deleted = frozenset(deleted_keys)
    for store_key, row in rows.items():
        if row is None or store_key in deleted:
            continue
        if read_write_time_ms(row) is None:
            cell = cast("TableCacheEntry", part.find_cache_entry_by_store_key(store_key))
            env.reach("ttl_started")
            part.start_ttl(cell, watermark_ms)
        else:
            part.postponed += build_index_keys([(store_key, row)])
    if part.postponed:
        env.reach("expiry_postponed")


def _pop_entry(part: TtlCallbackPartition, store_key: bytes) -> WindowOrTimerCallbackArgs:
    return part.pop_entry(cast("TableCacheEntry", part.find_cache_entry_by_store_key(store_key)))


class DueTtlEntries(DueEntryCollector):
    """Collects the expired entries of one table partition for the ``on_expire`` callback."""

    part: TtlCallbackPartition

    def __init__(self, table: StoredTable, part: TtlCallbackPartition, watermark_ms: int) -> None:
        self._seen = len(part.unindexed)
        """How many newly created table entries `requeue_written_rows` has already handled.

        The value is an index into the list ``part.unindexed``.
        """
        self._last_visited: tuple[int, bytes] | None = None
        self._overdue: set[bytes] = set()
        """The keys of entries that were already expired when a callback created them.

        These entries are handled in the next transaction.
        """
        super().__init__(table, part, watermark_ms)

    def read_due_rows(self) -> dict[bytes, bytes]:
        """Return the keys of the stored TTL index entries that are due at the watermark.

        Each transaction reads only a limited number of keys. The base class expects a dict of
        rows, so each key is mapped to the placeholder ``b""``.
        """
        return dict.fromkeys(_scan_due_entries(self.part, self.watermark_ms)[0], b"")

    def parse_index_key(self, store_key: bytes) -> tuple[int, bytes]:
        """Split a TTL index key into (earliest possible expiry time, key of the table row)."""
        written_ms, row_key = split_index_key(store_key)
        return written_ms + self.part.ttl_ms, row_key

    def due_index_keys(self) -> set[bytes]:
        """Return the TTL index keys that are old enough for their rows to have expired.

        Rows that the current transaction created are included, although their index keys are
        not stored yet.
        """
        created = (each for each in self.part.build_new_index_keys() if each < self.horizon)
        return {*self.stored, *created}

    def iter_index_entries(self) -> Iterator[tuple[int, bytes]]:
        """Yield the due entries of the TTL index, earliest first.

        The caller may stop early if the transaction runs out of time. The last yielded entry is
        therefore remembered, so that `finish` knows where the next transaction must continue.
        """
        for entry in self.index_entries:
            if entry[1] != MORE_DUE_KEY:
                self._last_visited = entry
            yield entry

    def get_due_ms(self, row_key: bytes) -> int | None:
        """Return when a table entry expires; None if it is missing or has no write time."""
        # An entry that was already expired when a callback created it waits for the next epoch.
        return None if row_key in self._overdue else self.part.get_due_ms(row_key)

    def pop_due(self, row_key: bytes) -> WindowOrTimerCallbackArgs:
        """Delete an expired entry, and return the arguments of its callback."""
        self.closed_count += 1
        return _pop_entry(self.part, row_key)

    def requeue_written_rows(self, watermark_ms: int) -> None:
        """After a callback has created table entries, add them to the expiry queue.

        An entry that is already expired at ``watermark_ms`` is not queued. It is left for the
        next transaction.
        """
        created = self.part.unindexed
        for cell in created[self._seen :]:
            if (self.part.get_due_ms(cell.store_key) or watermark_ms) > watermark_ms:
                self._overdue.discard(cell.store_key)
                self.entries.requeue(cell.store_key)
            else:
                self._overdue.add(cell.store_key)
        self._seen = len(created)

    def finish(self, *, is_left: bool) -> None:
        """Update the TTL index after the ``on_expire`` callbacks of this transaction have run.

        A transaction may not get through all the index entries that are due. The entries that it
        visited are scheduled for removal, and their rows are indexed again if they still exist.
        The next transaction continues at the first entry that was not visited.
        """
        del is_left
        part, last = self.part, self._last_visited
        visited = [each for each in self.stored if last and self.parse_index_key(each) <= last]
        _finish_index_range(part, visited, _read_indexed_rows(part, visited), (), self.watermark_ms)
        for each in islice(self.stored, len(visited), len(visited) + 1):
            part.expiry.resume_next_scan_at(each)


class TtlQueue(DueTimeQueue):
    """A priority queue of one table partition's entries, ordered by TTL expiry time.

    The queue is used only for tables with an ``on_expire`` callback.
    """

    part: TtlCallbackPartition

    def __init__(self, part: TtlCallbackPartition) -> None:
        super().__init__(part)
        self._seen = 0
        """How many of the table entries created in this transaction are already on the heap."""

    def first_due_ms(self, watermark_ms: int) -> int | None:
        """Return the expiry time of the next expired entry, or None if no entry has expired.

        A key may be written again after its entry has expired, but before ``on_expire`` was
        called for that entry. The call is then still due. Such overwritten entries come first,
        regardless of ``watermark_ms``.
        """
        overwritten = self.part.overwritten
        return overwritten[0].timestamp_ms if overwritten else super().first_due_ms(watermark_ms)

    def _to_heap_item(self, store_key: bytes) -> tuple[int, bytes]:
        written_ms, row_key = split_index_key(store_key)
        return written_ms + self.part.ttl_ms, row_key

    def _push_written_entries(self) -> None:
        created = self.part.unindexed
        seen, self._seen = self._seen, len(created)
        for cell in created[seen:]:
            self._push_at_due_time(cell.store_key)

    def get_due_ms(self, key: bytes) -> int | None:
        return self.part.get_due_ms(key)

    def delete_entry(self, key: bytes) -> WindowOrTimerCallbackArgs:
        return _pop_entry(self.part, key)
