"""The cell in which a table partition holds the cached or uncommitted state of one key."""

from __future__ import annotations

from typing import Any


class _Absent:
    """The value of a cell whose key is not in the table."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "ABSENT"


ABSENT: Any = _Absent()


class TableCell:
    """The cached or uncommitted state of one key.

    Fields:
        store_key: the key in the store.
        row: encoded value; None when absent, or when ``value`` is a number not encoded yet.
        value: decoded value if reads may share it, or ABSENT. Mutable values are decoded at each
            read, except the first after a write, which takes the copy kept here.
        fresh: whether ``value`` may be returned as it is.
        dirty: whether the epoch changed it.
        mark: the key's type hint, which starts each of its rows; usually empty.
        owner: the `get_key_classes` the key that made the row; None if it was found in the store.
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
