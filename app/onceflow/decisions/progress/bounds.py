"""What polls prove about the records that have yet to arrive in a partition."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from onceflow.decisions.order.sort_state import LAST_KEY, NO_KEY
from onceflow.ids import Partition

_PENDING_MAX: Final = 32
"""The length at which a list of pending polls is thinned out. Bounds then rise in larger steps."""


def thin_out[T](pending: list[T]) -> None:
    """Shorten a list that has grown too long, but keep the first two items and the last."""
    if len(pending) > _PENDING_MAX:
        del pending[2:-1:2]


class Poll(NamedTuple):
    """The start of a poll, in monotonic time and by the wall clock.

    ``written`` has offsets up to which the sorted partitions had been written before.
    """

    at_s: float
    wall_ms: int
    written: Mapping[Partition, int]


class Bound(NamedTuple):
    """Stands for the input that existed at ``poll`` and sorts before ``key``."""

    poll: Poll
    key: bytes


def reduce_bounds(bounds: Iterable[Bound]) -> list[Bound]:
    """Drop the bounds that a later poll has reached too. The result starts with the latest poll."""
    kept: list[Bound] = []
    for each in sorted(bounds, key=lambda each: (each.poll.at_s, each.key), reverse=True):
        if not kept or each.key > kept[-1].key:
            kept.append(each)
    return kept


def intersect_bounds(first: Sequence[Bound], second: Sequence[Bound]) -> list[Bound]:
    """Return the bounds that two sources have both reached."""
    return reduce_bounds(
        Bound(a.poll if a.poll.at_s <= b.poll.at_s else b.poll, min(a.key, b.key))
        for a in first
        for b in second
    )


def find_highest_key(bounds: Iterable[Bound], since_s: float) -> bytes:
    """Return the key up to which ``bounds`` cover the input that existed at ``since_s``."""
    return max([key for poll, key in bounds if poll.at_s >= since_s], default=NO_KEY)


class BoundQueue:
    """The bounds of one partition, each with an offset before which all its records lie."""

    __slots__ = ("_entries",)

    def __init__(self) -> None:
        self._entries: list[tuple[int, list[Bound]]] = []
        """Invariant: the offsets rise, and each entry includes the bounds of those before it."""

    def add(self, end: int, bounds: list[Bound], fetched_to: int) -> None:
        """Add the result of a poll, which must include the earlier bounds.

        Of the entries up to ``fetched_to``, only the last is kept.
        """
        entries = self._entries
        while entries and entries[-1][0] >= end:  # Kafka can lose the end of a log.
            entries.pop()
        while len(entries) > 1 and entries[1][0] <= fetched_to:
            del entries[0]
        entries.append((end, bounds))
        thin_out(entries)

    def get_bounds(self, offset: int) -> list[Bound]:
        """Return the bounds whose records all lie before ``offset``."""
        for end, bounds in reversed(self._entries):
            if end <= offset:
                return bounds
        return []

    def find_end(self, since_s: float) -> int | None:
        """Return an offset after all input that existed at ``since_s``, if one is known yet."""
        ends = (end for end, each in self._entries if find_highest_key(each, since_s) == LAST_KEY)
        return next(ends, None)
