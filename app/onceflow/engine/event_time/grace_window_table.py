"""Implements tables whose windows close permanently after a grace period.

Such tables are declared with ``tumbling(grace=)`` or ``hopping(grace=)``.
`decisions.event_time.window_closing_rules` decides from the watermark which windows are closed.

A late record does not recreate a closed window. The record is sent once to the table's topic for
late records, with a list of the windows that it missed. If the record also falls into open windows,
it still counts in those.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from onceflow.decisions.event_time.versioned_values import HistoryRetention
from onceflow.decisions.event_time.window_closing_rules import (
    NOTHING_LATE,
    LatenessCutoffs,
    WindowsWithGracePeriod,
)
from onceflow.decisions.joins.stream_join import JoinInterval
from onceflow.engine.event_time.late_records import SentLateRecords
from onceflow.engine.event_time.window_values import store_window_changes
from onceflow.engine.event_time.windowed_table import (
    CLOSING_WINDOWED_KIND,
    WindowSet,
    WindowWrapper,
)
from onceflow.engine.execution.record_event import (
    RecordEvent,
    is_part_of_batch,
)
from onceflow.engine.stores.cache_entry import ABSENT
from onceflow.engine.stores.table_base import StoredTable, parse_duration_ms
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.engine.stores.window_expiry import WindowCloseTimeStore
from onceflow.errors import ConfigError
from onceflow.state.window_key_codec import GRACE_KEY

if TYPE_CHECKING:
    from onceflow.decisions.event_time.fixed_windows import TableWindows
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
        late_records: The records that have been reported as late in the current transaction.
    """

    __slots__ = ("_late_as_of", "late", "late_records")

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
        self.late_records = SentLateRecords()
        self.closed = WindowCloseTimeStore(store, codec.name, GRACE_KEY, grace.grace_ms)

    def set_watermark(self, watermark_ms: int | None) -> None:
        """Update the cutoff for late records. Windows that this watermark closes reject writes."""
        as_of = watermark_ms, None if self.closed is None else self.closed.closed_before_ms
        if as_of != self._late_as_of:
            self._late_as_of = as_of
            self.late = self.grace.bounds(self.lateness_watermark_ms(watermark_ms))

    def update_cutoffs(self) -> None:
        """Bring ``late`` up to date, if it depends on more than `set_watermark`."""

    def find_cutoffs(self, record: object) -> LatenessCutoffs:
        """Return the cutoffs for a record, whose key may be ahead of the partition."""
        self.update_cutoffs()
        if self.floors is None:
            return self.late
        return max(self.late, self.grace.bounds(self.floors.find_for_event(record)))

    def has_due_changes(self, watermark_ms: int) -> bool:
        horizon = self._get_horizon(watermark_ms)
        return min([each.store_key for each in self.dirty], default=horizon) < horizon

    def clear_epoch_state(self) -> None:
        """Forget which records were reported as late, because the transaction has ended."""
        self.late_records.clear()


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
    """A windowed table with a grace period, which needs the timestamp of a single record."""

    def check_write(self, part: TablePartition, record: RecordEvent, *, is_named: bool) -> None:
        check_write_has_single_record(self.table, record)
        super().check_write(part, record, is_named=is_named)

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
