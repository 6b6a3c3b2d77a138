"""Detects state that was written by a different kind of table with the same name.

For example, a new deployment may change a windowed table to a plain table. Changelogs use
Faust's format, which does not record a table's kind. The check therefore infers the kind
from the store keys: a windowed table's keys contain the window bounds, and a set table's
keys contain a length field. The check reads only a few entries, mainly the first and the
last.

A store that was written without this check may contain entries of two kinds.
Such a store is accepted if it has entries of the table's current kind.

One case cannot be detected: a plain table that is restored from the changelog of a
windowed table. Each restored key then includes a window. But an application may put a
window into the key of a plain table on purpose, and the two kinds of key look the same.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from onceflow.columns import window_state_codec as of_aggregates
from onceflow.serialization.json_parsing import parse_strict_json
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.set_table_codec import PRESENT, split_member_key
from onceflow.state.task_store import TaskStore
from onceflow.state.timer_codec import LEGACY_INDEX_VALUE, ROWS_FROM, is_timer_index_key
from onceflow.state.versioned_table_codec import HEADS_FROM, is_version_node_key
from onceflow.state.window_key_codec import (
    AFTER_WINDOWS_KEY,
    BOUNDS_BYTES,
    GRACE_KEY,
    decode_sortable_seconds,
    to_changelog_key,
)

if TYPE_CHECKING:
    from onceflow.engine.stores.table_partition import TablePartition

_WINDOW_METADATA_KEYS: Final = (
    GRACE_KEY,
    to_changelog_key(GRACE_KEY),  # as a plain table restores it
    of_aggregates.NUMBERS_KEY,
)
"""The store keys of metadata entries that only windowed tables and aggregates have."""

_GRACE: Final = re.compile(rb"\[\d+,(\d+|null)\]")
"""Matches the metadata value in which a session aggregate records its closed windows.

A match shows that an aggregate wrote the store. Finding an entry under the metadata key
is not enough, because another kind of table may use the same key for its own data.
"""

_ROWS_FROM_RESTORED: Final = to_changelog_key(ROWS_FROM)[1:]
"""The changelog key suffix of the rows that hold timers or session windows.

A plain table uses its changelog keys as store keys. So if a store key has this suffix, a plain
table was restored from the changelog of a timer or session table.
"""

_LENGTH: Final = b"\0\0"
"""The two zero bytes that identify a store key of a windowed set table.

In such a key, the window bounds are followed by a length field, which begins with these bytes.
"""

_SHORT_S, _LONG_S = 1e-3, 1e20
"""The smallest and the largest plausible start or end time of a window, in seconds.

They are used to guess whether a store key begins with window bounds. The sign of a time is
ignored, and zero is plausible too.
"""

_DATES_S = 1e12
"""An upper limit for plausible timestamps in seconds."""


def is_written_by_other_table_kind(part: TablePartition, layout: StoreKeyLayout) -> bool:
    """Return whether the stored entries come from another kind of table with the same name.

    That happens, for example, if the code has changed a windowed table into a plain table.
    ``layout`` is the key layout that the table has now.
    """
    table, store = part.codec.name, part.store
    first, last = store.first_key(table), store.last_key(table)
    if first is None or last is None:
        return False
    if layout is StoreKeyLayout.PLAIN:
        return _has_window_metadata(store, table) or all(
            _has_window_prefix(each) or _is_set_member_row(each, store.get(table, each))
            for each in (first, last)
        )
    if layout is StoreKeyLayout.SETS:
        return _has_window_prefix(first) and _has_window_prefix(last)
    window = store.last_key(table, AFTER_WINDOWS_KEY)
    if window is not None and not _may_start_with_window_bounds(window):
        return True
    return layout is StoreKeyLayout.WINDOWED and any(
        _is_row_of_other_window_kind(part, each)
        for each in (first, window or first)
        if each != GRACE_KEY and (each > AFTER_WINDOWS_KEY or _may_start_with_window_bounds(each))
    )


def _decode_bounds_s(key: bytes) -> tuple[float, float]:
    return decode_sortable_seconds(key[:8]), decode_sortable_seconds(key[8:BOUNDS_BYTES])


# -- checks for windowed tables --


def _may_start_with_window_bounds(key: bytes) -> bool:
    """Return whether a store key could begin with the two time bounds of a window.

    This is a plausibility check. The first bytes are decoded as two times in seconds. Each time
    must be zero, or have an absolute value between `_SHORT_S` and `_LONG_S`.
    """
    if len(key) < BOUNDS_BYTES:
        return False
    return all(each == 0 or _SHORT_S <= abs(each) <= _LONG_S for each in _decode_bounds_s(key))


def _is_row_of_other_window_kind(part: TablePartition, key: bytes) -> bool:
    """Return whether the entry at ``key`` was written by another kind of time-based table.

    The time-based kinds are windowed tables, versioned tables and timers. Their store keys all
    begin with window bounds, so an entry of one kind is easily mistaken for another kind.
    """
    if is_version_node_key(key) != (part.rows_from == HEADS_FROM):
        return True
    if key > AFTER_WINDOWS_KEY:
        return False
    index_value = part.index_entry_value
    if is_timer_index_key(key) != (index_value is not None):
        return True
    if index_value is not None:
        return part.store.get(part.codec.name, key) not in {LEGACY_INDEX_VALUE, index_value}
    if key[BOUNDS_BYTES:].startswith(_LENGTH) and part.store.get(part.codec.name, key) == PRESENT:
        return True
    # Sliding windows are kept as blocks. Others end a tenth of a second before the next one.
    is_block = all(each.is_integer() for each in _decode_bounds_s(key))
    return is_block and not part.has_blocks and part.rows_from is None


# -- checks for tables without windows --


def _has_window_metadata(store: TaskStore, table: str) -> bool:
    """Return whether a store has bookkeeping entries that a plain table would never write.

    Only tables with windows or timers write such entries, for example to save the grace period.
    """
    last = store.last_key(table) or b""
    return (
        any(store.get(table, each) is not None for each in _WINDOW_METADATA_KEYS)
        or last.startswith(ROWS_FROM)
        or last.endswith(_ROWS_FROM_RESTORED)
        or _GRACE.fullmatch(store.get(table, of_aggregates.GRACE_KEY) or b"") is not None
    )


def _has_window_prefix(key: bytes) -> bool:
    """Return whether a store key looks as if it begins with the bounds of a Faust window.

    Faust's bounds are ``(start, start + size - 0.1)``, in seconds.
    """
    if len(key) <= BOUNDS_BYTES:
        return False
    start_s, end_s = _decode_bounds_s(key)
    size_s = end_s - start_s + 0.1
    is_date = abs(start_s) <= _DATES_S and abs(end_s) <= _DATES_S
    return is_date and start_s.is_integer() and size_s > _SHORT_S > abs(size_s - round(size_s))


def _is_set_member_row(key: bytes, row: bytes | None) -> bool:
    """Return whether a stored key and value look like a member entry of a set table."""
    _, inner, member = split_member_key(key, windowed=False)
    try:
        return row == PRESENT and bool((parse_strict_json(inner), parse_strict_json(member)))
    except ValueError:
        return False
