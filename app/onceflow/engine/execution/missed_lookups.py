"""The table entries that an attempt to process a record did not find.

If the attempt fails, a later record of the same merge may hold what it needs; see
`ordering.entry_waits`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from onceflow.ids import Partition


class MissedLookup(NamedTuple):
    """A read that found no entry.

    Fields:
        is_missing: Tells whether that is still so, or might be.
        is_table_written: For an entry of several rows, tells whether its attempt has gone on to
            write the table, and so probably the entry.
    """

    table: str
    key: Any
    is_missing: Callable[[], bool]
    is_table_written: Callable[[], bool] = bool


@dataclass(slots=True, eq=False)
class EntryWait:
    """The entries for which a failed record lets other inputs of its merge go ahead.

    Fields:
        suppliers: Pairs each lookup with the topics whose records may lead to its entry.
        until_ms: The merge time up to which those topics may go ahead.
        lead_ms: How far beyond the record that is at least.
        failed_s: The monotonic time of the last failure.
    """

    suppliers: list[tuple[MissedLookup, set[str]]] = field(default_factory=list[Any])
    until_ms: float = 0
    lead_ms: float = 0
    failures: int = 0
    failed_s: float = 0

    def find_awaited_topics(self) -> set[str]:
        """Return the suppliers of the entries that are still missing."""
        return set[str]().union(*[topics for each, topics in self.suppliers if each.is_missing()])


type EntryWaits = dict[tuple[Partition, int], EntryWait]
"""The waits of a worker, by the partition and the offset of the failed record."""
