"""Stands in for a stored list, set or dict in code that only adds to it.

Such code cannot see the stored items, so they stay encoded, and a write encodes only the added
ones. Whatever needs a stored item decodes the value. The stand-in forwards to it from then on.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable
from itertools import count, islice
from typing import Any, Final, NamedTuple, Protocol
from weakref import ref

from onceflow.serialization.tables.encoded_items import EncodedItems, join_items, split_items

COLLECTIONS: Final[frozenset[type]] = frozenset({list, set, dict})

_SET_MEMBERS: Final[frozenset[type]] = frozenset({str, int})
"""The classes whose objects are equal exactly if their JSON is."""


class StoredItems(NamedTuple):
    """One version of a stored collection.

    Fields:
        positions: the position of each member of a set, or key of a dict. Later versions add
            theirs to the same object, so only the positions below ``encoded.size`` count.
        key_classes: the classes that a further member or key may have.
    """

    encoded: EncodedItems
    positions: dict[Any, int]
    key_classes: frozenset[type]


def describe_items(row: bytes, value: Any) -> StoredItems | None:
    """Return the description of a row that decodes to ``value``; None if it cannot be added to."""
    kind: type = value.__class__
    keys: Any = () if kind is list else value
    classes = frozenset[type](map(type, keys))
    # As keys of a dict, 1 and "1" have the same JSON.
    if not classes <= _SET_MEMBERS or (kind is dict and (len(classes) > 1 or "__faust" in keys)):
        return None
    encoded = split_items(row, kind, len(value))
    positions = dict(zip(keys, count(), strict=False))
    return encoded and StoredItems(encoded, positions, _SET_MEMBERS if kind is set else classes)


class ItemSource(Protocol):
    """The table that an `UnreadValue` is from."""

    def decode_items(self, stored: StoredItems) -> Any: ...

    def on_encoded(self, entry: Any, stored: StoredItems, /) -> None: ...


class UnreadValueHolder(Protocol):
    """Refers to an `UnreadValue` on behalf of a record."""

    def on_decoded(self, unread: UnreadValue, value: Any, /) -> None:
        """Use ``value`` in place of ``unread`` from now on."""


class UnreadValue:
    """The stored items of an entry, and those that the application has added since its read.

    Attributes:
        base: the items that were read.
        added: the new items. Those of a set are the keys of a dict, which keeps their order.
        stored: the items as they were last read or encoded; None if encoding has failed.
        holders: the objects to tell when the value is decoded.
    """

    __slots__ = ("_entry", "_value", "added", "base", "holders", "source", "stored")

    def __init__(self, source: ItemSource, entry: object, base: StoredItems) -> None:
        self.source = source
        self.base = base
        self.stored: StoredItems | None = base
        self.added: Any = [] if base.encoded.kind is list else {}
        self.holders: list[ref[UnreadValueHolder]] = []
        self._entry = entry
        self._value: Any = None

    @property
    def is_decoded(self) -> bool:
        return self._value is not None

    def decode(self) -> Any:
        """Return the real collection, which has the added objects themselves."""
        if self._value is None:
            value = self.source.decode_items(self.base)
            if self.base.encoded.kind is list:
                value.extend(self.added)
            else:  # One by one, because the order of a set depends on how it has grown.
                value.update(self.added if value.__class__ is dict else iter(self.added))
            for each in self.holders:
                if (holder := each()) is not None:
                    holder.on_decoded(self, value)
            self._value = value
        return self._value

    def encode(self, encode_value: Callable[[Any], tuple[bytes, Any]]) -> bytes | None:
        """Return the row with the added items, or None if only the real collection gives it."""
        encoded, positions, key_classes = self.base
        added = self.added
        if not added:
            return encoded.row
        earlier, self.stored = self.stored, None
        row = encode_value(set(added) if encoded.kind is set else added)[0]
        second = split_items(row, encoded.kind, len(added))
        if second is None or (joined := join_items(encoded, second)) is None:
            self.stored = earlier
            return None
        if encoded.kind is not list:
            if earlier is not None and len(earlier.positions) == earlier.encoded.size:
                positions = earlier.positions
            else:  # It has the keys of a version that was not stored.
                positions = dict(islice(positions.items(), encoded.size))
            positions.update(zip(added, count(encoded.size), strict=False))
        self.stored = StoredItems(joined, positions, key_classes)
        self.source.on_encoded(self._entry, self.stored)
        return joined.row

    def _is_unread(self, kind: type) -> bool:
        return self._value is None and self.base.encoded.kind is kind

    def _can_look_up(self, key: object) -> bool:
        return self._value is None and key.__class__ in self.base.key_classes and key != "__faust"

    def _is_stored(self, key: object) -> bool:
        size = self.base.encoded.size
        return self.base.positions.get(key, size) < size

    # -- the operations of the application; see `appending_sites` --

    def __len__(self) -> int:
        return len(self._value) if self.is_decoded else self.base.encoded.size + len(self.added)

    def __contains__(self, key: object) -> bool:
        if self._can_look_up(key):
            return key in self.added or self._is_stored(key)
        return key in self.decode()

    def append(self, item: object, /) -> None:
        (self.added if self._is_unread(list) else self.decode()).append(item)

    def extend(self, items: Iterable[object], /) -> None:
        is_inert = items.__class__ in (list, tuple)  # A generator may read the entry.
        (self.added if is_inert and self._is_unread(list) else self.decode()).extend(items)

    def __iadd__(self, items: Any) -> Any:
        if not (items.__class__ in (list, tuple) and self._is_unread(list)):
            return operator.iadd(self.decode(), items)
        self.added.extend(items)
        return self

    def add(self, member: object, /) -> None:
        if not (self._is_unread(set) and self._can_look_up(member)):
            self.decode().add(member)
        elif not self._is_stored(member):
            self.added[member] = None

    def __setitem__(self, key: object, item: object) -> None:
        is_new = self._is_unread(dict) and self._can_look_up(key) and not self._is_stored(key)
        (self.added if is_new else self.decode())[key] = item

    def update(self, /, *arguments: Any, **named: object) -> None:
        if self._is_unread(dict) and [*map(type, arguments)] == [dict] and not named:
            for key, item in arguments[0].items():
                self[key] = item
        else:
            self.decode().update(*arguments, **named)

    # -- for debuggers --

    def __getattr__(self, name: str) -> Any:
        return getattr(self.decode(), name)

    def __repr__(self) -> str:
        return repr(self.decode())
