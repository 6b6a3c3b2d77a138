"""Rows of tables with a history, in the layout of windowed tables (`keys`).

`decisions.event_time.versioned_values` determines the rows of a key. Each is a window that begins
when its last version ends, so that old rows come first in the store. The window's end is a small
number that stands for the level. The head's window sorts after all real times.

A row is a line of JSON with times in milliseconds since 1970, and then the encoded values, one
after the other. A type hint for the key may precede the head.

    head    [since, bytes, [end, ...], ...]      bytes: null for a key that is deleted
    leaf    [[end, since, bytes], ...]
    node    [end, ...]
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
from onceflow.state.keys import (
    BOUNDS_BYTES,
    END_OF_TIME_S,
    decode_seconds,
    encode_seconds,
    window_bounds,
)

HEADS_FROM: Final = window_bounds(END_OF_TIME_S, 0.0)
"""The store key prefix of all version tree heads. All other rows sort before it."""


@lru_cache(maxsize=4096)
def _encode_address(address: VersionNodeAddress) -> bytes:
    """Encode a node address as window bounds. Cached, because many keys share an address."""
    return window_bounds(address.end_ms / 1000, -1.0 - address.level)


def node_store_key(address: VersionNodeAddress, text: bytes) -> bytes:
    """Return the store key of a tree node. ``text`` is the table key as JSON."""
    return _encode_address(address) + text


def split_node_key(store_key: bytes) -> tuple[VersionNodeAddress, bytes]:
    """Return the node address and JSON key in a store key from `node_store_key`."""
    end_s, level = decode_seconds(store_key[:8]), decode_seconds(store_key[8:BOUNDS_BYTES])
    return VersionNodeAddress(round(end_s * 1000), round(-1.0 - level)), store_key[BOUNDS_BYTES:]


_LEVELS: Final = frozenset(encode_seconds(-1.0 - level) for level in range(TOMBSTONE_LEVEL, 32))


def is_version_node_key(store_key: bytes) -> bool:
    """Return whether a store key is from `node_store_key`: its window end is a tree level."""
    return store_key[8:BOUNDS_BYTES] in _LEVELS


def _size_or_none(row: bytes | None) -> int | None:
    return None if row is None else len(row)


def pack_version_row(content: VersionTreeHead | VersionNode) -> bytes:
    """Encode a row."""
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
    """Decode the output of `pack_version_row`, skipping any leading type hint."""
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
