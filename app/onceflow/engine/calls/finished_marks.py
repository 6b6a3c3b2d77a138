"""The marks of pending records that have taken effect before the committed offset can pass them.

The offset passes most records in the transaction that applies them, and then no mark is needed.
So a mark stays in memory until the commit, and only the remaining ones are written to the table.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING
from zlib import crc32

from onceflow.engine.stores.cache_entry import ABSENT
from onceflow.kafka.records import RecordRun

if TYPE_CHECKING:
    from onceflow.engine.stores.table_base import StoredTable
    from onceflow.engine.stores.table_partition import TablePartition


@dataclass(slots=True, eq=False)
class _PartitionMarks:
    """The marks of one table partition, for as long as that is open.

    Fields:
        policy: The upgrade policy under which ``last_stored`` was determined.
        last_stored: No higher offset has a mark in the table, so its records need no lookup. It
            is determined anew if ``policy`` is None.
        unwritten: The run and the index of each offset whose mark is only in memory.
    """

    part: TablePartition
    policy: object = None
    last_stored: float = math.inf
    unwritten: dict[int, tuple[RecordRun, int]] = field(
        default_factory=dict[int, tuple[RecordRun, int]]
    )


class FinishedMarks:
    """The only reader and writer of the marks in an agent's table of finished records."""

    def __init__(self, table: StoredTable) -> None:
        self.table = table
        self._upgrade = table.context.upgrade
        self._partitions: dict[int, _PartitionMarks] = {}

    def _get_partition(self, run: RecordRun) -> _PartitionMarks:
        part = self.table.parts[run.number]
        marks = self._partitions.get(run.number)
        if marks is None or marks.part is not part:
            marks = self._partitions[run.number] = _PartitionMarks(part)
        if marks.policy is not (policy := self._upgrade.policy):
            # A standby may copy the table from the other version.
            is_known = marks.policy is None and not (policy.frozen_tables or part.is_dirty)
            marks.last_stored = _find_last_stored(part, run.topic) if is_known else math.inf
            marks.policy = policy
        return marks

    def on_dropped(self, number: int) -> None:
        """Note that another worker may add marks to a partition."""
        if (marks := self._partitions.get(number)) is not None:
            marks.policy = None

    def has(self, run: RecordRun, index: int) -> bool:
        """Return whether a record is marked, also if only in the open transaction."""
        marks = self._get_partition(run)
        offset = run.offsets[index]
        if offset in marks.unwritten:
            return True
        if offset > marks.last_stored:
            return False
        key, checksum = compute_mark(run, index)
        return marks.part.get_value(key) == checksum

    def add(self, run: RecordRun, index: int) -> None:
        """Mark the current record."""
        unwritten = self._get_partition(run).unwritten
        if not unwritten:  # The table is admitted to the transaction as for any write.
            self.table.part_for_write(_format_key(run, index))
        unwritten[run.offsets[index]] = run, index

    def try_remove(self, run: RecordRun, index: int) -> bool:
        """Remove the mark of the current record. Return False if it has none."""
        marks = self._get_partition(run)
        offset = run.offsets[index]
        is_marked = marks.unwritten.pop(offset, None) is not None
        if offset <= marks.last_stored:
            key, checksum = compute_mark(run, index)
            if (stored := marks.part.get_value(key)) is not ABSENT:
                del self.table[key]  # With another checksum, its record no longer exists.
            is_marked |= stored == checksum
        return is_marked

    def write(self) -> None:
        """Write the marks that are left when a commit has stopped all records."""
        for number, marks in [*self._partitions.items()]:
            part = marks.part
            if part is not self.table.parts.get(number):
                del self._partitions[number]  # Its uncommitted changes were dropped with it.
                continue
            for offset, (run, index) in marks.unwritten.items():
                marks.last_stored = max(marks.last_stored, offset)
                key, checksum = compute_mark(run, index)
                part.write(part.cell_to_write(key), checksum)
            marks.unwritten.clear()

    def on_abort(self) -> None:
        for marks in self._partitions.values():
            marks.unwritten.clear()


def compute_mark(run: RecordRun, index: int) -> tuple[str, int]:
    """Return a record's entry in the table of finished records.

    The checksum tells it from a record at the same offset of a recreated topic.
    """
    checksum = crc32(run.values[index] or b"", crc32(run.keys[index] or b""))
    return _format_key(run, index), crc32(b"%d" % run.kafka_timestamps[index], checksum)


def _format_key(run: RecordRun, index: int) -> str:
    return f"{run.topic}-{run.number}-{run.offsets[index]}"


def _find_last_stored(part: TablePartition, topic: str) -> float:
    """Return the highest offset that has a mark, or infinity if the table has other entries.

    After a restore, it can have millions of those; see `earlier_offsets`.
    """
    last = -math.inf
    for key, _ in part.items():  # noqa: PERF102 - it is no dict
        prefix, _, offset = key.rpartition("-")
        if prefix != f"{topic}-{part.number}":
            return math.inf
        last = max(last, int(offset))
    return last
