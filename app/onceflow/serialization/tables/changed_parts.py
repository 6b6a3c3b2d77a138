"""Finds the part of a table value that is read back unequal, because no type names its class."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final, cast
from uuid import UUID

from faust import Record

from onceflow.serialization.models.value_equality import is_equal

_ARE_KEYS: Final = frozenset(
    {str, int, float, bool, type(None), bytes, Decimal, UUID, date, datetime, time}
).issuperset
"""Checks that type hints restore all given classes, as values and as the keys of a dict."""

_SEQUENCES: Final = (list, tuple, deque)
_SETS: Final = (set, frozenset)
_COLLECTIONS: Final = frozenset({*_SEQUENCES, *_SETS})


def has_unlisted_part(value: Any) -> bool:
    """Return whether a value has a part whose class no type hint names. Only that can change."""
    left = [value]
    while left:
        part = left.pop()
        if isinstance(part, Record):
            part = part.asdict()
        if isinstance(part, dict):
            if not _ARE_KEYS(map(type, cast("dict[Any, Any]", part))):
                return True
            members = cast("dict[Any, Any]", part).values()
        elif part.__class__ in _COLLECTIONS:
            members = cast("Iterable[Any]", part)
        elif part.__class__ is timedelta or _ARE_KEYS([part.__class__]):
            continue
        else:
            return True
        if not _ARE_KEYS(map(type, members)):
            left += members
    return False


def find_changed_part(value: Any, found: Any) -> tuple[Any, Any] | None:
    """Return a part of ``value`` and what is in its place in ``found``, if they are unequal.

    An object that keeps its class counts as equal, because its class may have no ``==``.
    """
    if (pairs := _pair_members(value, found)) is not None:
        return next(filter(None, (find_changed_part(*each) for each in pairs)), None)
    if isinstance(value, _SETS) and isinstance(found, _SETS):
        ours, theirs = cast("set[Any]", value), cast("set[Any]", found)
        lost = filter(has_unlisted_part, ours - theirs)
        other = next(iter(theirs - ours), None)
        return next(filter(None, (find_changed_part(each, other) for each in lost)), None)
    return None if value.__class__ is found.__class__ or is_equal(value, found) else (value, found)


def _pair_members(value: Any, found: Any) -> Iterable[tuple[Any, Any]] | None:
    if isinstance(value, Record) and value.__class__ is found.__class__:
        return zip(value.asdict().values(), found.asdict().values(), strict=True)
    if isinstance(value, dict) and isinstance(found, dict):
        return zip([*value, *value.values()], [*found, *found.values()], strict=False)
    if isinstance(value, _SEQUENCES) and isinstance(found, _SEQUENCES):
        return zip(cast("Iterable[Any]", value), cast("Iterable[Any]", found), strict=False)
    return None
