"""Sliding windows: for a record at ``t`` all records from ``t - size`` to ``t``, both included.

One value is kept per key and time. A key's values are stored in *blocks* of time as long as the
window. A block holds the values themselves while they are few. A block with many values is split
into smaller blocks, and holds the first time, the last time and the merged values of each. So the
window of a quiet key is read from two rows. With a busy key, a record changes one small block and
those around it, and merges some dozens of values, however many there are.

A record is late if its time is more than ``grace`` before its task's clock. Blocks are deleted when
no record that is on time can reach them.

Times are whole milliseconds since 1970, also negative ones.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Any, Final, NamedTuple, TypeAlias

from onceflow.decisions.event_time.grace_period import NOTHING_LATE, LateBounds, check_grace

VALUES_MAX: Final = 64
"""Values in a block that is not split. More are slower to write, fewer make more rows."""

PARTS: Final = 32
"""Blocks that a block is split into, at most."""


@dataclass(frozen=True, slots=True)
class SlidingWindows:
    """Windows that end at each record.

    Attributes:
        size_ms: from the first moment of a window to its last one.
        merge: combines two values into one, the earlier one first.
        grace_ms: how far a record may be behind its task's clock.
    """

    size_ms: int
    merge: Callable[[Any, Any], Any]
    grace_ms: int = 0

    def __post_init__(self) -> None:
        check_grace(self.grace_ms)

    def due_ms(self, start_s: float) -> int:
        """Return the clock at which a block can be deleted, with the one that it is a part of."""
        start_ms = round(start_s * 1000)
        return start_ms - start_ms % self.size_ms + 2 * self.size_ms + self.grace_ms

    def bounds(self, clock_ms: int | None) -> LateBounds:
        """Return what is late at a clock, and which blocks can go; nothing while it is unknown."""
        if clock_ms is None:
            return NOTHING_LATE
        late_ms = clock_ms - self.grace_ms
        kept_ms = (late_ms - self.size_ms) // self.size_ms * self.size_ms
        return LateBounds(late_ms / 1000, kept_ms / 1000)


Block: TypeAlias = tuple[int, int]
"""A stretch of time: its start and its length, in milliseconds."""


def bounds_s(block: Block) -> tuple[float, float]:
    """Return the first moment of a block and the one after its last, in seconds."""
    start_ms, length_ms = block
    return start_ms / 1000, (start_ms + length_ms) / 1000


def part_at(block: Block, at_ms: int) -> Block:
    """Return the smaller block that contains a moment of a block that is split."""
    start_ms, length_ms = block
    part_ms = -(-length_ms // PARTS)
    return at_ms - (at_ms - start_ms) % part_ms, part_ms


class Content(NamedTuple):
    """The entries of a block, in the order of time; never changed, only replaced.

    Fields:
        firsts, lasts: first and last time of each entry. The same list if the block is not split.
        values: of each entry.
    """

    firsts: list[int]
    lasts: list[int]
    values: list[Any]


Read: TypeAlias = Callable[[Block], Content | None]
"""Returns the content of a block of a key; None if it is empty."""


def values_between(read: Read, size_ms: int, first_ms: int, last_ms: int) -> list[Any]:
    """Return the values of a range of time, both ends included, in the order of time.

    A block that is wholly inside the range is represented by its merged value.
    """
    found: list[Any] = []
    for start_ms in range(first_ms - first_ms % size_ms, last_ms + 1, size_ms):
        _collect(read, (start_ms, size_ms), (first_ms, last_ms), found)
    return found


def _collect(read: Read, block: Block, between_ms: tuple[int, int], found: list[Any]) -> None:
    content = read(block)
    if content is None:
        return
    firsts, lasts, values = content
    first_ms, last_ms = between_ms
    begin, end = bisect_left(lasts, first_ms), bisect_right(firsts, last_ms)
    # Only a smaller block can extend over an end of the range, at most one over each.
    if begin < end and firsts[begin] < first_ms:
        _collect(read, part_at(block, firsts[begin]), between_ms, found)
        begin += 1
    if begin < end and lasts[end - 1] > last_ms:
        found += values[begin : end - 1]
        _collect(read, part_at(block, firsts[end - 1]), between_ms, found)
    else:
        found += values[begin:end]


@dataclass(frozen=True, slots=True)
class Blocks:
    """The blocks of one key, for changing its values."""

    read: Read
    merged: Callable[[list[Any]], Any]
    size_ms: int

    def changed(self, at_ms: int, change: Callable[[Any], Any]) -> dict[Block, Content]:
        """Return the blocks that change if the value at a time becomes ``change(value)``.

        ``change`` gets None if there is no value. Nothing is changed in place, so an error leaves
        everything as it was.
        """
        block = (at_ms - at_ms % self.size_ms, self.size_ms)
        content = self.read(block)
        around: list[tuple[Block, Content, slice]] = []
        while content is not None and content.firsts is not content.lasts:
            part = start_ms, length_ms = part_at(block, at_ms)
            firsts = content.firsts
            at = bisect_left(firsts, start_ms)
            is_there = at < len(firsts) and firsts[at] < start_ms + length_ms
            around.append((block, content, slice(at, at + is_there)))
            # Stored rows of a part that is not listed here are leftovers of a deleted window.
            block, content = part, self.read(part) if is_there else None
        written: dict[Block, Content] = {}
        inner = self._with_value(block, content, at_ms, change, written)
        for block, outer, where in reversed(around):
            firsts, lasts, values = map(list, outer)
            firsts[where] = [inner.firsts[0]]
            lasts[where] = [inner.lasts[-1]]
            values[where] = [self.merged(inner.values)]
            inner = written[block] = Content(firsts, lasts, values)
        return written

    def _with_value(
        self,
        block: Block,
        content: Content | None,
        at_ms: int,
        change: Callable[[Any], Any],
        written: dict[Block, Content],
    ) -> Content:
        """Change a value in a block that is not split."""
        if content is None:
            times, values = [at_ms], [change(None)]
        else:
            times, values = content.firsts, content.values.copy()
            at = bisect_left(times, at_ms)
            if at < len(times) and times[at] == at_ms:
                values[at] = change(values[at])
            else:
                values.insert(at, change(None))
                times = [*times[:at], at_ms, *times[at:]]
        return self._placed(block, times, values, written)

    def _placed(
        self, block: Block, times: list[int], values: list[Any], written: dict[Block, Content]
    ) -> Content:
        """Write values into a block; if they are too many, into smaller ones."""
        if len(times) <= VALUES_MAX:
            after = Content(times, times, values)
        else:
            after = Content([], [], [])
            end = 0
            for part, group in groupby(times, partial(part_at, block)):
                inside = list(group)
                start, end = end, end + len(inside)
                inner = self._placed(part, inside, values[start:end], written)
                after.firsts.append(inside[0])
                after.lasts.append(inside[-1])
                after.values.append(self.merged(inner.values))
        written[block] = after
        return after
