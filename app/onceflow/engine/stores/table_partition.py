"""One partition of a table: a write-back cache over the committed state store.

The code calls a key's cache entry a *cell*, and an encoded value a *row*. Before a commit, each
changed key becomes one changelog record and one store write, however often the key was written. An
abort clears the cache.

A mutable value is encoded as soon as it is set. An encoding error therefore fails the record that
caused it, and later changes to the object have no effect. Numbers and booleans are encoded just
before the commit, because encoding them cannot fail. A record also fails if it leaves an entry
too large for Kafka; see `oversized_entries`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import filterfalse, repeat
from typing import Any

from onceflow.decisions.event_time.end_of_input import DueTimeRange
from onceflow.decisions.event_time.window_closing_rules import NOTHING_LATE, LatenessCutoffs
from onceflow.decisions.joins.table_join import TableValueChange
from onceflow.engine.execution.engine_faults import report_engine_fault
from onceflow.engine.execution.oversized_entries import OversizedEntries, OversizedEntry
from onceflow.engine.execution.record_event import (
    RecordEvent,
    current_record,
    get_current_ref,
    identify_failure_suspects,
)
from onceflow.engine.execution.undo_log import RollbackPoint
from onceflow.engine.output.oversized_records import RecordTooLarge, build_size_error
from onceflow.engine.stores.cache_entry import ABSENT, TableCacheEntry
from onceflow.engine.stores.changelog_flush import PartitionRowChanges
from onceflow.engine.stores.codec_protocol import TableCodec, find_equal_store_key
from onceflow.engine.stores.equal_key_lookup import (
    Seek,
    SortedKeyView,
    committed_key_seeker,
)
from onceflow.engine.stores.key_placement import KeyPlacement
from onceflow.engine.stores.partition_scans import ScannedPartition
from onceflow.engine.stores.window_expiry import (
    ExpiredRows,
    ExpiryScanner,
    WindowCloseTimeStore,
)
from onceflow.environment import env
from onceflow.kafka.record_size import RecordSizeLimit
from onceflow.kafka.records import RecordRun
from onceflow.serialization.stored_value import (
    extract_type_hint,
    split_leading_whitespace,
)
from onceflow.serialization.tables.key_equality import (
    contains_enum_or_model,
    get_key_classes,
)
from onceflow.state.task_store import TaskStore
from onceflow.state.window_key_codec import (
    BOUNDS_BYTES,
    GRACE_KEY,
    decode_window_start_s,
    expired_key_range,
    split_window_key,
    to_changelog_key,
)

CACHED_CELLS_MAX = 20_000
"""The maximum number of unchanged cached keys per partition. See `trim_partition_caches`."""

_CELL_BYTES = 350
"""The memory used by one cache entry and its key, excluding the encoded value."""

_PREFETCH_MIN, _PREFETCH_MAX = 64, 1_024
"""The initial and the maximum batch size for prefetching table entries, in records.

A prefetch reads the table entries for upcoming records from the store in one batch. If
the read was fast and the agent uses every prefetched entry, the next batch is twice as
large. Larger batches cost less per entry.
"""

_PREFETCH_SLOW_S = 0.003
"""The duration, in seconds, at which a batched read of table entries counts as slow.

Such a read (a prefetch) blocks the event loop, so the batch size stops growing at this duration.
"""


_INT64_MIN, _UINT64_END = -(2**63), 2**64
"""The bounds of the integers that Faust's JSON codec (orjson) can encode.

An integer ``n`` can be encoded if ``_INT64_MIN <= n < _UINT64_END``.
"""
_IMMUTABLE: frozenset[type[Any]] = frozenset({int, float, bool, str, bytes})
"""Classes whose values may be shared between reads."""
_IMMUTABLE_MEMBERS: frozenset[type[Any]] = _IMMUTABLE | {type(None)}
"""A tuple counts as immutable if all of its members have one of these classes.

A table can then return the same cached tuple for every read.
"""
_JSON_NATIVE_TYPES: frozenset[type[Any]] = frozenset({int, str})
"""Key classes that can be decoded from their bytes without a type hint."""
_QUOTES = {0: b"", 2: b'"'}
"""Maps a length difference between two forms of a key to the quote that explains it.

The two forms are a record's raw key and the same key as JSON. For example, ``abc`` becomes
``"abc"``, which is 2 bytes longer. ``42`` stays ``42``, so the difference is 0.
"""
_WITHOUT_NAN: frozenset[type[Any]] = frozenset({str, bytes})
"""Classes whose values are always equal to their copies after encoding and decoding.

``float`` is not included, because NaN does not equal itself.
"""


type ResultSizeCheck = "Callable[[TablePartition, bytes, bytes | None], None]"
"""Raises `RecordTooLarge` if writing a store key and row would cause an oversized join result."""


class TablePartition(ScannedPartition):
    """One partition of a table: a write-back cache in front of the state store.

    Fields:
        prefetched: the encoded values read in advance, grouped by key prefix. They are
            discarded when the transaction ends.
        prefetch_size: how many input records the next prefetch covers. If some prefetched
            values are still unused, the minimum size applies instead.
        changed_bytes: the approximate size of the uncommitted keys and encoded values.
        cells: the cache entries, by the key that the agent used. It has only keys with the
            entry's own encoding and type hint, and at most one of several equal missing keys.
        cells_per_key: the number of overlapping windows that a write updates.
        panes: the cache entries of recent windows, by time slice and key. `WindowSet` uses
            them.
        by_store_key: maps store keys to cache entries. Each store key has one entry, so that
            no key has two values in a transaction.
        store_keys: a sorted view of the stored and cached keys.
        dirty: the cache entries that the current transaction changed.
        changed_entries: an index of ``dirty``; None unless the transaction has scanned the table.
        counter: is told of each change; None unless the program has counted the entries.
        row_bytes: the size of the encoded values read or written since the cache was last
            cleared.
        saved: the previous contents of the cache entries changed since the rollback point; None
            without a rollback point.
        saved_marks: the previous key type hints that were replaced since the rollback point.
        stream_time: the largest event time written so far, in seconds; -inf before the first
            write.
        settled_time: the value of ``stream_time`` at the last commit.
        expiry: finds expired windows.
        expired: the keys of the expired windows that the current transaction deletes.
        head_bytes: the length of the prefix that precedes the table key in a store key.
        grace: decides which entries have expired at a watermark; None if entries never
            expire.
        closed: persists the time up to which windows are permanently closed; None if windows
            never close.
        size_limit: the limit on the size of changelog records. `StoredTable.open_part` sets it.
        oversized: tracks oversized entries; None if writing one fails immediately.
        has_composite_keys: whether a key has a window or a member besides the application's key.
        placement: checks a key before it enters ``cells``; None if any key is right.
        write_placement: the same for a global table, whose reads need no check.
        on_bytes_miss: gets a ``bytes`` key that a read has missed, and that key as a string.
        result_size_checks: the checks of the primary-key joins that this table is part of.
    """

    rows_from: bytes | None = None
    """The store key at which the table's entries begin; None if they begin at the start."""
    late: LatenessCutoffs = NOTHING_LATE
    """The times that decide whether a record is late. Only windows that close set them."""
    has_blocks = False
    """Whether each stored entry holds the values of a time span, instead of one window's value.

    Sliding windows are stored this way. No window-close callback runs for such entries.
    """
    has_contents = False
    """Whether this table's values are structured objects that are never modified in place.

    Every read can then return the cached object instead of a copy.
    """
    index_entry_value: bytes | None = None
    """A constant that is stored as the value of each due-time index entry, such as ``b"timer"``.

    Only timer and session tables have this index; for other tables, the constant is None.

    `is_written_by_other_table_kind` reads an index entry to find out which kind of table wrote the
    stored data. Every table entry must therefore be indexed, or that check could find no index.
    """
    overwritten: deque[Any]
    """The pending ``on_expire`` calls, each given by its arguments.

    A call is added when a write replaces an expired entry. Only tables with an ``on_expire``
    callback have this attribute.
    """
    is_plain = True
    """Whether each key has a single value that `write` sets directly.

    `StoredTable` uses fast paths for such partitions.
    """
    is_undoable = True
    """Whether this class supports rollback points.

    A rollback point can undo only changes to cache entries and to ``stream_time``. So subclasses
    do not inherit the value True. They opt in with the class argument ``is_undoable=True``.
    """

    __slots__ = (
        "by_store_key",
        "cells",
        "cells_per_key",
        "changed_bytes",
        "changed_entries",
        "closed",
        "codec",
        "counter",
        "dirty",
        "expired",
        "expiry",
        "floors",
        "grace",
        "has_composite_keys",
        "head_bytes",
        "number",
        "on_bytes_miss",
        "oversized",
        "panes",
        "placement",
        "prefetch_size",
        "prefetched",
        "result_size_checks",
        "row_bytes",
        "saved",
        "saved_marks",
        "settled_time",
        "size_limit",
        "store",
        "store_keys",
        "stream_time",
        "write_placement",
    )

    def __init_subclass__(cls, *, is_plain: bool = False, is_undoable: bool = False) -> None:
        cls.is_plain, cls.is_undoable = is_plain, is_undoable

    def __init__(self, codec: TableCodec, number: int, store: TaskStore) -> None:
        self.codec = codec
        self.number = number
        self.store = store
        self.cells: dict[Any, TableCacheEntry] = {}
        self.cells_per_key = 1
        self.panes: dict[int, dict[Any, list[TableCacheEntry]]] = {}
        self.by_store_key: dict[bytes, TableCacheEntry] = {}
        self.prefetched: dict[bytes, dict[bytes, bytes | None]] = {}
        self.prefetch_size = _PREFETCH_MIN
        self.head_bytes = BOUNDS_BYTES if codec.windowed else len(self.rows_from or b"")
        self.store_keys = SortedKeyView(store, codec.name, self.by_store_key, self.head_bytes)
        self.dirty: list[TableCacheEntry] = []
        self.changed_entries = None
        self.counter = None
        self.changed_bytes = self.row_bytes = 0
        self.saved: dict[TableCacheEntry, tuple[bytes | None, Any, bool]] | None = None
        self.saved_marks: dict[TableCacheEntry, bytes] = {}
        self.stream_time = float("-inf")
        self.settled_time = float("-inf")
        self.expiry = ExpiryScanner(store, codec.name)
        self.expired = ExpiredRows()
        self.grace: Any = None
        self.floors = None
        self.has_composite_keys = codec.windowed
        self.placement: KeyPlacement | None = None
        self.write_placement: KeyPlacement | None = None
        self.on_bytes_miss: Callable[[TablePartition, bytes, Any], None] | None = None
        self.closed: WindowCloseTimeStore | None = None
        self.size_limit = RecordSizeLimit(codec.name, {})
        self.oversized: OversizedEntries | None = None
        self.result_size_checks: Iterable[ResultSizeCheck] = ()

    def cell_to_write(self, key: Any) -> TableCacheEntry:
        """Return the cache entry for a write to ``key``, loading it if necessary.

        Keys with the same JSON share one entry, such as a `UUID` and its string form. The entry
        has the first type hint that it was written with, until it is deleted.
        """
        cls = key.__class__
        index = key if cls is str else (int, key) if cls is int else self._build_cache_key(key)
        cell = self.cells.get(index)
        if cell is None or (cell.value is ABSENT and self._may_have_alias(key, index)):
            is_checked = self.placement is None or self.placement.check(
                self.get_table_key(key) if self.has_composite_keys else key, is_write=True
            )
            cell, mark = self._find_cache_entry(key, index, is_indexed=is_checked)
            if mark is not None:
                self._adopt_key_type(cell, key, mark)
        if self.write_placement is not None and not cell.dirty:
            self.write_placement.check(self.get_written_key(key), is_write=True)
        return cell

    def cell_to_read(self, key: Any) -> TableCacheEntry:
        """Return the cache entry from which to read ``key``, loading it if necessary.

        Keys with the same JSON encoding share one entry, such as a `UUID` and its string form.
        The returned entry may therefore have been created for an equivalent key of another type.
        """
        cls = key.__class__
        index = key if cls is str else (int, key) if cls is int else self._build_cache_key(key)
        cell = self.cells.get(index)
        if cell is None or (cell.value is ABSENT and self._may_have_alias(key, index)):
            inner = self.get_table_key(key) if self.has_composite_keys else key
            is_checked = self.placement is None or self.placement.check(inner, is_write=False)
            cell = self._find_cache_entry(key, index, is_indexed=is_checked)[0]
            if inner.__class__ is bytes and cell.value is ABSENT and not cell.dirty:
                self._check_bytes_miss(key, inner)
        return cell

    def peek_cell(self, key: Any) -> TableCacheEntry:
        """Return the cache entry of ``key`` for the engine, whatever the current record is."""
        index = self._build_cache_key(key)
        cell = self.cells.get(index)
        if cell is None or cell.value is ABSENT:
            return self._find_cache_entry(key, index, is_indexed=self.placement is None)[0]
        return cell

    def get_table_key(self, key: Any) -> Any:
        """Return the application's key, without the window that ``key`` may have."""
        return key[0] if self.codec.windowed else key

    def get_written_key(self, key: Any) -> Any:
        """Return what must contain the record key in a write to a global table."""
        return self.get_table_key(key)

    def replace_table_key(self, key: Any, inner: Any) -> Any:
        """Return ``key`` with ``inner`` as the application's key."""
        return (inner, key[1]) if self.codec.windowed else inner

    def _check_bytes_miss(self, key: Any, inner: bytes) -> None:
        if self.on_bytes_miss is not None:
            self.cells.pop(self._build_cache_key(key), None)  # The string may get an entry later.
            text = inner.decode(errors="replace")
            self.on_bytes_miss(self, inner, self.replace_table_key(key, text))

    def _may_have_alias(self, key: Any, index: Any) -> bool:
        """Return whether a missing key may have got an entry under another encoding by now."""
        return index is not key and (key.__class__ is not int or self.store_keys.is_mixed)

    def _build_cache_key(self, key: Any) -> Any:
        """Return the dict key under which ``self.cells`` caches the entry of a table key.

        The table key itself is not always suitable. It may be unhashable, or equal to a key of
        another class, as 1 is equal to 1.0.
        """
        inner = key[0] if self.codec.windowed else key
        cls = inner.__class__
        if cls is str:
            return key
        if cls is int:
            return (int, key)
        store_key = self.codec.store_key(key)
        return store_key if cls is bytes else (store_key, get_key_classes(inner))

    def _find_cache_entry(
        self, key: Any, index: Any, *, is_indexed: bool
    ) -> tuple[TableCacheEntry, bytes | None]:
        """Find or create a key's cache entry, and return ``(entry, hint)``.

        Keys of different types can have the same JSON, and then map to the same entry. So the
        entry may have been written under a key of another type. In that case, ``hint`` is the
        encoded type of ``key`` (see `TableCodec.key_type_hint`). Otherwise ``hint`` is None.

        ``index`` stands for the key in ``cells``, which gets the entry only if ``is_indexed``.
        """
        codec = self.codec
        store_key, inner = codec.store_key(key), key[0] if codec.windowed else key
        cls = inner.__class__
        mark = b"" if cls in _JSON_NATIVE_TYPES else codec.key_type_hint(key)
        cell = self.by_store_key.get(store_key)
        row = self._read_stored_row(store_key) if cell is None else None
        if cell is None and cls is str and (row is None or row[:1] > b" "):  # the usual case
            cell = TableCacheEntry(store_key, row)
            cell.owner = str if row is None else None
            self.by_store_key[store_key] = cell
            if is_indexed:
                self.cells[index] = cell
            return cell, None
        is_missing = row is None if cell is None else cell.value is ABSENT
        if is_missing and cls is not str:
            alias = self._find_alias(key, store_key, mark)
            if alias is not None:
                return alias, None
        cell = cell or self._get_or_create_cache_entry(store_key, row, mark)
        if cell.mark != mark:
            return cell, mark
        if is_missing:
            cell.owner = cls if cls is int else get_key_classes(inner)
        elif cell.owner is not None and codec.marks_keys and contains_enum_or_model(cell.owner):
            classes = get_key_classes(inner)
            if classes != cell.owner and contains_enum_or_model(classes):
                self.codec.key_warnings.warn_shared_entry(inner)
        if is_indexed:
            self.cells[index] = cell
        return cell, None

    def _get_or_create_cache_entry(
        self, store_key: bytes, row: bytes | None, mark: bytes
    ) -> TableCacheEntry:
        cell = self.by_store_key.get(store_key)
        if cell is None:
            if row is not None:
                mark = extract_type_hint(row) if self.codec.marks_keys else b""
                self.store_keys.record_cached_key(store_key)
            cell = self.by_store_key[store_key] = TableCacheEntry(store_key, row, mark)
        return cell

    def _adopt_key_type(self, cell: TableCacheEntry, key: Any, mark: bytes) -> None:
        """Prepare an entry for a write of ``key``, whose type hint ``mark`` is not the entry's."""
        if cell.value is not ABSENT:
            # A stored entry without a hint may have any key type, because Faust writes no hints.
            is_type_known = cell.mark or cell.owner is not None
            if is_type_known and self.codec.decode_key(cell.store_key, cell.mark) != key:
                self.codec.key_warnings.warn_shared_entry(key[0] if self.codec.windowed else key)
            if cell.mark:
                return
        if self.saved is not None:
            self.saved_marks.setdefault(cell, cell.mark)
        cell.mark = mark
        self.clear_key_indexes()

    def clear_key_indexes(self) -> None:
        """Forget which cache entry belongs to which of the agent's keys. The entries remain."""
        self.cells.clear()
        self.panes = {}  # not cleared: `WindowSet.current` compares by identity

    def _find_alias(self, key: Any, store_key: bytes, mark: bytes) -> TableCacheEntry | None:
        """Return the entry of a key that has none under its usual ``store_key``, or None.

        The entry may exist under another encoding. That is the codec's ``legacy_key``, or an equal
        key, such as 1.0 for 1.
        """

        def get_type_hint(candidate: bytes) -> bytes | None:
            cached = self.by_store_key.get(candidate)
            if cached is None or cached.value is not ABSENT:
                return self._current_type_hint(candidate)
            if candidate != store_key:
                self.clear_key_indexes()  # That equal key must find the entry that this one gets.
            return None

        # A row keeps its legacy key until it is deleted.
        found = self.codec.legacy_key(key)
        if found is None or not self.has_store_key(found):
            found = self.find_equal_key(key, store_key, self.store_keys.seek, get_type_hint)
        if found == store_key:
            return None
        return self._get_or_create_cache_entry(found, self._read_stored_row(found), mark)

    def find_equal_key(
        self, key: Any, store_key: bytes, seek: Seek, mark_at: Callable[[bytes], bytes | None]
    ) -> bytes:
        """Return the store key under which ``key``, or a key equal to it, is already stored.

        Equal keys can have different encodings. For example, ``table[1]`` must find an entry
        that was written as ``table[1.0]``. If there is no such entry, return ``store_key``.

        Args:
            key: the key that the agent passed.
            store_key: the normal encoding of ``key``.
            seek: a function that returns the first store key in a range.
            mark_at: a function that returns the type hint stored under a store key, or None if
                that key does not exist.
        """
        codec = self.codec
        if not self.store_keys.may_have_other_key_encoding(
            codec.variety(key[0] if codec.windowed else key)
        ):
            return store_key
        head = store_key[: self.head_bytes]
        return find_equal_store_key(codec, key, head, seek, mark_at) or store_key

    def _current_type_hint(self, store_key: bytes) -> bytes | None:
        cell = self.by_store_key.get(store_key)
        if cell is None:
            return None if store_key < self.expired.stop else self._committed_type_hint(store_key)
        return cell.mark

    def _committed_type_hint(self, store_key: bytes) -> bytes | None:
        row = self.store.get(self.codec.name, store_key)
        return None if row is None else extract_type_hint(row)

    def find_committed_key(self, key: Any) -> bytes:
        """Return the store key under which to look up ``key`` in the committed state.

        This is normally the encoding of ``key``. But keys that are equal in Python can have
        different encodings. For example, if ``key`` is 1.0 and the store has 1 but not 1.0, the
        result is the encoding of 1.
        """
        store_key, name = self.codec.store_key(key), self.codec.name
        if key.__class__ is str or self.store.get(name, store_key) is not None:
            return store_key
        return self.find_equal_key(
            key, store_key, committed_key_seeker(self.store, name), self._committed_type_hint
        )

    def find_cache_entry_by_store_key(self, store_key: bytes) -> TableCacheEntry | None:
        """Return a store key's cache entry, loading it from the store if necessary.

        If the key is neither cached nor stored, return None and cache nothing.
        """
        cell = self.by_store_key.get(store_key)
        if cell is None:
            row = self.store.get(self.codec.name, store_key)
            if row is not None:
                self.row_bytes += len(row)
                mark = split_leading_whitespace(row)[0]
                self.store_keys.record_cached_key(store_key)
                cell = self.by_store_key[store_key] = TableCacheEntry(store_key, row, mark)
        return cell

    def _read_stored_row(self, store_key: bytes) -> bytes | None:
        """Return a key's encoded value from the store, or None if the key is missing.

        A window that the current transaction deletes as expired counts as missing.
        """
        if store_key < self.expired.stop:
            return None
        try:
            rows = self.prefetched.get(store_key[: self.head_bytes])
            row = ABSENT if rows is None else rows.pop(store_key, ABSENT)
            return self._read_with_prefetch(store_key) if row is ABSENT else row
        except Exception as error:
            report_engine_fault(error)
            raise

    def _read_with_prefetch(self, store_key: bytes) -> bytes | None:
        """Read a key's encoded value from the store, and prefetch values for later records.

        An agent that looks up the key of its current record will probably do the same for the
        next records. So the values for their keys are fetched in the same store call. A lookup of
        any other key prefetches nothing.
        """
        reference = get_current_ref(None)
        record: Any = None if reference is None else reference()
        if record.__class__ is RecordEvent and record.index + 1 < len(record.batch.run.keys):
            head = store_key[: self.head_bytes]
            records = self.prefetch_size if self.prefetched.get(head) == {} else _PREFETCH_MIN
            coming = slice(record.index, record.index + records)
            wanted = self._keys_to_prefetch(record.batch.run, coming, store_key)
            if len(wanted) > 1 and wanted[0] == store_key:
                began_s = env.monotonic()
                found = self.store.get_many(self.codec.name, wanted)
                is_quick = env.monotonic() - began_s < _PREFETCH_SLOW_S
                self.prefetch_size = min(2 * records, _PREFETCH_MAX) if is_quick else records
                self.prefetched[head] = dict(zip(wanted[1:], found[1:], strict=True))
                self.row_bytes += sum(map(len, filter(None, found)))
                return found[0]
        row = self.store.get(self.codec.name, store_key)
        self.row_bytes += len(row or b"")
        return row

    def _keys_to_prefetch(self, run: RecordRun, coming: slice, store_key: bytes) -> list[bytes]:
        """Predict which store keys the agent will read next, and return the uncached ones.

        ``store_key`` is the key that the agent is reading now. If it is the current record's key,
        the agent will probably read the keys of the following records too. Otherwise no prediction
        is possible, and the result is empty.

        ``coming`` selects the records of ``run`` to consider, starting with the current record.
        """
        present, head = run.keys[coming.start], store_key[: self.head_bytes]
        quote = _QUOTES.get(len(store_key) - len(head) - len(present)) if present else None
        # Upcoming reads are predictable only if the agent reads the current record's key.
        if quote is None or b"%b%b%b%b" % (head, quote, present, quote) != store_key:
            return []
        keys = run.keys[coming]
        if self.codec.windowed:
            _, start_s, end_s = split_window_key(head)  # The rest may be any bytes.
            start_ms, end_ms = start_s * 1000, end_s * 1000
            pairs = zip(keys, run.event_times[coming], strict=True)
            keys = [key for key, at_ms in pairs if start_ms <= at_ms <= end_ms]
        # Each key acts as the separator between the prefix and the closing quote.
        joined = map(bytes.join, filter(None, dict.fromkeys(keys)), repeat((head + quote, quote)))
        return [*filterfalse(self.by_store_key.__contains__, joined)]

    def has_store_key(self, store_key: bytes) -> bool:
        """Return whether the key is in the table, taking uncommitted writes into account."""
        cell = self.by_store_key.get(store_key)
        if cell is not None:
            return not (cell.fresh and cell.value is ABSENT)
        return self._read_stored_row(store_key) is not None

    def has_entry(self, store_key: bytes) -> bool:
        """Return the same as `has_store_key` for a table without windows, but prefetch nothing."""
        cell = self.by_store_key.get(store_key)
        if cell is not None:
            return cell.value is not ABSENT
        return self.store.get(self.codec.name, store_key) is not None

    def get_value(self, key: Any) -> Any:
        """Return the value of ``key`` or ABSENT."""
        cell = self.cell_to_read(key)
        return cell.value if cell.fresh else self.decode_cell(cell)

    def find_cell(self, key: Any) -> TableCacheEntry | None:
        """Return the entry that `get_value` would decode, in a partition that `is_plain`."""
        cell = self.cell_to_read(key)
        return None if cell.value is ABSENT else cell

    def decode_cell(self, cell: TableCacheEntry) -> Any:
        """Return the decoded value of a cache entry, or ``ABSENT`` if the key has no value.

        An immutable value is kept in the entry, so that later reads need not decode it again.
        """
        row = cell.row
        if row is None:
            return ABSENT
        if cell.value is not None:
            value, cell.value = cell.value, None
            return value
        value = self.codec.decode_value(row)
        cell.seen_row = row
        cls = value.__class__
        if (
            cls in _IMMUTABLE
            or (cls is tuple and _IMMUTABLE_MEMBERS.issuperset(map(type, value)))
            or self.has_contents
        ):
            cell.value = value
            cell.fresh = True
        return value

    def write(self, cell: TableCacheEntry, value: Any) -> None:
        """Set a cache entry's value. A mutable value is encoded immediately.

        Raises:
            RecordTooLarge: see `check_write_size`.
            Exception: the table's serializer failed, so the current record fails.
        """
        if self.saved is not None:
            self.saved.setdefault(cell, (cell.row, cell.value, cell.fresh))
        if self.counter is not None:
            self.counter.note_change(cell)
        cls = value.__class__
        stable = cls in self.codec.stable
        # A number that certainly can be encoded is encoded once, at the seal: integers that fit
        # into JSON's 64 bits, and finite floats, of which the difference to themselves is 0.
        if stable and (
            (cls is int and _INT64_MIN <= value < _UINT64_END)
            or (cls is float and value - value == 0.0)
            or cls is bool
        ):
            if not cell.dirty and len(cell.store_key) > self.size_limit.safe_bytes:
                self.check_write_size(cell, cell.mark + self.codec.encode_value(value))
            cell.row = None
            cell.value = value
            cell.fresh = True
        else:
            before = cell.row if cell.dirty else None
            row, copy = self.codec.encode_with_copy(value, cell.row, cell.seen_row)
            row = cell.mark + row
            row_bytes = len(row)
            if row_bytes + len(cell.store_key) > self.size_limit.safe_bytes:
                self.check_write_size(cell, row)
            cell.row = row
            cell.seen_row = row
            self.changed_bytes += row_bytes - (0 if before is None else len(before))
            cell.fresh = stable and cls in _WITHOUT_NAN
            cell.value = value if cell.fresh else copy
        if not cell.dirty:
            cell.dirty = True
            try:
                self.dirty.append(cell)
                self.changed_bytes += len(cell.store_key)
            except Exception as error:
                report_engine_fault(error)
                raise

    def read_row(self, key: Any) -> bytes | None:
        """Return the current encoded value of ``key``, without the hint of the key's type."""
        row = self._encode_cache_entry(cell := self.peek_cell(key))
        return row and row.removeprefix(cell.mark)

    def write_row(self, key: Any, row: bytes | None) -> None:
        """Set ``key`` to an encoded value, or delete it."""
        self.set_row(self.cell_to_write(key), row)

    def set_row(self, cell: TableCacheEntry, row: bytes | None) -> None:
        """Set a cache entry to an encoded value, or delete it."""
        self.set_value_without_encoding(cell, ABSENT)
        if row is not None:
            cell.row, cell.value, cell.fresh = cell.mark + row, None, False
            self.changed_bytes += len(row)

    def check_entry_size(self, store_key: bytes, row: bytes | None) -> None:
        """Raise `RecordTooLarge` if Kafka would reject the changelog record of an entry.

        Most callers skip this check for entries of at most ``size_limit.safe_bytes``.
        """
        if excess := self.size_limit.describe_excess(self.codec.changelog_key(store_key), row):
            subject = f"Table {self.codec.name}: the entry"
            raise build_size_error(subject, store_key[self.head_bytes :], excess)
        for check in self.result_size_checks:
            check(self, store_key, row)

    def check_write_size(self, cell: TableCacheEntry, row: bytes) -> None:
        """If the new ``row`` is too large, check again when the record ends.

        Raise `RecordTooLarge` instead if no record can shrink the entry.
        """
        try:
            self.check_entry_size(cell.store_key, row)
        except RecordTooLarge:
            record = current_record()
            if self.oversized is None or record is None or not record.live:
                raise
            suspected = identify_failure_suspects(record) if record.channel.is_read else None
            check = partial(self.check_current_size, cell)
            self.oversized.add(cell, OversizedEntry(check, suspected, {record}))

    def check_current_size(self, cell: TableCacheEntry) -> None:
        """Raise `RecordTooLarge` if the uncommitted value of ``cell`` is too large."""
        if cell.dirty:
            self.check_entry_size(cell.store_key, self._encode_cache_entry(cell))

    def delete(self, cell: TableCacheEntry) -> None:
        """Mark a cache entry's key as deleted in the current transaction."""
        self.set_value_without_encoding(cell, ABSENT)

    def set_value_without_encoding(self, cell: TableCacheEntry, content: Any) -> None:
        """Set a cache entry's value. The value is not encoded until just before the commit."""
        try:
            if self.saved is not None:
                self.saved.setdefault(cell, (cell.row, cell.value, cell.fresh))
            if self.counter is not None:
                self.counter.note_change(cell)
            cell.row, cell.value, cell.fresh = None, content, True
            if not cell.dirty:
                cell.dirty = True
                self.dirty.append(cell)
                self.changed_bytes += len(cell.store_key)
        except Exception as error:
            report_engine_fault(error)
            raise

    def seal(self) -> PartitionRowChanges:
        """Return all changes to commit, including the deletions of expired windows.

        The changed entries stay cached until `on_commit` or `on_abort`.
        """
        rows = self.changed_rows()
        if self.expired.keys:
            self.expired.add_to(rows, self.codec.changelog_keys(self.expired.keys))
        if self.closed is not None:
            self.closed.add_to(rows, to_changelog_key(GRACE_KEY))
        return rows

    def changed_rows(self) -> PartitionRowChanges:
        """Return the encoded entries that the current transaction wrote or deleted."""
        return self._encode_cells(self.dirty)

    def copy_uncommitted_rows(self) -> dict[bytes, bytes | None]:
        """Return the encoded value of each changed entry by store key, without caching it."""
        encode = self.codec.encode_value
        return {
            each.store_key: each.row
            if each.row is not None or each.value is ABSENT
            else each.mark + encode(each.value)
            for each in self.dirty
        }

    def _encode_cells(self, dirty: list[TableCacheEntry]) -> PartitionRowChanges:
        rows = PartitionRowChanges()
        rows.store_keys = [cell.store_key for cell in dirty]
        rows.changelog_keys = self.codec.changelog_keys(rows.store_keys)
        rows.values = [cell.row or self._encode_cache_entry(cell) for cell in dirty]
        self.row_bytes += sum(map(len, filter(None, rows.values)))
        return rows

    def read_changes(self, store_keys: list[bytes]) -> list[TableValueChange]:
        """Return the last committed and the current encoded value of each key."""
        if not store_keys:
            return []
        found = self.store.get_many(self.codec.name, store_keys)
        cells = [self.by_store_key.get(each) for each in store_keys]
        return [
            TableValueChange(row, row if cell is None else self._encode_cache_entry(cell))
            for row, cell in zip(found, cells, strict=True)
        ]

    def _encode_cache_entry(self, cell: TableCacheEntry) -> bytes | None:
        if cell.row is None and cell.value is not ABSENT:
            cell.row = cell.mark + self.codec.encode_value(cell.value)
        return cell.row

    @property
    def is_dirty(self) -> bool:
        """Whether there are uncommitted changes, or expired windows left to delete."""
        return bool(self.dirty or self.expired.keys or self.expiry.backlog)

    @property
    def has_rows(self) -> bool:
        """Whether the current transaction writes or deletes any entry of this partition."""
        return bool(self.dirty or self.expired.keys)

    @property
    def event_time_s(self) -> float | None:
        """The newest event time written to a window, in Unix seconds; None if there is none."""
        return None if self.stream_time == float("-inf") else self.stream_time

    @property
    def newest_ms(self) -> int | None:
        """The newest event time written to a window, in milliseconds; None if there is none.

        The expiry that is set with ``expires=`` is measured against this time.
        """
        return None if self.event_time_s is None else round(self.event_time_s * 1000)

    def on_commit(self) -> None:
        """Mark the pending changes as committed. The entries stay cached, up to a limit."""
        if self.counter is not None:
            self.counter.on_commit()
        self.changed_entries = None
        for cell in self.dirty:
            cell.dirty = False
            if not cell.fresh:
                cell.value = None
        self.dirty.clear()
        self.changed_bytes = 0
        self.settled_time = self.stream_time
        self.expiry.on_commit()
        if len(self.by_store_key) > CACHED_CELLS_MAX * self.cells_per_key or self.expired.keys:
            self.clear_cache_entries()
        if self.expired.keys or self.expired.stop:
            self.expired.clear()
        self.prefetched = {}
        self.clear_epoch_state()

    def on_roll_back(self, cells: Iterable[TableCacheEntry]) -> None:
        """A hook for subclasses, called with the entries that a rollback point has restored."""

    def clear_epoch_state(self) -> None:
        """A hook for subclasses to clear per-transaction state after a commit or abort."""

    @property
    def cached_bytes(self) -> int:
        """The approximate memory used by this partition's cache."""
        return self.row_bytes + _CELL_BYTES * len(self.by_store_key)

    def evict_cache(self) -> None:
        """Empty the cache, and clear any per-transaction state of a subclass.

        Call this only between transactions.
        """
        self.clear_cache_entries()
        self.clear_epoch_state()

    def clear_cache_entries(self) -> None:
        """Remove all cache entries. Call this only between transactions."""
        self.clear_key_indexes()
        self.by_store_key.clear()
        self.row_bytes = 0

    def on_abort(self) -> None:
        """Discard the uncommitted changes and the cache, after the transaction aborts."""
        if self.counter is not None:
            self.counter.on_abort(self.dirty)
        self.changed_entries = None
        self.clear_cache_entries()
        self.dirty.clear()
        self.changed_bytes = 0
        self.expired.clear()
        self.expiry.on_abort()
        if self.closed is not None:
            self.closed.on_abort()
        self.stream_time = self.settled_time
        self.prefetched = {}
        self.clear_epoch_state()

    # -- event time --

    def set_watermark(self, watermark_ms: int | None) -> None:
        """Set the watermark that decides which records are late. Most table kinds ignore it."""

    def lateness_watermark_ms(self, watermark_ms: int | None) -> int | None:
        """Return the watermark to use when deciding whether a record is late.

        This is normally ``watermark_ms``. But a window that is already closed could look open at
        that watermark, for example after the grace period was extended. The result is then just
        high enough to keep the window closed.
        """
        closed = self.closed
        return watermark_ms if closed is None else closed.lateness_watermark_ms(watermark_ms)

    @property
    def close_grace_ms(self) -> int:
        return 0 if self.closed is None else self.closed.grace_ms

    def get_removed_grace_ms(self) -> int:
        return 0 if self.closed is None else self.closed.get_removed_grace_ms()

    def resume_expiry_at(self, time_ms: int | None) -> None:
        """Lower the time by which windows expire, before the first record."""
        if time_ms != self.newest_ms:
            time_s = float("-inf") if time_ms is None else time_ms / 1000
            self.stream_time = self.settled_time = time_s
            self.expiry.backlog = self.has_due_rows(time_ms)

    def record_closed(self, watermark_ms: int) -> None:
        """Mark the windows that are due at ``watermark_ms`` as closed, so they never reopen."""
        if self.closed is not None:
            self.closed.record_closed(watermark_ms)

    def horizon_key(self, watermark_ms: int | None) -> bytes:
        """Return the store key that separates closed from open windows at a watermark.

        All smaller keys belong to closed windows.
        """
        if watermark_ms is None or self.grace is None:
            return b""
        return expired_key_range(self.codec.name, self.grace.bounds(watermark_ms).first_open_s)[1]

    def has_pending_rows(self, timestamp_ms: int) -> bool:
        """Return whether a stored window starts at or before ``timestamp_ms``."""
        first = self.expiry.find_first_key()
        return first is not None and decode_window_start_s(first) * 1000 <= timestamp_ms

    def due_time_range(self, timestamp_ms: int) -> DueTimeRange | None:
        """Return the earliest and the latest time at which a stored window closes.

        Only windows that start at or before ``timestamp_ms`` count. Return None if there are no
        such windows.
        """
        name, first = self.codec.name, self.expiry.find_first_key()
        limit = expired_key_range(name, timestamp_ms / 1000)[1]
        # A backward search that finds nothing would step over every deleted window.
        if first is None or first > limit or (last := self.store.last_key(name, limit)) is None:
            return None
        starts_s = map(decode_window_start_s, (first, last))
        return DueTimeRange(*map(self.grace.due_ms, starts_s))

    # -- reads --

    def read_committed(self, key: Any) -> Any:
        """Return the committed value of ``key`` or ABSENT."""
        row = self.store.get(self.codec.name, self.find_committed_key(key))
        return ABSENT if row is None else self.codec.decode_value(row)


def create_rollback_point(part: TablePartition) -> RollbackPoint | None:
    """Create a rollback point of ``part``. Return None if its class supports none."""
    if not part.is_undoable:
        return None
    saved = part.saved = {}
    marks = part.saved_marks = {}
    dirty, changed_bytes, stream_time = len(part.dirty), part.changed_bytes, part.stream_time

    def roll_back() -> bool:
        if marks or any(cell.value is ABSENT for cell in saved):
            part.clear_key_indexes()
        for cell, mark in marks.items():
            cell.mark = mark
        for cell, before in saved.items():
            if part.counter is not None:
                part.counter.note_change(cell)
            cell.row, cell.value, cell.fresh = before
        part.on_roll_back(saved)
        for cell in part.dirty[dirty:]:
            cell.dirty = False
        del part.dirty[dirty:]
        if (changed := part.changed_entries) is not None:
            changed.indexed = min(changed.indexed, dirty)
        part.changed_bytes, part.stream_time = changed_bytes, stream_time
        return True

    def release() -> None:
        part.saved = None

    return RollbackPoint(roll_back, release)


def trim_partition_caches(parts: Iterable[TablePartition], bytes_max: int) -> None:
    """Empty the largest partition caches until the total size is at most ``bytes_max``.

    Call this after a commit.
    """
    sizes = {part: cached_bytes for part in parts if (cached_bytes := part.cached_bytes)}
    excess_bytes = sum(sizes.values()) - bytes_max
    for part in sorted(sizes, key=sizes.__getitem__, reverse=True) if excess_bytes > 0 else ():
        part.evict_cache()
        excess_bytes -= sizes[part]
        if excess_bytes <= 0:
            return
