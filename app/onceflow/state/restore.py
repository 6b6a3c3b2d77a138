"""Writes changelog records to a state store in bulk, to restore a table.

The caller reads committed changelog records, and passes them as lists of keys and values. This
module converts the keys to store keys, and writes the records in chunks. Within a chunk, only the
last value of each key is written. Each chunk is written together with the next changelog offset. So
a chunk may end at any record, and an interrupted restore resumes where it stopped.

A RocksDB write holds the GIL. So the chunk size is limited (``RESTORE_CHUNK_RECORDS``), and the
caller lets its event loop run between chunks.

This module does not import rocksdict. All writes go through `TaskStore`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from typing import Final

from onceflow.errors import DeserializationError
from onceflow.limits import RESTORE_CHUNK_BYTES, RESTORE_CHUNK_RECORDS
from onceflow.state.set_table_codec import set_operations_to_rows
from onceflow.state.task_store import TableChanges, TaskStore
from onceflow.state.window_key_codec import from_changelog_keys


class StoreKeyLayout(Enum):
    """How a table's changelog keys are converted to the keys in its RocksDB store."""

    PLAIN = "plain"
    """Store keys are identical to changelog keys."""
    WINDOWED = "windowed"
    """Each store key begins with the window's start and end. See ``window_key_codec``."""
    SETS = "sets"
    """The table's values are sets, and each member has its own store key.

    See ``set_table_codec``.
    """
    WINDOWED_SETS = "windowed_sets"
    """The table is windowed, and its values are sets.

    Each set member has its own store key, which begins with the window's start and end.
    """

    @property
    def is_permanent(self) -> bool:
        """Whether the table's entries are permanent, which is true if it has no windows.

        The changelog must then keep them forever. For a windowed table, Faust lets the topic's
        retention delete old windows.
        """
        return self in {StoreKeyLayout.PLAIN, StoreKeyLayout.SETS}

    @property
    def has_sets(self) -> bool:
        """Whether the table is a set table.

        The changelog of a set table holds operations on sets, instead of the latest value of each
        key.
        """
        return self in {StoreKeyLayout.SETS, StoreKeyLayout.WINDOWED_SETS}


def to_store_rows(
    table: str, layout: StoreKeyLayout, keys: Sequence[bytes | None], values: Sequence[bytes | None]
) -> Mapping[bytes, bytes | None]:
    """Convert consecutive changelog records to the rows to write to a store.

    Only the last value of each key is kept. A value of None means that the row is to be deleted.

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
        return set_operations_to_rows(
            present, values, windowed=layout is StoreKeyLayout.WINDOWED_SETS
        )
    if layout is StoreKeyLayout.WINDOWED:
        present = from_changelog_keys(present)
    return dict(zip(present, values, strict=True))


class RestoreLoader:
    """Writes changelog records to one table of a state store during a restore.

    It buffers no records between calls.
    """

    def __init__(self, store: TaskStore, table: str, layout: StoreKeyLayout) -> None:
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
        """Write changelog records to the store, atomically with the next changelog offset.

        Args:
            keys: The keys of consecutive changelog records. Pass at most RESTORE_CHUNK_RECORDS
                keys, because a larger write stalls the event loop.
            values: The values of these records. None is a tombstone.
            position: The next offset to read after these records.
            now_ms: The current wall-clock time.
        """
        rows = to_store_rows(self._table, self._layout, keys, values)
        self._store.replay(self._table, TableChanges(rows.items(), (), position), now_ms=now_ms)

    def write_changelog_in_chunks(
        self,
        keys: Sequence[bytes | None],
        values: Sequence[bytes | None],
        offsets: Sequence[int],
        *,
        now_ms: int,
    ) -> Iterator[int]:
        """Call `load` on chunks of changelog records, and yield the next offset after each chunk.

        The caller should let the event loop run between chunks.
        """
        start = 0
        while start < len(keys):
            stop = _find_chunk_end(keys, values, start)
            position = offsets[stop - 1] + 1
            self.load(keys[start:stop], values[start:stop], position, now_ms=now_ms)
            yield position
            start = stop

    def mark_caught_up(self, *, now_ms: int) -> None:
        """Record that the table has reached the end of its changelog.

        Raises the same errors as ``TaskStore.apply``.
        """
        self._store.mark_caught_up(self._table, now_ms=now_ms)


def _find_chunk_end(
    keys: Sequence[bytes | None], values: Sequence[bytes | None], start: int
) -> int:
    """Return the end index of the chunk of records that begins at ``start``.

    The chunk stays within the count and size limits, but has at least one record.
    """
    stop = min(start + RESTORE_CHUNK_RECORDS, len(keys))
    while stop - start > 1:
        size_bytes = _total_bytes(keys[start:stop]) + _total_bytes(values[start:stop])
        if size_bytes <= RESTORE_CHUNK_BYTES:
            break
        stop = start + (stop - start) // 2
    return stop


def _total_bytes(column: Sequence[bytes | None]) -> int:
    return sum(map(len, filter(None, column)))
