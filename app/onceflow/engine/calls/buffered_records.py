"""The finished pending records whose effects wait for a transaction."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from onceflow.engine.calls.pending_record import KeyOrderedAgent, PendingRecord
from onceflow.engine.calls.table_contention import CONFLICTS_MAX
from onceflow.engine.execution.detached_event import EntryId

type RecordSet = dict[PendingRecord, None]
"""Records in the order in which they have finished."""


class BufferedRecords:
    """Indexes the records, because each commit lets as many gather as there are calls.

    A record's effects and its number of conflicts do not change while it is here.

    Fields:
        counts: The number of records of each agent.
        reserving: The records that have conflicted often enough to reserve their tables.
    """

    def __init__(self, records: Iterable[PendingRecord] = ()) -> None:
        self.records: RecordSet = {}
        self.reserving: RecordSet = {}
        self.counts = Counter[KeyOrderedAgent]()
        self._writers: dict[tuple[int, EntryId], RecordSet] = {}
        for record in records:
            self.add(record)

    def add(self, record: PendingRecord) -> None:
        if record in self.records:
            return
        work = record.work
        self.records[record] = None
        self.counts[work.at.agent] += 1
        if work.conflicts >= CONFLICTS_MAX:
            self.reserving[record] = None
        for entry_id in work.effects.writes:
            self._writers.setdefault((work.run.number, entry_id), {})[record] = None

    def discard(self, record: PendingRecord) -> None:
        if record not in self.records:
            return
        work = record.work
        del self.records[record]
        self.counts[work.at.agent] -= 1
        self.reserving.pop(record, None)
        for entry_id in work.effects.writes:
            writers = self._writers[work.run.number, entry_id]
            del writers[record]
            if not writers:
                del self._writers[work.run.number, entry_id]

    def get_writers(self, number: int, entry_id: EntryId) -> RecordSet | None:
        """Return the records that write an entry of the table partition ``number``, if any."""
        return self._writers.get((number, entry_id))
