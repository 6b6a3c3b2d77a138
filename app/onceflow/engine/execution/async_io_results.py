"""What calls ahead of an agent have returned: as the agent got it first, and what it takes.

An agent may change the list or mapping that it gets. After an abort it gets the result again, and
must not find what the failed attempt did to it. So a copy is made when an agent first gets a result
that can change; how it was changed since shows when the copy is compared.
"""

from __future__ import annotations

import gc
import pickle
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import date, datetime
from decimal import Decimal
from sys import getrefcount, getsizeof
from types import NoneType
from typing import Any, Final
from uuid import UUID

from onceflow.kafka.records import Run

_FIXED: Final = frozenset(
    {NoneType, bool, int, float, str, bytes, Decimal, date, datetime, UUID, object}
)
"""Classes whose objects cannot be changed."""

_LOOKED_AT: Final = 1_000
_DEPTH: Final = 20
"""Objects that are measured at one depth of a result, which takes 0.2 ms; and how deep they lie."""

[_LISTED] = [getrefcount(each) for each in [object()]]
"""What `getrefcount` returns for an item of a list that nothing else refers to."""


class Returned:
    """What a call has returned for a record.

    Fields:
        size_bytes: about how much memory it takes.
    """

    __slots__ = ("_first", "_value", "size_bytes")

    def __init__(self, value: Any, size_bytes: int) -> None:
        self._value = value
        self._first: bytes | None = None
        """The value when an agent first got it; empty if Python cannot copy it."""
        self.size_bytes = size_bytes

    def give(self) -> Any:
        """Return the value as an agent got it first."""
        value = self._value
        if value.__class__ in _FIXED:
            return value
        if self._first is None:
            self._first = _copied(value)
        elif _copied(value) != self._first:
            value = self._value = pickle.loads(self._first)  # noqa: S301 - written here
        return value

    @property
    def is_used_up(self) -> bool:
        """Whether an agent got the value, and may have changed it for good, as it reads a stream.

        Then only another call returns it as it was.
        """
        return self._first == b""


@dataclass(slots=True)
class Called:
    """A record whose call has not ended for good; ``tried`` counts the calls that failed."""

    run: Run
    index: int
    tried: int = 0


@dataclass(slots=True)
class CallsAhead:
    """The calls of one agent for the records of one partition.

    Fields:
        called: records whose calls have not ended for good, by offset.
        results: what was returned for records that are not committed.
        stop: the record for which the worker stops once all before it are committed, and why.
    """

    called: dict[int, Called] = field(default_factory=dict[int, Called])
    results: dict[int, Returned] = field(default_factory=dict[int, Returned])
    stop: tuple[int, str] | None = None


def _copied(value: Any) -> bytes:
    try:
        return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
    except Exception:  # noqa: BLE001 - any class may refuse in its own way
        return b""


def memory_of(values: Iterable[Any]) -> int:
    """Return about how many bytes would be free without these values.

    What other objects refer to as well, such as clients and caches of the program, is not counted.
    """
    size, share, found = 0, 1, [*values]
    for _ in range(_DEPTH):
        size += share * sum(map(getsizeof, found))
        found = gc.get_referents(*found)
        if len(found) > _LOOKED_AT:
            # Keys and values of mappings take turns: an odd step finds both.
            step = len(found) // _LOOKED_AT | 1
            found, share = found[::step], share * step
        found = [each for each in found if getrefcount(each) <= _LISTED + 1]
        if not found:
            break
    return size
