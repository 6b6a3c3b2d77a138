"""Holds what is due in the tables of one task, and finds the callback that runs next."""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.decisions.event_time.watermark_holds import WatermarkHold
from onceflow.engine.event_time.timer_queues import DueTimeQueue
from onceflow.engine.punctuation.overdue_entries import OverdueEntryFinder
from onceflow.engine.punctuation.overdue_windows import OverdueWindowFinder
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.watermarks.per_record_watermarks import (
    UNKNOWN_MS,
    ReaderWatermark,
    min_reader_watermark_ms,
)
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun

if TYPE_CHECKING:
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.stores.table_partition import TablePartition
    from onceflow.engine.stores.task import Task


@dataclass(slots=True, eq=False)
class TableCallbackSchedule:
    """The timers or windows of one table partition, and the watermark that fires them.

    Fields:
        queue: The timers or windows, ordered by due time. None if the table has no user callback.
        readers: The streams whose progress advances the watermark. Empty if the watermark advances
            only at commits.
        overdue: Finds the entries that fire before a record, ahead of the watermark.
        overdue_windows: Finds the windows to which the watermark advances before a record.
    """

    table: StoredTable
    part: TablePartition
    queue: DueTimeQueue | None
    readers: Sequence[ReaderWatermark]
    watermark_ms: int
    hold: WatermarkHold
    overdue: OverdueEntryFinder | None = None
    overdue_windows: OverdueWindowFinder | None = None

    def set_watermark(self, watermark_ms: int) -> None:
        self.part.set_watermark(None if watermark_ms <= UNKNOWN_MS else watermark_ms)


@dataclass(slots=True, eq=False)
class TaskCallbackSchedule:
    """Determines which timer or window callback runs next for one task, in one transaction.

    A task processes the partitions with the same number in co-partitioned topics. ``tables``
    is sorted: if callbacks of two tables are due at the same time, the earlier table goes
    first. See `decisions.event_time.timer_firing_order`.
    """

    task: Task
    tables: Sequence[TableCallbackSchedule]
    readers: Sequence[ReaderWatermark]
    limit_ms: int
    """The latest plausible event time."""
    overdue: tuple[int, int, bytes, int] | None = None
    """An overdue entry's due time, table index and store key, and the waiting record's time."""
    all_tables: Sequence[TableCallbackSchedule] = ()
    """Includes the tables that `exclude_paused` has left out; empty until it is called."""

    def exclude_paused(self, paused: Container[tuple[int, str]]) -> None:
        """Restrict ``tables`` and ``readers`` to the callbacks that do not pause now."""
        every = self.all_tables = self.all_tables or self.tables
        running = [each for each in every if (self.task.id.number, each.table.name) not in paused]
        if running != self.tables:
            self.tables, self.overdue = running, None
            self.readers = [*{id(e): e for table in running for e in table.readers}.values()]

    def find_overdue_entry(
        self, cursor: SubscriptionCursor, run: RecordRun, index: int, record_ms: int
    ) -> bool:
        """Set ``overdue`` to what must fire before a record, and return whether there is any."""
        self.overdue = None
        for rank, each in enumerate(self.tables):
            found = each.overdue and each.overdue.find(cursor, run, index, record_ms)
            if found and (self.overdue is None or found[0] < self.overdue[0]):
                self.overdue = found[0], rank, found[1], record_ms
        return self.overdue is not None

    def find_first_due_entry(self, ahead_ms: int = 0) -> tuple[int, int] | None:
        """Find the timer or window that fires next, if the watermark advances by ``ahead_ms``.

        Return the input watermark at which it is due and the index of its table, or None.
        """
        first = None
        for rank, each in enumerate(self.tables):
            limit_ms = each.watermark_ms + ahead_ms
            due_ms = None if each.queue is None else each.queue.first_due_ms(limit_ms)
            if due_ms is not None and each.hold.stages:
                due_ms = each.hold.to_input_ms(due_ms)
            if due_ms is not None and (first is None or due_ms < first[0]):
                first = due_ms, rank
        return first

    def has_entry_due_by(self, time_ms: int) -> bool:
        """Return whether anything could be due once the watermarks have reached ``time_ms``."""
        time_ms = min(time_ms, self.limit_ms)
        return any(
            each.queue.first_due_ms(max(each.watermark_ms, time_ms)) is not None
            for each in self.tables
            if each.queue is not None
        )

    def waits_for_other_reader(self, cursor: SubscriptionCursor, partition: Partition) -> bool:
        """Return whether a callback is waiting only for slower readers of ``partition``.

        Several subscriptions can read one partition, and the slowest of them holds back the
        watermark. The result is True if a callback would be due once the other subscriptions
        have caught up with ``cursor``.
        """
        for each in self.tables:
            rest = [
                reader
                for reader in each.readers
                if reader.cursor is cursor or reader.input.partition != partition
            ]
            is_shared = 0 < len(rest) < len(each.readers)
            if (
                is_shared
                and each.queue
                # Otherwise the active version holds the watermark back, and no reader can help.
                and each.watermark_ms
                >= each.hold.to_table_ms(min_reader_watermark_ms(each.readers))
                and each.queue.first_due_ms(each.hold.to_table_ms(min_reader_watermark_ms(rest)))
                is not None
            ):
                return True
        return False
