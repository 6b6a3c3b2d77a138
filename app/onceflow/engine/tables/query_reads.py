"""Finds rows of a table in an open store, for questions from outside of agents.

What a store has is committed. The rows of a key are found without a search through the others: in
tables with windows by one step per window, because store keys begin with the window.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from itertools import islice
from typing import Any, NamedTuple

from onceflow.engine.stores.equal_key_lookup import equal_keys, equal_prefixes, is_alike, seek_in
from onceflow.engine.tables.row_layouts import RowWish, Shape, TimedShape, Window
from onceflow.environment import env
from onceflow.kafka.partitioner import partition_for
from onceflow.limits import STATE_ROWS_LOOKED_AT_MAX, STATE_TURN_S
from onceflow.state.restore import KeyLayout
from onceflow.state.set_rows import after_prefix
from onceflow.state.task_store import TaskStore
from onceflow.state.timer_rows import page_key, unpack

_KEYS_LOOKED_AT = 8
"""Keys of an epoch or a store that are compared with their partition. A program writes each kind of
key with nearly every record."""

_ROWS_PER_LOOK = 32
"""Rows between two looks at the clock."""


class StoredCopy(NamedTuple):
    """A table's partition in an open store."""

    store: TaskStore
    family: str


class ShownRow(NamedTuple):
    """A row as an answer has it."""

    key: Any
    window: Window | None
    value: Any


class RowPage(NamedTuple):
    """Rows, and the store key at which the next ones begin; None if there are none."""

    rows: list[ShownRow]
    next_key: bytes | None


Candidates = Generator[tuple[bytes, bytes | None], None, None]
"""Store keys and rows; None for a place that was looked at and has none."""


async def read_page(
    copy: StoredCopy, shape: Shape, wish: RowWish, start: bytes, limit: int
) -> RowPage:
    """Return the first rows that match, from a store key on. Lets the event loop work in between.

    The store may be closed meanwhile; then the rows are not complete, which the caller has to see.
    """
    rows: list[ShownRow] = []
    turn_s = env.monotonic()
    with closing(_candidates(copy, shape, wish, start)) as found:
        for looked_at, (store_key, row) in enumerate(found):
            if len(rows) >= limit or looked_at >= STATE_ROWS_LOOKED_AT_MAX:
                return RowPage(rows, store_key)
            if row is not None and store_key not in shape.notes and store_key >= shape.rows_from:
                rows += _shown(shape, wish, store_key, row)
            if looked_at % _ROWS_PER_LOOK == 0 and env.monotonic() - turn_s > STATE_TURN_S:
                await asyncio.sleep(0)
                turn_s = env.monotonic()
    return RowPage(rows, None)


def read_single(
    copy: StoredCopy, shape: Shape, forms: Iterable[bytes]
) -> tuple[Window | None, Any] | None:
    """Return the value of a key, by its possible forms, in a table with one per key."""
    store, family = copy
    for form in forms:
        store_key = shape.own_key(form)
        row = store.get(family, store_key)
        if row is not None and (found := shape.values(shape.split(store_key), row)):
            return found[0]
    return None


def equal_forms(copy: StoredCopy, shape: Shape, wish: RowWish, key: Any) -> Iterator[bytes]:
    """Yield the spellings under which keys that are equal to a key have rows that may match."""
    seek, own = seek_in(*copy), next(iter(wish.keys or ()), b"")
    if shape.bounds_bytes is None:
        return
    for bounds in _windows(copy, shape, wish, b"") if shape.bounds_bytes else [b""]:
        head = bounds + shape.own_key(b"0")[:-1]
        if shape.has_members:
            found = equal_prefixes(key, bounds, seek)
        else:
            found = (
                each for each in equal_keys(key, head, seek) if copy.store.get(copy.family, each)
            )
        yield from (form for each in found if is_alike(form := each[len(head) :], own))


def _shown(shape: Shape, wish: RowWish, store_key: bytes, row: bytes) -> Iterator[ShownRow]:
    key = shape.split(store_key)
    if wish.takes(key, shape.open_ms):
        for window, value in shape.values(key, row):
            if wish.covers(window, shape.open_ms):
                yield ShownRow(shape.key(key.inner), window, value)


def _candidates(copy: StoredCopy, shape: Shape, wish: RowWish, start: bytes) -> Candidates:
    """Yield what may match, in the order of store keys."""
    if wish.keys is None or shape.bounds_bytes is None:
        yield from _scanned(copy, shape, wish, start)
        return
    own_keys = sorted(map(shape.own_key, wish.keys))
    if not shape.bounds_bytes:
        yield from _of_keys(copy, shape, own_keys, start)
        return
    for bounds in _windows(copy, shape, wish, start):
        yield bounds, None
        yield from _of_keys(copy, shape, [bounds + each for each in own_keys], start)


def _scanned(copy: StoredCopy, shape: Shape, wish: RowWish, start: bytes) -> Candidates:
    store, family = copy
    if shape.layout is not KeyLayout.PLAIN or shape.bounds_bytes or b"" in wish.prefixes:
        yield from store.scan(family, max(start, shape.rows_from))
        return
    for prefix in sorted(wish.prefixes):
        yield from store.scan(family, max(start, prefix), _behind(prefix))


def _of_keys(copy: StoredCopy, shape: Shape, keys: Iterable[bytes], start: bytes) -> Candidates:
    store, family = copy
    for key in keys:
        if shape.has_members:
            yield from store.scan(family, max(start, key), after_prefix(key))
            continue
        row = store.get(family, key)
        if key >= start:
            yield key, row
        if row is not None and isinstance(shape, TimedShape):
            for page in sorted(page_key(key, last_ms) for last_ms in unpack(row).pages):
                if page >= start:
                    yield page, store.get(family, page)


def _windows(copy: StoredCopy, shape: Shape, wish: RowWish, start: bytes) -> Iterator[bytes]:
    """Yield the bounds of the windows that are stored and may match."""
    store, family = copy
    length = shape.bounds_bytes or 0
    behind = None
    if wish.moment_ms is not None:
        if shape.size_ms is not None:
            start = max(start, shape.bounds_from(wish.moment_ms - 2 * shape.size_ms))
        until_ms = wish.moment_ms if wish.until_ms is None else wish.until_ms
        behind = shape.bounds_from(until_ms + 1)
    at: bytes | None = start[:length]
    while at is not None:
        found = store.first_key(family, at)
        if found is None or (behind is not None and found >= behind):
            return
        yield found[:length]
        at = _behind(found[:length])


def _behind(prefix: bytes) -> bytes | None:
    """Return the first key behind all that begin with a prefix; None if there is none."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes([kept[-1] + 1]) if kept else None


def is_scattered(shape: Shape, store_keys: Iterable[bytes], number: int, count: int) -> bool:
    """Return whether one of the first store keys lies elsewhere than its key puts a record.

    An earlier program may have left rows of another kind, whose keys are too short to be taken
    apart.
    """
    if shape.bounds_bytes is None:
        return False  # Joins have the keys of their records.
    for store_key in islice(store_keys, _KEYS_LOOKED_AT):
        is_row = len(store_key) > shape.bounds_bytes and store_key >= shape.rows_from
        if not is_row or store_key in shape.notes:
            continue
        if partition_for(shape.record_key(shape.split(store_key).inner), count) != number:
            return True
    return False
