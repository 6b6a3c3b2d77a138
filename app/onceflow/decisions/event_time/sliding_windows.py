"""Stores and reads the values of sliding windows.

The window of a record at time ``t`` covers ``t - size`` to ``t``, inclusive. One value is
stored per key and timestamp.

A key's values are grouped by time into *blocks*, and each block is stored in one row. A
block is as long as a window, so a window overlaps two blocks. For a low-traffic key, reading
a window therefore takes two rows.

A block with many values is split into sub-blocks. The parent block then holds only a summary
of each sub-block: its first time, its last time and its merged value. So a record for a busy
key changes one small block and that block's parents. Only a few dozen values are merged,
regardless of how many values the window has.

A record is late if its time is more than ``grace`` before its task's watermark. A block is
deleted when only late records could still need it.

Times are integer milliseconds since 1970, and may be negative.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Any, Final, NamedTuple

from onceflow.decisions.event_time.window_closing_rules import (
    NOTHING_LATE,
    LatenessCutoffs,
    check_grace_not_negative,
)

VALUES_MAX: Final = 64
"""The maximum number of sliding-window values in one state store row (time block).

A block with more values is split into shorter blocks. A higher limit slows writes, and a lower
limit needs more rows.
"""

SUB_BLOCKS_MAX: Final = 32
"""The maximum number of sub-blocks into which a time block is split.

A time block is a state store row with the sliding-window values of one time interval. A
block with too many values is split into sub-blocks, which cover shorter intervals.
"""


@dataclass(frozen=True, slots=True)
class SlidingWindows:
    """The definition of sliding windows.

    Each record has its own window, which has a fixed length and ends at the record's timestamp.

    Attributes:
        size_ms: the time from a window's first timestamp to its last timestamp.
        merge: combines two values into one value. The earlier value is the first argument.
        grace_ms: how far a record may be behind its task's watermark without being late.
    """

    size_ms: int
    merge: Callable[[Any, Any], Any]
    grace_ms: int = 0

    def __post_init__(self) -> None:
        check_grace_not_negative(self.grace_ms)

    def due_ms(self, start_s: float) -> int:
        """Return the watermark at which the time block that begins at ``start_s`` can be deleted.

        A block is a stored row that holds one key's values for an interval of ``size_ms``. It
        can be deleted once only late records could still need it.

        A full block is split into shorter sub-blocks. A sub-block can be deleted at the same
        watermark as its parent block.
        """
        start_ms = round(start_s * 1000)
        return start_ms - start_ms % self.size_ms + 2 * self.size_ms + self.grace_ms

    def bounds(self, watermark_ms: int | None) -> LatenessCutoffs:
        """Return two cutoff times for this watermark: one for records, one for stored values.

        A record before the first cutoff is late. A stored value before the second cutoff has
        expired, because only late records could still need it. If the watermark is None
        (unknown), nothing is late or expired.
        """
        if watermark_ms is None:
            return NOTHING_LATE
        late_ms = watermark_ms - self.grace_ms
        retained_from_ms = (late_ms - self.size_ms) // self.size_ms * self.size_ms
        return LatenessCutoffs(late_ms / 1000, retained_from_ms / 1000)


type TimeBlock = tuple[int, int]
"""A time interval as (start, length), in milliseconds."""


def block_range_s(block: TimeBlock) -> tuple[float, float]:
    """Convert a time interval from (start, length) in ms to (start, end) in seconds.

    The start is inclusive, and the end is exclusive.
    """
    start_ms, length_ms = block
    return start_ms / 1000, (start_ms + length_ms) / 1000


def find_sub_block(block: TimeBlock, at_ms: int) -> TimeBlock:
    """Return the sub-block of ``block`` that contains the time ``at_ms``.

    A block is a time interval, given as (start, length) in milliseconds. It is divided into at
    most `SUB_BLOCKS_MAX` sub-blocks of equal length.
    """
    start_ms, length_ms = block
    part_ms = -(-length_ms // SUB_BLOCKS_MAX)
    return at_ms - (at_ms - start_ms) % part_ms, part_ms


class TimeBlockContent(NamedTuple):
    """The content of one block of a sliding-window table, in time order.

    A block holds the values of one key for one time interval. Normally, each entry of the
    block is a single value. A block with many values is split into shorter sub-blocks, and
    each entry then summarizes one sub-block.

    Treat objects of this class as immutable.

    Fields:
        firsts: the first timestamp of each entry.
        lasts: the last timestamp of each entry. If the block is not split, this is the same
            list object as ``firsts``.
        values: the value of each entry.
    """

    firsts: list[int]
    lasts: list[int]
    values: list[Any]


type BlockReader = Callable[[TimeBlock], TimeBlockContent | None]
"""A function that reads a key's sliding-window values for one time interval (block).

It returns None if nothing is stored for that interval.
"""


def read_values_between(read: BlockReader, size_ms: int, first_ms: int, last_ms: int) -> list[Any]:
    """Return a key's sliding-window values from ``first_ms`` to ``last_ms``, in time order.

    Both bounds are inclusive. The values are stored in blocks that each cover ``size_ms``,
    the window size. A block with many values is split into sub-blocks. To save reads, the
    result may contain a sub-block's merged value in place of its individual values.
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
    """Computes which stored rows change when a value is written to a key's sliding window.

    Each row holds one *block*: the key's values in one time interval. A block with many values
    is split into sub-blocks, and keeps only a summary of each. So a write changes the smallest
    block that contains its timestamp, and all parents of that block.
    """

    read: BlockReader
    merge_values: Callable[[list[Any]], Any]
    size_ms: int

    def compute_changed_blocks(
        self, at_ms: int, change: Callable[[Any], Any]
    ) -> dict[TimeBlock, TimeBlockContent]:
        """Apply ``change`` to the value at ``at_ms``, and return the blocks that must be stored.

        A block holds a key's values for one time interval. ``change`` receives None if there is no
        value yet. Existing blocks are not modified, so an error leaves them intact.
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
        """Replace the value at time ``at_ms`` with ``change(value)``, in an unsplit block.

        ``block`` is a time interval whose values are all stored in one row. ``content`` is that
        row, or None if the block is new. ``change`` receives None if there is no value at
        ``at_ms`` yet.

        Add the rows that must be stored to ``written``, and return the block's new content.
        """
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
        """Build and return the state store row that holds a key's values in one time block.

        ``times`` has the timestamp of each value. If there are more than `VALUES_MAX` values,
        they go into the rows of shorter sub-blocks. The returned row then holds one merged value
        per sub-block. Every new row, including the returned one, is added to ``written``.
        """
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
