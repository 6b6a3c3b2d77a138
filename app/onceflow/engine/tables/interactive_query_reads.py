"""Reads a table's entries from an open store, for interactive queries.

A store contains only committed state. The entries of a key are found without scanning other keys.
In windowed tables this takes one seek per window, because store keys begin with the window.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from itertools import islice
from typing import Any, NamedTuple, cast

from onceflow.engine.execution.uncommitted_writes import UncommittedRows
from onceflow.engine.stores.equal_key_lookup import (
    committed_key_seeker,
    has_same_quote_count,
    iter_equal_keys,
    iter_equal_set_prefixes,
)
from onceflow.engine.tables.row_decoders import (
    RowDecoder,
    RowFilter,
    TimerOrSessionRowDecoder,
    WindowBounds,
)
from onceflow.engine.tables.store_overlay import StoreOverlay
from onceflow.environment import env
from onceflow.kafka.partitioner import partition_for
from onceflow.limits import STATE_ROWS_SCANNED_MAX
from onceflow.serialization.tables.key_prefixes import find_prefix_end
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.set_table_codec import build_set_key_range_end
from onceflow.state.task_store import TaskStore
from onceflow.state.timer_codec import session_page_key, unpack_timer_or_session_row

STATE_TIME_SLICE_S = 0.001
"""How long an interactive query reads entries before it yields to the event loop."""


_KEYS_SAMPLED = 8
"""How many table keys are sampled to detect keys that are stored in the wrong partition.

A few are enough, because an application usually writes the same kinds of key for every record.
"""

_ROWS_PER_TIME_CHECK = 32
"""The number of rows read between two checks of the elapsed time."""


class StoredTablePartition(NamedTuple):
    """The location of a table partition: an open store and its RocksDB column family."""

    store: TaskStore
    family: str

    def with_uncommitted(self, rows: UncommittedRows | None) -> StoredTablePartition:
        """Return a partition in which the functions of this module also find ``rows``."""
        if not rows:
            return self
        return self._replace(store=cast("TaskStore", StoreOverlay(self.store, rows)))


class FormattedRow(NamedTuple):
    """A table entry as it appears in a query response."""

    key: Any
    window: WindowBounds | None
    value: Any


class RowPage(NamedTuple):
    """One page of query results, and the store key at which the next page begins.

    ``next_key`` is None on the last page.
    """

    rows: list[FormattedRow]
    next_key: bytes | None


Candidates = Generator[tuple[bytes, bytes | None]]
"""A generator of the (store key, encoded value) pairs that may match a query.

The value is None if the key does not exist.
"""


async def read_page_of_rows(
    partition: StoredTablePartition,
    decoder: RowDecoder,
    row_filter: RowFilter,
    start: bytes,
    limit: int,
) -> RowPage:
    """Return one page of the entries that match a query, beginning at the key ``start``.

    Other tasks run during the read, and may close the store. The page is then incomplete, so the
    caller must check that the store is still open.
    """
    rows: list[FormattedRow] = []
    turn_s = env.monotonic()
    with closing(_iter_candidate_rows(partition, decoder, row_filter, start)) as found:
        for scanned, (store_key, row) in enumerate(found):
            if len(rows) >= limit or scanned >= STATE_ROWS_SCANNED_MAX:
                return RowPage(rows, store_key)
            if (
                row is not None
                and store_key not in decoder.metadata_keys
                and store_key >= decoder.rows_from
            ):
                rows += _format_matching_rows(decoder, row_filter, store_key, row)
            if (
                scanned % _ROWS_PER_TIME_CHECK == 0
                and env.monotonic() - turn_s > STATE_TIME_SLICE_S
            ):
                await asyncio.sleep(0)
                turn_s = env.monotonic()
    return RowPage(rows, None)


def read_single_value(
    partition: StoredTablePartition, decoder: RowDecoder, forms: Iterable[bytes]
) -> tuple[WindowBounds | None, Any] | None:
    """Look up one key in a table that has a single value per key.

    A query's key may have been stored in one of several encodings. ``forms`` lists these
    encodings, and they are tried in order.

    Return the first entry that is found as a (window, value) pair, or None if there is none.
    """
    store, family = partition
    for form in forms:
        store_key = decoder.key_suffix(form)
        row = store.get(family, store_key)
        if row is not None and (found := decoder.decode_values(decoder.split_key(store_key), row)):
            return found[0]
    return None


def iter_stored_equal_key_encodings(
    partition: StoredTablePartition, decoder: RowDecoder, row_filter: RowFilter, key: Any
) -> Iterator[bytes]:
    """Yield each JSON encoding under which a key equal to ``key`` is stored.

    For example, the key 1 may be stored as 1.0. Only the windows that may match the filter are
    searched.
    """
    seek, own = committed_key_seeker(*partition), next(iter(row_filter.keys or ()), b"")
    if decoder.bounds_bytes is None:
        return
    for bounds in (
        _iter_window_bounds(partition, decoder, row_filter, b"") if decoder.bounds_bytes else [b""]
    ):
        head = bounds + decoder.key_suffix(b"0")[:-1]
        if decoder.has_members:
            found = iter_equal_set_prefixes(key, bounds, seek)
        else:
            found = (
                each
                for each in iter_equal_keys(key, head, seek)
                if partition.store.get(partition.family, each)
            )
        yield from (form for each in found if has_same_quote_count(form := each[len(head) :], own))


def _format_matching_rows(
    decoder: RowDecoder, row_filter: RowFilter, store_key: bytes, row: bytes
) -> Iterator[FormattedRow]:
    key = decoder.split_key(store_key)
    if row_filter.matches_key(key, decoder.open_ms):
        for window, value in decoder.decode_values(key, row):
            if row_filter.matches_window(window, decoder.open_ms):
                yield FormattedRow(decoder.format_key(key.inner), window, value)


def _iter_candidate_rows(
    partition: StoredTablePartition, decoder: RowDecoder, row_filter: RowFilter, start: bytes
) -> Candidates:
    """Yield the rows that may match the filter, in store key order."""
    if row_filter.keys is None or decoder.bounds_bytes is None:
        yield from _scan_candidate_rows(partition, decoder, row_filter, start)
        return
    own_keys = sorted(map(decoder.key_suffix, row_filter.keys))
    if not decoder.bounds_bytes:
        yield from _look_up_candidate_rows(partition, decoder, own_keys, start)
        return
    for bounds in _iter_window_bounds(partition, decoder, row_filter, start):
        yield bounds, None
        yield from _look_up_candidate_rows(
            partition, decoder, [bounds + each for each in own_keys], start
        )


def _scan_candidate_rows(
    partition: StoredTablePartition, decoder: RowDecoder, row_filter: RowFilter, start: bytes
) -> Candidates:
    store, family = partition
    if (
        decoder.layout is not StoreKeyLayout.PLAIN
        or decoder.bounds_bytes
        or b"" in row_filter.prefixes
    ):
        yield from store.scan(family, max(start, decoder.rows_from))
        return
    for prefix in sorted(row_filter.prefixes):
        yield from store.scan(family, max(start, prefix), find_prefix_end(prefix))


def _look_up_candidate_rows(
    partition: StoredTablePartition, decoder: RowDecoder, keys: Iterable[bytes], start: bytes
) -> Candidates:
    store, family = partition
    for key in keys:
        if decoder.has_members:
            yield from store.scan(family, max(start, key), build_set_key_range_end(key))
            continue
        row = store.get(family, key)
        if key >= start:
            yield key, row
        if row is not None and isinstance(decoder, TimerOrSessionRowDecoder):
            for page in sorted(
                session_page_key(key, last_ms) for last_ms in unpack_timer_or_session_row(row).pages
            ):
                if page >= start:
                    yield page, store.get(family, page)


def _iter_window_bounds(
    partition: StoredTablePartition, decoder: RowDecoder, row_filter: RowFilter, start: bytes
) -> Iterator[bytes]:
    """Yield the encoded bounds of each stored window that may match the filter."""
    store, family = partition
    length = decoder.bounds_bytes or 0
    stop = None
    if row_filter.timestamp_ms is not None:
        if decoder.size_ms is not None:
            start = max(start, decoder.bounds_prefix(row_filter.timestamp_ms - 2 * decoder.size_ms))
        until_ms = row_filter.timestamp_ms if row_filter.until_ms is None else row_filter.until_ms
        stop = decoder.bounds_prefix(until_ms + 1)
    at: bytes | None = start[:length]
    while at is not None:
        found = store.first_key(family, at)
        if found is None or (stop is not None and found >= stop):
            return
        yield found[:length]
        at = find_prefix_end(found[:length])


def has_keys_in_wrong_partition(
    decoder: RowDecoder, store_keys: Iterable[bytes], number: int, count: int
) -> bool:
    """Return whether a table partition holds a key that hashes to another partition.

    ``store_keys`` come from partition ``number`` of a table with ``count`` partitions. Only
    the first keys are checked, so the result False is no proof.
    """
    if decoder.bounds_bytes is None:
        return False  # Joins have the keys of their records.
    for store_key in islice(store_keys, _KEYS_SAMPLED):
        # An earlier application version may have left entries of another kind, with shorter keys.
        is_row = len(store_key) > decoder.bounds_bytes and store_key >= decoder.rows_from
        if not is_row or store_key in decoder.metadata_keys:
            continue
        if partition_for(decoder.record_key(decoder.split_key(store_key).inner), count) != number:
            return True
    return False
