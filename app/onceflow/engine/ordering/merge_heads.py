"""Finds the oldest head among the inputs of a merge, without asking each of them.

An input is *settled* while its head cannot fall unnoticed: its next record waits in a queue, or it
is *drained*, which means that it has no fetched record. Settled inputs are kept in sorted lists,
and only the first of each list is asked. All other inputs are asked every time.

An input stops being settled before a reader gets one of its records, and whenever records or news
of it arrive. The lists only choose whom to ask; every answer comes from the input itself.
"""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple, Protocol

_ASKED_INPUTS_MAX: Final = 4
"""A merge of so few inputs settles none, because asking all of them is cheaper."""


class Rest(NamedTuple):
    """The state of a settled input.

    ``at`` is the merge time of its next record. If the input is drained, it is the monotonic time
    up to which the input is known to have had no further record.
    """

    is_drained: bool
    at: float


class HeadSource(Protocol):
    """What `MergeHeads` needs of an input. At equal times, the lower ``rank`` goes first."""

    @property
    def rank(self) -> int: ...

    def find_head_ms(self, arrived_s: float) -> float: ...

    def find_rest(self) -> Rest | None: ...

    def request_end(self, since_s: float) -> bool: ...


type _Entry[T] = tuple[float, int, T]


def find_lowest_head[T: HeadSource](
    asker: T, inputs: Iterable[T], arrived_s: float
) -> tuple[float, T]:
    """Return the time up to which ``inputs`` let ``asker`` proceed, and the input that sets it."""
    found = math.inf, asker
    for each in inputs:
        if each is not asker:
            limit_ms = each.find_head_ms(arrived_s) - (each.rank < asker.rank)
            if limit_ms < found[0]:
                found = limit_ms, each
    return found


class MergeHeads[T: HeadSource]:
    """The heads of a group of inputs.

    Attributes:
        settles: Whether inputs are settled at all.
    """

    def __init__(self, inputs: Sequence[T]) -> None:
        self.inputs = inputs
        self.settles = len(inputs) > _ASKED_INPUTS_MAX
        self._unsettled = dict.fromkeys(inputs)
        self._fetched: list[_Entry[T]] = []
        self._drained: list[_Entry[T]] = []
        self._places: dict[T, tuple[list[_Entry[T]], _Entry[T]]] = {}
        self._polled: T | None = None
        """The input for whose poll the ends of all others have been requested too."""

    def unsettle(self, changed: T) -> None:
        """Forget the head of an input, because it may change."""
        if (place := self._places.pop(changed, None)) is not None:
            entries, entry = place
            del entries[bisect_left(entries, entry)]
            self._unsettled[changed] = None
        if changed is self._polled:
            self._polled = None

    def close(self) -> None:
        """Ask every input from now on, because changes are no longer reported."""
        self.settles = False

    def find_limit(self, asker: T, arrived_s: float) -> tuple[float, T]:
        """Return `find_lowest_head` of all inputs, for a record that arrived at ``arrived_s``."""
        if not self.settles:
            return find_lowest_head(asker, self.inputs, arrived_s)
        self.unsettle(asker)
        self._settle(asker)
        asked = [*self._unsettled, *self._iter_oldest()]
        if (unknown := self._find_unknown(asker, arrived_s)) is not None:
            asked.append(unknown)
        return find_lowest_head(asker, asked, arrived_s)

    def list_candidates(self) -> Sequence[T]:
        """Return the inputs that may have the oldest record."""
        if not self.settles:
            return self.inputs
        self._settle(None)
        return [*self._iter_oldest(), *self._unsettled]

    def _settle(self, asker: T | None) -> None:
        settled = [
            (each, rest)
            for each in self._unsettled
            if each is not asker and (rest := each.find_rest()) is not None
        ]
        for each, rest in settled:
            entries = self._drained if rest.is_drained else self._fetched
            entry = rest.at, each.rank, each
            insort(entries, entry)
            self._places[each] = entries, entry
            del self._unsettled[each]
        if len(settled) > len(self._unsettled) + 1:  # A dict keeps the slots of deleted keys.
            self._unsettled = dict.fromkeys([*self._unsettled])

    def _iter_oldest(self) -> Iterator[T]:
        """Yield the input with the oldest fetched record, after any whose head has risen."""
        for head_ms, _, each in self._fetched:
            yield each
            if each.find_head_ms(-math.inf) <= head_ms:
                return

    def _find_unknown(self, asker: T, arrived_s: float) -> T | None:
        """Return a drained input that may have had a record at ``arrived_s``."""
        for idle_s, _, each in self._drained:
            if idle_s >= arrived_s:
                break
            if each.find_head_ms(arrived_s) < math.inf:
                if self._polled is None and each.request_end(arrived_s):
                    self._polled = each
                    self._request_ends(asker, arrived_s)
                return each
        return None

    def _request_ends(self, asker: T, since_s: float) -> None:
        """Let one poll serve all inputs, also those that will be drained later."""
        for each in self.inputs:
            if each is not asker:
                each.request_end(since_s)
