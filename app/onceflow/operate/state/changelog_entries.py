"""Rebuilds the entries of a table from changelog records that have already been read."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

from onceflow.engine.tables.row_decoders import (
    RowDecoder,
    RowFilter,
    RowKeyParts,
    WindowBounds,
    hide_expired_entries,
    row_sort_key,
)
from onceflow.errors import OnceflowError
from onceflow.limits import STATE_ROWS_HELD_MAX
from onceflow.operate.state.changelog_rows import convert_records_to_rows
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.window_key_codec import from_changelog_keys


class StateRow(NamedTuple):
    """A table entry, with key and value as plain JSON. In a set table, the value is one member."""

    partition: int
    key: Any
    window: WindowBounds | None
    value: Any


def fold_changelog_to_rows(
    layout: StoreKeyLayout, keys: Sequence[bytes | None], values: Sequence[bytes | None]
) -> dict[bytes, bytes | None]:
    """Reduce changelog records to the latest value of each store key.

    The value of a deleted key is None.
    """
    present, values = convert_records_to_rows(layout, keys, values)
    if layout is StoreKeyLayout.WINDOWED:
        present = from_changelog_keys(present)
    return dict(zip(present, values, strict=True))


class TableChangelogSource(NamedTuple):
    """Describes how to read a table or aggregate from its changelog topic.

    Fields:
        shape: The decoder for the table's rows.
        numbers: The partitions to read.
        ttl_cutoffs_ms: For a table with a TTL, a cutoff time for each partition. Entries that were
            written at or before that time have expired.
    """

    table: str
    topic: str
    shape: RowDecoder
    numbers: tuple[int, ...]
    ttl_cutoffs_ms: Mapping[int, int | None] = MappingProxyType({})


ChangelogBatch = tuple[Sequence[bytes | None], Sequence[bytes | None]]
"""Parallel lists of the keys and values of changelog records, in offset order."""


def materialize_entries_from_changelog(
    source: TableChangelogSource,
    number: int,
    changes: Iterable[ChangelogBatch],
    limit: int,
    selection: RowFilter | None = None,
) -> list[StateRow]:
    """Rebuild a table partition from its changelog, and return up to ``limit`` matching entries.

    Raises:
        DeserializationError, TaskCorrupted: The changelog records do not belong to this table.
    """
    selection = selection or RowFilter()
    matching: dict[RowKeyParts, bytes] = {}
    for keys, values in changes:
        _apply_matching_row_changes(
            matching, source, selection, fold_changelog_to_rows(source.shape.layout, keys, values)
        )
        if len(matching) > STATE_ROWS_HELD_MAX:
            raise OnceflowError(
                f"{source.table}[{number}] has more than {STATE_ROWS_HELD_MAX:,} matching "
                "entries, too many to hold in memory until the end of the changelog is reached. "
                "Nothing was changed. Narrow the query with --prefix or --window."
            )
    rows: list[StateRow] = []
    decoder = hide_expired_entries(source.shape, source.ttl_cutoffs_ms.get(number))
    for key in sorted(matching, key=row_sort_key):
        rows += [
            StateRow(number, source.shape.format_key(key.inner), window, value)
            for window, value in decoder.decode_values(key, matching[key])
            if selection.matches_window(window, source.shape.open_ms)
        ]
        if len(rows) >= limit:
            break
    return rows[:limit]


def _apply_matching_row_changes(
    matching: dict[RowKeyParts, bytes],
    source: TableChangelogSource,
    selection: RowFilter,
    changed: Mapping[bytes, bytes | None],
) -> None:
    """Update the dict ``matching`` with the changed rows that pass the filter ``selection``."""
    for store_key, row in changed.items():
        if store_key in source.shape.metadata_keys or store_key < source.shape.rows_from:
            continue
        key = source.shape.split_key(store_key)
        if not selection.matches_key(key, source.shape.open_ms):
            continue
        if row is None:
            matching.pop(key, None)
        else:
            matching[key] = row
