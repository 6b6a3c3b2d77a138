"""Turns the rows of a changelog into the entries that two computations of a table must agree on.

Rows also hold what depends on the timing of commits: alarms, the division of sessions into pages,
the timers of a join, and windows that are due but not yet closed. Entries leave all of that out.
The audit and the check of a rebuilt table both compare entries.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any, NamedTuple

from onceflow.engine.tables.row_layouts import (
    AggregateShape,
    SessionsShape,
    Shape,
    TimedShape,
    WaitingShape,
    Window,
)


class EntryKey(NamedTuple):
    """What identifies an entry within a partition.

    Attributes:
        inner: the encoded key.
        member: the encoded member of a set.
        ordinal: tells apart the records of a join that have the same key and time.
    """

    inner: bytes
    window: Window | None
    member: bytes = b""
    ordinal: int = 0


def is_internal(shape: Shape, store_key: bytes) -> bool:
    """Return whether a row is an alarm, or a note that a partition keeps for itself."""
    return store_key < shape.rows_from or store_key in shape.notes


def entries_of(shape: Shape, rows: Iterable[tuple[bytes, bytes | None]]) -> dict[EntryKey, Any]:
    """Return the entries in rows with their store keys. Values that users encode stay bytes."""
    if not isinstance(shape, AggregateShape | WaitingShape):
        shape = replace(shape, decode=bytes)
    entries: dict[EntryKey, Any] = {}
    for store_key, row in rows:
        if row is None or is_internal(shape, store_key):
            continue
        parts = shape.split(store_key)
        member = (parts.member or b"") if shape.has_members else b""
        for window, value in shape.values(parts, row):
            key = EntryKey(parts.inner, window, member)
            while key in entries:
                key = key._replace(ordinal=key.ordinal + 1)
            entries[key] = value
    return entries


def is_due(shape: Shape, key: EntryKey, closed_ms: int | None) -> bool:
    """Return whether the time of an entry is over, so that a worker may have removed it.

    Args:
        shape: of the table.
        key: of the entry.
        closed_ms: the table's stream time minus the time for which it keeps an entry after the end
            of its window, or after the last record of its session; None if it is unknown.
    """
    if closed_ms is None or key.window is None:
        return False
    gap_ms = 0
    if isinstance(shape, TimedShape):
        gap_ms = shape.gap_ms
    elif isinstance(shape, SessionsShape):
        gap_ms = shape.spec.gap_ms or 0
    return key.window.end_ms + max(0, -shape.open_ms) - gap_ms <= closed_ms


def shown_value(shape: Shape, value: Any) -> Any:
    """Return the value of an entry in a form that JSON has."""
    return value if isinstance(shape, AggregateShape | WaitingShape) else shape.value(value)
