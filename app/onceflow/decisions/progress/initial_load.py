"""Decides which records of a followed topic belong to its initial load.

These are the records that existed at the table's first start. If the application writes the topic,
they are those that stem from the input at that time. The load gives each key its first value before
any other input of the merge is processed, because compacted reference data can be newer than a
stream. Then all records of the topic are merged by time.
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
        needs_first_values: Whether the keys have yet to get their first values. An unfinished load
            without this flag was stored by a worker that applies all its records at once, or was
            moved by a rescale. The table may be far ahead, so the rest is applied at once too.
        since_s: The monotonic time whose input an open load waits for.
        source_ends: The first end offsets of the sources, by their ids in sort keys. In a sorted
            topic, they tell the load from the changes that were made while it ran.
        is_undecided: Whether the whole topic was empty. The stream's first record then decides.
        first_ms: The time of an undecided partition's first record. The table applies that record
            as soon as it is its turn, so the head of the partition may already be a later one.
    """

    end: int = 0
    needs_first_values: bool = False
    since_s: float = 0
    source_ends: Mapping[int, int] = field(default_factory=dict[int, int])
    is_undecided: bool = False
    first_ms: int | None = None

    def extends_to(self, offset: int) -> bool:
        """Return whether the load may have records at ``offset`` or later."""
        if self.end == BACKLOG:
            return offset < 0
        return self.end == OPEN or 0 <= offset < self.end

    def is_applied_at_once(self, offset: int) -> bool:
        """Return whether records from ``offset`` on may come before all other input."""
        return not self.needs_first_values and self.extends_to(offset)

    def includes(self, offset: int, sort_key: bytes) -> bool:
        if sort_key and self.source_ends:
            source, source_offset = get_key_source(sort_key)
            if source in self.source_ends and source_offset >= self.source_ends[source]:
                return False
        return self.extends_to(offset)
