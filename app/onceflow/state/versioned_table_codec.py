"""Defines how versioned tables, which keep each key's historical values, are stored in RocksDB.

The versions of a key form a tree. The root, called the *head*, holds the latest version.
The leaves hold older versions, and inner nodes point to other nodes. Each node, including
the head, is one row. `decisions.event_time.versioned_values` determines the shape of the
tree.

Store keys have the same layout as in windowed tables (see `window_key_codec`), but the
two window fields have other meanings:

- The window start holds the node's *end time*. No version in the node is valid after
  that time. Rows sort by this field, so the oldest nodes come first in the store. Heads
  use `END_OF_TIME_S`, so they come last.
- The window end holds a small number that encodes the node's level in the tree.

A row is a line of JSON, followed by the encoded values::

    head    [since, bytes, [end, ...], ...]
    leaf    [[end, since, bytes], ...]
    node    [end, ...]

A version is valid from ``since`` until ``end``, in milliseconds since 1970. ``bytes`` is
the length of its value, or null if the key was deleted. ``[end, ...]`` lists the end
times of child nodes, and the head has one such list per tree level. A type hint for the
key may precede the head's JSON.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

import orjson

from onceflow.decisions.event_time.versioned_values import (
    TOMBSTONE_LEVEL,
    ValueVersion,
    VersionNode,
    VersionNodeAddress,
    VersionTreeHead,
)
from onceflow.state.window_key_codec import (
    BOUNDS_BYTES,
    END_OF_TIME_S,
    decode_sortable_seconds,
    encode_sortable_seconds,
    encode_window_bounds,
)

HEADS_FROM: Final = encode_window_bounds(END_OF_TIME_S, 0.0)
"""The store key prefix of the rows that hold current values in a versioned table.

Each table key has one such row, called the head of its version tree. All other rows sort before
this prefix.
"""


@lru_cache(maxsize=4096)
def _encode_version_node_address(address: VersionNodeAddress) -> bytes:
    """Encode a tree node's address (its end time and level) as a 16-byte store key prefix.

    A versioned table keeps each key's historical values in a tree. The result is cached, because
    many table keys have nodes with the same address.
    """
    return encode_window_bounds(address.end_ms / 1000, -1.0 - address.level)


def build_version_node_key(address: VersionNodeAddress, text: bytes) -> bytes:
    """Return the store key of one tree node in a versioned table.

    Such a table keeps each key's historical values in a tree. ``text`` is the table key as JSON.
    """
    return _encode_version_node_address(address) + text


def split_version_node_key(store_key: bytes) -> tuple[VersionNodeAddress, bytes]:
    """Split the store key of a tree node into (node address, table key as JSON).

    A versioned table keeps each key's historical values in a tree. The address locates a node in
    that tree.
    """
    end_s, level = (
        decode_sortable_seconds(store_key[:8]),
        decode_sortable_seconds(store_key[8:BOUNDS_BYTES]),
    )
    return VersionNodeAddress(round(end_s * 1000), round(-1.0 - level)), store_key[BOUNDS_BYTES:]


_LEVELS: Final = frozenset(
    encode_sortable_seconds(-1.0 - level) for level in range(TOMBSTONE_LEVEL, 32)
)


def is_version_node_key(store_key: bytes) -> bool:
    """Return whether a store key belongs to a tree node of a versioned table.

    Such a table keeps each key's historical values in a tree. A node's store key looks like the
    key of a window, but holds the tree level instead of the window end.
    """
    return store_key[8:BOUNDS_BYTES] in _LEVELS


def _size_or_none(row: bytes | None) -> int | None:
    return None if row is None else len(row)


def pack_version_row(content: VersionTreeHead | VersionNode) -> bytes:
    """Encode one row of a versioned table as a value for the state store.

    Each table key has a tree of rows. The head holds the latest version, and the other nodes hold
    the earlier versions.
    """
    if isinstance(content, VersionTreeHead):
        since_ms, row = content.latest
        head = [since_ms, _size_or_none(row), *content.levels]
        return orjson.dumps(head) + b"\n" + (row or b"")
    if not content.versions:
        return orjson.dumps(content.ends_ms)
    ends_ms, versions = content.ends_ms, content.versions
    head = [
        (end_ms, since_ms, _size_or_none(row))
        for end_ms, (since_ms, row) in zip(ends_ms, versions, strict=True)
    ]
    return b"".join([orjson.dumps(head), b"\n", *[row for _, row in versions if row]])


def unpack_version_row(packed: bytes) -> VersionTreeHead | VersionNode:
    """Decode one stored row of a versioned table.

    The versions of one table key are stored as a tree, with one row per node. The root (a
    `VersionTreeHead`) holds the latest version, and the other nodes hold the earlier versions.

    A row may begin with whitespace that encodes the key's Python type. That prefix is ignored.
    """
    first, _, values = packed.lstrip().partition(b"\n")
    entries = orjson.loads(first)
    if entries and entries[-1].__class__ is list and entries[0].__class__ is int:
        since_ms, size, *levels = entries
        return VersionTreeHead(ValueVersion(since_ms, None if size is None else values), levels)
    if not entries or entries[0].__class__ is int:
        return VersionNode(entries)
    versions: list[ValueVersion] = []
    start = 0
    for _, since_ms, size in entries:
        row = None if size is None else values[start : start + size]
        versions.append(ValueVersion(since_ms, row))
        start += size or 0
    return VersionNode([end_ms for end_ms, _, _ in entries], versions)
