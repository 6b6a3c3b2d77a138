"""Finds and removes due windows, timers and sessions. This happens before each commit.

An entry is due once the watermark has reached its time. `window_closing` takes the due
entries in event-time order, and runs their callbacks. If a callback writes an entry that
is already due, that entry is queued too.
"""

from __future__ import annotations

from abc import abstractmethod
from bisect import insort
from collections.abc import Iterable, Iterator
from typing import Any, Final

from onceflow.decisions.event_time.timer_firing_order import DueWindowOrTimerQueue
from onceflow.engine.event_time.window_and_timer_callbacks import WindowOrTimerCallbackArgs
from onceflow.engine.stores.cache_entry import ABSENT, TableCacheEntry
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.state.window_key_codec import BOUNDS_BYTES, decode_sortable_seconds

MORE_DUE_KEY = b"\xff"
"""A sentinel key that signals that more due windows or timers remain in the store.

It sorts after all real keys, so real entries with the same due time come first.
"""

_SHARED_KEY_TYPES: Final = frozenset[type]({str, bytes, int})
"""The classes of the keys, or of their members, that several callbacks may get as one object."""


class DueEntryCollector:
    """Finds and removes the windows, timers or sessions that a watermark has reached.

    One instance handles one table partition during one transaction. Each transaction reads only a
    limited number of due entries.

    Fields:
        watermark_ms: The watermark up to which entries are due.
        index_entries: The sorted (due time, store key) pairs of the due entries that were read.
        entries: The queue of due entries. `FiringQueue` merges it with the queues of the other
            tables.
        closed_count: The number of due entries that have been removed so far.
        horizon: The store key that corresponds to the watermark. All smaller index keys are due.
        stored: The keys and values that were read from the store below ``horizon``.
    """

    is_writable_by_callbacks = True

    def __init__(self, table: StoredTable, part: TablePartition, watermark_ms: int) -> None:
        self.table = table
        self.part = part
        self.watermark_ms = watermark_ms
        self.closed_count = 0
        self.horizon = part.horizon_key(watermark_ms)
        self.stored = self.read_due_rows()
        self.index_entries = sorted(map(self.parse_index_key, self.due_index_keys()))
        self._callback_watermark_ms: int | None = None
        due_of = self.get_due_ms
        if part.expiry.backlog:
            due_of = self._get_due_ms_with_backlog
            self._read_to_ms = self.parse_index_key(next(reversed(self.stored)))[0]
            insort(self.index_entries, (self._read_to_ms, MORE_DUE_KEY))
        self.entries = DueWindowOrTimerQueue(self.iter_index_entries(), due_of, watermark_ms)

    def read_due_rows(self) -> dict[bytes, bytes]:
        """Read the stored windows, timers or sessions that the watermark has reached.

        Return them as ``{store key: stored value}``. The number per transaction is limited, so
        further due entries may remain in the store.
        """
        return dict(self.part.expiry.scan_expired(self.horizon))

    def set_callback_watermark(self, watermark_ms: int) -> None:
        """Set the watermark that decides which writes of the next callback are late."""
        if watermark_ms > self.watermark_ms:  # noqa: PLR1730 - `min` is slower
            watermark_ms = self.watermark_ms
        if watermark_ms != self._callback_watermark_ms:
            self._callback_watermark_ms = watermark_ms
            self.part.set_watermark(watermark_ms)

    def _get_due_ms_with_backlog(self, row_key: bytes) -> int | None:
        return self._read_to_ms if row_key == MORE_DUE_KEY else self.get_due_ms(row_key)

    def iter_index_entries(self) -> Iterator[tuple[int, bytes]]:
        """Iterate over the (due time, store key) pairs of the due entries, earliest first.

        The caller may stop early if the transaction runs out of time.
        """
        return iter(self.index_entries)

    @abstractmethod
    def parse_index_key(self, store_key: bytes) -> tuple[int, bytes]:
        """Split a key of the due-time index into the due time and the key of the table entry."""

    @abstractmethod
    def due_index_keys(self) -> Iterable[bytes]:
        """Return the keys in the due-time index that are due at the watermark.

        The result includes the uncommitted changes of the current transaction.
        """

    @abstractmethod
    def get_due_ms(self, row_key: bytes) -> int | None:
        """Return when the entry ``row_key`` is due, or None if the entry does not exist."""

    @abstractmethod
    def pop_due(self, row_key: bytes) -> WindowOrTimerCallbackArgs | None:
        """Delete the due window, timer or session under ``row_key``.

        Return the arguments for the table's callback, or None if the table has no callback.
        """

    @abstractmethod
    def requeue_written_rows(self, watermark_ms: int) -> None:
        """Queue the table entries that a window or timer callback has just written.

        A callback may write an entry that is itself due, for example by setting another timer.
        Queueing lets that entry fire in time order with the other due entries.

        ``watermark_ms`` is how far firing has advanced. A window or TTL entry that was due by then
        is not queued. A timer or session is queued even if it is overdue.
        """

    def set_overdue_timer_firing_time(self, watermark_ms: int) -> None:
        """Set the watermark at which overdue timers fire.

        A timer is overdue if a window or timer callback sets it for a time that has already
        passed. Such a timer is moved forward, so that it is not due before the windows and timers
        that have already fired. This default implementation does nothing.
        """

    @abstractmethod
    def finish(self, *, is_left: bool) -> None:
        """Schedule the entries that have fired for deletion from the store.

        ``is_left`` is true if due entries remain. They are handled in the next transaction.
        """


class ClosedWindowCollector(DueEntryCollector):
    """Finds and removes the windows of one table partition that a watermark has closed."""

    def __init__(self, table: StoredTable, part: TablePartition, watermark_ms: int) -> None:
        self._due_ms_by_start: dict[bytes, int] = {}
        self._seen = len(part.dirty)
        self._arguments = WindowCloseArgumentBuilder(part)
        self._has_callback = table.closes_windows()
        self._removed_keys: list[bytes] = []
        """The store keys of the closed windows that are deleted together, in bulk.

        These deletions are not tracked as individual table changes. The bulk deletion also removes
        all stored entries that sort before the last of these keys.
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
        """Return the keys of the closed windows, from the store and from uncommitted changes."""
        return self.stored | dict.fromkeys(self.iter_written_keys(), b"")  # mostly sorted

    def iter_written_keys(self) -> Iterator[bytes]:
        """Iterate over the store keys of the closed windows that have uncommitted changes.

        The current transaction wrote or deleted these windows. Its changes are not in the
        state store yet, so a scan of the store may miss the windows.
        """
        return (cell.store_key for cell in self.part.dirty if cell.store_key < self.horizon)

    def get_due_ms(self, row_key: bytes) -> int | None:
        """Return the watermark at which a window closes, or None if the window was deleted."""
        cell = self.part.by_store_key.get(row_key)
        if cell is None:
            exists = row_key in self.stored
        else:
            exists = not (cell.fresh and cell.value is ABSENT)
        if not exists:
            return None
        return self._due_ms_by_start.get(row_key[:8]) or self.parse_index_key(row_key)[0]

    def pop_due(self, row_key: bytes) -> WindowOrTimerCallbackArgs | None:
        """Delete a closed window, and return the arguments for ``on_window_close``.

        Return None if the table has no such callback.
        """
        part, arguments = self.part, None
        cell = part.by_store_key.get(row_key)
        if self._has_callback and cell is None:
            row = self.stored[row_key]
            arguments = self._arguments.build(row_key, row, part.codec.decode_value(row))
        elif self._has_callback and cell is not None:
            arguments = self._arguments.build_from_cell(cell)
        self.closed_count += 1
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

    def requeue_written_rows(self, watermark_ms: int) -> None:
        """Queue the windows that a callback has just written, so that they can close too.

        Windows close in time order, and this table's windows have already closed up to
        ``watermark_ms``. So a window is queued only if it closes after that time.
        """
        dirty = self.part.dirty
        if len(dirty) == self._seen:
            return
        for cell in dirty[self._seen :]:
            if self.parse_index_key(cell.store_key)[0] > watermark_ms:
                self.entries.requeue(cell.store_key)
        self._seen = len(dirty)

    def finish(self, *, is_left: bool) -> None:
        """Schedule the closed windows for deletion from the store.

        One transaction may not have time for all the windows and timers that are due. In that
        case, ``is_left`` is true, and the next transaction closes the remaining windows.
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


class WindowCloseArgumentBuilder:
    """Builds the arguments of ``on_window_close`` for the windows of one table partition.

    A window has many keys, and a key has many hopping windows. Each of them is decoded once.
    """

    def __init__(self, part: TablePartition) -> None:
        self._part = part
        self._keys: dict[bytes, Any] = {}
        self._windows: dict[bytes, tuple[tuple[float, float], int, bytes]] = {}
        """Maps encoded bounds to the window, its last time, and the end of its changelog keys."""

    def build_from_cell(self, cell: TableCacheEntry) -> WindowOrTimerCallbackArgs:
        value = cell.value if cell.fresh else self._part.decode_cell(cell)
        return self.build(cell.store_key, cell.row or cell.mark, value)

    def build(self, store_key: bytes, row: bytes, value: object) -> WindowOrTimerCallbackArgs:
        """Return the arguments for a window with this value.

        A stored value may begin with a hint that records the Python type of its key. ``row`` is
        used only to read that hint. So ``row`` can be either the stored form of ``value``, or
        just the hint.
        """
        codec, inner = self._part.codec, store_key[BOUNDS_BYTES:]
        key, known = self._keys.get(inner), self._windows.get(store_key[:BOUNDS_BYTES])
        has_hint = b"" < row[:1] <= b" "
        if key is not None and known is not None and not has_hint:
            window, at_ms, suffix = known
            text = b"[" + inner + suffix
        else:
            key, window = codec.decode_key(store_key, row)
            at_ms, text = round(window[1] * 1000), codec.changelog_key(store_key)
            if text.startswith(inner, 1):  # Otherwise the bounds have an unusual spelling.
                self._windows[store_key[:BOUNDS_BYTES]] = window, at_ms, text[len(inner) + 1 :]
                members = key if key.__class__ is tuple else (key,)
                if not has_hint and _SHARED_KEY_TYPES.issuperset(map(type, members)):
                    self._keys[inner] = key
        return WindowOrTimerCallbackArgs(
            (key, window), value, at_ms, text, codec.encode_value(value)
        )
