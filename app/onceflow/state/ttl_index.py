"""The TTL index of a table: its store keys, sorted by write time.

Every row has at least one index entry at or before its write time (INV-TTL-1). As in the timer
index, rewriting a row leaves its entry in place. The entry is moved when it becomes due, and an
entry without a row is dropped at that time.

Unlike the timer index, this index is not in the changelog, because the rows determine it. It is a
column family of the task's store, and is written in the same batches as the rows. It also records
the changelog offset up to which it is complete. If the table was written without the index, the two
offsets differ, and the index is rebuilt from the rows.

A table without ``on_expire`` needs no exact order, so it stores the index keys of one epoch in
*blocks*. A block is one entry at the time of its oldest key, whose value lists its keys. This saves
a RocksDB write per row.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from hashlib import blake2b
from typing import Final

from msgspec import msgpack
from rocksdict import ColumnFamily, WriteBatch

from onceflow.state.ttl_codec import INDEX_END, TIME_DIGITS

CHANGELOG_OFFSET_KEY: Final = INDEX_END
"""The key under which the index stores the changelog offset up to which it is complete."""

_BLOCK_KEYS_MAX: Final = 256
"""The number of keys per block. If only some are due, the others are indexed one by one again."""

_decode_block: Final = msgpack.Decoder(list[bytes]).decode


class TtlIndexLayout(Enum):
    """Whether an index may contain blocks. An index is rebuilt when its layout changes."""

    SINGLE_KEYS = b"keys"
    BLOCKS = b"blocks"


def ttl_index_name(table: str) -> str:
    """Return the name of a table's index in the store. No table name can contain ``#``."""
    return f"{table}#ttl"


def encode_changelog_offset(offset: int | None, layout: TtlIndexLayout) -> bytes:
    """Return the value of `CHANGELOG_OFFSET_KEY`. ``offset`` is None for an empty changelog."""
    return b"%d %b" % (offset or 0, layout.value)


def stage_index_keys(batch: WriteBatch, index: ColumnFamily, keys: Iterable[bytes]) -> None:
    """Add index entries to a batch."""
    put = batch.put
    for key in keys:
        put(key, b"", index)


def stage_index_blocks(batch: WriteBatch, index: ColumnFamily, keys: Iterable[bytes]) -> None:
    """Add index entries to a batch, packed into blocks.

    A block's key ends with a hash of its content, so it never replaces a different block.
    """
    ordered = sorted(keys)
    for start in range(0, len(ordered), _BLOCK_KEYS_MAX):
        block = msgpack.encode(ordered[start : start + _BLOCK_KEYS_MAX])
        digest = blake2b(block, digest_size=16).digest()
        batch.put(ordered[start][:TIME_DIGITS] + digest, block, index)


def unpack_index_entry(key: bytes, value: bytes) -> list[bytes]:
    """Return the index keys that a stored entry stands for: its own key, or those of its block."""
    return _decode_block(value) if value else [key]


def stage_index_removal(batch: WriteBatch, index: ColumnFamily) -> None:
    """Add the deletion of the whole index, including its changelog offset, to a batch."""
    batch.delete_range(b"", CHANGELOG_OFFSET_KEY + b"\x00", index)
