"""Defines `TableCacheEntry` (a *cell*): the cached or uncommitted state of one key."""

from __future__ import annotations

from typing import Any


class _AbsentValueSentinel:
    """The type of ABSENT, the placeholder value for a key that is not in the table."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "ABSENT"


ABSENT: Any = _AbsentValueSentinel()


class TableCacheEntry:
    """The cached or uncommitted state of one table key. Also called a *cell*.

    Fields:
        store_key: the key in the store.
        row: the encoded value. None if the key is absent, or if ``value`` is not encoded yet.
        value: the decoded value if reads may share it, or ABSENT. A mutable value is decoded again
            for each read. Only the first read after a write takes the copy that is kept here.
        fresh: whether ``value`` may be returned without decoding ``row``.
        dirty: whether the current epoch changed the entry.
        mark: the key's type hint, which is written at the start of the row. Usually empty.
        owner: the result of `get_key_classes` for the key that created the row. None if the row was
            read from the store.
    """

    __slots__ = ("dirty", "fresh", "mark", "owner", "row", "store_key", "value")

    def __init__(self, store_key: bytes, row: bytes | None, mark: bytes = b"") -> None:
        self.store_key = store_key
        self.mark = mark
        self.owner: Any = None
        self.row = row
        self.value: Any = ABSENT if row is None else None
        self.fresh = row is None
        self.dirty = False
