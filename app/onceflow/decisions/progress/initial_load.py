"""Decides which records of a followed topic come before all other input of their merge.

These are the records that existed at the table's first start, whatever their timestamps: compacted
reference data can be newer than a stream. If the application writes the topic, they are those that
stem from the input at that time.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from onceflow.decisions.order.sort_state import get_key_source

OPEN: Final = -1
"""The stored end of a load whose sources have not been forwarded yet."""


BACKLOG: Final = -2
"""The end of a load whose unread records a rescale has moved to a backlog."""


@dataclass(slots=True)
class InitialLoad:
    """The initial load of one partition.

    Fields:
        end: The offset after the load, or `OPEN`.
        since_s: The monotonic time whose input an open load waits for.
        source_ends: The first end offsets of the sources, by their ids in sort keys. In a sorted
            topic, they tell the load from the changes that were made while it ran.
        is_undecided: Whether the whole topic was empty. The stream's first record then decides.
        first_ms: The time of an undecided partition's first record. The table applies that record
            as soon as it is its turn, so the head of the partition may already be a later one.
    """

    end: int = 0
    since_s: float = 0
    source_ends: Mapping[int, int] = field(default_factory=dict[int, int])
    is_undecided: bool = False
    first_ms: int | None = None

    def extends_to(self, offset: int) -> bool:
        """Return whether the load may have records at ``offset`` or later."""
        if self.end == BACKLOG:
            return offset < 0
        return self.end == OPEN or 0 <= offset < self.end

    def includes(self, offset: int, sort_key: bytes) -> bool:
        if sort_key and self.source_ends:
            source, source_offset = get_key_source(sort_key)
            if source in self.source_ends and source_offset >= self.source_ends[source]:
                return False
        return self.extends_to(offset)
