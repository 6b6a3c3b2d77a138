"""Stores the timers or session windows of one table partition.

Each key has a stored row with its timer or sessions. A separate timer index lists the rows by due
time, so finding the due keys does not require reading all keys. `state.timer_codec` defines the
format of rows and index entries. Rows and index entries are written to the changelog, so they move
with their partition.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator
from itertools import compress, filterfalse, islice
from typing import Any, ClassVar, cast

from onceflow.decisions.event_time.end_of_input import DueTimeRange
from onceflow.decisions.event_time.timer_index import (
    TimerOrSession,
    TimerOrSessionRow,
    total_value_bytes,
)
from onceflow.engine.event_time.due_entry_scan import MORE_DUE_KEY, DueEntryCollector
from onceflow.engine.event_time.session_alarms import SessionAlarms
from onceflow.engine.event_time.window_and_timer_callbacks import WindowOrTimerCallbackArgs
from onceflow.engine.event_time.windowed_table import WindowedCodec
from onceflow.engine.execution.engine_faults import report_engine_fault
from onceflow.engine.serde.table_codec import UnwindowedTableCodec
from onceflow.engine.stores.cache_entry import ABSENT, TableCacheEntry
from onceflow.engine.stores.changelog_flush import PartitionRowChanges
from onceflow.engine.stores.codec_protocol import TableCodec
from onceflow.engine.stores.table_base import StoredTable, TableKindBehavior, WindowClosingPolicy
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.environment import env
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.timer_codec import (
    ROWS_FROM,
    due_timers_end_key,
    pack_timer_or_session_row,
    split_timer_index_key,
    timer_index_key,
    to_main_row_key,
    unpack_timer_or_session_row,
)
from onceflow.state.window_key_codec import BOUNDS_BYTES, to_changelog_key, to_changelog_keys


def timed_table_kind(
    part: Callable[[Any, int, Any], TimerOrSessionPartition],
    grace: WindowClosingPolicy | None = None,
    time_source: ExpiryTimeSource = ExpiryTimeSource.TASK,
) -> TableKindBehavior:
    """Return the `TableKindBehavior` that makes a table store timers or session windows.

    Args:
        part: A function that creates one partition of the table.
        grace: The policy that decides when entries close, or None.
        time_source: The clock that decides when entries are due.
    """
    return TableKindBehavior(
        part,
        TimerOrSessionCodec,
        StoreKeyLayout.WINDOWED,
        time_source,
        grace,
        DueTimersOrSessions,
    )


class TimerOrSessionCodec:
    """Encodes and decodes the keys and stored rows of a timer table or session table.

    The value of each timer or session is encoded as in any other table.
    """

    windowed = False
    encode_value = staticmethod(pack_timer_or_session_row)
    decode_value = staticmethod(unpack_timer_or_session_row)

    def __init__(self, plain: UnwindowedTableCodec) -> None:
        windowed = WindowedCodec(plain)
        self.name = windowed.name
        self.of_windows = windowed
        self._key_of_text = plain.decode_inner_key
        self.variety, self.marks_keys = plain.variety, plain.marks_keys
        self.key_warnings = plain.key_warnings
        self.text_of = windowed.encode_inner_key
        self.row_of = windowed.encode_value
        self.encode_with_copy = windowed.encode_with_copy
        self.value_of = windowed.decode_value

    def store_key(self, key: Any) -> bytes:
        return ROWS_FROM + self.text_of(key)

    def legacy_key(self, key: Any) -> bytes | None:
        """Return None, because timer keys have no legacy encoding."""
        del key

    def key_type_hint(self, key: Any) -> bytes:
        """Return the bytes that record a key's Python type, if JSON would lose that type."""
        return self.of_windows.key_type_hint((key,))

    def changelog_key(self, store_key: bytes) -> bytes:
        """Convert a store key to its changelog key, in the format that windowed tables use."""
        return to_changelog_key(store_key)

    def changelog_keys(self, store_keys: list[bytes]) -> list[bytes]:
        """Convert each store key in a list to its changelog key."""
        return to_changelog_keys(store_keys)

    def decode_key(self, store_key: bytes, row: bytes = b"") -> Any:
        """Decode a store key into the table key, as the application's code uses it."""
        return self._key_of_text(to_main_row_key(store_key)[BOUNDS_BYTES:], row)


class TimerOrSessionPartition(TablePartition):
    """One partition of a table that stores timers or session windows.

    Besides its rows, the partition has a *timer index*. The index lists the rows by time,
    so that due timers and sessions are found quickly.

    Fields:
        codec: encodes the rows and the values within them.
        alarms: when to check the rows whose index entries the scan has passed.
        index_changes: the current transaction's changes to the timer index, by store key.
            A value of None deletes the index entry.
        watermark_ms: the watermark that currently decides which writes are late; None if
            unknown.
        closing_ms: the watermark up to which the current transaction fires timers and
            closes sessions; None until the transaction starts to do so.
        changed: the store keys of the rows written since the last call of
            `take_changed_row_keys`; None while writes are not tracked.
    """

    __slots__ = (
        "_transient_index_keys",
        "alarms",
        "changed",
        "closing_ms",
        "index_changes",
        "watermark_ms",
    )

    codec: TimerOrSessionCodec
    rows_from = ROWS_FROM
    has_contents = True
    write_hint: ClassVar[str]
    """Error message text that shows the user how to write to this kind of table."""
    close_delay_ms = 0
    """The delay in ms until a timer or session is due.

    It counts from the timer's timestamp, or from the session's last record.
    """
    reach_ms = 0
    """How many ms after a record's timestamp its timer or session becomes due."""
    uses_alarms = False
    """Whether an index entry that is too early may stay; see `session_alarms`."""

    def __init__(self, codec: TimerOrSessionCodec, number: int, store: Any) -> None:
        super().__init__(cast("TableCodec", codec), number, store)
        self.alarms = SessionAlarms()
        self.index_changes: dict[bytes, bytes | None] = {}
        self._transient_index_keys: list[bytes] = []
        """The index entries that the current transaction added and then deleted."""
        self.watermark_ms: int | None = None
        self.closing_ms: int | None = None
        self.changed: list[bytes] | None = None

    # -- implemented by subclasses --

    @abstractmethod
    def build_callback_arguments(self, key: Any, span: TimerOrSession) -> WindowOrTimerCallbackArgs:
        """Return the arguments for the callback of a due timer or a closing session."""

    @abstractmethod
    def to_table_item(self, key: Any, span: TimerOrSession) -> tuple[Any, Any]:
        """Return a timer or session as the (key, value) pair that a reader of the table sees."""

    # -- rows --

    def cell_to_write(self, key: Any) -> TableCacheEntry:
        """Raise an error: timers and sessions cannot be written like plain table entries."""
        del key
        message = f"{self.codec.name}: nothing was written. {self.write_hint}"
        raise NotImplementedError(message)

    get_timer_or_session_cell = TablePartition.cell_to_write
    """Return the cache entry through which a key's timer or sessions are written.

    If the key's sessions are spread over several stored rows, this is the entry of the main row.
    """

    def find_cache_entry_by_store_key(self, store_key: bytes) -> TableCacheEntry:
        return (
            self.by_store_key.get(store_key)
            or super().find_cache_entry_by_store_key(store_key)
            or TableCacheEntry(store_key, None)
        )

    def read_row_timers_or_sessions(self, cell: TableCacheEntry) -> tuple[TimerOrSession, ...]:
        timed = cell.value if cell.fresh else self.decode_cell(cell)
        return () if timed is ABSENT else timed.spans

    def read_all_timers_or_sessions(self, cell: TableCacheEntry) -> tuple[TimerOrSession, ...]:
        """Return the timer of a key, or all sessions of the key.

        A key with many sessions is stored in several rows. ``cell`` is the cache entry of its
        main row, which holds the newest sessions.
        """
        return self.read_row_timers_or_sessions(cell)

    def store_timers_or_sessions(
        self,
        cell: TableCacheEntry,
        spans: tuple[TimerOrSession, ...],
        pages: tuple[int, ...] | None = None,
        grown_bytes: int | None = None,
    ) -> None:
        """Replace the timer or the sessions that are stored in a key's row.

        If the row becomes due earlier, its entry in the timer index is moved to the new time. If
        the row becomes due later, the index entry stays where it is for now.

        Args:
            cell: the cache entry of the row.
            spans: the new timer or sessions. An empty tuple deletes the row.
            pages: the end times of the additional rows that hold the key's older sessions. Only a
                key with many sessions has such rows. None keeps the current end times.
            grown_bytes: by how much the total size of the values changes. If None, the change is
                computed, which is slow for many sessions.
        """
        try:
            timed = cell.value if cell.fresh else self.decode_cell(cell)
            if not spans:
                if timed is not ABSENT:
                    self._delete_index_entry(cell, timed)
                    self.set_value_without_encoding(cell, ABSENT)
                return
            last_ms = spans[0].last_ms
            index_time_ms = last_ms + self.close_delay_ms
            if self.uses_alarms and self.closing_ms is not None and self.watermark_ms is not None:
                # A callback may move sessions that a former grace period has kept to a new page.
                index_time_ms = max(index_time_ms, self.watermark_ms + 1)
            if timed is not ABSENT:
                if index_time_ms < self.alarms.times_ms.get(cell.store_key, index_time_ms):
                    self._delete_index_entry(cell, timed)
                    index_key = timer_index_key(cell.store_key, index_time_ms)
                    self.index_changes[index_key] = self.index_entry_value  # even at the same time
                # After a change to a shorter grace the index entry is later than the old spans' due
                # time.
                elif index_time_ms > timed.index_time_ms or last_ms >= timed.spans[0].last_ms:
                    index_time_ms = timed.index_time_ms
                if pages is None:
                    pages = timed.pages
            self._write_row(cell, TimerOrSessionRow(index_time_ms, spans, pages or ()), grown_bytes)
        except Exception as error:
            report_engine_fault(error)
            raise

    def check_span_size(
        self, cell: TableCacheEntry, span: TimerOrSession, *, is_final: bool = False
    ) -> None:
        """Check that a row with only ``span`` fits. Unless ``is_final``, an error is deferred."""
        if len(cell.store_key) + len(span.row or b"") > self.size_limit.safe_bytes:
            row = cell.mark + pack_timer_or_session_row(TimerOrSessionRow(span.last_ms, (span,)))
            if is_final:
                self.check_entry_size(cell.store_key, row)
            else:
                self.check_write_size(cell, row)

    def check_current_size(self, cell: TableCacheEntry) -> None:
        """Raise `RecordTooLarge` if the key's timer or one of its sessions is too large."""
        for span in self.read_all_timers_or_sessions(cell):
            self.check_span_size(cell, span, is_final=True)

    def store_first_timer_or_session(self, key: Any, span: TimerOrSession) -> None:
        """Store the timer or session of a key that has never had one.

        The caller must be sure that the key is new, because the store is not read to check.
        """
        store_key = self.codec.store_key(key)
        cell = self.by_store_key[store_key] = TableCacheEntry(store_key, None)
        self.check_span_size(cell, span, is_final=True)
        self._write_row(cell, TimerOrSessionRow(span.last_ms + self.close_delay_ms, (span,)))

    def _write_row(
        self, cell: TableCacheEntry, timed: TimerOrSessionRow, grown_bytes: int | None = None
    ) -> None:
        before, index_time_ms = cell.value, timed.index_time_ms
        if before is ABSENT or before.index_time_ms != index_time_ms:
            if before is not ABSENT:
                self._delete_index_entry(cell, before)
            self.index_changes[timer_index_key(cell.store_key, index_time_ms)] = (
                self.index_entry_value
            )
        if not cell.dirty or before is ABSENT:
            grown_bytes = total_value_bytes(timed.spans)
        elif grown_bytes is None:
            grown_bytes = total_value_bytes(timed.spans) - total_value_bytes(before.spans)
        self.changed_bytes += grown_bytes
        self.set_value_without_encoding(cell, timed)
        if self.changed is not None:
            self.changed.append(cell.store_key)

    def _delete_index_entry(self, cell: TableCacheEntry, timed: TimerOrSessionRow) -> None:
        key = timer_index_key(cell.store_key, timed.index_time_ms)
        if key in self.index_changes:
            self._transient_index_keys.append(key)
        self.index_changes[key] = None
        if cell.store_key in self.alarms.times_ms:
            self.alarms.put(cell.store_key, None)

    def take_changed_row_keys(self) -> Iterable[bytes]:
        """Return the store keys of the rows written since the last call, without duplicates.

        A callback may set timers or change sessions. The caller uses these keys to queue the
        changed rows at their new due times. The result is empty while tracking is off, that is,
        while ``changed`` is None.
        """
        changed = self.changed
        if not changed:
            return ()
        self.changed = []
        return dict.fromkeys(changed)

    def pop_first_timer_or_session(self, cell: TableCacheEntry) -> TimerOrSession:
        """Remove and return a key's timer, or its earliest session.

        ``cell`` is the cached row that holds the key's timer or sessions. It must not be empty.
        """
        spans = (cell.value if cell.fresh else self.decode_cell(cell)).spans
        self.store_timers_or_sessions(cell, spans[1:], grown_bytes=-len(spans[0].row or b""))
        return spans[0]

    # -- reads of the table --

    def to_row_key(self, key: Any) -> Any:
        """Return the key under which the value for ``key`` is stored.

        This is ``key`` itself. Session tables override this method, because their keys are
        ``(key, window)`` pairs, and all sessions of a key are stored together.
        """
        return key

    def get_value(self, key: Any) -> Any:
        return self._find_value(
            key, self.read_all_timers_or_sessions(self.cell_to_read(self.to_row_key(key)))
        )

    def read_committed(self, key: Any) -> Any:
        return self._find_value(key, self.read_committed_timers_or_sessions(self.to_row_key(key)))

    def read_committed_timers_or_sessions(self, key: Any) -> tuple[TimerOrSession, ...]:
        row = self.store.get(self.codec.name, self.find_committed_key(key))
        return () if row is None else unpack_timer_or_session_row(row).spans

    def _find_value(self, key: Any, spans: tuple[TimerOrSession, ...]) -> Any:
        items = [self.to_table_item(self.to_row_key(key), span) for span in spans]
        return next((value for each, value in items if each == key), ABSENT)

    def iter_pairs(self, rows: Iterable[tuple[bytes, bytes, Any]]) -> Iterator[tuple[Any, Any]]:
        """Yield a (key, value) pair for each timer or session in these rows.

        A key with several sessions yields several pairs.
        """
        for store_key, row, timed in rows:
            key = self.codec.decode_key(store_key, row)
            for span in timed.spans:
                yield self.to_table_item(key, span)

    # -- event time --

    def set_watermark(self, watermark_ms: int | None) -> None:
        """Set the watermark that decides which writes are late."""
        self.watermark_ms = watermark_ms

    def compute_due_ms(self, span: TimerOrSession) -> int:
        """Return when a stored timer or session is due with the current settings."""
        return span.last_ms + self.close_delay_ms

    def horizon_key(self, watermark_ms: int | None) -> bytes:
        """Return the store key at which a scan for due timers or sessions stops.

        Every timer index entry with a lower key is due at ``watermark_ms``.
        """
        return b"" if watermark_ms is None else due_timers_end_key(watermark_ms)

    def get_due_ms(self, row_key: bytes) -> int | None:
        """Return when a row's timer or earliest session is due; None if there is no such row.

        If the timer index lists the row under a later time, return that time instead. This can
        happen after the grace period was shortened: the shorter period applies to a row only once
        the row gets a new index entry.
        """
        cell = self.by_store_key.get(row_key) or self.find_cache_entry_by_store_key(row_key)
        timed = cell.value if cell.fresh else self.decode_cell(cell)
        if timed is ABSENT:
            return None
        due_ms = self.compute_due_ms(timed.spans[0])
        # A shortened grace period takes effect only once the row gets a new index entry.
        return due_ms if due_ms > timed.index_time_ms else timed.index_time_ms  # noqa: FURB136 - `max` is slower

    def postpone_index_entry(self, row_key: bytes, alarm_partitions: int) -> None:
        """If a row's entry in the timer index is too early, set an alarm or move the entry.

        The row holds one key's timer or sessions. Its entry becomes too early when, for example,
        a record extends a session. ``alarm_partitions`` is the number of partitions that share
        the memory for alarms, or 0 if no alarm may be set.
        """
        cell = self.by_store_key.get(row_key) or self.find_cache_entry_by_store_key(row_key)
        timed = cell.value if cell.fresh else self.decode_cell(cell)
        if timed is ABSENT:
            return
        due_ms, alarms = self.compute_due_ms(timed.spans[0]), self.alarms
        if due_ms <= timed.index_time_ms:
            return
        if alarm_partitions and (
            row_key in alarms.times_ms
            or (
                alarms.has_room(alarm_partitions)
                # An entry that is not stored yet moves at no cost.
                and timer_index_key(row_key, timed.index_time_ms) not in self.index_changes
            )
        ):
            alarms.put(row_key, due_ms)
        else:
            self._write_row(cell, TimerOrSessionRow(due_ms, timed.spans, timed.pages), 0)

    def has_due_rows(self, watermark_ms: int | None) -> bool:
        alarms = self.alarms.committed
        if alarms and watermark_ms is not None and alarms[0][0] <= watermark_ms:
            return True
        return super().has_due_rows(watermark_ms)

    def has_due_changes(self, watermark_ms: int) -> bool:
        changes, horizon = self.index_changes, self._get_horizon(watermark_ms)
        first = min(compress(changes, changes.values()), default=horizon)
        return first < horizon or bool(self.alarms.list_due(watermark_ms))

    def first_index_time_ms(self) -> int | None:
        """Return the earliest committed time at which a row is checked; None without rows."""
        found = self.store.scan_keys(self.codec.name, self.expiry.floor or None, ROWS_FROM)
        firsts = [*map(split_timer_index_key, islice(found, 1)), *self.alarms.committed[:1]]
        return min(firsts)[0] if firsts else None

    def compute_wanted_ms(self, span: TimerOrSession) -> int:
        """Return when a timer or session would be due if the current settings had created it."""
        return self.compute_due_ms(span)

    def iter_last_index_times(self) -> Iterator[tuple[int, int]]:
        limit = ROWS_FROM
        while (key := self.store.last_key(self.codec.name, limit)) is not None:
            at_ms, row_key = split_timer_index_key(key)
            if (row := self.store.get(self.codec.name, row_key)) is not None:
                yield at_ms, self.compute_wanted_ms(unpack_timer_or_session_row(row).spans[0])
            limit = key[: BOUNDS_BYTES - 1]

    def due_time_range(self, timestamp_ms: int) -> DueTimeRange | None:
        """Return the earliest and latest due time of the stored timers or sessions.

        ``timestamp_ms`` is the latest record timestamp to consider. A record's timer or session
        is expected to be due within ``self.reach_ms`` of the record's timestamp. So entries that
        are due after ``timestamp_ms + self.reach_ms`` are ignored. Return None if no entry is
        left.
        """
        timestamp_ms += self.reach_ms
        first_ms = self.first_index_time_ms()
        if first_ms is None or first_ms > timestamp_ms:
            return None
        last = self.store.last_key(self.codec.name, due_timers_end_key(timestamp_ms))
        if last is None:
            return DueTimeRange(first_ms, first_ms)
        entry = split_timer_index_key(last)
        last_ms, row_key = max(entry, self.alarms.find_last_committed(timestamp_ms) or entry)
        # The index lists a row only under its first session, so read the row's other sessions.
        row = self.store.get(self.codec.name, row_key)
        spans = () if row is None else unpack_timer_or_session_row(row).spans
        dues_ms = [self.compute_due_ms(span) for span in spans]
        return DueTimeRange(
            first_ms, max([last_ms, *(each for each in dues_ms if each <= timestamp_ms)])
        )

    # -- end of the epoch --

    def changed_rows(self) -> PartitionRowChanges:
        """Return the changed rows, except those that the transaction both created and deleted.

        Other tables keep such tombstones, because applications may read their changelogs.
        """
        keys = {ROWS_FROM + key[BOUNDS_BYTES:] for key in self._transient_index_keys}
        if not keys:
            return super().changed_rows()
        unstored = self._find_unstored_keys(
            [e.store_key for e in self.dirty if e.value is ABSENT and e.store_key in keys]
        )
        return self._encode_cells([e for e in self.dirty if e.store_key not in unstored])

    def _find_unstored_keys(self, store_keys: list[bytes]) -> set[bytes]:
        """Return those of the keys that the committed state lacks."""
        found = self.store.get_many(self.codec.name, store_keys) if store_keys else []
        return {key for key, row in zip(store_keys, found, strict=True) if row is None}

    def seal(self) -> PartitionRowChanges:
        """Return the rows and timer index entries that the current transaction changed."""
        rows = super().seal()
        for key in self._find_unstored_keys(self._transient_index_keys):
            if self.index_changes.get(key, b"") is None:
                del self.index_changes[key]
        rows.store_keys += self.index_changes
        rows.changelog_keys += to_changelog_keys(self.index_changes)
        rows.values += self.index_changes.values()
        earliest_index_key = min(
            compress(self.index_changes, self.index_changes.values()), default=None
        )
        if earliest_index_key is not None:
            self.expiry.rewind_scan_to(earliest_index_key)
        return rows

    def on_commit(self) -> None:
        super().on_commit()
        self.alarms.on_commit()

    def on_abort(self) -> None:
        super().on_abort()
        self.alarms.on_abort()

    def clear_epoch_state(self) -> None:
        """Reset the index changes and other per-transaction state after a commit or abort."""
        self.index_changes.clear()
        self._transient_index_keys.clear()
        self.changed = self.closing_ms = None


class DueTimersOrSessions(DueEntryCollector):
    """The timers or sessions of one partition that are due at a watermark."""

    part: TimerOrSessionPartition

    def __init__(
        self, table: StoredTable, part: TimerOrSessionPartition, watermark_ms: int
    ) -> None:
        self._visited_keys: list[bytes] = []
        self.may_set_alarms = False
        super().__init__(table, part, watermark_ms)
        part.closing_ms, part.changed = watermark_ms, []

    def iter_index_entries(self) -> Iterator[tuple[int, bytes]]:
        """Yield (due time, row key) for each due entry of the timer index, and each due alarm.

        Each entry points to the row that holds one key's timer or sessions. The entry's time
        may be too early, for example because a record has since extended the session. This
        method therefore remembers the row keys, so that `finish` can correct the entries.
        """
        if alarms := self.part.alarms.list_due(self.watermark_ms):
            env.reach("session_alarm_due")
            self.index_entries = sorted(self.index_entries + alarms)
        for entry in self.index_entries:
            if entry[1] != MORE_DUE_KEY:
                self._visited_keys.append(entry[1])
            yield entry

    def parse_index_key(self, store_key: bytes) -> tuple[int, bytes]:
        """Return the time and row key of a timer index entry."""
        return split_timer_index_key(store_key)

    def due_index_keys(self) -> set[bytes]:
        """Return the keys in the timer index that are due at the watermark.

        The result reflects the current transaction's uncommitted changes to the index.
        """
        changes, horizon = self.part.index_changes, self.horizon
        added = compress(changes, changes.values())
        return {*filterfalse(changes.__contains__, self.stored), *[k for k in added if k < horizon]}

    def get_due_ms(self, row_key: bytes) -> int | None:
        """Return when a row's timer or earliest session is due; None if there is no such row."""
        return self.part.get_due_ms(row_key)

    def pop_due(self, row_key: bytes) -> WindowOrTimerCallbackArgs | None:
        """Remove a key's due timer or earliest session, so that its callback can be called.

        Return the arguments for that callback, or None if the table has no callback.
        """
        part = self.part
        cell = part.by_store_key.get(row_key) or part.find_cache_entry_by_store_key(row_key)
        span = part.pop_first_timer_or_session(cell)
        self.closed_count += 1
        if not self.table.closes_windows():
            self.requeue_written_rows(self.watermark_ms)  # as after a callback
            return None
        return part.build_callback_arguments(part.codec.decode_key(row_key, cell.mark), span)

    def requeue_written_rows(self, watermark_ms: int) -> None:
        """Queue the timers or sessions that a callback has just changed, at their new due times."""
        del watermark_ms
        for row_key in self.part.take_changed_row_keys():
            self.entries.requeue(row_key)

    def set_overdue_timer_firing_time(self, watermark_ms: int) -> None:
        self.part.closing_ms = min(watermark_ms, self.watermark_ms)

    def finish(self, *, is_left: bool) -> None:
        """Update the timer index after the callbacks of this transaction have run.

        The time in an index entry may be earlier than the row's real due time, for example
        after a record has extended a session. Correct that time for the rows that this
        transaction has visited. Due entries that were not handled stay in the index for the
        next transaction.
        """
        del is_left
        part = self.part
        alarm_partitions = len(self.table.parts) if self.may_set_alarms else 0
        for row_key in self._visited_keys:
            part.postpone_index_entry(row_key, alarm_partitions)
        alarmed = part.alarms.times_ms
        left = [k for k in self.due_index_keys() if ROWS_FROM + k[BOUNDS_BYTES:] not in alarmed]
        if left:
            part.expiry.resume_next_scan_at(min(left))
        if alarmed and part.alarms.list_due(self.watermark_ms):
            part.expiry.backlog = True
