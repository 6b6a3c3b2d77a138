"""Joins of two streams: records of equal keys whose times lie within an interval.

A left record at ``l`` and a right one at ``r`` are a pair if ``l + first <= r <= l + last``. Each
record searches the buffered earlier records for matches, and is then buffered itself. So
each pair is found once, by the later arrival, whatever the order is.

A record is late if its time is more than ``grace`` before its task's watermark. So a record can be
dropped once all its matches would be late.

Buffered records are stored in time blocks, which are deleted as a whole. Only a few block lengths
exist, so that the length mostly stays the same when a program's interval changes. Blocks of another
length are still found.

Times are whole milliseconds since 1970.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import product
from typing import NamedTuple

from onceflow.decisions.event_time.grace_period import (
    NOTHING_LATE,
    LatenessCutoffs,
    check_grace_not_negative,
)
from onceflow.errors import ConfigError


class JoinSide(StrEnum):
    """The side of a join that a record is on. In a self-join, each record is on both sides."""

    LEFT = "left"
    RIGHT = "right"

    @property
    def other(self) -> JoinSide:
        return JoinSide.RIGHT if self is JoinSide.LEFT else JoinSide.LEFT


class JoinKind(StrEnum):
    """The SQL join type, which decides whether unmatched records are emitted."""

    INNER = "inner"
    LEFT = "left"
    RIGHT = "right"
    OUTER = "outer"

    def emits_unmatched(self, side: JoinSide) -> bool:
        """Return whether unmatched records of this side are emitted."""
        return self is JoinKind.OUTER or self.value == side.value


_LENGTHS_MS = tuple(4**power * 1000 for power in range(20))


@dataclass(frozen=True, slots=True)
class JoinInterval:
    """The time interval within which two records of a stream-stream join match.

    The join buffers its records in time blocks of a fixed length.

    Attributes:
        first_ms: the earliest time of a matching right record, relative to the left record.
        last_ms: the latest time of a matching right record, relative to the left record.
        grace_ms: how far a record may be behind its task's watermark.
        longest_ms: the length of the longest stored blocks. Matters only if it exceeds
            ``block_ms``.
        block_ms: the length of new blocks. A block is at least as long as the interval, so all
            matches of a record are in at most two blocks.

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
        check_grace_not_negative(self.grace_ms)
        width_ms = self.last_ms - self.first_ms
        block_ms = next((each for each in _LENGTHS_MS if each >= width_ms), None)
        if block_ms is None:
            raise ConfigError(
                f"within=({self.first_ms / 1000}, {self.last_ms / 1000}) exceeds the supported "
                "time range. Specify the interval in seconds."
            )
        object.__setattr__(self, "block_ms", block_ms)

    def match_range_ms(self, side: JoinSide) -> tuple[int, int]:
        """Return the offsets in ms from a record to its earliest and latest possible match."""
        if side is JoinSide.LEFT:
            return self.first_ms, self.last_ms
        return -self.last_ms, -self.first_ms

    @property
    def _retention_ms(self) -> int:
        """How long the join keeps a time block of buffered records.

        The time is counted from the start of the block. During this time, a record that is not late
        may still match a record in the block.
        """
        return max(self.block_ms, self.longest_ms) + max(self.last_ms, -self.first_ms, 0)

    def due_ms(self, start_s: float) -> int:
        """Return the watermark at which a block of buffered records can be deleted."""
        return round(start_s * 1000) + self._retention_ms + self.grace_ms

    def bounds(self, watermark_ms: int | None) -> LatenessCutoffs:
        """Return the cutoff times for late records and for expired blocks of the buffer.

        Records before the first cutoff are late. Blocks before the second cutoff have expired.
        While the watermark is unknown, nothing is late or expired.
        """
        if watermark_ms is None:
            return NOTHING_LATE
        late_ms = watermark_ms - self.grace_ms
        return LatenessCutoffs(late_ms / 1000, (late_ms - self._retention_ms + 1) / 1000)


def block_starts_between(first_ms: int, last_ms: int, block_ms: int) -> range:
    """Return the start time of each fixed-length time block that overlaps a time range."""
    return range(first_ms - first_ms % block_ms, last_ms + 1, block_ms)


class BlockAlignedRange(NamedTuple):
    """A range of event times whose records can be joined as one group.

    A join buffers its records in time blocks. All records in this range are stored in the same
    block. They also search the same blocks for matches.
    """

    since_ms: int
    until_ms: int


def find_block_aligned_range(
    at_ms: int, distances_ms: Iterable[int], lengths_ms: Iterable[int]
) -> BlockAlignedRange:
    """Return the time range whose records use the same buffer blocks as a given record.

    Args:
        at_ms: the record's timestamp.
        distances_ms: the time offsets from a record to its first and last possible matches.
        lengths_ms: the lengths of all stored blocks.
    """
    since_ms: list[int] = []
    until_ms: list[int] = []
    for length_ms, distance_ms in product(lengths_ms, (0, *distances_ms)):
        first_ms = (at_ms + distance_ms) // length_ms * length_ms - distance_ms
        since_ms.append(first_ms)
        until_ms.append(first_ms + length_ms)
    return BlockAlignedRange(max(since_ms), min(until_ms))
