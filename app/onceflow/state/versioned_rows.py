"""Rows of tables with a history, in the layout of windowed tables (`keys`).

`decisions.event_time.versioned_values` determines the rows of a key. Each is a window that begins
when its last version ends, so that old rows come first in the store. The window's end is a small
number that stands for the level. The head lies behind all time.

A row is a line of JSON with times in milliseconds since 1970, and then the encoded values, one
after the other. A note about the key's type may stand before the head.

    head    [since, bytes, [end, ...], ...]      bytes: null for a key that is deleted
    leaf    [[end, since, bytes], ...]
    node    [end, ...]
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

import orjson

from onceflow.decisions.event_time.versioned_values import GRAVE, Head, Node, Place, Version
from onceflow.state.keys import (
    BEHIND_S,
    BOUNDS_BYTES,
    decode_seconds,
    encode_seconds,
    window_bounds,
)

HEADS_FROM: Final = window_bounds(BEHIND_S, 0.0)
"""The beginning of the store keys of all heads; those of all other rows come before."""


@lru_cache(maxsize=4096)
def _bounds(place: Place) -> bytes:
    """Return the bounds of a row; they are cached, because many keys share them."""
    return window_bounds(place.end_ms / 1000, -1.0 - place.level)


def row_key(place: Place, text: bytes) -> bytes:
    """Return the store key of a row beside the head; ``text`` is the key as JSON."""
    return _bounds(place) + text


def split_row_key(store_key: bytes) -> tuple[Place, bytes]:
    """Return the place and the key from which `row_key` made a store key."""
    end_s, level = decode_seconds(store_key[:8]), decode_seconds(store_key[8:BOUNDS_BYTES])
    return Place(round(end_s * 1000), round(-1.0 - level)), store_key[BOUNDS_BYTES:]


_LEVELS: Final = frozenset(encode_seconds(-1.0 - level) for level in range(GRAVE, 32))


def is_of_versions(store_key: bytes) -> bool:
    """Return whether `row_key` made a store key: no other window ends in a level."""
    return store_key[8:BOUNDS_BYTES] in _LEVELS


def _size(row: bytes | None) -> int | None:
    return None if row is None else len(row)


def pack(content: Head | Node) -> bytes:
    """Encode a row."""
    if isinstance(content, Head):
        since_ms, row = content.latest
        head = [since_ms, _size(row), *content.levels]
        return orjson.dumps(head) + b"\n" + (row or b"")
    if not content.versions:
        return orjson.dumps(content.ends_ms)
    ends_ms, versions = content.ends_ms, content.versions
    head = [
        (end_ms, since_ms, _size(row))
        for end_ms, (since_ms, row) in zip(ends_ms, versions, strict=True)
    ]
    return b"".join([orjson.dumps(head), b"\n", *[row for _, row in versions if row]])


def unpack(packed: bytes) -> Head | Node:
    """Decode what `pack` returned, also behind a note."""
    first, _, values = packed.lstrip().partition(b"\n")
    entries = orjson.loads(first)
    if entries and entries[-1].__class__ is list and entries[0].__class__ is int:
        since_ms, size, *levels = entries
        return Head(Version(since_ms, None if size is None else values), levels)
    if not entries or entries[0].__class__ is int:
        return Node(entries)
    versions: list[Version] = []
    start = 0
    for _, since_ms, size in entries:
        row = None if size is None else values[start : start + size]
        versions.append(Version(since_ms, row))
        start += size or 0
    return Node([end_ms for end_ms, _, _ in entries], versions)
