"""Joins of two streams: records of equal keys whose times lie within an interval.

A left record at ``l`` and a right one at ``r`` are a pair if ``l + first <= r <= l + last``. Each
record looks for partners among those that came before it and still wait, and then waits itself. So
each pair is found once, by the later arrival, whatever the order is.

A record is late if its time is more than ``grace`` before its task's clock. So no record needs to
wait once all its partners would be late.

Waiting records are stored in blocks of time, which are deleted as a whole. There are only a few
lengths of blocks, so that the length mostly stays the same when a program's interval changes.
Blocks of another length are still found.

Times are whole milliseconds since 1970.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import product
from typing import NamedTuple

from onceflow.decisions.event_time.grace_period import NOTHING_LATE, LateBounds, check_grace
from onceflow.errors import ConfigError


class Side(StrEnum):
    """The side of a record in a join; if a topic is joined with itself, its records are on both."""

    LEFT = "left"
    RIGHT = "right"

    @property
    def other(self) -> Side:
        return Side.RIGHT if self is Side.LEFT else Side.LEFT


class JoinKind(StrEnum):
    """Which records are passed on without a partner if there is none, as in SQL."""

    INNER = "inner"
    LEFT = "left"
    RIGHT = "right"
    OUTER = "outer"

    def keeps(self, side: Side) -> bool:
        """Return whether records of this side are passed on in any case."""
        return self is JoinKind.OUTER or self.value == side.value


_LENGTHS_MS = tuple(4**power * 1000 for power in range(20))


@dataclass(frozen=True, slots=True)
class JoinInterval:
    """The distance in time at which two records are a pair.

    Attributes:
        first_ms, last_ms: bounds of the right record's time, relative to the left one's.
        grace_ms: how far a record may be behind its task's clock.
        longest_ms: length of the longest stored blocks, if they are longer than ``block_ms``.
        block_ms: length of the blocks: at least that of the interval, so that all partners of a
            record are in two of them.

    Raises:
        ConfigError: the interval is empty or too long, or the grace is negative.
    """

    first_ms: int
    last_ms: int
    grace_ms: int = 0
    longest_ms: int = 0
    block_ms: int = field(init=False)

    def __post_init__(self) -> None:
        if self.first_ms > self.last_ms:
            raise ConfigError(
                f"within=({self.first_ms / 1000}, {self.last_ms / 1000}) ends before it starts, so "
                "no records would match. Put the smaller number first."
            )
        check_grace(self.grace_ms)
        width_ms = self.last_ms - self.first_ms
        block_ms = next((each for each in _LENGTHS_MS if each >= width_ms), None)
        if block_ms is None:
            raise ConfigError(
                f"within=({self.first_ms / 1000}, {self.last_ms / 1000}) exceeds the supported "
                "time range. Specify the interval in seconds."
            )
        object.__setattr__(self, "block_ms", block_ms)

    def around(self, side: Side) -> tuple[int, int]:
        """Return the distances from a record of this side to its first and last partners."""
        if side is Side.LEFT:
            return self.first_ms, self.last_ms
        return -self.last_ms, -self.first_ms

    @property
    def _kept_ms(self) -> int:
        """How long after its start a block is needed by records that are not late."""
        return max(self.block_ms, self.longest_ms) + max(self.last_ms, -self.first_ms, 0)

    def due_ms(self, start_s: float) -> int:
        """Return the clock at which the block with this start can be deleted."""
        return round(start_s * 1000) + self._kept_ms + self.grace_ms

    def bounds(self, clock_ms: int | None) -> LateBounds:
        """Return what is late at a clock, and which blocks can go; nothing while it is unknown."""
        if clock_ms is None:
            return NOTHING_LATE
        late_ms = clock_ms - self.grace_ms
        return LateBounds(late_ms / 1000, (late_ms - self._kept_ms + 1) / 1000)


def blocks_between(first_ms: int, last_ms: int, block_ms: int) -> range:
    """Return the starts of the blocks of this length that overlap a range of times."""
    return range(first_ms - first_ms % block_ms, last_ms + 1, block_ms)


class Stretch(NamedTuple):
    """A range of times whose records wait in one block, and look for partners in the same ones."""

    since_ms: int
    until_ms: int


def stretch_around(at_ms: int, distances_ms: Iterable[int], lengths_ms: Iterable[int]) -> Stretch:
    """Return the stretch that contains a record.

    Args:
        at_ms: its time.
        distances_ms: from a record to its first and last possible partners.
        lengths_ms: of all blocks that are stored.
    """
    since_ms: list[int] = []
    until_ms: list[int] = []
    for length_ms, distance_ms in product(lengths_ms, (0, *distances_ms)):
        first_ms = (at_ms + distance_ms) // length_ms * length_ms - distance_ms
        since_ms.append(first_ms)
        until_ms.append(first_ms + length_ms)
    return Stretch(max(since_ms), min(until_ms))
