"""The rows of one partition that are due, and how windows among them are taken.

`closing` asks for them in the order of event time. Rows that callbacks write meanwhile come back if
they are due as well.
"""

from __future__ import annotations

from abc import abstractmethod
from bisect import insort
from collections.abc import Iterable, Iterator

from onceflow.decisions.event_time.firing_order import DueEntries
from onceflow.engine.event_time.callbacks import CallbackArguments
from onceflow.engine.stores.stored_table import StoredTable
from onceflow.engine.stores.table_partition import ABSENT, TablePartition
from onceflow.state.keys import decode_seconds

MORE = b"\xff"
"""Stands behind the alarms that an epoch has read, if the store has more of them. It sorts after
the keys of all rows, so that those that are due at the same moment come first."""


class Due:
    """The due rows of one partition.

    Fields:
        clock_ms: the clock up to which rows are due.
        alarms: as (time, key of the row): those that ring by then, as far as one epoch goes.
        entries: the rows, for the agenda.
        closed: number of rows or spans that were taken.
        horizon: the store key before which alarms ring.
        stored: the store's rows before ``horizon``, as far as one epoch goes.
    """

    def __init__(self, table: StoredTable, part: TablePartition, clock_ms: int) -> None:
        self.table = table
        self.part = part
        self.clock_ms = clock_ms
        self.closed = 0
        self.horizon = part.horizon(clock_ms)
        self.stored = self.search()
        self.alarms = sorted(map(self.alarm_of, self.ringing()))
        if part.expiry.backlog:
            self._read_to_ms = self.alarm_of(next(reversed(self.stored)))[0]
            insort(self.alarms, (self._read_to_ms, MORE))
        self.entries = DueEntries(self.heard(), self._due_of, clock_ms)

    def search(self) -> dict[bytes, bytes]:
        """Return the store's rows before the horizon, as far as one epoch goes."""
        return dict(self.part.expiry.oldest(self.horizon))

    def _due_of(self, row_key: bytes) -> int | None:
        return self._read_to_ms if row_key == MORE else self.due_at(row_key)

    def heard(self) -> Iterator[tuple[int, bytes]]:
        """Yield the alarms as far as the epoch has time for their rows."""
        return iter(self.alarms)

    @abstractmethod
    def alarm_of(self, store_key: bytes) -> tuple[int, bytes]:
        """Return the time at which an alarm rings, and the key of its row."""

    @abstractmethod
    def ringing(self) -> Iterable[bytes]:
        """Return the store keys of the alarms before the horizon, as the epoch sees them."""

    @abstractmethod
    def due_at(self, row_key: bytes) -> int | None:
        """Return when a row is due; None if there is none."""

    @abstractmethod
    def take(self, row_key: bytes) -> CallbackArguments | None:
        """Delete the due part of a row; return it if the table has a callback."""

    @abstractmethod
    def look_again(self, clock_ms: int) -> None:
        """Put rows that a callback wrote into the queue, if their turn is still to come."""

    def fire_past_timers_at(self, clock_ms: int) -> None:
        """Let timers that a callback sets for the past fire at this clock."""

    @abstractmethod
    def finish(self, *, is_left: bool) -> None:
        """Let the epoch delete the taken rows, and the next one go on with the remaining ones."""

    def record_ms(self, arguments: CallbackArguments) -> int:
        """Return the event time at which the callback runs."""
        return arguments.moment_ms


class DueWindows(Due):
    """The windows of one partition that are closed by a clock."""

    def __init__(self, table: StoredTable, part: TablePartition, clock_ms: int) -> None:
        self._known_ms: dict[bytes, int] = {}
        self._seen = len(part.dirty)
        self._gone: list[bytes] = []
        """Rows that no cell deletes. All stored rows before the last of them are gone as well."""
        super().__init__(table, part, clock_ms)

    def alarm_of(self, store_key: bytes) -> tuple[int, bytes]:
        start = store_key[:8]  # Many windows begin together.
        due_ms = self._known_ms.get(start)
        if due_ms is None:
            due_ms = self._known_ms[start] = self.part.grace.due_ms(decode_seconds(start))
        return due_ms, store_key

    def ringing(self) -> Iterable[bytes]:
        """Return the stored windows that are closed, and those that the epoch changed."""
        return {*self.stored, *self.written()}

    def written(self) -> Iterator[bytes]:
        """Yield the closed windows that the epoch changed, deleted ones as well."""
        return (cell.store_key for cell in self.part.dirty if cell.store_key < self.horizon)

    def due_at(self, row_key: bytes) -> int | None:
        """Return when a window is due; None if it is deleted."""
        cell = self.part.by_store_key.get(row_key)
        if cell is None:
            is_there = row_key in self.stored
        else:
            is_there = not (cell.fresh and cell.value is ABSENT)
        return self.alarm_of(row_key)[0] if is_there else None

    def take(self, row_key: bytes) -> CallbackArguments | None:
        """Delete a window; return it if the table has a callback."""
        arguments = self._found(row_key) if self.table.closes_windows() else None
        self.closed += 1
        part = self.part
        cell = part.by_store_key.get(row_key)
        if cell is None:
            del self.stored[row_key]
        elif cell.dirty:
            part.delete(cell)
            return arguments
        else:
            cell.row, cell.value, cell.fresh = None, ABSENT, True
        self._gone.append(row_key)
        part.expired.stop = row_key + b"\x00"  # callbacks do not find it any more
        return arguments

    def _found(self, store_key: bytes) -> CallbackArguments:
        part = self.part
        cell = part.by_store_key.get(store_key)
        if cell is None:
            row = self.stored[store_key]
            return window_arguments(part, store_key, row, part.codec.decode_value(row))
        value = cell.value if cell.fresh else part.read(cell)
        return window_arguments(part, store_key, cell.row or cell.mark, value)

    def look_again(self, clock_ms: int) -> None:
        """Add the windows that a callback wrote and that are due after this clock."""
        dirty = self.part.dirty
        for cell in dirty[self._seen :]:
            if self.alarm_of(cell.store_key)[0] > clock_ms:
                self.entries.look_again(cell.store_key)
        self._seen = len(dirty)

    def finish(self, *, is_left: bool) -> None:
        """Let the epoch delete the taken windows, and the next one go on with the others."""
        part = self.part
        candidates = [key for _, key in self.alarms if key != MORE] if is_left else []
        left = [key for key in (*candidates, *self.written()) if self.due_at(key) is not None]
        if left:
            part.expiry.stop_at(min(left))
        cells = part.by_store_key
        part.expired.keys = [k for k in self._gone if k not in cells or not cells[k].dirty]


def window_arguments(
    part: TablePartition, store_key: bytes, row: bytes, value: object
) -> CallbackArguments:
    """Return the arguments of ``on_window_close``; ``row`` may be only the note about the key."""
    codec = part.codec
    key, text = codec.key_of(store_key, row), codec.changelog_key(store_key)
    return CallbackArguments(key, value, int(key[1][1] * 1000), text, codec.encode_value(value))
