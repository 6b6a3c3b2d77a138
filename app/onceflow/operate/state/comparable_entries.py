"""Converts changelog rows to entries, so that two copies of a table can be compared.

Some data in the rows depends on the timing of commits: timer index entries, the division of
sessions into pages, the timers of a join, and windows that are due but not yet closed. The entries
omit this data. Both the audit and the check of a rebuilt table compare entries.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any, NamedTuple

from onceflow.engine.tables.row_layouts import (
    AggregateRowDecoder,
    JoinBufferDecoder,
    RowDecoder,
    SessionAggregateDecoder,
    TimerOrSessionRowDecoder,
    WindowBounds,
)


class EntryKey(NamedTuple):
    """Identifies a table entry within a partition.

    Attributes:
        inner: the encoded key.
        member: the encoded member of a set.
        ordinal: distinguishes the records of a join that have the same key and time.
    """

    inner: bytes
    window: WindowBounds | None
    member: bytes = b""
    ordinal: int = 0


def is_internal_row(decoder: RowDecoder, store_key: bytes) -> bool:
    """Return whether a row is a timer index entry or partition metadata, rather than user data."""
    return store_key < decoder.rows_from or store_key in decoder.metadata_keys


def extract_comparable_entries(
    decoder: RowDecoder, rows: Iterable[tuple[bytes, bytes | None]]
) -> dict[EntryKey, Any]:
    """Return the entries in these (store key, row) pairs. User-encoded values remain bytes."""
    if not isinstance(decoder, AggregateRowDecoder | JoinBufferDecoder):
        decoder = replace(decoder, decode=bytes)
    entries: dict[EntryKey, Any] = {}
    for store_key, row in rows:
        if row is None or is_internal_row(decoder, store_key):
            continue
        parts = decoder.split_key(store_key)
        member = (parts.member or b"") if decoder.has_members else b""
        for window, value in decoder.decode_values(parts, row):
            key = EntryKey(parts.inner, window, member)
            while key in entries:
                key = key._replace(ordinal=key.ordinal + 1)
            entries[key] = value
    return entries


def is_entry_window_expired(decoder: RowDecoder, key: EntryKey, closed_ms: int | None) -> bool:
    """Return whether an entry's window has expired, so that a worker may have removed it.

    Args:
        decoder: the row layout of the table.
        key: the key of the entry.
        closed_ms: the table's stream time minus its retention period; None if unknown. The
            retention period counts from the end of a window, or from the last record of a session.
    """
    if closed_ms is None or key.window is None:
        return False
    gap_ms = 0
    if isinstance(decoder, TimerOrSessionRowDecoder):
        gap_ms = decoder.gap_ms
    elif isinstance(decoder, SessionAggregateDecoder):
        gap_ms = decoder.spec.gap_ms or 0
    return key.window.end_ms + max(0, -decoder.open_ms) - gap_ms <= closed_ms


def decode_entry_value(decoder: RowDecoder, value: Any) -> Any:
    """Return the value of an entry in JSON-compatible form."""
    return (
        value
        if isinstance(decoder, AggregateRowDecoder | JoinBufferDecoder)
        else decoder.decode_value(value)
    )
