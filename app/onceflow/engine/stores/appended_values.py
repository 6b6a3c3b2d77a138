"""Lets the records of one epoch add to a long list, set or dict at the cost of their own items.

The first record of an epoch that changes the entry decodes and encodes it in full. Later ones get
an `UnreadValue`, if their code only adds to the value (`appending_sites`). Each still writes a
whole row, so size checks, rollbacks and commits work as for any other write.
"""

from __future__ import annotations

import operator
from types import FrameType
from typing import Any, Final, cast

from onceflow.engine.serde.table_codec import UnwindowedTableCodec
from onceflow.engine.serde.value_codec import ValueCodec
from onceflow.engine.stores.appending_sites import is_only_added_to
from onceflow.engine.stores.cache_entry import TableCacheEntry
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.engine.stores.value_flow import SITES
from onceflow.serialization.stored_value import strip_write_time
from onceflow.serialization.tables.encoded_items import LONG_ITEMS
from onceflow.serialization.tables.unread_value import (
    COLLECTIONS,
    StoredItems,
    UnreadValue,
    describe_items,
)
from onceflow.serialization.tables.value_snapshots import SCALARS

_BACKOFF_READS_MAX: Final = 64
"""The most reads that get an ordinary value because a stand-in had to be decoded."""


def is_long(value: Any) -> bool:
    """Return whether a value is a collection that takes longer to encode than to add to."""
    cls = value.__class__
    if cls not in COLLECTIONS or len(value) < LONG_ITEMS:
        return False
    # Lists and dicts of JSON's scalars are copied and encoded without a walk in Python.
    if cls is list and value[0].__class__ in SCALARS:
        return len(value) >= LONG_ITEMS**2
    if cls is dict and next(iter(value.values())).__class__ in SCALARS:
        return len(value) >= LONG_ITEMS * 4
    return True


class AppendedValues:
    """Knows the long collections of one table that the current epoch has written.

    Attributes:
        is_active: Whether the epoch has read a long collection twice. Until then, reads of keys
            skip this class.
    """

    __slots__ = ("_backoff", "_codec", "_reads_to_skip", "_stored", "is_active")

    _codec: ValueCodec

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self.is_active = False
        self._stored: dict[TableCacheEntry, StoredItems] = {}
        self._reads_to_skip = 0
        self._backoff = 0

    def is_wanted_by(self, frame: FrameType) -> bool:
        """Return whether the read that ``frame`` is making should get an `UnreadValue`."""
        site = SITES.get((id(frame.f_code), frame.f_lasti))
        if site is None or "len" in frame.f_globals or not is_only_added_to(site):
            return False
        self._reads_to_skip -= 1
        return self._reads_to_skip < 0

    def read(self, part: TablePartition, cell: TableCacheEntry) -> Any:
        """Return an `UnreadValue` for an entry that exists, or else its value."""
        if cell.fresh:
            return cell.value
        self._codec = cast("UnwindowedTableCodec", part.codec).values
        # An older row may be of another version of a class, and must be written anew.
        if not (cell.dirty and cell.row is cell.seen_row and self._codec.can_add_items):
            return part.decode_cell(cell)
        row = strip_write_time(cell.row or b"").removeprefix(cell.mark)
        stored = self._stored.get(cell)
        if stored is None or stored.encoded.row != row:
            value = part.decode_cell(cell)
            if not is_long(value):
                return value
            if not self._codec.can_add_items or (stored := describe_items(row, value)) is None:
                self._back_off()
                return value
            self._stored[cell] = stored
            self.is_active = True
        return UnreadValue(self, cell, stored)

    def concatenate(self, part: TablePartition, cell: TableCacheEntry, items: list[Any]) -> Any:
        """Return what to write for the sum of an entry's value and a list, as for a window."""
        present = self.read(part, cell)
        return (
            operator.iadd(present, items) if present.__class__ is UnreadValue else present + items
        )

    def decode_items(self, stored: StoredItems) -> Any:
        self._back_off()
        return self._codec.decode_value(stored.encoded.row)

    def on_encoded(self, entry: TableCacheEntry, stored: StoredItems) -> None:
        self._stored[entry] = stored
        self._backoff = max(self._backoff - 1, 0)

    def _back_off(self) -> None:
        """Read in the ordinary way for a while, since a stand-in that is decoded costs extra."""
        self._backoff = self._reads_to_skip = min(2 * self._backoff + 1, _BACKOFF_READS_MAX)
