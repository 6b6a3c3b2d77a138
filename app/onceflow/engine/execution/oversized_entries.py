"""Tracks table entries that are too large for Kafka until the record that wrote them ends.

A record may write an oversized value and then shrink or delete it, because only the last value
reaches the changelog. If the entry is still too large when the record ends, the record fails.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.errors import SerializationError

if TYPE_CHECKING:
    from faust import Event

    from onceflow.engine.execution.stream_reader import SuspectedFailureRecords


@dataclass
class OversizedEntry:
    """A table entry that was too large when it was written.

    Fields:
        check: raises `RecordTooLarge` if the entry's current value is too large.
        suspected: the input that made the entry too large; None for a window or timer callback.
        writers: the records that wrote an oversized value. Each of them may still shrink it.
    """

    check: Callable[[], None]
    suspected: SuspectedFailureRecords | None
    writers: set[Event]

    def find_error(self) -> SerializationError | None:
        try:
            self.check()
        except SerializationError as error:
            return error
        return None


class OversizedEntries(dict[Hashable, OversizedEntry]):
    """The oversized entries of the records in progress, by cache entry. Normally there are none."""

    def add(self, cell: Hashable, entry: OversizedEntry) -> None:
        """Track an entry. Call this before the oversized value is written."""
        known = self.get(cell)
        if known is not None and known.find_error():
            known.writers |= entry.writers
        else:
            self[cell] = entry

    def pop_failure(self) -> tuple[SuspectedFailureRecords | None, SerializationError] | None:
        """Remove the entries whose writers have ended, up to the first that is still too large.

        If there is one, the caller must abort the transaction without blaming any later record,
        because that record may have read the oversized value.
        """
        for cell, entry in [*self.items()]:
            if all(each.acked for each in entry.writers):
                del self[cell]
                if error := entry.find_error():
                    return entry.suspected, error
        return None
