"""Implements windows with Faust's ``expires=``.

They close like windows with a grace period: once, and for good. Only their clock differs. It is the
time of the newest record that was written to the table partition, and not the watermark.

That clock stands still while a partition is quiet, so nothing can wait for it. Windows that other
event-time state depends on therefore use the watermark; see `expiring_chains`.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, cast

from onceflow.decisions.event_time.window_closing_rules import WindowsWithGracePeriod
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.event_time.close_time_records import RecordedCloseTime
from onceflow.engine.event_time.due_entry_scan import MORE_DUE_KEY, ClosedWindowCollector
from onceflow.engine.event_time.grace_window_table import GraceWindowPartition
from onceflow.engine.event_time.windowed_table import find_time_limit_s
from onceflow.engine.metadata.store import MetadataStore
from onceflow.engine.stores.cache_entry import ABSENT
from onceflow.engine.stores.watermark_floors import create_floors_of_close_times
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.state.window_key_codec import (
    AFTER_WINDOWS_KEY,
    BOUNDS_BYTES,
    decode_window_start_s,
    encode_sortable_seconds,
    split_window_key,
)

if TYPE_CHECKING:
    from onceflow.decisions.event_time.fixed_windows import TableWindows
    from onceflow.engine.event_time.window_and_timer_callbacks import WindowOrTimerCallbackArgs
    from onceflow.engine.stores.table_base import StoredTable, TableKindBehavior


class ExpiringWindowPartition(GraceWindowPartition, is_undoable=True):
    """One partition of a table with ``expires=``."""

    __slots__ = ("_table", "_watermark_ms")

    def __init__(self, table: StoredTable, codec: Any, number: int, store: Any) -> None:
        super().__init__(cast("WindowsWithGracePeriod", table.grace), codec, number, store)
        self._table = table
        self._watermark_ms: int | None = None
        metadata = get_component_registry(table.app)[MetadataStore]
        self.closed = RecordedCloseTime(table, number, store, metadata)
        if not table.follows_clock:
            self._resume_clock()
            rescale = table.context.rescale
            self.floors = create_floors_of_close_times(rescale, table.name, self.close_grace_ms)

    def _resume_clock(self) -> None:
        """Continue from the newest stored window that has begun. Event time had reached it."""
        name = self.codec.name
        if (oldest := self.store.first_key(name)) is None:
            return
        oldest_s = decode_window_start_s(oldest)
        now_s = find_time_limit_s(self._table, oldest_s, ahead_ms=0)
        if (newest := self.store.last_key(name, encode_sortable_seconds(now_s))) is None:
            return
        newest_s = decode_window_start_s(newest)
        at_ms = round(newest_s * 1000)
        end_ms = self.grace.due_ms(newest_s) - self.close_grace_ms
        limit_s = find_time_limit_s(
            self._table, newest_s, self._table.context.settings.clock_ahead_ms
        )
        if end_ms > limit_s * 1000 and at_ms >= self.grace.due_ms(oldest_s):
            at_ms = round(oldest_s * 1000)  # The newest window may be that of a future timestamp.
        if self._table.context.rescale is not None:  # Older records may wait in a new partition.
            at_ms = min(at_ms, self.grace.due_ms(oldest_s) - 1)
        # A restart may have interrupted the closing of a window with many keys.
        self.resume_expiry_at(cast("RecordedCloseTime", self.closed).lateness_watermark_ms(at_ms))

    def set_watermark(self, watermark_ms: int | None) -> None:
        self._watermark_ms = watermark_ms
        self.update_cutoffs()

    def update_cutoffs(self) -> None:
        cast("RecordedCloseTime", self.closed).refresh()
        if self._table.follows_clock:
            super().set_watermark(self._watermark_ms)
            return
        # No window closes while a rescale settles.
        is_known = self.settled_time > -inf and not self._table.context.is_rescale_settling
        settled_ms = round(self.settled_time * 1000) if is_known else None
        super().set_watermark(settled_ms)
        if self.floors is not None and not self.floors.may_exceed(settled_ms, frozenset()):
            self.floors = None

    def record_closed(self, watermark_ms: int) -> None:
        super().record_closed(watermark_ms)
        self.update_cutoffs()

    def on_commit(self) -> None:
        super().on_commit()
        cast("RecordedCloseTime", self.closed).on_commit()
        self.update_cutoffs()

    def on_abort(self) -> None:
        super().on_abort()
        self.update_cutoffs()


def with_window_expiry(
    table: StoredTable, kind: TableKindBehavior, part: type[ExpiringWindowPartition]
) -> TableKindBehavior:
    """Return a copy of a windowed table's `TableKindBehavior` whose windows expire."""
    windows = cast("TableWindows", table.windows)
    return kind._replace(
        part=partial(part, table),
        time_source=ExpiryTimeSource.PARTITION,
        grace=WindowsWithGracePeriod(windows, round(windows.expires_s * 1000)),
        due=DueExpiredWindows,
    )


class DueExpiredWindows(ClosedWindowCollector):
    """The windows of one partition that have expired."""

    _closed_ms: int | None = None

    def iter_index_entries(self) -> Iterator[tuple[int, bytes]]:
        """Iterate over the expired windows that must close in turn with others.

        If nothing depends on their order, delete them here and yield nothing.
        """
        if self.table.closes_windows() or self.table.follows_clock:
            return super().iter_index_entries()
        for _, key in self.index_entries:
            if key != MORE_DUE_KEY and self.get_due_ms(key) is not None:
                self.pop_due(key)
        return iter(())

    def pop_due(self, row_key: bytes) -> WindowOrTimerCallbackArgs | None:
        """Close a window at once, because callbacks that run later may write the table."""
        due_ms = self.parse_index_key(row_key)[0]
        if due_ms != self._closed_ms and not self.table.follows_clock:
            self._closed_ms = due_ms
            self.part.record_closed(due_ms)
        return super().pop_due(row_key)

    def finish(self, *, is_left: bool) -> None:
        """Schedule the expired windows for deletion, and update the table's key index.

        A table with ``key_index=True`` keeps an index of its keys. A key is removed from that
        index when its last window is deleted.

        ``is_left`` is true if some expired windows are left for the next transaction.
        """
        super().finish(is_left=is_left)
        index = self.table.key_index_table
        if index is None:
            return
        part = self.part
        codec = part.codec
        of_index = index.parts[part.number]
        retained = [*self._iter_retained_windows()]
        removed = (*part.expired.keys, *self.iter_written_keys())
        for key in dict.fromkeys(self._get_key(each) for each in removed):
            if not any(part.has_store_key(codec.store_key((key, window))) for window in retained):
                cell = of_index.cell_to_read(key)
                if (cell.value if cell.fresh else of_index.decode_cell(cell)) is not ABSENT:
                    of_index.delete(cell)

    def _get_key(self, store_key: bytes) -> Any:
        return self.part.codec.decode_key(store_key)[0]

    def _iter_retained_windows(self) -> Iterator[tuple[float, float]]:
        """Iterate over the bounds of the open windows that have an entry for any key."""
        part = self.part
        start = self.horizon
        while (key := part.store_keys.seek(start, AFTER_WINDOWS_KEY)) is not None:
            bounds = split_window_key(key[:BOUNDS_BYTES])
            yield bounds.start_s, bounds.end_s
            start = (int.from_bytes(key[:BOUNDS_BYTES]) + 1).to_bytes(BOUNDS_BYTES)
