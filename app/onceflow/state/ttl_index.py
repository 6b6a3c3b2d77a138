"""The TTL index of a table: its store keys, sorted by write time.

Every row has at least one index entry at or before its write time (INV-TTL-1). As in the timer
index, rewriting a row leaves its entry in place. The entry is moved when it becomes due, and an
entry without a row is dropped at that time.

Unlike the timer index, this index is not in the changelog, because the rows determine it. It is a
column family of the task's store, and is written in the same batches as the rows. It also records
the changelog offset up to which it is complete. If the table was written without the index, the two
offsets differ, and the index is rebuilt from the rows.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from rocksdict import ColumnFamily, WriteBatch

from onceflow.state.ttl_codec import INDEX_END

CHANGELOG_OFFSET_KEY: Final = INDEX_END
"""The key under which the index stores the changelog offset up to which it is complete."""


def ttl_index_name(table: str) -> str:
    """Return the name of a table's index in the store. No table name can contain ``#``."""
    return f"{table}#ttl"


def encode_changelog_offset(offset: int | None) -> bytes:
    """Return the value of `CHANGELOG_OFFSET_KEY`. ``offset`` is None for an empty changelog."""
    return b"%d" % (offset or 0)


def stage_index_keys(batch: WriteBatch, index: ColumnFamily, keys: Iterable[bytes]) -> None:
    """Add index entries to a batch."""
    put = batch.put
    for key in keys:
        put(key, b"", index)


def stage_index_removal(batch: WriteBatch, index: ColumnFamily) -> None:
    """Add the deletion of the whole index, including its changelog offset, to a batch."""
    batch.delete_range(b"", CHANGELOG_OFFSET_KEY + b"\x00", index)
