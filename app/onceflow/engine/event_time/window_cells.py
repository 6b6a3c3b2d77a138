"""Finds the cache entries of one key in many windows, as a write to hopping windows needs them.

The key is checked and encoded once, and one read of the state store fetches all of its windows.
`TablePartition.cell_to_write` remains the rule: it gets the newest window, and every window in
which the key may have another encoding or type hint.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import starmap
from typing import TYPE_CHECKING, Any, Final

from onceflow.engine.execution.engine_faults import report_engine_fault
from onceflow.engine.stores.cache_entry import ABSENT, TableCacheEntry
from onceflow.limits import WINDOW_CODES_MAX
from onceflow.serialization.stored_value import extract_type_hint
from onceflow.serialization.tables.key_equality import get_key_classes
from onceflow.state.window_key_codec import BOUNDS_BYTES, encode_window_bounds

if TYPE_CHECKING:
    from onceflow.decisions.event_time.fixed_windows import WindowRange
    from onceflow.engine.stores.table_partition import TablePartition

_encode_bounds: Final = lru_cache(WINDOW_CODES_MAX)(encode_window_bounds)

_REFERENCE_BYTES: Final = 8
"""The memory that a pane needs for each of a key's entries."""


def get_pane_cells(
    part: TablePartition,
    pane: dict[Any, list[TableCacheEntry]],
    key: Any,
    windows: Sequence[WindowRange],
) -> list[TableCacheEntry]:
    """Return the entries of ``key`` in all ``windows`` of a pane, and remember them in ``pane``."""
    is_text = key.__class__ is str
    # Keys such as 1 and 1.0 are equal, and others are unhashable.
    index = key if is_text else (part.codec.store_key((key, windows[0])), get_key_classes(key))
    cells = pane.get(index)
    # Where a key is missing, it may have got an entry under another encoding by now.
    if cells is None or not (is_text or all(each.value is not ABSENT for each in cells)):
        cells = _find_own_cells(part, key, windows)
        if cells is None:
            return _find_each(part, key, windows)
        pane[index] = cells
        part.cells_per_key = len(cells) or 1
        part.row_bytes += _REFERENCE_BYTES * len(cells)
    return cells


def find_window_cells(
    part: TablePartition, key: Any, windows: Sequence[WindowRange]
) -> list[TableCacheEntry]:
    """Return the cache entries for a write of ``key`` to each of ``windows``."""
    return _find_own_cells(part, key, windows) or _find_each(part, key, windows)


def _find_each(
    part: TablePartition, key: Any, windows: Sequence[WindowRange]
) -> list[TableCacheEntry]:
    return [part.cell_to_write((key, each)) for each in windows]


def _find_own_cells(
    part: TablePartition, key: Any, windows: Sequence[WindowRange]
) -> list[TableCacheEntry] | None:
    """Return the entries of ``key``, or None unless all have its own encoding and type hint."""
    if not windows:
        return []
    codec, place = part.codec, (key, windows[-1])
    newest, mark = part.cell_to_write(place), codec.key_type_hint(place)
    if len(windows) == 1:
        return [newest] if newest.mark == mark else None
    if part.write_placement is not None:
        return None  # A global table checks the first write to each entry.
    heads, inner = [*starmap(_encode_bounds, windows)], codec.store_key(place)[BOUNDS_BYTES:]
    if key.__class__ is not str and _may_have_alias(part, place, heads):
        return None
    store_keys, cached = [head + inner for head in heads], part.by_store_key
    owner = key.__class__ if key.__class__ in (str, int) else get_key_classes(key)
    for head in part.prefetched.keys() & heads:  # These were the newest for earlier records.
        if head + inner in part.prefetched[head]:
            part.cell_to_write((key, windows[heads.index(head)]))
    missing = [each for each in store_keys if each not in cached]
    for store_key, row in zip(missing, _read_rows(part, missing), strict=True):
        if row is None:
            cell = cached[store_key] = TableCacheEntry(store_key, None, mark)
            cell.owner = owner
        else:
            stored_mark = extract_type_hint(row) if codec.marks_keys else b""
            cached[store_key] = TableCacheEntry(store_key, row, stored_mark)
            part.row_bytes += len(row)
    cells = [*map(cached.__getitem__, store_keys)]
    return cells if {each.mark for each in cells} == {mark} else None


def _may_have_alias(part: TablePartition, place: tuple[Any, Any], heads: list[bytes]) -> bool:
    """Return whether the key of ``place`` may have another encoding in one of the windows."""
    if part.store_keys.may_have_other_key_encoding(part.codec.variety(place[0])):
        return True
    if (legacy := part.codec.legacy_key(place)) is None:
        return False
    store_keys = [head + legacy[BOUNDS_BYTES:] for head in heads]
    is_cached = not part.by_store_key.keys().isdisjoint(store_keys)
    return is_cached or any(row is not None for row in _read_rows(part, store_keys))


def _read_rows(part: TablePartition, store_keys: list[bytes]) -> list[bytes | None]:
    """Read ascending keys from the store. A window that this transaction has closed is missing."""
    wanted = [each for each in store_keys if each >= part.expired.stop]
    try:
        rows = part.store.get_many(part.codec.name, wanted) if wanted else []
    except Exception as error:
        report_engine_fault(error)
        raise
    return [*[None] * (len(store_keys) - len(wanted)), *rows]
