"""Finds and removes the windows, timers and sessions that are due when an epoch ends.

`window_closing` takes the entries in event-time order. Entries that callbacks write meanwhile are
queued too if they are due.
"""

from __future__ import annotations

from abc import abstractmethod
from bisect import insort
from collections.abc import Iterable, Iterator

from onceflow.decisions.event_time.timer_firing_order import DueWindowOrTimerQueue
from onceflow.engine.event_time.window_and_timer_callbacks import WindowOrTimerCallbackArgs
from onceflow.engine.stores.cache_entry import ABSENT
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.state.key_encoding import decode_sortable_seconds

MORE_DUE_KEY = b"\xff"
"""A sentinel key that means that the store has more due entries than this epoch read.

The sentinel sorts after all real keys, so entries with the same due time come first.
"""


class DueEntryCollector:
    """Finds and removes the windows, timers or sessions that a watermark has reached.

    An instance handles one table partition during one epoch.

    Fields:
        watermark_ms: the watermark up to which entries are due.
        index_entries: the due timer index entries as (time, row key), up to the per-epoch limit.
        entries: the queue that `FiringQueue` merges with those of other tables.
        closed_count: the number of due entries that were removed so far.
        horizon: the store key below which index entries are due.
        stored: the stored rows below ``horizon``, up to the per-epoch limit.
    """

    def __init__(self, table: StoredTable, part: TablePartition, watermark_ms: int) -> None:
        self.table = table
        self.part = part
        self.watermark_ms = watermark_ms
        self.closed_count = 0
        self.horizon = part.horizon_key(watermark_ms)
        self.stored = self.read_due_rows()
        self.index_entries = sorted(map(self.parse_index_key, self.due_index_keys()))
        if part.expiry.backlog:
            self._read_to_ms = self.parse_index_key(next(reversed(self.stored)))[0]
            insort(self.index_entries, (self._read_to_ms, MORE_DUE_KEY))
        self.entries = DueWindowOrTimerQueue(
            self.iter_index_entries(), self._get_due_ms, watermark_ms
        )

    def read_due_rows(self) -> dict[bytes, bytes]:
        """Return the stored rows that are due at the watermark, up to the per-epoch limit."""
        return dict(self.part.expiry.scan_expired(self.horizon))

    def _get_due_ms(self, row_key: bytes) -> int | None:
        return self._read_to_ms if row_key == MORE_DUE_KEY else self.get_due_ms(row_key)

    def iter_index_entries(self) -> Iterator[tuple[int, bytes]]:
        """Iterate over the timer index entries that are due.

        The caller may stop early if the epoch runs out of time.
        """
        return iter(self.index_entries)

    @abstractmethod
    def parse_index_key(self, store_key: bytes) -> tuple[int, bytes]:
        """Return the time and row key of a timer index entry."""

    @abstractmethod
    def due_index_keys(self) -> Iterable[bytes]:
        """Return the keys of the timer index entries that are due at the watermark.

        The result reflects the changes that this epoch has made.
        """

    @abstractmethod
    def get_due_ms(self, row_key: bytes) -> int | None:
        """Return a row's due time, or None if the row does not exist."""

    @abstractmethod
    def pop_due(self, row_key: bytes) -> WindowOrTimerCallbackArgs | None:
        """Delete a row's due window, timer or session. Return the arguments for the table's
        callback, or None if there is no callback.
        """

    @abstractmethod
    def requeue_written_rows(self, watermark_ms: int) -> None:
        """Queue the rows that a callback wrote, if they come later in the firing order."""

    def set_overdue_timer_firing_time(self, watermark_ms: int) -> None:
        """Set the firing time for timers that a callback schedules in the past."""

    @abstractmethod
    def finish(self, *, is_left: bool) -> None:
        """Schedule the deletion of the handled rows. Leave the other due rows to the next epoch."""

    def callback_time_ms(self, arguments: WindowOrTimerCallbackArgs) -> int:
        """Return the event time at which the callback runs."""
        return arguments.timestamp_ms


class ClosedWindowCollector(DueEntryCollector):
    """Finds and removes the windows of one table partition that a watermark has closed."""

    def __init__(self, table: StoredTable, part: TablePartition, watermark_ms: int) -> None:
        self._due_ms_by_start: dict[bytes, int] = {}
        self._seen = len(part.dirty)
        self._removed_keys: list[bytes] = []
        """The keys of closed windows that were deleted without being marked as changed.

        All stored rows that sort before the last of these keys are deleted too.
        """
        super().__init__(table, part, watermark_ms)

    def parse_index_key(self, store_key: bytes) -> tuple[int, bytes]:
        start = store_key[:8]  # Many windows begin together.
        due_ms = self._due_ms_by_start.get(start)
        if due_ms is None:
            due_ms = self._due_ms_by_start[start] = self.part.grace.due_ms(
                decode_sortable_seconds(start)
            )
        return due_ms, store_key

    def due_index_keys(self) -> Iterable[bytes]:
        """Return the keys of the closed windows that are stored or changed in this epoch."""
        return {*self.stored, *self.iter_written_keys()}

    def iter_written_keys(self) -> Iterator[bytes]:
        """Iterate over the keys of closed windows that this epoch wrote or deleted."""
        return (cell.store_key for cell in self.part.dirty if cell.store_key < self.horizon)

    def get_due_ms(self, row_key: bytes) -> int | None:
        """Return a window's due time, or None if the window is deleted."""
        cell = self.part.by_store_key.get(row_key)
        if cell is None:
            exists = row_key in self.stored
        else:
            exists = not (cell.fresh and cell.value is ABSENT)
        return self.parse_index_key(row_key)[0] if exists else None

    def pop_due(self, row_key: bytes) -> WindowOrTimerCallbackArgs | None:
        """Delete a window. Return the callback's arguments if the table has a callback."""
        arguments = self._build_arguments(row_key) if self.table.closes_windows() else None
        self.closed_count += 1
        part = self.part
        cell = part.by_store_key.get(row_key)
        if cell is None:
            del self.stored[row_key]
        elif cell.dirty:
            part.delete(cell)
            return arguments
        else:
            cell.row, cell.value, cell.fresh = None, ABSENT, True
        self._removed_keys.append(row_key)
        part.expired.stop = row_key + b"\x00"  # hides the row from callbacks
        return arguments

    def _build_arguments(self, store_key: bytes) -> WindowOrTimerCallbackArgs:
        part = self.part
        cell = part.by_store_key.get(store_key)
        if cell is None:
            row = self.stored[store_key]
            return build_window_close_arguments(part, store_key, row, part.codec.decode_value(row))
        value = cell.value if cell.fresh else part.decode_cell(cell)
        return build_window_close_arguments(part, store_key, cell.row or cell.mark, value)

    def requeue_written_rows(self, watermark_ms: int) -> None:
        """Queue the windows that a callback wrote and that are due after this watermark."""
        dirty = self.part.dirty
        for cell in dirty[self._seen :]:
            if self.parse_index_key(cell.store_key)[0] > watermark_ms:
                self.entries.requeue(cell.store_key)
        self._seen = len(dirty)

    def finish(self, *, is_left: bool) -> None:
        """Schedule the deletion of the handled windows. Leave the other closed windows to the next
        epoch.
        """
        part = self.part
        candidates = (
            [key for _, key in self.index_entries if key != MORE_DUE_KEY] if is_left else []
        )
        left = [
            key
            for key in (*candidates, *self.iter_written_keys())
            if self.get_due_ms(key) is not None
        ]
        if left:
            part.expiry.resume_next_scan_at(min(left))
        cells = part.by_store_key
        part.expired.keys = [k for k in self._removed_keys if k not in cells or not cells[k].dirty]


def build_window_close_arguments(
    part: TablePartition, store_key: bytes, row: bytes, value: object
) -> WindowOrTimerCallbackArgs:
    """Return the arguments for the ``on_window_close`` callback.

    ``row`` is only used to decode the key, so it need not contain more than the key's type hint.
    """
    codec = part.codec
    key, text = codec.decode_key(store_key, row), codec.changelog_key(store_key)
    return WindowOrTimerCallbackArgs(
        key, value, int(key[1][1] * 1000), text, codec.encode_value(value)
    )
