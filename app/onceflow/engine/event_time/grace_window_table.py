"""Implements tables whose windows close permanently after a grace period.

Such tables are declared with ``tumbling(grace=)`` or ``hopping(grace=)``.
`decisions.event_time.window_closing_rules` decides from the watermark which windows are closed.

A late record does not recreate a closed window. The record is sent once to the table's topic for
late records, with a list of the windows that it missed. If the record also falls into open windows,
it still counts in those.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from itertools import repeat
from typing import TYPE_CHECKING, Any, cast

from onceflow.decisions.event_time.versioned_values import HistoryRetention
from onceflow.decisions.event_time.window_closing_rules import (
    NOTHING_LATE,
    LatenessCutoffs,
    WindowsWithGracePeriod,
    split_open_and_missed_windows,
)
from onceflow.decisions.joins.stream_join import JoinInterval
from onceflow.engine.event_time.late_records import LateWrite, divert_late_record
from onceflow.engine.event_time.window_values import store_window_changes
from onceflow.engine.event_time.windowed_table import (
    CLOSING_WINDOWED_KIND,
    WindowSet,
    WindowWrapper,
    admit_assignment,
)
from onceflow.engine.execution.cross_thread_calls import WrongThreadError, callable_from_any_thread
from onceflow.engine.execution.record_event import (
    RecordEvent,
    current_record,
    is_part_of_batch,
)
from onceflow.engine.execution.stream_reader import InFlightBatch
from onceflow.engine.stores.cache_entry import ABSENT, TableCacheEntry
from onceflow.engine.stores.table_base import StoredTable, parse_duration_ms
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.engine.stores.window_expiry import WindowCloseTimeStore
from onceflow.errors import ConfigError
from onceflow.state.window_key_codec import GRACE_KEY

if TYPE_CHECKING:
    from onceflow.decisions.event_time.fixed_windows import TableWindows, WindowRange
    from onceflow.decisions.event_time.sliding_windows import SlidingWindows


def configure_grace_period(
    table: StoredTable, grace: Any, *, has_key_index: bool
) -> GraceWindowWrapper:
    """Apply ``grace=`` to a windowed table, and return the table's window wrapper.

    Each window then closes permanently when the grace period after its end has passed. The
    application reads and writes the table through the wrapper.
    """
    is_plain = table.WindowWrapper is WindowWrapper and not table.is_global
    if table.expires or has_key_index or not is_plain:
        raise ConfigError(
            f"Table {table.name}: grace= cannot be combined with expires=, key_index=True, set "
            "tables or global tables. No records were processed. Remove grace= or the conflicting "
            "option. See 'onceflow docs event-time'."
        )
    windows, grace_ms = (
        cast("TableWindows", table.windows),
        parse_duration_ms(table.name, grace=grace),
    )
    try:
        closing = WindowsWithGracePeriod(windows, grace_ms)
    except ConfigError as error:
        raise ConfigError(f"Table {table.name}: {error}") from error
    table.set_kind(
        CLOSING_WINDOWED_KIND._replace(part=partial(GraceWindowPartition, closing), grace=closing)
    )
    return GraceWindowWrapper(table)


class GraceWindowPartition(TablePartition, is_undoable=True):
    """One partition of a table whose windows close permanently after a grace period.

    Fields:
        late: The current cutoff times that decide whether a record is late.
        checked_batch: The last polled batch that passed `check_write_has_single_record`.
            Further writes for that batch skip the check.
        late_records: The (batch, index) of each record that was reported as late in the
            current transaction. The set keeps a record from being reported twice.
    """

    __slots__ = ("_late_as_of", "checked_batch", "late", "late_records")

    def __init__(
        self,
        grace: WindowsWithGracePeriod | SlidingWindows | JoinInterval | HistoryRetention,
        codec: Any,
        number: int,
        store: Any,
    ) -> None:
        super().__init__(codec, number, store)
        self.grace = grace
        self.late = NOTHING_LATE
        self._late_as_of: tuple[int | None, int | None] | None = None
        self.checked_batch: InFlightBatch | None = None
        self.late_records: set[tuple[InFlightBatch, int]] = set()
        self.closed = WindowCloseTimeStore(store, codec.name, GRACE_KEY, grace.grace_ms)

    def set_watermark(self, watermark_ms: int | None) -> None:
        """Update the cutoff for late records. Windows that this watermark closes reject writes."""
        as_of = watermark_ms, None if self.closed is None else self.closed.closed_before_ms
        if as_of != self._late_as_of:
            self._late_as_of = as_of
            self.late = self.grace.bounds(self.lateness_watermark_ms(watermark_ms))

    def find_cutoffs(self, floor_ms: int | None) -> LatenessCutoffs:
        """Return the cutoffs for a key whose watermark is at least ``floor_ms``."""
        return max(self.late, self.grace.bounds(floor_ms))

    def clear_epoch_state(self) -> None:
        """Forget which records were reported as late, because the transaction has ended."""
        self.late_records.clear()


class GraceWindowSet(WindowSet):
    """The result of ``table[key]`` for a windowed table with a grace period.

    It represents all windows of the key into which the current record falls. Updates skip windows
    that are already closed.
    """

    def apply(self, op: Callable[[Any, Any], Any], value: Any, event: Any = None) -> Any:
        """Change the key's value in every open window that the record falls into."""
        wrapper: Any = self.wrapper
        try:
            part: TablePartition = wrapper.table.part_for_write(self.key)
        except WrongThreadError as wrong:
            return wrong.loop.call(self.apply, op, value, event)
        if (held := wrapper.table.held).is_used:
            store_window_changes(wrapper, self.key, event or self.event, held.outdate)
        for cell in wrapper.select_open_cells(part, self.key, event or self.event, op, value):
            present = cell.value if cell.fresh else part.decode_cell(cell)
            if present is ABSENT:
                present = wrapper.table.__missing__(self.key)
            part.write(cell, op(present, value))
        return self


class MergedWindowSet(WindowSet):
    """The result of ``table[key]`` for a table with session or sliding windows.

    In such a table, a key's value is merged from several stored values. This class leaves the
    merging to the table's `WindowWrapper`, which must provide two methods:

    - ``at(key, timestamp)`` returns the key's value at that time, or ABSENT.
    - ``change(key, event, op, operand)`` writes ``op(old value, operand)`` at the record's event
      time, or just ``operand`` if ``op`` is None.
    """

    is_merged = True

    def apply(self, op: Callable[[Any, Any], Any], value: Any, event: Any = None) -> Any:
        """Replace the key's value with ``op(old value, value)``.

        The timestamp of the record that is being processed selects the window to update.
        """
        wrapper: Any = self.wrapper
        if (held := wrapper.table.held).is_used:
            store_window_changes(wrapper, self.key, event or self.event, held.outdate)
        wrapper.change(self.key, event or self.event, op, value)
        return self

    def _get_value_at_time(self, timestamp: float) -> Any:
        wrapper: Any = self.wrapper
        value = wrapper.at(self.key, timestamp)
        if value is ABSENT:
            self.table.note_missed_lookup(self.key, has_cell=False)
            return self.table.__missing__(self.key)
        return value


class GraceWindowWrapper(WindowWrapper):
    """A windowed table whose windows close permanently."""

    ValueType = GraceWindowSet

    def select_open_cells(
        self, part: TablePartition, key: Any, event: Any, op: Any, operand: Any
    ) -> Iterable[TableCacheEntry]:
        """Return the cache entries to update when the record ``event`` writes to ``key``.

        There is one entry for each open window that contains the record's event time. ``op`` and
        ``operand`` describe the write, as in `LateWrite`.
        """
        if (
            self.is_tumbling
            and key.__class__ is str
            and event.__class__ is RecordEvent
            and type(part) is GraceWindowPartition
            and event.batch is part.checked_batch
        ):
            # Fast path for a record that is on time, so that its window is open.
            timestamp = event.batch.run.event_times[event.index] / 1000.0
            if timestamp >= part.late.late_before_s:
                pane = part.panes.get(int(timestamp // self.pane_s))
                return (pane.get(key) if pane else None) or self.get_window_cells(
                    part, key, timestamp
                )
        windows = self.select_open_windows(part, event, LateWrite(key, op, operand))
        return map(part.cell_to_write, zip(repeat(key), windows))

    def select_open_windows(
        self, part: TablePartition, event: Any, write: LateWrite
    ) -> list[WindowRange]:
        """Return the open windows that contain a record, oldest first.

        If the record also falls into a closed window, report the record as late.
        """
        timestamp = self.get_timestamp(event)
        ranges, late = self.find_windows(timestamp), self.get_lateness_cutoffs(part, event)
        if timestamp >= late.late_before_s:
            return ranges
        found = split_open_and_missed_windows(ranges, late)
        if found.missed:
            divert_late_record(self.table, part, event, found.missed, write)
        return found.open

    def get_lateness_cutoffs(self, part: TablePartition, event: Any) -> LatenessCutoffs:
        """Return the cutoff times that decide whether a record's writes are late."""
        if event.__class__ is not RecordEvent or not isinstance(part, GraceWindowPartition):
            return NOTHING_LATE  # an agent under test has no watermark
        if event.batch is not part.checked_batch:
            check_write_has_single_record(self.table, event)
            if part.floors is not None:  # The batch stays unchecked, which disables the fast path.
                return part.find_cutoffs(part.floors.find_for_event(event))
            part.checked_batch = event.batch
        return part.late

    def __setitem__(self, key: Any, value: Any) -> None:
        # `table[key] += 1` assigns the updated window set. `isinstance` is slow for its subclasses.
        if value.__class__ is self.ValueType and value.wrapper is self and value.key is key:
            return
        if admit_assignment(self, key, value):
            self._write_open_windows(key, value)

    @callable_from_any_thread
    def _write_open_windows(self, key: Any, value: Any) -> None:
        part = self.table.part_for_write(key)
        for cell in self.select_open_cells(part, key, current_record(), None, value):
            part.write(cell, value)

    @callable_from_any_thread
    def __delitem__(self, key: Any) -> None:
        table = self.table
        part = cast("GraceWindowPartition", table.part_for_write(key))
        store_window_changes(self, key, then=table.held.release)
        for window_range in self.select_open_windows(part, current_record(), LateWrite(key)):
            del table[(key, window_range)]

    def _relative_handler(self, relative_to: Any) -> Any:
        handler = super()._relative_handler(relative_to)
        if handler is not None:
            raise ConfigError(
                f"Table {self.name}: with grace=, windows use record timestamps and cannot be "
                "relative to anything else. No records were processed. To take the event time from "
                "a field, use app.topic(..., time='field'). See 'onceflow docs event-time'."
            )
        return handler


def check_write_has_single_record(table: StoredTable, event: RecordEvent) -> None:
    """Raise `ConfigError` if the agent received ``event`` as part of a list or batch.

    Call this before a write to a table with a grace period. The record's timestamp decides
    whether such a write is late, and a list or batch has no single timestamp.
    """
    if is_part_of_batch(event):
        raise ConfigError(
            f"Table {table.name} was written while processing a list or batch of records. All of "
            "them would get the timestamp of one record, which with grace= also determines whether "
            "they are late. The current transaction was not committed. Iterate over single "
            "records."
        )
