"""Defines `TableCacheEntry`, which holds the in-memory value of one table key."""

from __future__ import annotations

from typing import Any


class _AbsentValueSentinel:
    """The type of ABSENT, the placeholder value for a key that is not in the table."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "ABSENT"


ABSENT: Any = _AbsentValueSentinel()


class TableCacheEntry:
    """The in-memory value of one table key, either cached or not yet committed.

    The code also calls this object a *cell*.

    Fields:
        store_key: the encoded key in the state store.
        row: the encoded value. None if the key is absent, or if ``value`` is not encoded yet.
        seen_row: the last row that was encoded or decoded for this entry. While it is ``row``, a
            write need not decode it to look for unknown fields.
        value: the decoded value, or ABSENT for a missing key. An immutable value is shared by
            all reads. A mutable value is handed out only once, to the first read after a write.
            Later reads decode a new object from ``row``.
        fresh: whether a read may return ``value`` without decoding ``row``.
        dirty: whether the current transaction changed the entry.
        mark: a hint about the key's Python type, usually empty. It is stored in front of the
            encoded value.
        owner: the class of the key that created the entry, or a tuple of classes for a
            composite key (see `get_key_classes`). None if the entry was read from the store.
            It is lost on eviction, so only warnings may depend on it.
    """

    __slots__ = ("dirty", "fresh", "mark", "owner", "row", "seen_row", "store_key", "value")

    def __init__(self, store_key: bytes, row: bytes | None, mark: bytes = b"") -> None:
        self.store_key = store_key
        self.mark = mark
        self.owner: Any = None
        self.row = row
        self.seen_row: bytes | None = None
        self.value: Any = ABSENT if row is None else None
        self.fresh = row is None
        self.dirty = False
