"""Sliding windows: a record at ``t`` sees all records from ``t - size`` to ``t``, inclusive.

One value is kept per key and time. A key's values are stored in *blocks* of time as long as the
window. A block holds the values themselves while they are few. A block with many values is split
into sub-blocks. The split block then holds a summary of each sub-block: its first time, its last
time and its merged value. So the window of a low-traffic key is read from two rows. With a busy
key, a record changes one small block and its enclosing blocks, and merges a few dozen values,
however many there are.

A record is late if its time is more than ``grace`` before its task's watermark. Blocks are deleted
when no record that is on time can reach them.

Times are integer milliseconds since 1970 and may be negative.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Any, Final, NamedTuple, TypeAlias

from onceflow.decisions.event_time.grace_period import (
    NOTHING_LATE,
    LatenessCutoffs,
    check_grace_not_negative,
)

VALUES_MAX: Final = 64
"""The maximum number of values that a time block holds before it is split. A higher limit slows
writes, and a lower limit needs more rows.
"""

SUB_BLOCKS_MAX: Final = 32
"""Maximum number of sub-blocks that a block is split into."""


@dataclass(frozen=True, slots=True)
class SlidingWindows:
    """Windows that end at each record.

    Attributes:
        size_ms: the time from a window's first timestamp to its last.
        merge: combines two values into one, the earlier one first.
        grace_ms: how far a record may be behind its task's watermark.
    """

    size_ms: int
    merge: Callable[[Any, Any], Any]
    grace_ms: int = 0

    def __post_init__(self) -> None:
        check_grace_not_negative(self.grace_ms)

    def due_ms(self, start_s: float) -> int:
        """Return the watermark at which a stored time block can be deleted. A sub-block is deleted
        together with its top-level block.
        """
        start_ms = round(start_s * 1000)
        return start_ms - start_ms % self.size_ms + 2 * self.size_ms + self.grace_ms

    def bounds(self, watermark_ms: int | None) -> LatenessCutoffs:
        """Return the times before which records are late and stored blocks have expired. Nothing is
        late or expired while the watermark is unknown.
        """
        if watermark_ms is None:
            return NOTHING_LATE
        late_ms = watermark_ms - self.grace_ms
        retained_from_ms = (late_ms - self.size_ms) // self.size_ms * self.size_ms
        return LatenessCutoffs(late_ms / 1000, retained_from_ms / 1000)


TimeBlock: TypeAlias = tuple[int, int]
"""A time interval as (start, length), in milliseconds."""


def block_range_s(block: TimeBlock) -> tuple[float, float]:
    """Return a block's start (inclusive) and end (exclusive) in seconds."""
    start_ms, length_ms = block
    return start_ms / 1000, (start_ms + length_ms) / 1000


def find_sub_block(block: TimeBlock, at_ms: int) -> TimeBlock:
    """Return the sub-block of a split block that contains a timestamp."""
    start_ms, length_ms = block
    part_ms = -(-length_ms // SUB_BLOCKS_MAX)
    return at_ms - (at_ms - start_ms) % part_ms, part_ms


class TimeBlockContent(NamedTuple):
    """The stored entries of one time block of a sliding window, in time order.

    An entry is a single value, or the summary of a sub-block if the block is split. Treat objects
    of this class as immutable.

    Fields:
        firsts, lasts: the first and the last time of each entry. If the block is not split, both
            fields are the same list.
        values: the value of each entry.
    """

    firsts: list[int]
    lasts: list[int]
    values: list[Any]


BlockReader: TypeAlias = Callable[[TimeBlock], TimeBlockContent | None]
"""Returns the content of one of a key's blocks, or None if the block is empty."""


def read_values_between(read: BlockReader, size_ms: int, first_ms: int, last_ms: int) -> list[Any]:
    """Return the values in a time range (both ends inclusive), in time order.

    A block that is wholly inside the range is represented by its merged value.
    """
    found: list[Any] = []
    for start_ms in range(first_ms - first_ms % size_ms, last_ms + 1, size_ms):
        _collect_block_values_in_range(read, (start_ms, size_ms), (first_ms, last_ms), found)
    return found


def _collect_block_values_in_range(
    read: BlockReader, block: TimeBlock, between_ms: tuple[int, int], found: list[Any]
) -> None:
    content = read(block)
    if content is None:
        return
    firsts, lasts, values = content
    first_ms, last_ms = between_ms
    begin, end = bisect_left(lasts, first_ms), bisect_right(firsts, last_ms)
    # Only a sub-block can straddle an end of the range, and at most one does at each end.
    if begin < end and firsts[begin] < first_ms:
        _collect_block_values_in_range(
            read, find_sub_block(block, firsts[begin]), between_ms, found
        )
        begin += 1
    if begin < end and lasts[end - 1] > last_ms:
        found += values[begin : end - 1]
        _collect_block_values_in_range(
            read, find_sub_block(block, firsts[end - 1]), between_ms, found
        )
    else:
        found += values[begin:end]


@dataclass(frozen=True, slots=True)
class SlidingBlockUpdater:
    """Computes updates to the blocks of one key."""

    read: BlockReader
    merge_values: Callable[[list[Any]], Any]
    size_ms: int

    def compute_changed_blocks(
        self, at_ms: int, change: Callable[[Any], Any]
    ) -> dict[TimeBlock, TimeBlockContent]:
        """Apply ``change`` to the value at ``at_ms``, and return the changed blocks.

        ``change`` receives the old value, or None if there is no value. The existing blocks are not
        modified, so an error leaves them intact.
        """
        block = (at_ms - at_ms % self.size_ms, self.size_ms)
        content = self.read(block)
        ancestors: list[tuple[TimeBlock, TimeBlockContent, slice]] = []
        while content is not None and content.firsts is not content.lasts:
            part = start_ms, length_ms = find_sub_block(block, at_ms)
            firsts = content.firsts
            at = bisect_left(firsts, start_ms)
            is_listed = at < len(firsts) and firsts[at] < start_ms + length_ms
            ancestors.append((block, content, slice(at, at + is_listed)))
            # Stored rows of a sub-block that is not listed here are leftovers of a deleted window.
            block, content = part, self.read(part) if is_listed else None
        written: dict[TimeBlock, TimeBlockContent] = {}
        inner = self._update_leaf_block(block, content, at_ms, change, written)
        for block, outer, where in reversed(ancestors):
            firsts, lasts, values = map(list, outer)
            firsts[where] = [inner.firsts[0]]
            lasts[where] = [inner.lasts[-1]]
            values[where] = [self.merge_values(inner.values)]
            inner = written[block] = TimeBlockContent(firsts, lasts, values)
        return written

    def _update_leaf_block(
        self,
        block: TimeBlock,
        content: TimeBlockContent | None,
        at_ms: int,
        change: Callable[[Any], Any],
        written: dict[TimeBlock, TimeBlockContent],
    ) -> TimeBlockContent:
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
        return self._store_or_split_block(block, times, values, written)

    def _store_or_split_block(
        self,
        block: TimeBlock,
        times: list[int],
        values: list[Any],
        written: dict[TimeBlock, TimeBlockContent],
    ) -> TimeBlockContent:
        """Store values in a block, splitting it into sub-blocks if there are too many."""
        if len(times) <= VALUES_MAX:
            after = TimeBlockContent(times, times, values)
        else:
            after = TimeBlockContent([], [], [])
            end = 0
            for part, group in groupby(times, partial(find_sub_block, block)):
                inside = list(group)
                start, end = end, end + len(inside)
                inner = self._store_or_split_block(part, inside, values[start:end], written)
                after.firsts.append(inside[0])
                after.lasts.append(inside[-1])
                after.values.append(self.merge_values(inner.values))
        written[block] = after
        return after
