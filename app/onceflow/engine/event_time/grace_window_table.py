"""Windows that close for good: tables with ``tumbling(grace=)`` and ``hopping(grace=)``.

`decisions.event_time.grace_period` says which windows are closed, by the clock of the partition's
task. A record that is late for a window does not make it again: it goes to the table's late topic,
once per table, with the windows that it missed. It still counts in those of its windows that are
open.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from onceflow.decisions.event_time.grace_period import (
    NOTHING_LATE,
    GraceWindows,
    LateBounds,
    judged,
    late_headers,
)
from onceflow.decisions.event_time.versioned_values import History
from onceflow.decisions.joins.stream_join import JoinInterval
from onceflow.engine.event_time.windowed_table import CLOSING, WindowSet, WindowWrapper
from onceflow.engine.execution.effect_admission import LATE_RECORD, admit_effect
from onceflow.engine.execution.engine_loop import WrongThread, from_any_thread
from onceflow.engine.execution.event import RecordEvent, current_record, passed_on
from onceflow.engine.execution.stream_reader import Batch
from onceflow.engine.stores.expiry import StoredGrace
from onceflow.engine.stores.stored_table import StoredTable, given_ms
from onceflow.engine.stores.table_partition import ABSENT, TablePartition
from onceflow.errors import ConfigError
from onceflow.state.keys import GRACE_KEY

if TYPE_CHECKING:
    from onceflow.decisions.event_time.fixed_windows import HoppingWindows, WindowRange
    from onceflow.decisions.event_time.sliding_windows import SlidingWindows


def with_grace(table: StoredTable, grace: Any, *, has_key_index: bool) -> GraceWrapper:
    """Let the windows of a table close for good ``grace`` after their end."""
    is_plain = table.WindowWrapper is WindowWrapper and not table.is_global
    if table.expires or has_key_index or not is_plain:
        raise ConfigError(
            f"Table {table.name}: grace= cannot be combined with expires=, key_index=True, set "
            "tables or global tables. No records were processed. Remove grace= or the conflicting "
            "option. See app/docs/event-time.md."
        )
    windows, grace_ms = cast("HoppingWindows", table.windows), given_ms(table.name, grace=grace)
    try:
        closing = GraceWindows(windows, grace_ms)
    except ConfigError as error:
        raise ConfigError(f"Table {table.name}: {error}") from error
    table.become(CLOSING._replace(part=partial(GracePartition, closing), grace=closing))
    return GraceWrapper(table)


class GracePartition(TablePartition, is_undoable=True):
    """One partition of a table whose windows close for good.

    Fields:
        late: the times before which writes are late at present.
        seen: the batch of the last write; its reader was checked.
        set_aside: records that were set aside in this epoch.
    """

    __slots__ = ("late", "seen", "set_aside")

    def __init__(
        self,
        grace: GraceWindows | SlidingWindows | JoinInterval | History,
        codec: Any,
        number: int,
        store: Any,
    ) -> None:
        super().__init__(codec, number, store)
        self.grace = grace
        self.late = NOTHING_LATE
        self.seen: Batch | None = None
        self.set_aside: set[tuple[Batch, int]] = set()
        self.closed = StoredGrace(store, codec.name, GRACE_KEY, grace.grace_ms)

    def judge_by(self, clock_ms: int | None) -> None:
        """Treat records as late for windows that are closed at this clock."""
        self.late = self.grace.bounds(self.judging_ms(clock_ms))

    def end(self) -> None:
        """Forget the late records of the epoch."""
        self.set_aside.clear()


class GraceWindowSet(WindowSet):
    """The windows of one key at the current record, of which some may be closed."""

    def apply(self, op: Callable[[Any, Any], Any], value: Any, event: Any = None) -> Any:
        """Change the key's value in every open window that the record falls into."""
        table: Any = self.table
        wrapper: Any = self.wrapper
        try:
            part: TablePartition = table.part_for_write()
        except WrongThread as wrong:
            return wrong.loop.call(self.apply, op, value, event)
        for window_range in wrapper.open_ranges(part, event or self.event):
            cell = part.cell((self.key, window_range))
            present = cell.value if cell.fresh else part.read(cell)
            if present is ABSENT:
                present = table.__missing__(self.key)
            part.write(cell, op(present, value))
        return self


class MergedSet(WindowSet):
    """One key at the current record, if its value there is made of several ones.

    The wrapper has two methods for it: ``at`` returns the value at a time, or ABSENT. ``change``
    replaces that of a record by what a function returns; its argument is a function that returns
    the present value.
    """

    def apply(self, op: Callable[[Any, Any], Any], value: Any, event: Any = None) -> Any:
        """Change the key's value at the time of the record."""
        wrapper: Any = self.wrapper
        wrapper.change(self.key, event or self.event, lambda present: op(present(), value))
        return self

    def _at(self, timestamp: float) -> Any:
        wrapper: Any = self.wrapper
        value = wrapper.at(self.key, timestamp)
        return cast("StoredTable", self.table).__missing__(self.key) if value is ABSENT else value


class GraceWrapper(WindowWrapper):
    """A windowed table whose windows close for good."""

    ValueType = GraceWindowSet

    def open_ranges(self, part: TablePartition, event: Any) -> list[WindowRange]:
        """Return a record's open windows, oldest first; set the record aside for closed ones."""
        timestamp = self.get_timestamp(event)
        ranges, late = self.ranges(timestamp), self.late_bounds(part, event)
        if timestamp >= late.some_before_s:
            return ranges
        found = judged(ranges, late)
        if found.missed:
            set_aside(cast("StoredTable", self.table), part, event, found.missed)
        return found.open

    def late_bounds(self, part: TablePartition, event: Any) -> LateBounds:
        """Return the times before which writes for a record are late."""
        if event.__class__ is not RecordEvent or not isinstance(part, GracePartition):
            return NOTHING_LATE  # an agent under test, without a clock
        if event.batch is not part.seen:
            check_reader(cast("StoredTable", self.table), event)
            part.seen = event.batch
        return part.late

    @from_any_thread
    def __setitem__(self, key: Any, value: Any) -> None:
        if isinstance(value, WindowSet):
            return
        part = cast("StoredTable", self.table).part_for_write()
        for window_range in self.open_ranges(part, current_record()):
            part.write(part.cell((key, window_range)), value)

    @from_any_thread
    def __delitem__(self, key: Any) -> None:
        table = cast("StoredTable", self.table)
        part = cast("GracePartition", table.part_for_write())
        for window_range in self.open_ranges(part, current_record()):
            del table[(key, window_range)]

    def _relative_handler(self, relative_to: Any) -> Any:
        handler = super()._relative_handler(relative_to)
        if handler is not None:
            raise ConfigError(
                f"Table {self.name}: with grace=, windows use record timestamps and cannot be "
                "relative to anything else. No records were processed. To take the event time from "
                "a field, use app.topic(..., time='field'). See app/docs/event-time.md."
            )
        return handler


def set_aside(table: StoredTable, part: Any, event: RecordEvent, missed: list[WindowRange]) -> None:
    """Count a late record, and send it to the late topic as it is; once per table."""
    where = event.batch, event.index
    if where in part.set_aside:
        return
    admit_effect(table.gate, event, LATE_RECORD, table.name)
    part.set_aside.add(where)
    table.context.count_late(table.name, 1)
    if table.late is not None:
        kept = passed_on(event)
        headers = [*(kept["headers"] or ()), *late_headers(table.name, missed)]
        table.sender.send(
            table.late,
            kept["key"],
            event.batch.run.values[event.index],
            timestamp=kept["timestamp"],
            headers=headers,
        )


def has_several(event: RecordEvent) -> bool:
    """Return whether the agent has a list or batch of records in hand, of which this is one."""
    channel = event.channel
    return channel.is_read and any(each.handed_out is not None for each in channel.cursor.readers)


def check_reader(table: StoredTable, event: RecordEvent) -> None:
    """Refuse writes for several records at once: they have one time, and would be late together."""
    if has_several(event):
        raise ConfigError(
            f"Table {table.name} was written while processing a list or batch of records. All of "
            "them would get the timestamp of one record, which with grace= also determines whether "
            "they are late. The current transaction was not committed. Iterate over single "
            "records, or use expires= instead of grace=."
        )
