"""Finds out whether an earlier program kept another kind of table by the same name.

Rows do not name their kind, because changelogs are Faust's. But the keys in the store show it: keys
of windows have bounds, keys of sets have the length of a key. The first and the last row suffice.
Earlier versions did not check this, so some stores have rows of two kinds; a table that has rows of
its own kind there is accepted.

If a table without windows is restored from the changelog of one that had windows, the kind cannot
be seen: a program may use the keys of windows in other tables.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from onceflow.columns import aggregate_rows as of_aggregates
from onceflow.columns.json_parsing import read_strictly
from onceflow.state.keys import (
    BEHIND,
    BOUNDS_BYTES,
    GRACE_KEY,
    decode_seconds,
    to_changelog,
)
from onceflow.state.restore import KeyLayout
from onceflow.state.set_rows import PRESENT, split_row
from onceflow.state.task_store import TaskStore
from onceflow.state.timer_rows import ALARM_OF_ANY, ROWS_FROM, is_alarm
from onceflow.state.versioned_rows import HEADS_FROM, is_of_versions

if TYPE_CHECKING:
    from onceflow.engine.stores.table_partition import TablePartition

_MARKS: Final = (
    GRACE_KEY,
    to_changelog(GRACE_KEY),  # as a plain table restores it
    of_aggregates.NUMBERS_KEY,
)
"""Keys of rows that only windows have."""

_GRACE: Final = re.compile(rb"\[\d+,(\d+|null)\]")
"""The row of sessions of aggregates under a key that other tables may have as well."""

_ROWS_FROM_RESTORED: Final = to_changelog(ROWS_FROM)[1:]
"""The end of the keys of timers' rows, as a plain table restores them."""

_LENGTH: Final = b"\0\0"
"""The first bytes of the length of a key, behind the bounds of a set's window."""

_SHORT_S, _LONG_S = 1e-3, 1e20
"""The bounds of all windows lie between these, or are 0; other keys, read as bounds, do not."""

_DATES_S = 1e12
"""Times that are given in seconds are smaller."""


def has_other_kind(part: TablePartition, layout: KeyLayout) -> bool:
    """Return whether an earlier program kept another kind of table by this name."""
    table, store = part.codec.name, part.store
    first, last = store.first_key(table), store.last_key(table)
    if first is None or last is None:
        return False
    if layout is KeyLayout.PLAIN:
        return _has_notes(store, table) or all(
            _has_window(each) or _is_member(each, store.get(table, each)) for each in (first, last)
        )
    if layout is KeyLayout.SETS:
        return _has_window(first) and _has_window(last)
    window = store.last_key(table, BEHIND)
    if window is not None and not _may_be_window(window):
        return True
    return layout is KeyLayout.WINDOWED and any(
        _is_of_others(part, each)
        for each in (first, window or first)
        if each != GRACE_KEY and (each > BEHIND or _may_be_window(each))
    )


def _bounds_s(key: bytes) -> tuple[float, float]:
    return decode_seconds(key[:8]), decode_seconds(key[8:BOUNDS_BYTES])


# -- what a table with windows finds --


def _may_be_window(key: bytes) -> bool:
    """Return whether the first bytes of a key can be bounds of a window."""
    if len(key) < BOUNDS_BYTES:
        return False
    return all(each == 0 or _SHORT_S <= abs(each) <= _LONG_S for each in _bounds_s(key))


def _is_of_others(part: TablePartition, key: bytes) -> bool:
    """Return whether a row with bounds is one of another kind of windows."""
    if is_of_versions(key) != (part.rows_from == HEADS_FROM):
        return True
    if key > BEHIND:
        return False
    alarm = part.alarm
    if is_alarm(key) != (alarm is not None):
        return True
    if alarm is not None:
        return part.store.get(part.codec.name, key) not in {ALARM_OF_ANY, alarm}
    if key[BOUNDS_BYTES:].startswith(_LENGTH) and part.store.get(part.codec.name, key) == PRESENT:
        return True
    # Sliding windows are kept as blocks. Others end a tenth of a second before the next one.
    is_block = all(each.is_integer() for each in _bounds_s(key))
    return is_block and not part.has_blocks and part.rows_from is None


# -- what a table without windows finds --


def _has_notes(store: TaskStore, table: str) -> bool:
    """Return whether there are rows that only windows and timers have."""
    last = store.last_key(table) or b""
    return (
        any(store.get(table, each) is not None for each in _MARKS)
        or last.startswith(ROWS_FROM)
        or last.endswith(_ROWS_FROM_RESTORED)
        or _GRACE.fullmatch(store.get(table, of_aggregates.GRACE_KEY) or b"") is not None
    )


def _has_window(key: bytes) -> bool:
    """Return whether a key begins with a window of whole seconds, a tenth before the next one."""
    if len(key) <= BOUNDS_BYTES:
        return False
    start_s, end_s = _bounds_s(key)
    size_s = end_s - start_s + 0.1
    is_date = abs(start_s) <= _DATES_S and abs(end_s) <= _DATES_S
    return is_date and start_s.is_integer() and size_s > _SHORT_S > abs(size_s - round(size_s))


def _is_member(key: bytes, row: bytes | None) -> bool:
    """Return whether a row is a member of a set."""
    _, inner, member = split_row(key, windowed=False)
    try:
        return row == PRESENT and bool((read_strictly(inner), read_strictly(member)))
    except ValueError:
        return False
