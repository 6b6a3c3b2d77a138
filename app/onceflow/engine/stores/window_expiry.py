"""Finds and deletes the expired entries of tables and columnar aggregates.

Store keys are sorted by time, so all expired entries come before one key, called the *horizon*. One
store lookup therefore shows whether anything has expired, however many keys there are.

Each transaction deletes a limited number of the oldest entries, and later transactions delete the
rest. This relies only on the key order, so it also works after a restart or on another worker. The
changelog gets one tombstone per entry. The store gets one range delete, so that the next scan need
not step over deleted entries.

A commit does not read a store in which nothing has changed or become due. `ExpiryScanner` remembers
the key range that it last found empty, together with the store's version. Every write changes that
version, so no writer has to report a new entry.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from functools import cached_property
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

import orjson

from onceflow.decisions.event_time.watermarks import max_ignoring_none
from onceflow.decisions.event_time.window_closing_rules import lateness_watermark_ms
from onceflow.limits import EXPIRED_ROWS_PER_EPOCH
from onceflow.state.ttl_index import unpack_index_entry

if TYPE_CHECKING:
    from onceflow.decisions.event_time.calendar_grid import CalendarGrid
    from onceflow.decisions.event_time.end_of_input import DueTimeRange
    from onceflow.engine.stores.changelog_flush import PartitionRowChanges
    from onceflow.engine.stores.watermark_floors import WatermarkFloors
    from onceflow.state.task_store import TaskStore


class ExpiryTimeSource(Enum):
    """The clock that decides when a table's entries expire or fire."""

    TASK = "event time of all that the task reads"
    PARTITION = "the newest record that was written into the partition"
    WALL = "the time of day"


TIME_SOURCES_BY_CLOCK = {"event": ExpiryTimeSource.TASK, "wall": ExpiryTimeSource.WALL}
"""Maps each value of the ``clock=`` and ``ttl_clock=`` options to its time source."""

_LOOKAHEAD_MS = 10_000
"""How far beyond the watermark an unchanged store is searched for its next due entry.

A search without a bound would step over all cancelled timers.
"""


class ExpiringPartition:
    """A table partition whose entries expire or fire (become *due*) as time advances."""

    __slots__ = ()

    expiry: ExpiryScanner
    floors: WatermarkFloors | None
    """The watermarks of keys that are ahead of this partition since a shuffle, if there are any."""

    @property
    @abstractmethod
    def close_grace_ms(self) -> int:
        """The difference between a watermark and the close time that is stored for it."""

    @abstractmethod
    def get_removed_grace_ms(self) -> int:
        """Return by how much the stored grace period exceeds the current one, or 0."""

    @property
    def event_time_s(self) -> float | None:
        """The newest event time written to a window, in Unix seconds; None if it is unknown."""
        return None

    @abstractmethod
    def set_watermark(self, watermark_ms: int | None) -> None:
        """Set the watermark that decides which records are late; None if it is unknown."""

    @abstractmethod
    def horizon_key(self, watermark_ms: int | None) -> bytes:
        """Return the store key that separates due entries from the others at a watermark.

        Entries with smaller keys are due: they are ready to expire or fire.
        """

    @abstractmethod
    def has_pending_rows(self, timestamp_ms: int) -> bool:
        """Return whether the partition stores entries that have yet to expire or fire.

        Windows that start after ``timestamp_ms`` are ignored. Timers and entries with a TTL always
        count, however late they are due.
        """

    @abstractmethod
    def due_time_range(self, timestamp_ms: int) -> DueTimeRange | None:
        """Return the earliest and latest time at which a stored window or timer is due.

        Rows that belong to event times after ``timestamp_ms`` are ignored, so that one record
        with a timestamp far in the future does not stretch the range. Return None if no row
        remains.
        """

    def iter_last_index_times(self) -> Iterator[tuple[int, int]]:
        """Yield each time of the stored timer index, if there is one, starting with the latest.

        It is paired with the time that the current settings would give to one of its rows.
        """
        return iter(())

    def has_due_rows(self, watermark_ms: int | None) -> bool:
        """Return whether any stored entry is ready to expire or fire at a watermark."""
        expiry, horizon = self.expiry, self._get_horizon(watermark_ms)
        if watermark_ms is None or horizon <= expiry.floor or expiry.is_known_empty(horizon):
            return False
        return expiry.has_rows_before(horizon, self.horizon_key(watermark_ms + _LOOKAHEAD_MS))

    def has_due_changes(self, watermark_ms: int) -> bool:
        """Return whether the uncommitted changes may include an entry that is due."""
        del watermark_ms
        return True

    def _get_horizon(self, watermark_ms: int | None) -> bytes:
        known = self.expiry.last_horizon
        if known is None or known[0] != watermark_ms:
            known = self.expiry.last_horizon = watermark_ms, self.horizon_key(watermark_ms)
        return known[1]

    def skip_search(self, watermark_ms: int) -> None:
        """Stand in for a transaction's search for due entries, if it would find none."""
        self.expiry.advance_scan_start_on_commit(self._get_horizon(watermark_ms))

    def mark_nothing_due(self, watermark_ms: int | None) -> None:
        """Record that no entry expires or fires up to a watermark.

        Later expiry scans then skip that range of keys.
        """
        self.expiry.skip_scans_to(self._get_horizon(watermark_ms))


_EXTRA_BYTES_MAX = 2_000_000
"""The most that one scan reads beyond `EXPIRED_ROWS_PER_EPOCH` entries, to limit its memory."""

_RANGE_ROWS_MIN = 16
"""The minimum number of rows for a range delete. Fewer rows are deleted one by one.

A range delete leaves a tombstone in RocksDB, which slows reads a little until compaction
removes it.
"""


class ExpiredRows:
    """The store keys of the expired windows that the current transaction deletes.

    Fields:
        keys: the store keys, in ascending order.
        stop: a bound below which the store holds only these keys, so that one range delete can
            remove them all. It is b"" if there is no such bound.
    """

    __slots__ = ("keys", "stop")

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self.stop = b""

    def clear(self) -> None:
        """Forget the keys."""
        self.keys.clear()
        self.stop = b""

    def add_to(self, rows: PartitionRowChanges, changelog_keys: list[bytes]) -> None:
        """Add the deletion of the expired keys to ``rows``.

        They get tombstones under ``changelog_keys``, and are deleted from the state store.
        """
        produced = rows.get_changelog_values()
        rows.changelog_values = [*produced, *([None] * len(self.keys))]
        rows.changelog_keys = [*rows.changelog_keys, *changelog_keys]
        if self.stop and len(self.keys) >= _RANGE_ROWS_MIN:
            rows.deleted_ranges.append((b"", self.stop))
        else:
            rows.store_keys = [*rows.store_keys, *self.keys]
            rows.values = [*rows.values, *([None] * len(self.keys))]


class _EmptyRange(NamedTuple):
    """A key range ``[start, stop)`` in which one version of a store has no entry."""

    version: int
    start: bytes
    stop: bytes
    is_stop_stored: bool = False


class ExpiryScanner:
    """Finds the expired entries of one table partition.

    Fields:
        floor: the store key at which scans begin, because no smaller key is stored. `on_commit`
            advances it.
        backlog: whether the last scan stopped at its limit, so that the next transaction must
            continue it.
        extra_rows: by how many entries the current transaction may exceed that limit.
        last_horizon: the watermark that the partition last converted to a store key, and that key.
    """

    __slots__ = (
        "_empty",
        "_found_up_to",
        "backlog",
        "extra_rows",
        "floor",
        "last_horizon",
        "store",
        "table",
    )

    def __init__(self, store: TaskStore, table: str) -> None:
        self.store = store
        self.table = table
        self.floor = b""
        self.backlog = False
        self.extra_rows = 0
        self.last_horizon: tuple[int | None, bytes] | None = None
        self._found_up_to = b""
        self._empty = _EmptyRange(-1, b"", b"")

    def scan_expired(self, horizon: bytes) -> list[tuple[bytes, bytes]]:
        """Return the oldest expired entries as (store key, value) pairs, for the caller to delete.

        An entry has expired if its store key is below ``horizon``. Only a limited number of entries
        is returned per transaction. If the limit is reached, ``backlog`` is set.

        The scan begins at ``floor``, so it never finds an entry with a lower key. A transaction
        that writes such an entry must also delete it.
        """
        if horizon <= self.floor:
            self.backlog = False
            return []
        rows: list[tuple[bytes, bytes]] = []
        bytes_left = _EXTRA_BYTES_MAX
        if not self.is_known_empty(horizon):
            stored = self.store.scan(self.table, self.floor or None, horizon)
            rows += islice(stored, EXPIRED_ROWS_PER_EPOCH)
            for row in islice(
                stored, self.extra_rows if len(rows) == EXPIRED_ROWS_PER_EPOCH else 0
            ):
                rows.append(row)
                if (bytes_left := bytes_left - len(row[0]) - len(row[1])) <= 0:
                    break
        self.backlog = len(rows) == EXPIRED_ROWS_PER_EPOCH + self.extra_rows or bytes_left <= 0
        self._found_up_to = rows[-1][0] + b"\x00" if self.backlog else horizon
        return rows

    def scan_ttl_index(self, horizon: bytes, extra: int) -> tuple[list[bytes], list[bytes]]:
        """Read the oldest part of the TTL index, up to the key ``horizon`` (exclusive).

        The index has an *index key* for each table entry: the entry's write time and store
        key. To save writes, several index keys can be packed into one RocksDB key-value pair.
        The scan stops once it has ``extra`` index keys more than the transaction's limit.

        Returns:
            Two lists: the RocksDB keys of the scanned pairs, and the index keys that were
            unpacked from these pairs.
        """
        stored: list[bytes] = []
        keys: list[bytes] = []
        self.backlog = False
        if horizon > self.floor:
            keys_max = EXPIRED_ROWS_PER_EPOCH + self.extra_rows + extra
            for key, value in self.store.scan(self.table, self.floor or None, horizon):
                stored.append(key)
                keys += unpack_index_entry(key, value)
                if len(keys) >= keys_max:
                    self.backlog = True
                    break
            self._found_up_to = stored[-1] + b"\x00" if self.backlog else horizon
        return stored, keys

    def find_first_key(self) -> bytes | None:
        """Return the lowest stored key, without stepping over the entries that have expired."""
        return self.store.first_key(self.table, self.floor or None)

    def is_known_empty(self, horizon: bytes) -> bool:
        """Return whether earlier reads show that a scan up to ``horizon`` would find nothing."""
        version, start, stop, _ = self._empty
        return horizon <= self.floor or (
            start <= self.floor and horizon <= stop and version == self.store.version
        )

    def has_rows_before(self, horizon: bytes, lookahead: bytes = b"") -> bool:
        """Return whether the store has an entry whose key sorts before ``horizon``.

        If the store is unchanged since the last call, the search extends to ``lookahead``, which
        answers the next calls too.
        """
        if self.is_known_empty(horizon):
            return False
        known, version = self._empty, self.store.version
        is_current = version == known.version
        if is_current and known.is_stop_stored and self.floor <= known.stop < horizon:
            return True
        stop = max(horizon, lookahead) if is_current else horizon
        first = next(self.store.scan_keys(self.table, self.floor or None, stop), stop)
        self._empty = _EmptyRange(version, self.floor, first, first < stop)
        return first < horizon

    def skip_scans_to(self, horizon: bytes) -> None:
        """Make future scans skip the store keys below ``horizon``.

        The caller must know that no row is stored below ``horizon``, and that none will be.
        """
        self.floor = max(self.floor, horizon)

    def resume_next_scan_at(self, store_key: bytes) -> None:
        """Make the next transaction's scan for expired entries start at or before this key.

        Call this if the range that was already scanned may still contain entries, for example
        because the current transaction wrote them.

        Example: a transaction has scanned the windows up to 12:00, but commits the watermark 11:50.
        The next transaction can therefore still write a window that ends at 11:55. If all later
        scans began at 12:00, that window would never close.
        """
        self._found_up_to = min(self._found_up_to, store_key)
        self.floor = min(self.floor, store_key)
        self.backlog = True

    def advance_scan_start_on_commit(self, store_key: bytes) -> None:
        """Make expiry scans start at ``store_key`` once the current transaction commits.

        Later scans will not see any entry before that key. So the caller must delete all such
        entries in the current transaction.
        """
        self._found_up_to = max(self._found_up_to, store_key)

    def rewind_scan_to(self, store_key: bytes) -> None:
        """Make sure that the next expiry scan does not skip a newly written store key.

        Each scan continues where earlier scans ended. If ``store_key`` sorts before that point, the
        next scan is moved back to the key.
        """
        if store_key < max(self.floor, self._found_up_to):
            self.resume_next_scan_at(store_key)

    def on_commit(self) -> None:
        """Make later scans skip the key range that the committed transaction has expired."""
        self.floor = max(self.floor, self._found_up_to)
        self.extra_rows = 0

    def on_abort(self) -> None:
        """Repeat the last scan in the next transaction, because its deletions were aborted."""
        self.backlog = self.backlog or self._found_up_to > self.floor
        self.extra_rows = 0
        self._found_up_to = b""


class ClosedWindowsRow(NamedTuple):
    """The stored time up to which a table partition's windows are closed.

    This row has a reserved store key, which sorts after the keys of all windows.

    The time cannot be derived from the watermark. An earlier application version may have closed
    more windows, because it had a shorter grace period or read other topics.

    Fields:
        grace_ms: the grace period when the row was written.
        closed_ms: all windows that end by this time are closed. None if no window is closed.
        boundaries_ms: for calendar windows, the boundaries that the store keys do not show: the end
            of the last closed window, and the ends of an aggregate's latest windows.
    """

    grace_ms: int
    closed_ms: int | None = None
    boundaries_ms: Sequence[int] = ()

    def encode(self) -> bytes:
        return orjson.dumps([*self] if self.boundaries_ms else self[:2])


_STORED_ENDS_MAX = 64
"""How many ends a `ClosedWindowsRow` has. An older one is usually the start of a stored window."""


def merge_close_time_rows(lowest: bytes | None, rows: Iterable[bytes | None]) -> bytes | None:
    """Return the `WindowCloseTimeStore` row ``lowest``, with the boundaries of all ``rows``."""
    decoded = [ClosedWindowsRow(*orjson.loads(each)) for each in rows if each]
    if not (boundaries_ms := sorted({at_ms for each in decoded for at_ms in each.boundaries_ms})):
        return lowest
    row = ClosedWindowsRow(*orjson.loads(lowest)) if lowest else decoded[0]._replace(closed_ms=None)
    return row._replace(boundaries_ms=boundaries_ms).encode()


class WindowCloseTimeStore:
    """Stores the event time up to which a table partition has closed its windows.

    Without this time, restarting the application with a longer grace period would reopen
    windows that have already closed. So would a time zone database in which they end later, which
    is why the boundaries of a partition's ``calendar`` are stored too.
    """

    def __init__(self, store: TaskStore, table: str, store_key: bytes, grace_ms: int) -> None:
        self._store = store
        self._table = table
        self._key = store_key
        self.grace_ms = grace_ms
        self._closed_ms: int | None = None
        """The event time up to which the current transaction closes windows."""
        self._is_stored = False
        self.inherited_ms: int | None = None
        """The event time up to which windows were closed before the table had this row."""
        self.calendar: CalendarGrid | None = None
        self._ends_ms: list[int] = []

    def _read_row(self) -> ClosedWindowsRow | None:
        row = self._store.get(self._table, self._key)
        return None if row is None else ClosedWindowsRow(*orjson.loads(row))

    def read_boundaries_ms(self) -> Sequence[int]:
        stored = self._read_row()
        return () if stored is None else stored.boundaries_ms

    def record_window_ends(self, ends_ms: Iterable[int]) -> None:
        """Record the ends of calendar windows that the current transaction writes."""
        if added_ms := sorted({*ends_ms}.difference(self._ends_ms)):
            self._ends_ms = [*self._ends_ms, *added_ms][-_STORED_ENDS_MAX:]
            self._is_stored = False

    def _list_boundaries_ms(self, calendar: CalendarGrid, closed_ms: int | None) -> list[int]:
        ends_ms = [*dict.fromkeys([*self.read_boundaries_ms(), *self._ends_ms])]
        if closed_ms is None:
            return ends_ms[-_STORED_ENDS_MAX:]
        last_ms = calendar.find_closed_bounds(closed_ms).until_ms
        return [last_ms, *[each for each in ends_ms if each > last_ms][-_STORED_ENDS_MAX:]]

    def get_removed_grace_ms(self) -> int:
        stored = self._read_row()
        return 0 if stored is None else max(0, stored.grace_ms - self.grace_ms)

    @cached_property
    def closed_before_ms(self) -> int | None:
        """The event time up to which windows are closed, counting the current transaction."""
        stored = self._read_row()
        return max_ignoring_none(self.inherited_ms, None if stored is None else stored.closed_ms)

    def lateness_watermark_ms(self, watermark_ms: int | None) -> int | None:
        """Return the watermark to use when deciding whether a record is late.

        This is normally ``watermark_ms``. But a window that is already closed could look open
        at that watermark, for example after the grace period was extended. The result is then
        just high enough to keep the window closed.
        """
        return lateness_watermark_ms(self.closed_before_ms, self.grace_ms, watermark_ms)

    def record_closed(self, watermark_ms: int) -> None:
        """Record that the current transaction closes all windows due at ``watermark_ms``."""
        self._closed_ms = max_ignoring_none(self._closed_ms, watermark_ms - self.grace_ms)
        # The ``on_expire`` call for a late record's entry runs at an earlier watermark.
        self.closed_before_ms = max_ignoring_none(self.closed_before_ms, self._closed_ms)
        self._is_stored = False

    @property
    def recorded_watermark_ms(self) -> int | None:
        """The highest watermark that `record_closed` has received since the last abort."""
        return None if self._closed_ms is None else self._closed_ms + self.grace_ms

    @property
    def is_new(self) -> bool:
        """Whether the stored time may be out of date, because more windows were closed."""
        return self._closed_ms is not None and not self._is_stored

    def on_abort(self) -> None:
        """Forget that the aborted transaction closed any windows."""
        self._closed_ms = None
        vars(self).pop("closed_before_ms", None)  # It is read from the store again.

    def add_to(self, rows: PartitionRowChanges, changelog_key: bytes) -> None:
        """Save the time up to which windows are closed, by adding a row to ``rows``.

        ``rows`` holds the current transaction's changes. Nothing is added if the stored row is
        already up to date.
        """
        if self._is_stored:
            return
        stored = self._read_row()
        known_ms = None if stored is None else stored.closed_ms
        row = ClosedWindowsRow(self.grace_ms, max_ignoring_none(known_ms, self._closed_ms))
        if self.calendar is not None:
            row = row._replace(boundaries_ms=self._list_boundaries_ms(self.calendar, row.closed_ms))
        self._is_stored = stored == row
        if not self._is_stored:
            self._write_row(row, rows, changelog_key)

    def _write_row(
        self, row: ClosedWindowsRow, rows: PartitionRowChanges, changelog_key: bytes
    ) -> None:
        rows.add(self._key, changelog_key, row.encode())
