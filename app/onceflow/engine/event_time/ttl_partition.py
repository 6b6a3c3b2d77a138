"""One partition of a table whose entries expire: ``app.Table(..., ttl=...)``.

An entry is hidden from reads as soon as it expires, and is deleted later. So the result
of a read does not depend on when deletions run, or on when transactions end.

To decide whether an entry has expired, a read compares the entry's write time with the
current time. The current time is:

- for a record, its timestamp or the stream time of its input partition, whichever is
  later;
- for a window or timer callback, the time at which the callback became due;
- anywhere else, the committed watermark.

An entry is deleted once it has expired according to the table's watermark. That watermark
is never ahead of the times above, so no readable entry is deleted. `ttl_expiry` finds the
entries to delete.

With ``ttl_clock="wall"``, the wall clock replaces all of these times.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from onceflow.decisions.event_time.watermarks import max_ignoring_none
from onceflow.engine.event_time.callback_order_warnings import FiredEntries
from onceflow.engine.event_time.window_and_timer_callbacks import (
    NO_TIMESTAMP,
    CallbackBatch,
    WindowOrTimerCallbackArgs,
    get_input_time_ms,
    get_record_time_ms,
)
from onceflow.engine.execution.engine_faults import report_engine_fault
from onceflow.engine.execution.record_event import (
    RecordEvent,
    current_record,
    get_current_ref,
    is_part_of_batch,
)
from onceflow.engine.execution.uncommitted_records import get_watermark_times
from onceflow.engine.output.oversized_records import RecordTooLarge
from onceflow.engine.stores.cache_entry import ABSENT, TableCacheEntry
from onceflow.engine.stores.codec_protocol import TableCodec
from onceflow.engine.stores.entry_counts import PartitionCounter
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.engine.stores.window_expiry import ExpiryScanner, ExpiryTimeSource
from onceflow.environment import env
from onceflow.errors import ConfigError, ProcessingError, invariant
from onceflow.limits import ORDER_AHEAD_MS_MAX
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.serialization.stored_value import (
    TIME_DIGITS,
    encode_write_time,
    extract_write_time,
    is_row_expired,
    read_write_time_ms,
    strip_write_time,
)
from onceflow.state.ttl_codec import INDEX_END, index_end_key
from onceflow.state.ttl_index import ttl_index_name

if TYPE_CHECKING:
    from onceflow.decisions.event_time.end_of_input import DueTimeRange
    from onceflow.engine.stores.changelog_flush import PartitionRowChanges
    from onceflow.engine.watermarks.task_watermarks import TaskWatermarks
    from onceflow.state.task_store import TaskStore


_INT_END = 2**63
"""An integer whose absolute value is below this limit can be formatted directly.

Every JSON codec encodes such an integer as plain digits.
"""


class TtlPartition(TablePartition, is_plain=True, is_undoable=True):
    """One partition of a table whose entries expire ``ttl_ms`` after their last write.

    The write time is appended to each stored row. A separate TTL index lists the rows by
    time, so that expired rows are found quickly. Rewriting a row does not update the
    index. So a scan of the index may find rows that have not expired yet, and must list
    those rows again under a later time.

    Fields:
        ttl_ms: the lifetime of an entry after its last write.
        fired: the entries for which ``on_expire`` has run.
        watermark_ms: the table's watermark; None if it is unknown.
        unindexed: the table entries that this transaction created, which are not in the
            index yet.
        purged_keys: the store keys of expired rows that this transaction deletes without
            loading them into the cache.
        handled_range: the range ``[start, stop)`` of index keys that this transaction has
            scanned, if any. The range is removed from the index after the commit.
        postponed: the index keys to add after the commit, for the scanned rows that have
            not expired yet.
    """

    __slots__ = (
        "_added_keys",
        "_batch",
        "_batch_times_ms",
        "_channel",
        "_is_wall_clock",
        "_limit_ms",
        "_read_alive",
        "_watermarks",
        "fired",
        "handled_range",
        "postponed",
        "purged_keys",
        "ttl_ms",
        "unindexed",
        "watermark_ms",
    )

    def __init__(
        self,
        ttl_ms: int,
        time_source: ExpiryTimeSource,
        watermarks: TaskWatermarks,
        codec: TableCodec,
        number: int,
        store: TaskStore,
    ) -> None:
        super().__init__(codec, number, store)
        self.expiry = ExpiryScanner(store, ttl_index_name(codec.name))
        self.ttl_ms = ttl_ms
        self.fired = FiredEntries(watermarks.context.diagnostics, codec.name, "ttl=")
        self.watermark_ms: int | None = None
        self.unindexed: list[TableCacheEntry] = []
        self.purged_keys: list[bytes] = []
        self.handled_range: tuple[bytes, bytes] | None = None
        self.postponed: list[bytes] = []
        self._is_wall_clock = time_source is ExpiryTimeSource.WALL
        self._watermarks = watermarks
        self._limit_ms = 0
        self._added_keys: list[bytes] = []
        self._batch: object = None
        self._batch_times_ms: list[int] = []
        self._channel: object = None
        self._read_alive: WeakKeyDictionary[RecordEvent, set[bytes]] = WeakKeyDictionary()
        """Maps each input record to the unexpired table keys that were read while processing it.

        With ``ttl_clock="wall"``, a key can expire after an agent reads it and before the agent
        writes it back. `_is_expired_for_write` uses this map to treat such a key as unexpired.
        The map is not used for a TTL in event time.
        """

    # -- time --

    @property
    def committed_time_ms(self) -> int | None:
        """The time that queries use to decide whether an entry has expired; None if unknown.

        This is the table's watermark, or the wall-clock time with ``ttl_clock="wall"``.
        """
        return (
            self._watermarks.context.mode.clock.wall_ms()
            if self._is_wall_clock
            else self.watermark_ms
        )

    def get_reader_time_ms(self) -> int | None:
        """Return the time that counts as "now" when deciding whether an entry has expired.

        With ``ttl_clock="wall"``, this is always `committed_time_ms`. Otherwise it depends on
        the code that reads the table:

        - In an agent, it is the latest of the record's event time, the stream time and the
          table's watermark.
        - In a window or timer callback, it is the time at which the callback was due.
        - Anywhere else, it is `committed_time_ms`.
        """
        reference = get_current_ref(None)
        record: Any = None if reference is None else reference()
        if self._is_wall_clock or record.__class__ is not RecordEvent:
            return self.committed_time_ms
        batch = record.batch
        if batch.__class__ is CallbackBatch:
            return batch.due_ms
        now_ms = self._watermarks.get_stream_time_ms(record)
        watermark_ms = self.watermark_ms
        if self.floors is not None:
            watermark_ms = max_ignoring_none(watermark_ms, self.floors.find_for_event(record))
        if watermark_ms is not None and watermark_ms > now_ms:
            now_ms = watermark_ms
        record_ms = get_record_time_ms(record)
        if record_ms == NO_TIMESTAMP or (record_ms > self._limit_ms and self._is_ahead(record_ms)):
            return None if now_ms == NO_TIMESTAMP else now_ms
        return record_ms if now_ms == NO_TIMESTAMP or record_ms > now_ms else now_ms

    def limit_time_ms(self, time_ms: int) -> int:
        """Return the time up to which entries may expire when the table's clock shows this one."""
        return time_ms

    def _is_ahead(self, time_ms: int) -> bool:
        """Return whether a timestamp is too far in the future to count, as for the watermark."""
        self._limit_ms = self._watermarks.get_latest_valid_ms()
        return time_ms > self._limit_ms

    def _is_expired(self, row: bytes) -> bool:
        try:
            return is_row_expired(row, self.ttl_ms, self.get_reader_time_ms())
        except Exception as error:
            report_engine_fault(error)
            raise

    def _is_expired_for_read(self, store_key: bytes, row: bytes) -> bool:
        """Return whether a row has expired, so that a read must treat the row as missing.

        With ``ttl_clock="wall"``, a row can expire between an agent's read and its write for the
        same record. This method therefore remembers that the read found the row unexpired, so
        that `_is_expired_for_write` gives the same answer.
        """
        is_expired = self._is_expired(row)
        if self._is_wall_clock and (record := current_record()) is not None:
            alive = self._read_alive.setdefault(record, set())
            (alive.discard if is_expired else alive.add)(store_key)
        return is_expired

    def _is_expired_for_write(self, store_key: bytes, row: bytes) -> bool:
        """Return whether the row that a write is about to replace has expired."""
        record = current_record() if self._is_wall_clock else None
        # A row that was read just before its expiry still counts as not expired. Otherwise the
        # agent would keep the old value, and `on_expire` would also receive it.
        if record is not None and store_key in self._read_alive.get(record, ()):
            return False
        return self._is_expired(row)

    def _get_write_time_ms(self, record: Any) -> int:
        """Return the start time of the TTL for an entry that is being written now.

        ``record`` is the record that is being processed. A TTL in event time normally starts at
        that record's event time. A wall-clock TTL starts at the current wall-clock time.

        Raises:
            ConfigError: the TTL is in event time, and the agent reads with ``take()`` or
                ``batches()``. The write then belongs to several records with different times.
        """
        if self._is_wall_clock or record.__class__ is not RecordEvent:
            return self._watermarks.context.mode.clock.wall_ms()
        if is_part_of_batch(record):
            raise ConfigError(
                f"Table {self.codec.name} has a TTL in event time and cannot be written from "
                "take() or batches(), because their records have different timestamps. The "
                "current transaction was not committed. Iterate over the stream itself, or set "
                "ttl_clock='wall'. See 'onceflow docs state-ttl'."
            )
        batch = record.batch
        if batch.__class__ is not CallbackBatch and batch is not self._batch:
            self._batch, self._batch_times_ms = batch, get_watermark_times(batch.run)
        self._channel = record.channel
        record_ms = get_record_time_ms(record)
        if record_ms != NO_TIMESTAMP:
            return record_ms
        now_ms = self.get_reader_time_ms()
        return self._watermarks.context.mode.clock.wall_ms() if now_ms is None else now_ms

    def set_watermark(self, watermark_ms: int | None) -> None:
        """Set the table's watermark. Entries that expire by then are hidden from all reads."""
        self.watermark_ms = watermark_ms
        if watermark_ms is not None and self._watermarks.closing is None:
            ahead_ms = watermark_ms - self._watermarks.context.mode.clock.wall_ms()
            if ahead_ms > max(ORDER_AHEAD_MS_MAX, self.ttl_ms // 10):
                self._warn_of_time_ahead(ahead_ms, "the wall clock")

    def _warn_of_time_ahead(self, ahead_ms: int, reference: str) -> None:
        if self.ttl_ms:
            self._watermarks.context.diagnostics.report(
                DiagnosticKind.TTL_TIME_AHEAD,
                table=self.codec.name,
                partition=self.number,
                ahead_s=ahead_ms / 1000,
                meaning=f"an event time is far ahead of {reference}, so entries may expire "
                "at the wrong time",
            )

    # -- reads --

    def get_value(self, key: Any) -> Any:
        """Return the value of ``key``, or ABSENT if it is missing or has expired."""
        cell = self.cell_to_read(key)
        row = cell.row
        if row is None or self._is_expired_for_read(cell.store_key, row):
            return ABSENT
        return cell.value if cell.fresh else self.decode_cell(cell)

    def find_cell(self, key: Any) -> TableCacheEntry | None:
        cell = self.cell_to_read(key)
        row = cell.row
        return None if row is None or self._is_expired_for_read(cell.store_key, row) else cell

    def read_committed(self, key: Any) -> Any:
        """Return the committed value of ``key``, or ABSENT if it is missing or has expired."""
        row = self.store.get(self.codec.name, self.find_committed_key(key))
        if row is None or is_row_expired(row, self.ttl_ms, self.committed_time_ms):
            return ABSENT
        return self.codec.decode_value(row)

    def iter_pairs(self, rows: Iterable[tuple[bytes, bytes, Any]]) -> Iterator[tuple[Any, Any]]:
        """Convert the rows that have not expired to (key, value) pairs."""
        ttl_ms, now_ms = self.ttl_ms, self.get_reader_time_ms()
        return super().iter_pairs(
            each for each in rows if not is_row_expired(each[1], ttl_ms, now_ms)
        )

    def _create_counter(self) -> PartitionCounter:
        counter = PartitionCounter(self.store, self.codec.name, self.dirty, has_ttl=True)
        counter.note_purged(self.purged_keys)
        return counter

    def _get_expiry_cutoff_ms(self) -> int | None:
        now_ms = self.get_reader_time_ms()
        return None if now_ms is None else now_ms - self.ttl_ms

    # -- writes --

    def purge(self, store_keys: list[bytes]) -> None:
        """Delete expired entries that are not in the cache."""
        self.purged_keys += store_keys
        if isinstance(self.counter, PartitionCounter):
            self.counter.note_purged(store_keys)

    def cell_to_write(self, key: Any) -> TableCacheEntry:
        """Return the cache entry for a write of ``key``. An expired entry is deleted first."""
        cell = TablePartition.cell_to_write(self, key)
        row = cell.row
        if row is not None and self._is_expired_for_write(cell.store_key, row):
            self._evict_expired(cell)
            return TablePartition.cell_to_write(self, key)  # It may differ in type or encoding.
        return cell

    def _evict_expired(self, cell: TableCacheEntry) -> None:
        """Delete an expired entry that a write is about to replace."""
        self.delete(cell)

    def write(self, cell: TableCacheEntry, value: Any) -> None:
        """Set the value of a cache entry, and restart its TTL."""
        reference = get_current_ref(None)
        record: Any = None if reference is None else reference()
        # Fast path: an earlier record of this batch and agent has passed the checks.
        if not (
            record.__class__ is RecordEvent
            and record.batch is self._batch
            and record.channel is self._channel
            and (time_ms := self._batch_times_ms[record.index]) != NO_TIMESTAMP
        ):
            time_ms = self._get_write_time_ms(record)
        now_ms = self.get_reader_time_ms()
        if now_ms is not None and time_ms + self.ttl_ms <= now_ms:
            # The entry would be expired already, and could not be read back.
            if record.__class__ is RecordEvent and record.batch.__class__ is not CallbackBatch:
                self._warn_of_time_ahead(now_ms - time_ms, "a record")
            time_ms = now_ms
        elif time_ms > self._limit_ms and time_ms != now_ms and self._is_ahead(time_ms):
            self._warn_of_time_ahead(
                time_ms - self._watermarks.context.mode.clock.wall_ms(), "the wall clock"
            )
            time_ms = self._watermarks.context.mode.clock.wall_ms() if now_ms is None else now_ms
        self.write_at(cell, value, time_ms)

    def write_at(self, cell: TableCacheEntry, value: Any, time_ms: int) -> None:
        """Set the value of a cache entry, which then expires ``ttl_ms`` after ``time_ms``.

        An entry's write time never decreases, so an out-of-order record cannot shorten its life.
        """
        cls, codec = value.__class__, self.codec
        is_stable = cls is not float and cls in codec.stable  # NaN is not read back as NaN.
        before = cell.row
        is_expired = before is not None and self._is_expired_for_write(cell.store_key, before)
        encoded, copy = (
            (b"%d" % value, None)
            if is_stable and cls is int and -_INT_END < value < _INT_END
            else codec.encode_with_copy(value, None if is_expired else before, cell.seen_row)
        )
        write_time = encode_write_time(time_ms)
        key_bytes = len(cell.store_key)
        if key_bytes + len(encoded) > self.size_limit.safe_bytes:
            self.check_write_size(cell, cell.mark + encoded + write_time)
        if is_expired:
            self._evict_expired(cell)
            before = None
        row = cell.mark + encoded  # A serializer may have returned another type than bytes.
        try:
            if not (previous_time := extract_write_time(before)):
                self.unindexed.append(cell)
                if cell.store_key in self.fired.times_ms:
                    self.fired.check_access(cell.store_key, get_input_time_ms())
            elif previous_time > write_time:
                write_time = previous_time
            if self.saved is not None:
                self.saved.setdefault(cell, (cell.row, cell.value, cell.fresh))
            if self.counter is not None:
                self.counter.note_change(cell)
            row = cell.row = row + write_time
            cell.seen_row = row
            cell.fresh, cell.value = is_stable, value if is_stable else copy
            if cell.dirty:
                self.changed_bytes += len(row) - len(before or b"")
            else:
                cell.dirty = True
                self.dirty.append(cell)
                self.changed_bytes += len(row) + key_bytes
        except Exception as error:
            report_engine_fault(error)
            raise

    def start_ttl(self, cell: TableCacheEntry, time_ms: int) -> None:
        """Start the TTL of an entry that was written before the table had a TTL.

        Such an entry has no write time, so ``time_ms`` becomes its write time. Call this only
        at the end of a transaction, when no write can be rolled back.
        """
        row = (cell.row or b"") + encode_write_time(time_ms)
        try:
            self.check_entry_size(cell.store_key, row)
        except RecordTooLarge as error:  # No input record is to blame.
            message = f"An existing entry has no room for the write time that ttl= adds. {error}"
            raise ProcessingError(message) from error
        if self.counter is not None:
            self.counter.note_change(cell)
        cell.row = row
        self.unindexed.append(cell)
        if not cell.dirty:
            cell.dirty = True
            self.dirty.append(cell)

    # -- the index --

    def horizon_key(self, watermark_ms: int | None) -> bytes:
        """Return the key at which a scan of the TTL index for expired entries stops.

        All lower index keys have write times that have expired at ``watermark_ms``. If the
        watermark is None, the result is ``b""``, so the scan finds nothing.
        """
        return b"" if watermark_ms is None else index_end_key(watermark_ms - self.ttl_ms)

    def has_pending_rows(self, timestamp_ms: int) -> bool:
        """Return whether the TTL index has any entries, which means that expiry work remains.

        ``timestamp_ms`` is ignored.
        """
        del timestamp_ms
        return self.expiry.has_rows_before(INDEX_END)

    def due_time_range(self, timestamp_ms: int) -> DueTimeRange | None:
        """Return None, so that the end of the input does not make TTL entries expire.

        After its last record, a bounded run (``--until-end``) advances event time to fire
        the remaining windows and timers. It calls this method to find out how far to advance.
        """
        del timestamp_ms

    def build_new_index_keys(self) -> list[bytes]:
        """Return the TTL index keys for the table entries that this transaction has created.

        An index key is the entry's write time, followed by the entry's store key.
        """
        # After a rollback in memory, a listed entry may have no write time again. Such an
        # entry is in the index already.
        return [
            write_time[:TIME_DIGITS] + cell.store_key
            for cell in self.unindexed
            if (write_time := extract_write_time(cell.row))
        ]

    # -- end of the epoch --

    @property
    def is_dirty(self) -> bool:
        """Whether there are uncommitted changes, or expired entries left to delete."""
        return bool(self.dirty or self.handled_range or self.expiry.backlog)

    @property
    def has_rows(self) -> bool:
        """Whether the current transaction has anything to write to the changelog."""
        return bool(self.dirty or self.purged_keys)

    def seal(self) -> PartitionRowChanges:
        """Return everything that the current transaction must write for this partition.

        That is the changed entries, a tombstone for each expired entry, and the new keys of the
        TTL index.
        """
        rows = self.changed_rows()
        rows.store_keys += self.purged_keys
        rows.changelog_keys += self.purged_keys
        rows.values += [None] * len(self.purged_keys)
        rows.ttl_index_keys = self._added_keys = self.build_new_index_keys()
        return rows

    def on_commit(self) -> None:
        """After a commit, remove the TTL index entries that the transaction checked for expiry.

        Some of the checked rows are still live, because they were rewritten after they were
        indexed. Each such row gets a new index entry with a later time.
        """
        kept, added = self.postponed, self._added_keys
        earliest = min(added)[:TIME_DIGITS] if added else INDEX_END
        if self.handled_range is not None:
            if earliest < self.handled_range[1]:  # The range may contain entries of this epoch.
                kept += added
            # The rows are already stored. A crash before this update is harmless, because the old
            # index entries are then scanned again.
            self.store.replace_ttl_index_range(self.codec.name, self.handled_range, kept)
        self.expiry.rewind_scan_to(min([earliest, *kept]))
        super().on_commit()

    def clear_epoch_state(self) -> None:
        """Reset the TTL bookkeeping after a transaction has committed or aborted.

        The bookkeeping records how the transaction changed the TTL index, and which expired rows
        it deleted.
        """
        self.unindexed, self.purged_keys, self.postponed, self._added_keys = [], [], [], []
        self.handled_range = self._batch = None


class TtlCallbackPartition(TtlPartition, is_plain=True):
    """A partition of a TTL table that has an ``on_expire`` callback.

    The callback runs before a record that is later than the entry's expiry time. If the records
    are not in time order, an agent may still overwrite an expired entry first. ``overwritten``
    keeps the old value for the callback, which then runs in the same transaction.
    """

    __slots__ = ("on_access", "overwritten", "record_time_ms")

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.overwritten: deque[WindowOrTimerCallbackArgs] = deque()
        self.on_access: Callable[[Any, TableCacheEntry], None] | None = None
        """Is told of each key that is used during the epoch; see `overdue_entries`."""
        self.record_time_ms: int | None = None
        """The wall-clock time at which input records see the table; see `wall_clock_expiry`."""

    def get_reader_time_ms(self) -> int | None:
        """Return the time that counts as "now" when deciding whether an entry has expired."""
        record = None if self.record_time_ms is None else current_record()
        if record is not None and record.batch.__class__ is not CallbackBatch:
            return self.record_time_ms
        return super().get_reader_time_ms()

    def get_value(self, key: Any) -> Any:
        """Return the value of ``key``, or ABSENT if it is missing or has expired."""
        if self.on_access is not None:
            self.on_access(key, self.cell_to_read(key))
        return super().get_value(key)

    def find_cell(self, key: Any) -> TableCacheEntry | None:
        if self.on_access is not None:
            self.on_access(key, self.cell_to_read(key))
        return super().find_cell(key)

    def cell_to_write(self, key: Any) -> TableCacheEntry:
        """Return the cache entry for a write of ``key``. An expired entry is deleted first."""
        if self.on_access is not None:
            self.on_access(key, self.cell_to_read(key))
        cell = super().cell_to_write(key)
        if cell.store_key in self.fired.times_ms:
            self.fired.check_access(cell.store_key, get_input_time_ms())
        return cell

    def _evict_expired(self, cell: TableCacheEntry) -> None:
        env.reach("expired_entry_overwritten")
        self.overwritten.append(self.pop_entry(cell))

    def get_due_ms(self, store_key: bytes) -> int | None:
        """Return when an entry expires; None if it is missing or has no write time."""
        cell = self.find_cache_entry_by_store_key(store_key)
        written_ms = None if cell is None or cell.row is None else read_write_time_ms(cell.row)
        return None if written_ms is None else written_ms + self.ttl_ms

    def pop_entry(self, cell: TableCacheEntry) -> WindowOrTimerCallbackArgs:
        """Delete an expired entry, and return the arguments of its callback."""
        row = cell.row or b""
        expired_ms = (read_write_time_ms(row) or 0) + self.ttl_ms
        arguments = WindowOrTimerCallbackArgs(
            self.codec.decode_key(cell.store_key, row),
            cell.value if cell.fresh else self.decode_cell(cell),
            expired_ms,
            cell.store_key,
            strip_write_time(row),
            expired_ms,
        )
        self.delete(cell)
        if not self._is_wall_clock:
            self.fired.add(cell.store_key, expired_ms)
        return arguments

    def on_abort(self) -> None:
        super().on_abort()
        self.fired.times_ms.clear()

    def seal(self) -> PartitionRowChanges:
        """Return the changes to commit, as `TtlPartition.seal` does.

        A record may overwrite an expired entry before the entry's ``on_expire`` callback has
        run. That callback must then run in the same transaction, so this method first checks
        that no such callback is still pending (INV-TTL-2).
        """
        invariant(
            not self.overwritten,
            "INV-TTL-2: on_expire must run in the epoch that removes the entry",
            table=self.codec.name,
        )
        return super().seal()

    def clear_epoch_state(self) -> None:
        """Reset the per-transaction state, including ``overwritten``, after a commit or abort."""
        super().clear_epoch_state()
        self.overwritten.clear()
        self.on_access = None
        self.record_time_ms = None
