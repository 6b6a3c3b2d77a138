"""Finds the stored object whose place a new object takes, so that it can inherit unknown fields.

Objects are matched by field name and dict key. The items of a list or a set have no name. They are
matched if they are equal, or if they are at the same position and resemble no other item as much.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterator
from typing import Any, Final, cast

from onceflow.serialization.models.value_equality import is_equal
from onceflow.serialization.tables.object_attribute_access import (
    declares_fields,
    get_instance_state_accessor,
)

type Fields = dict[str, Any]
type _Items = dict[int, Any]
"""The unmatched items of a collection, by position."""

_SEQUENCES: Final = (list, tuple, deque)
_SETS: Final = (set, frozenset)


class ReplacementMatcher:
    """Compares a stored value with the value that replaces it.

    Args:
        get_fields: Returns the unknown fields that an object of either value was decoded with.

    Attributes:
        inherited: The fields that the new objects inherit, by the ids of those objects.
        unmatched: The class and field names of stored objects that may or may not be replaced.
    """

    def __init__(self, old: object, new: object, get_fields: Callable[[object], Fields]) -> None:
        self.inherited: dict[int, Fields] = {}
        self.unmatched: dict[type, set[str]] = {}
        self._get_fields = get_fields
        self._missing = self._count_objects(old) - self._count_objects(new)
        """The stored objects that the new value does not have unchanged in any place."""
        self._match(old, new)

    def _count_objects(self, value: object) -> Counter[str]:
        return Counter(self._describe(each) for each in _walk(value) if self._get_fields(each))

    def _describe(self, value: object) -> str:
        return repr((value.__class__, _get_members(value), self._get_fields(value)))

    def _match(self, old: object, new: object) -> None:
        if declares_fields(old.__class__) or declares_fields(new.__class__):
            if old.__class__ is not new.__class__ or not self._try_inherit(old, new):
                return
        elif isinstance(old, _SEQUENCES + _SETS) and isinstance(new, _SEQUENCES + _SETS):
            self._match_items(_get_members(old), _get_members(new), is_ordered=_is_ordered(new))
            return
        members = _get_members(old)
        for name, each in _get_members(new).items():
            if name in members:
                self._match(members[name], each)

    def _try_inherit(self, old: object, new: object) -> bool:
        """Give ``new`` the fields of ``old``. Return False if either has only changed places."""
        fields = self._get_fields(old)
        if own := self._get_fields(new):
            return own == fields
        if fields:
            if self._describe(old) not in self._missing:
                return False
            self.inherited[id(new)] = fields
        return True

    def _match_items(self, olds: _Items, news: _Items, *, is_ordered: bool) -> None:
        if not any(self._get_fields(part) for each in olds.values() for part in _walk(each)):
            return
        for at in [*news]:
            if at in olds and self._is_copy(olds[at], news[at]):
                self._match(olds.pop(at), news.pop(at))
        for is_same in (self._is_copy, self._has_same_fields):
            for at, new in [*news.items()]:
                if found := [index for index, old in olds.items() if is_same(old, new)]:
                    best = max(found, key=lambda index, new=new: _count_shared(olds[index], new))
                    self._match(olds.pop(best), news.pop(at))
        for at in [at for at in news if is_ordered and _is_closest_pair(olds, news, at)]:
            self._match(olds.pop(at), news.pop(at))
        parts = (part for each in news.values() for part in _walk(each))
        bare = {each.__class__ for each in parts if not self._get_fields(each)}
        for part in (part for each in olds.values() for part in _walk(each)):
            fields = self._get_fields(part)
            if fields and part.__class__ in bare and self._describe(part) in self._missing:
                self.unmatched.setdefault(part.__class__, set()).update(fields)

    def _is_copy(self, old: object, new: object) -> bool:
        return self._get_fields(new) in ({}, self._get_fields(old)) and _is_equal(old, new)

    def _has_same_fields(self, old: object, new: object) -> bool:
        return bool(fields := self._get_fields(new)) and fields == self._get_fields(old)


def _is_closest_pair(olds: _Items, news: _Items, at: int) -> bool:
    """Return whether the items at a position resemble each other more than any other item."""
    if at not in olds:
        return False
    shared = _count_shared(olds[at], news[at])
    return all(
        _count_shared(old, news[at]) < shared for index, old in olds.items() if index != at
    ) and all(_count_shared(olds[at], new) < shared for index, new in news.items() if index != at)


def _count_shared(old: object, new: object) -> int:
    members = _get_members(old)
    return sum(
        name in members and _is_equal(members[name], each)
        for name, each in _get_members(new).items()
    )


def _is_equal(old: object, new: object) -> bool:
    """Compare by fields, because the ``==`` of a class may go by identity or see attributes."""
    if not (members := _get_members(old)):
        return is_equal(old, new)
    is_alike = old.__class__ is new.__class__ and len(members) == len(_get_members(new))
    return is_alike and _count_shared(old, new) == len(members)


def _is_ordered(items: object) -> bool:
    return isinstance(items, _SEQUENCES)


def _get_members(value: object) -> dict[Any, Any]:
    """Return the fields of an object, the values of a dict, or the items of a collection."""
    if declares_fields(value.__class__):
        accessor = get_instance_state_accessor(value.__class__)
        state = accessor.get_state(value)
        return {name: state[name] for name in accessor.fields if name in state}
    if isinstance(value, dict):
        return cast("dict[Any, Any]", value)
    if isinstance(value, _SEQUENCES + _SETS):
        return dict(enumerate(cast("list[Any]", value)))
    return {}


def _walk(value: object) -> Iterator[object]:
    """Yield the objects with fields in a value, at any depth. A cycle ends the descent."""
    waiting = [value]
    seen: set[int] = set()
    while waiting:
        if id(each := waiting.pop()) not in seen:
            seen.add(id(each))
            waiting += _get_members(each).values()
            if declares_fields(each.__class__):
                yield each
