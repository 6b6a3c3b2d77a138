"""Defines which records match in a stream-stream join, and how long they are buffered.

Two records match if their keys are equal and their times are within an interval. For a left record
at time ``l`` and a right record at time ``r``, the condition is ``l + first <= r <= l + last``.
Each arriving record searches the buffer for matches, and is then added to the buffer. So each pair
is found exactly once, when its second record arrives.

A record is late if its time is more than ``grace`` before its task's watermark. A buffered record
can be dropped once every future match would be late.

The buffer groups records into *blocks*. A block covers a fixed length of event time, and is deleted
as a whole. Only a few block lengths are possible, so a change of the join interval rarely changes
the length. If the length does change, the existing blocks are still searched.

Times are integer milliseconds since 1970.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import product
from typing import NamedTuple

from onceflow.decisions.event_time.window_closing_rules import (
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
        """Return whether this join type emits the records of ``side`` that have no match."""
        return self is JoinKind.OUTER or self.value == side.value


_LENGTHS_MS = tuple(4**power * 1000 for power in range(20))


@dataclass(frozen=True, slots=True)
class JoinInterval:
    """The time interval within which two records of a stream-stream join match.

    For example, with ``first_ms=-1000`` and ``last_ms=5000``, a left record matches right
    records from one second before it to five seconds after it.

    The join buffers its records in *blocks*. Each block covers a fixed length of event time.

    Attributes:
        first_ms: The earliest time of a matching right record, relative to the left record.
        last_ms: The latest time of a matching right record, relative to the left record.
        grace_ms: How far a record may be behind its task's watermark without being late.
        block_ms: The length of new blocks. A block is at least as long as the interval, so
            all matches of a record are in at most two blocks.
        longest_ms: The greatest block length in use. The store may still hold longer blocks
            from a time when the join had a wider interval. All blocks are then kept longer.

    Raises:
        ConfigError: The interval is empty or too long, or the grace period is negative.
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
        """Return the range of times in which to look for matches of a record on ``side``.

        The result is (earliest, latest), in milliseconds relative to the record's own time. If
        it is ``(0, 900)`` for a left record, it is ``(-900, 0)`` for a right record.
        """
        if side is JoinSide.LEFT:
            return self.first_ms, self.last_ms
        return -self.last_ms, -self.first_ms

    @property
    def _retention_ms(self) -> int:
        """How long the join keeps a block of buffered records, counted from the block's start.

        A block holds the records of one fixed-length interval of event time.
        """
        # Keep a block for as long as a new record that is not late could match one of its records.
        return max(self.block_ms, self.longest_ms) + max(self.last_ms, -self.first_ms, 0)

    def due_ms(self, start_s: float) -> int:
        """Return the watermark at which a block of buffered records can be deleted.

        The join buffers records in blocks, each of which covers a fixed length of event time.
        ``start_s`` is the start of the block. From the returned watermark on, any new record
        that could match a record in the block is late.
        """
        return round(start_s * 1000) + self._retention_ms + self.grace_ms

    def bounds(self, watermark_ms: int | None) -> LatenessCutoffs:
        """Return the cutoffs for late records and for expired records at this watermark.

        - A new record is late if its time is before ``late_before_s``.
        - Buffered records are kept in blocks that each cover a fixed length of event time. A
          block has expired if it starts before ``first_open_s``.

        If ``watermark_ms`` is None, nothing is late or expired.
        """
        if watermark_ms is None:
            return NOTHING_LATE
        late_ms = watermark_ms - self.grace_ms
        return LatenessCutoffs(late_ms / 1000, (late_ms - self._retention_ms + 1) / 1000)


def block_starts_between(first_ms: int, last_ms: int, block_ms: int) -> range:
    """Return the start time of each fixed-length time block that overlaps a time range."""
    return range(first_ms - first_ms % block_ms, last_ms + 1, block_ms)


class BlockAlignedRange(NamedTuple):
    """A range of event times whose records a stream-stream join can process as one batch.

    The join buffers records in blocks, each of which covers a fixed length of event time. All
    records in this range go into the same block, and search the same blocks for matches.
    """

    since_ms: int
    until_ms: int


def find_block_aligned_range(
    at_ms: int, distances_ms: Iterable[int], lengths_ms: Iterable[int]
) -> BlockAlignedRange:
    """Return the time range around ``at_ms`` in which a join can process records as one batch.

    The join buffers records in fixed-length time blocks. All records with a timestamp in the
    range go into the same block, and search the same blocks for matches.

    Args:
        at_ms: The timestamp of one record.
        distances_ms: The bounds of the join interval, relative to a record's timestamp. For
            example, ``[-5000, 0]`` if a match may be up to five seconds older than the record.
        lengths_ms: Every block length that the join buffer uses.
    """
    since_ms: list[int] = []
    until_ms: list[int] = []
    for length_ms, distance_ms in product(lengths_ms, (0, *distances_ms)):
        first_ms = (at_ms + distance_ms) // length_ms * length_ms - distance_ms
        since_ms.append(first_ms)
        until_ms.append(first_ms + length_ms)
    return BlockAlignedRange(max(since_ms), min(until_ms))
