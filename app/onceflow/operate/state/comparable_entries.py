"""Decodes a table's stored rows into entries, so that two copies can be compared.

Two correct copies of a table can have different stored rows, because some rows depend on the timing
of commits. A comparison therefore leaves out:

- The index of timers.
- The way in which sessions are divided into storage pages.
- The timers of a join.
- Windows that are due to close, but have not closed yet.

``onceflow audit`` compares such entries. A blue/green upgrade compares them too, to check a table
that the new version has rebuilt.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any, NamedTuple

from onceflow.engine.tables.row_decoders import (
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
        inner: The entry's encoded key, without the window.
        member: The encoded member, if the table is a set table.
        ordinal: A counter that distinguishes a join's buffered records with the same key and time.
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
    """Decode (store key, stored value) pairs into table entries that can be compared.

    Deleted and internal rows are skipped. Values that use the application's serializer stay bytes.
    """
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
        decoder: The row layout of the table.
        key: The key of the entry.
        closed_ms: The table's stream time minus its retention period, or None if unknown. A window
            has expired if it ended by this time. A session has expired if its last record is no
            later than this time.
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
