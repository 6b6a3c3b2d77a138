"""Bulk loading of a table from its changelog.

The caller reads committed changelog records in columns and hands them over; this module turns their
keys into store keys, keeps of each key only the last value of a piece, and writes pieces with the
position that follows them. A piece may end anywhere in the changelog, because it brings its own
position: an interrupted restore goes on where it stopped.

RocksDB's write holds the interpreter, so pieces are bounded (``RESTORE_CHUNK_RECORDS``), and the
caller yields to its event loop between two of them.

Imports no rocksdict: writes go through the store.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from typing import Final

from onceflow.errors import DeserializationError
from onceflow.limits import RESTORE_CHUNK_BYTES, RESTORE_CHUNK_RECORDS
from onceflow.state.keys import from_changelog_many
from onceflow.state.set_rows import fold_operations
from onceflow.state.task_store import Changes, TaskStore


class KeyLayout(Enum):
    """How a table's store keys come from its changelog keys."""

    PLAIN = "plain"
    """As they are."""
    WINDOWED = "windowed"
    """Window bounds first, see ``keys``."""
    SETS = "sets"
    """Rows of set members, see ``set_rows``."""
    WINDOWED_SETS = "windowed_sets"
    """The same behind window bounds."""

    @property
    def is_lasting(self) -> bool:
        """Whether rows never expire. Stock Faust lets the topic's retention delete old windows."""
        return self in {KeyLayout.PLAIN, KeyLayout.SETS}

    @property
    def has_sets(self) -> bool:
        """Whether the changelog has operations on sets instead of the latest value of each key."""
        return self in {KeyLayout.SETS, KeyLayout.WINDOWED_SETS}


def store_rows(
    table: str, layout: KeyLayout, keys: Sequence[bytes | None], values: Sequence[bytes | None]
) -> Mapping[bytes, bytes | None]:
    """Return the rows that consecutive changelog records leave in a store; None deletes a row.

    Raises:
        DeserializationError: a record has no key.
    """
    if None in keys:
        raise DeserializationError(
            f"The changelog of table {table!r} has a record without a key. Neither Faust nor "
            "onceflow writes such records, so another producer is writing to the topic, and the "
            "restored state could be wrong. Find that producer, or reset the table."
        )
    present: list[bytes] = list(keys)  # pyright: ignore[reportAssignmentType] - checked above
    if layout.has_sets:
        return fold_operations(present, values, windowed=layout is KeyLayout.WINDOWED_SETS)
    if layout is KeyLayout.WINDOWED:
        present = from_changelog_many(present)
    return dict(zip(present, values, strict=True))


class RestoreLoader:
    """Loads one table of a store. Keeps no records between calls."""

    def __init__(self, store: TaskStore, table: str, layout: KeyLayout) -> None:
        self._store: Final = store
        self._table: Final = table
        self._layout: Final = layout

    def load(
        self,
        keys: Sequence[bytes | None],
        values: Sequence[bytes | None],
        position: int,
        *,
        now_ms: int,
    ) -> None:
        """Write consecutive records as one piece, all or nothing with their position.

        Args:
            keys: changelog keys; at most RESTORE_CHUNK_RECORDS, else the event loop stands still.
            values: changelog values, None for a tombstone.
            position: the next offset to read after these records.
            now_ms: wall clock.
        """
        rows = store_rows(self._table, self._layout, keys, values)
        self._store.replay(self._table, Changes(rows.items(), (), position), now_ms=now_ms)

    def load_pieces(
        self,
        keys: Sequence[bytes | None],
        values: Sequence[bytes | None],
        offsets: Sequence[int],
        *,
        now_ms: int,
    ) -> Iterator[int]:
        """Write a column of any length in bounded pieces; yields the position after each one.

        Let the event loop run between two steps. Raises as ``load``.
        """
        start = 0
        while start < len(keys):
            stop = _piece_end(keys, values, start)
            position = offsets[stop - 1] + 1
            self.load(keys[start:stop], values[start:stop], position, now_ms=now_ms)
            yield position
            start = stop

    def caught_up(self, *, now_ms: int) -> None:
        """Record that the table has all of its changelog; call it when the end was reached.

        Raises as ``TaskStore.apply``.
        """
        self._store.caught_up(self._table, now_ms=now_ms)


def _piece_end(keys: Sequence[bytes | None], values: Sequence[bytes | None], start: int) -> int:
    """Return the end of the piece from ``start``: within both bounds, but at least one record."""
    stop = min(start + RESTORE_CHUNK_RECORDS, len(keys))
    while stop - start > 1:
        size_bytes = _bytes_in(keys[start:stop]) + _bytes_in(values[start:stop])
        if size_bytes <= RESTORE_CHUNK_BYTES:
            break
        stop = start + (stop - start) // 2
    return stop


def _bytes_in(column: Sequence[bytes | None]) -> int:
    return sum(map(len, filter(None, column)))
