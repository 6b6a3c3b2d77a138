"""One partition of a table: a write-back cache over the committed state store.

A *cell* is the cache entry of one key. Before a commit, each changed cell becomes one changelog
record and one store row, however often it was written. An abort drops all cells.

A mutable value is encoded as soon as it is set. An encoding error therefore fails the right record,
and later changes to the object have no effect. Numbers and booleans are encoded just before the
commit, because that cannot fail.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from itertools import filterfalse, repeat
from typing import Any, Final, Protocol

from faust.exceptions import KeyDecodeError

from onceflow.decisions.event_time.end_of_input import DueTimeRange
from onceflow.decisions.joins.table_join import TableValueChange
from onceflow.engine.execution.record_event import RecordEvent, get_current_ref
from onceflow.engine.execution.savepoints import Savepoint
from onceflow.engine.serde.key_equality import (
    KeyEncodingCount,
    contains_enum_or_model,
    encode_key_json,
    get_key_classes,
)
from onceflow.engine.serde.typed_json import read_leading_hint
from onceflow.engine.stores.cache_entry import ABSENT, TableCacheEntry
from onceflow.engine.stores.changelog_flush import PartitionRowChanges
from onceflow.engine.stores.equal_key_lookup import (
    Seek,
    SortedKeyView,
    committed_key_seeker,
    has_same_quote_count,
    iter_equal_keys,
)
from onceflow.engine.stores.window_expiry import (
    ExpiredRows,
    ExpiringPartition,
    ExpiryScanner,
    WindowCloseTimeStore,
)
from onceflow.environment import env
from onceflow.errors import SerializationError
from onceflow.kafka.records import RecordRun
from onceflow.state.key_encoding import (
    BOUNDS_BYTES,
    GRACE_KEY,
    expired_key_range,
    split_window_key,
    to_changelog_key,
)
from onceflow.state.task_store import TaskStore

CACHED_CELLS_MAX = 20_000
"""The maximum number of unchanged cached keys per partition. See `trim_partition_caches`."""

_CELL_BYTES = 350
"""The memory used by one cache entry and its key, excluding the encoded value."""

_PREFETCH_MIN, _PREFETCH_MAX = 64, 1_024
"""The number of records whose rows are prefetched together. Larger batches cost less per row, so
the number doubles while the agent uses all prefetched rows.
"""

_PREFETCH_SLOW_S = 0.003
"""A prefetch blocks the event loop, so its size stops growing once it takes this long."""


_INT64_MIN, _UINT64_END = -(2**63), 2**64
"""The half-open range of integers that Faust's JSON codec (orjson) can encode."""
_IMMUTABLE: frozenset[type[Any]] = frozenset({int, float, bool, str, bytes})
"""Classes whose values may be shared between reads."""
_IMMUTABLE_MEMBERS: frozenset[type[Any]] = _IMMUTABLE | {type(None)}
"""A tuple whose members all have these types is immutable, so reads may share it."""
_JSON_NATIVE_TYPES: frozenset[type[Any]] = frozenset({int, str})
"""Key classes that can be decoded from their bytes without a type hint."""
_QUOTES = {0: b"", 2: b'"'}
"""The quote around a record key in a store key, by how many bytes the quoting adds."""
_WITHOUT_NAN: frozenset[type[Any]] = frozenset({str, bytes})
"""Classes whose values still equal themselves after decoding. A float NaN would not."""


class TableCodec(Protocol):
    """Encodes a table's keys and values. Plain and windowed tables differ in their keys.

    Attributes:
        name: the table's name in the store.
        windowed: whether keys are (key, (start, end)).
        marks_keys: whether the table has no key type, and stores type hints for its keys in its
            rows.
        stable: classes whose values come out of `decode_value` equal and of the same class.
    """

    name: str
    windowed: bool
    marks_keys: bool
    stable: frozenset[type[Any]]

    def store_key(self, key: Any) -> bytes:
        """Encode a key as a store key."""
        ...

    def variety(self, key: Any, /) -> KeyEncodingCount:
        """Return the number of ways to encode keys equal to this one, ignoring the window."""
        ...

    def legacy_key(self, key: Any) -> bytes | None:
        """Return the store key that earlier onceflow versions wrote, or None if it is the same."""
        ...

    def key_type_hint(self, key: Any) -> bytes:
        """Return the row prefix from which `decode_key` restores the key's type."""
        ...

    def changelog_key(self, store_key: bytes) -> bytes:
        """Return Faust's changelog key of a store key."""
        ...

    def changelog_keys(self, store_keys: list[bytes]) -> list[bytes]:
        """Return the changelog keys of a column of store keys, as a new list."""
        ...

    def decode_key(self, store_key: bytes, row: bytes = b"") -> Any:
        """Decode a store key. ``row`` may begin with the key's type hint."""
        ...

    def encode_value(self, value: Any) -> bytes:
        """Encode a value as Faust does."""
        ...

    def encode_with_copy(self, value: Any) -> tuple[bytes, Any]:
        """Return the encoded value, and a copy of the value if encoding made one, else None."""
        ...

    def decode_value(self, row: bytes) -> Any:
        """Decode a value as Faust does."""
        ...


class KeyConflict(SerializationError):  # noqa: N818 - named like the other errors
    """Two different keys have the same JSON encoding, so the current record fails."""


class TablePartition(ExpiringPartition):
    """One partition of a table: a write-back cache of cells over the task's store.

    Fields:
        prefetched: rows prefetched from the store, by key prefix; discarded when the epoch ends.
        prefetch_size: the number of records in the next prefetch, if all these rows get used.
        changed_bytes: approximate size of the epoch's changed keys and encoded values.
        cells: the cells by the key that the agent passed; several keys may share one (see
            `cell_to_write`).
        panes: cells of recent windows by pane and key, for `WindowSet`.
        by_store_key: the same cells by store key. Invariant: one per key, so that no key has two
            values in an epoch.
        store_keys: a sorted view of the stored and cached keys.
        dirty: cells that the epoch changed.
        row_bytes: size of the rows that were read or sealed since the cells were last cleared.
        saved: the previous contents of cells changed since the savepoint; None if there is no
            savepoint.
        stream_time: largest event time written so far, seconds; -inf before the first.
        settled_time: ``stream_time`` as of the last committed epoch.
        expiry: finds expired windows.
        expired: rows of expired windows that the epoch deletes.
        head_bytes: the length of the prefix that precedes the table key in a store key.
        grace: decides which rows have expired at a watermark; None if none ever do.
        closed: persists the time up to which windows are permanently closed; None if none ever are.
    """

    rows_from: bytes | None = None
    """The store key at which the table's entries begin; None if they begin at the start."""
    has_blocks = False
    """Whether rows are time blocks rather than windows. Time blocks have no callback."""
    has_contents = False
    """Whether values are structured objects that are never mutated, so reads share them."""
    index_entry_value: bytes | None = None
    """The value stored in each timer index entry; None if this table kind has no index.

    The value identifies the table kind, so every row needs an index entry.
    """
    overwritten: deque[Any]
    """Only in tables with ``on_expire``: the callback arguments of replaced, expired entries."""
    is_plain = True
    """Whether a key has one value, which `write` sets. `StoredTable` has fast paths for this."""
    is_undoable = True
    """Whether savepoints are supported. Subclasses must opt in.

    A savepoint can undo only changes to cache entries and to ``stream_time``.
    """

    __slots__ = (
        "by_store_key",
        "cells",
        "changed_bytes",
        "closed",
        "codec",
        "dirty",
        "expired",
        "expiry",
        "grace",
        "head_bytes",
        "number",
        "panes",
        "prefetch_size",
        "prefetched",
        "row_bytes",
        "saved",
        "settled_time",
        "store",
        "store_keys",
        "stream_time",
    )

    def __init_subclass__(cls, *, is_plain: bool = False, is_undoable: bool = False) -> None:
        cls.is_plain, cls.is_undoable = is_plain, is_undoable

    def __init__(self, codec: TableCodec, number: int, store: TaskStore) -> None:
        self.codec = codec
        self.number = number
        self.store = store
        self.cells: dict[Any, TableCacheEntry] = {}
        self.panes: dict[int, dict[str, list[TableCacheEntry]]] = {}
        self.by_store_key: dict[bytes, TableCacheEntry] = {}
        self.prefetched: dict[bytes, dict[bytes, bytes | None]] = {}
        self.prefetch_size = _PREFETCH_MIN
        self.head_bytes = BOUNDS_BYTES if codec.windowed else len(self.rows_from or b"")
        self.store_keys = SortedKeyView(store, codec.name, self.by_store_key, self.head_bytes)
        self.dirty: list[TableCacheEntry] = []
        self.changed_bytes = self.row_bytes = 0
        self.saved: dict[TableCacheEntry, tuple[bytes | None, Any, bool]] | None = None
        self.stream_time = float("-inf")
        self.settled_time = float("-inf")
        self.expiry = ExpiryScanner(store, codec.name)
        self.expired = ExpiredRows()
        self.grace: Any = None
        self.closed: WindowCloseTimeStore | None = None

    def cell_to_write(self, key: Any) -> TableCacheEntry:
        """Return the cell for a write of ``key``, reading the store if it is not cached.

        Raises:
            KeyConflict: the entry belongs to a different key with the same JSON.
        """
        cls = key.__class__
        index = key if cls is str else (int, key) if cls is int else self._build_cache_key(key)
        cell = self.cells.get(index)
        if cell is None:
            cell, mark = self._find_cache_entry(key)
            if mark is not None:
                self._reassign_cache_entry_to_key(cell, key, mark)
            self.cells[index] = cell
        return cell

    def cell_to_read(self, key: Any) -> TableCacheEntry:
        """Return the cell of ``key``, or of a key with the same JSON (a `UUID` and its string)."""
        cls = key.__class__
        index = key if cls is str else (int, key) if cls is int else self._build_cache_key(key)
        cell = self.cells.get(index)
        if cell is None:
            cell, mark = self._find_cache_entry(key)
            if mark is None:
                self.cells[index] = cell
        return cell

    def _build_cache_key(self, key: Any) -> Any:
        """Return the dict key under which ``cells`` caches a table key."""
        inner = key[0] if self.codec.windowed else key
        cls = inner.__class__
        if cls is str:
            return key
        if cls is int:
            return (int, key)
        store_key = self.codec.store_key(key)
        return store_key if cls is bytes else (store_key, get_key_classes(inner))

    def _find_cache_entry(self, key: Any) -> tuple[TableCacheEntry, bytes | None]:
        """Return a key's cache entry, and its type hint if the entry is for another key type."""
        codec = self.codec
        store_key, inner = codec.store_key(key), key[0] if codec.windowed else key
        cls = inner.__class__
        mark = b"" if cls in _JSON_NATIVE_TYPES else codec.key_type_hint(key)
        cell = self.by_store_key.get(store_key)
        if cell is None:
            row = self._read_stored_row(store_key)
            if cls is str and (row is None or row[:1] > b" "):  # fast path for the usual case
                cell = self.by_store_key[store_key] = TableCacheEntry(store_key, row)
                cell.owner = str if row is None else None
                return cell, None
            if row is None:
                spelled = self._find_alternate_store_key(key, store_key)
                if spelled != store_key:
                    return self._get_or_create_cache_entry(
                        spelled, self._read_stored_row(spelled), mark
                    ), None
            cell = self._get_or_create_cache_entry(store_key, row, mark)
            if row is None:
                cell.owner = cls if cls is int else get_key_classes(inner)
                return cell, None
        if cell.mark != mark:
            return cell, mark
        owner = cell.owner
        if (
            owner is None
            or owner is cls
            or not codec.marks_keys
            or not contains_enum_or_model(owner)
        ):
            return cell, None
        classes = get_key_classes(inner)
        return cell, mark if classes != owner and contains_enum_or_model(classes) else None

    def _get_or_create_cache_entry(
        self, store_key: bytes, row: bytes | None, mark: bytes
    ) -> TableCacheEntry:
        cell = self.by_store_key.get(store_key)
        if cell is None:
            if row is not None:
                mark = extract_type_hint(row) if row[:1] <= b" " and self.codec.marks_keys else b""
                self.store_keys.record_cached_key(store_key)
            cell = self.by_store_key[store_key] = TableCacheEntry(store_key, row, mark)
        return cell

    def _reassign_cache_entry_to_key(self, cell: TableCacheEntry, key: Any, mark: bytes) -> None:
        """Reuse a cache cell for a key of another type that has the same JSON. Raise `KeyConflict`
        if the cell holds the entry of a different key.
        """
        is_empty = cell.fresh and cell.value is ABSENT
        if not is_empty and (cell.mark or cell.owner is not None):
            stored = self.codec.decode_key(cell.store_key, cell.mark)
            if stored != key:
                raise KeyConflict(
                    f"Table {self.codec.name}: the key {key!r:.200} has the same JSON as the "
                    f"different key {stored!r:.200}, which has an entry. Nothing was "
                    "written. If both mean the same, declare key_type= on the table, or convert "
                    "one of them. Otherwise use separate tables, or add the type to the key."
                )
        cell.mark = mark
        cell.owner = get_key_classes(key[0] if self.codec.windowed else key)
        self.cells.clear()
        self.panes = {}

    def _find_alternate_store_key(self, key: Any, store_key: bytes) -> bytes:
        """Return the store key to use for a key that has no row under its own encoding."""
        # A row that an earlier version wrote keeps its key until it is deleted.
        former = self.codec.legacy_key(key)
        if former is not None and self._read_stored_row(former) is not None:
            return former
        return self.find_equal_key(key, store_key, self.store_keys.seek, self._current_type_hint)

    def find_equal_key(
        self, key: Any, store_key: bytes, seek: Seek, mark_at: Callable[[bytes], bytes | None]
    ) -> bytes:
        """Return the store key of an equal key, or else the key's own.

        Args:
            key: the key that the agent passed.
            store_key: the key's own store key.
            seek: searches the store keys.
            mark_at: returns the type hint stored under a store key; None if there is no such key.
        """
        codec = self.codec
        if not self.store_keys.may_have_other_key_encoding(
            codec.variety(key[0] if codec.windowed else key)
        ):
            return store_key
        return (
            find_equal_store_key(codec, key, store_key[: self.head_bytes], seek, mark_at)
            or store_key
        )

    def _current_type_hint(self, store_key: bytes) -> bytes | None:
        cell = self.by_store_key.get(store_key)
        if cell is None:
            return None if store_key < self.expired.stop else self._committed_type_hint(store_key)
        return cell.mark or (b"" if cell.owner is None else NO_TYPE_HINT)

    def _committed_type_hint(self, store_key: bytes) -> bytes | None:
        row = self.store.get(self.codec.name, store_key)
        return None if row is None else extract_type_hint(row)

    def find_committed_key(self, key: Any) -> bytes:
        """Return the committed store key of ``key``, or of a key that is equal to ``key``."""
        store_key, name = self.codec.store_key(key), self.codec.name
        if key.__class__ is str or self.store.get(name, store_key) is not None:
            return store_key
        return self.find_equal_key(
            key, store_key, committed_key_seeker(self.store, name), self._committed_type_hint
        )

    def find_cache_entry_by_store_key(self, store_key: bytes) -> TableCacheEntry | None:
        """Return a row's cell, or None without creating a cell if the row does not exist."""
        cell = self.by_store_key.get(store_key)
        if cell is None:
            row = self.store.get(self.codec.name, store_key)
            if row is not None:
                self.row_bytes += len(row)
                mark = row[: len(row) - len(row.lstrip())]
                self.store_keys.record_cached_key(store_key)
                cell = self.by_store_key[store_key] = TableCacheEntry(store_key, row, mark)
        return cell

    def _read_stored_row(self, store_key: bytes) -> bytes | None:
        """Return a stored row; None if it is missing, or its window expires in this epoch."""
        if store_key < self.expired.stop:
            return None
        rows = self.prefetched.get(store_key[: self.head_bytes])
        row = ABSENT if rows is None else rows.pop(store_key, ABSENT)
        return self._read_with_prefetch(store_key) if row is ABSENT else row

    def _read_with_prefetch(self, store_key: bytes) -> bytes | None:
        """Read a row. If its key is the current record's key, prefetch later records' rows."""
        reference = get_current_ref(None)
        record: Any = None if reference is None else reference()
        if record.__class__ is RecordEvent:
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
        """Return the store keys of upcoming records that are not cached yet.

        The list is empty unless ``store_key`` is the current record's key. In a windowed table,
        only keys in the window of ``store_key`` are returned.
        """
        present, head = run.keys[coming.start], store_key[: self.head_bytes]
        quote = _QUOTES.get(len(store_key) - len(head) - len(present)) if present else None
        if quote is None or b"%b%b%b%b" % (head, quote, present, quote) != store_key:
            return []
        keys = run.keys[coming]
        if self.codec.windowed:
            _, start_s, end_s = split_window_key(store_key)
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

    def get_value(self, key: Any) -> Any:
        """Return the value of ``key`` or ABSENT."""
        cell = self.cell_to_read(key)
        return cell.value if cell.fresh else self.decode_cell(cell)

    def decode_cell(self, cell: TableCacheEntry) -> Any:
        """Decode a cell's row, and cache the value if it is immutable."""
        row = cell.row
        if row is None:
            return ABSENT
        if cell.value is not None:
            value, cell.value = cell.value, None
            return value
        value = self.codec.decode_value(row)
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
        """Set a cell's value; mutable values are encoded at once.

        Raises:
            Exception: from the table's serializer; the current record fails.
        """
        if self.saved is not None:
            self.saved.setdefault(cell, (cell.row, cell.value, cell.fresh))
        cls = value.__class__
        stable = cls in self.codec.stable
        # A number that certainly can be encoded is encoded once, at the seal: integers that fit
        # into JSON's 64 bits, and finite floats, of which the difference to themselves is 0.
        if stable and (
            (cls is int and _INT64_MIN <= value < _UINT64_END)
            or (cls is float and value - value == 0.0)
            or cls is bool
        ):
            cell.row = None
            cell.value = value
            cell.fresh = True
        else:
            before = cell.row if cell.dirty else None
            row, copy = self.codec.encode_with_copy(value)
            cell.row = cell.mark + row
            self.changed_bytes += len(cell.row) - (0 if before is None else len(before))
            cell.fresh = stable and cls in _WITHOUT_NAN
            cell.value = value if cell.fresh else copy
        if not cell.dirty:
            cell.dirty = True
            self.dirty.append(cell)
            self.changed_bytes += len(cell.store_key)

    def delete(self, cell: TableCacheEntry) -> None:
        """Remove a cell's key."""
        self.set_value_without_encoding(cell, ABSENT)

    def set_value_without_encoding(self, cell: TableCacheEntry, content: Any) -> None:
        """Set a cache entry's value. The value is not encoded until just before the commit."""
        if self.saved is not None:
            self.saved.setdefault(cell, (cell.row, cell.value, cell.fresh))
        cell.row, cell.value, cell.fresh = None, content, True
        if not cell.dirty:
            cell.dirty = True
            self.dirty.append(cell)
            self.changed_bytes += len(cell.store_key)

    def seal(self) -> PartitionRowChanges:
        """Return one row per changed key. They stay cached until `on_commit` or `on_abort`."""
        rows = self.changed_rows()
        if self.expired.keys:
            self.expired.add_to(rows, self.codec.changelog_key)
        if self.closed is not None:
            self.closed.add_to(rows, to_changelog_key(GRACE_KEY))
        return rows

    def changed_rows(self) -> PartitionRowChanges:
        """Return the rows that the epoch wrote or deleted."""
        rows, dirty = PartitionRowChanges(), self.dirty
        rows.store_keys = [cell.store_key for cell in dirty]
        rows.changelog_keys = self.codec.changelog_keys(rows.store_keys)
        rows.values = [cell.row or self._encode_cache_entry(cell) for cell in dirty]
        self.row_bytes += sum(map(len, filter(None, rows.values)))
        return rows

    def read_changes(self, store_keys: list[bytes]) -> list[TableValueChange]:
        """Return each key's row as of the last commit and as of now."""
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
        """Whether the epoch changed anything, or expired windows wait to be deleted."""
        return bool(self.dirty or self.expired.keys or self.expiry.backlog)

    @property
    def has_rows(self) -> bool:
        """Whether the epoch has anything to store."""
        return bool(self.dirty or self.expired.keys)

    @property
    def event_time_s(self) -> float | None:
        """The newest event time of the windows, in Unix time; None without windows."""
        return None if self.stream_time == float("-inf") else self.stream_time

    @property
    def newest_ms(self) -> int | None:
        """The newest event time in milliseconds. It drives the expiry set by ``expires=``."""
        return None if self.event_time_s is None else round(self.event_time_s * 1000)

    def on_commit(self) -> None:
        """Mark the epoch's changes as committed. The cells stay cached, up to a limit."""
        for cell in self.dirty:
            cell.dirty = False
            if not cell.fresh:
                cell.value = None
        self.dirty.clear()
        self.changed_bytes = 0
        self.settled_time = self.stream_time
        self.expiry.on_commit()
        if len(self.by_store_key) > CACHED_CELLS_MAX or self.expired.keys:
            self.clear_cache_entries()
        self.expired.clear()
        self.prefetched = {}
        self.clear_epoch_state()

    def clear_epoch_state(self) -> None:
        """Clear a subclass's per-epoch state. Called after both commits and aborts."""

    @property
    def cached_bytes(self) -> int:
        """The approximate memory used by cached rows."""
        return self.row_bytes + _CELL_BYTES * len(self.by_store_key)

    def evict_cache(self) -> None:
        """Evict all cached rows. Call this only between epochs."""
        self.clear_cache_entries()
        self.clear_epoch_state()

    def clear_cache_entries(self) -> None:
        """Free all cells; rows are reread on demand. Call this only between epochs."""
        self.cells.clear()
        self.by_store_key.clear()
        self.row_bytes = 0
        self.panes = {}  # not cleared: `WindowSet.current` compares by identity

    def on_abort(self) -> None:
        """Drop all cells, because the epoch was aborted."""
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
        """Return the watermark that decides which records are late, given the task's watermark."""
        return (
            watermark_ms if self.closed is None else self.closed.lateness_watermark_ms(watermark_ms)
        )

    def record_closed(self, watermark_ms: int) -> None:
        """Persist that the windows due at this watermark are closed, so that they never reopen."""
        if self.closed is not None:
            self.closed.record_closed(watermark_ms)

    def horizon_key(self, watermark_ms: int | None) -> bytes:
        """Return the store key below which all windows are closed at a watermark."""
        if watermark_ms is None or self.grace is None:
            return b""
        return expired_key_range(self.codec.name, self.grace.bounds(watermark_ms).first_open_s)[1]

    def has_pending_rows(self, timestamp_ms: int) -> bool:
        """Return whether a stored window starts at or before ``timestamp_ms``."""
        first = self.store.first_key(self.codec.name)
        return first is not None and split_window_key(first).start_s * 1000 <= timestamp_ms

    def due_time_range(self, timestamp_ms: int) -> DueTimeRange | None:
        """Return the earliest and latest closing time of the stored windows, or None.

        Only windows that start at or before ``timestamp_ms`` count.
        """
        name = self.codec.name
        first = self.store.first_key(name)
        last = self.store.last_key(name, expired_key_range(name, timestamp_ms / 1000)[1])
        if first is None or last is None:
            return None
        return DueTimeRange(
            *(self.grace.due_ms(split_window_key(key).start_s) for key in (first, last))
        )

    # -- reads --

    def read_committed(self, key: Any) -> Any:
        """Return the committed value of ``key`` or ABSENT."""
        row = self.store.get(self.codec.name, self.find_committed_key(key))
        return ABSENT if row is None else self.codec.decode_value(row)

    def items(self) -> Iterator[tuple[Any, Any]]:
        """Iterate over (key, value) pairs: the stored rows overlaid with the epoch's changes."""
        return self.iter_pairs(self.iter_rows())

    def iter_pairs(self, rows: Iterable[tuple[bytes, bytes, Any]]) -> Iterator[tuple[Any, Any]]:
        """Convert rows to (key, value) pairs."""
        key_of = self.codec.decode_key
        return ((key_of(store_key, row), value) for store_key, row, value in rows)

    def iter_committed_rows(
        self, changed: Container[bytes] = ()
    ) -> Iterator[tuple[bytes, bytes, Any]]:
        """Iterate over (store key, row, value) of the store, except ``changed`` keys."""
        codec = self.codec
        stop = GRACE_KEY if codec.windowed or self.rows_from is not None else None
        for store_key, row in self.store.scan(codec.name, self.rows_from, stop):
            if store_key not in changed:
                yield store_key, row, codec.decode_value(row)

    def iter_rows(self) -> Iterator[tuple[bytes, bytes, Any]]:
        """Iterate over the stored rows, with uncommitted changes applied.

        For a changed key, the row may consist only of the key's type hint.
        """
        changed = {cell.store_key: cell for cell in self.dirty}
        yield from self.iter_committed_rows(changed)
        for store_key, cell in changed.items():
            value = cell.value if cell.fresh else self.decode_cell(cell)
            if value is not ABSENT:
                yield store_key, cell.row or cell.mark, value


def extract_type_hint(row: bytes) -> bytes:
    """Return the key type hint at the start of a row, or empty bytes if there is none."""
    return b"" if read_leading_hint(row) is None else row[: len(row) - len(row.lstrip())]


NO_TYPE_HINT: Final = b" "
"""A placeholder for a key that is known to need no type hint. Faust's rows never have one."""


def find_equal_store_key(
    codec: TableCodec, key: Any, head: bytes, seek: Seek, mark_at: Callable[[bytes], bytes | None]
) -> bytes | None:
    """Return the store key of an equal key; see `TablePartition.find_equal_key`."""
    inner = key[0] if codec.windowed else key
    for found in iter_equal_keys(inner, head, seek):
        mark = mark_at(found)
        if mark is None:
            continue
        is_same_type = mark in {b"", codec.key_type_hint(key) or NO_TYPE_HINT}
        if is_same_type and has_same_quote_count(found[len(head) :], encode_key_json(inner)):
            return found
        with suppress(KeyDecodeError):
            stored = codec.decode_key(found, mark)
            if (stored[0] if codec.windowed else stored) == inner:
                return found
    return None


def create_savepoint(part: TablePartition) -> Savepoint | None:
    """Return a savepoint of a partition, or None if its kind does not support savepoints."""
    if not part.is_undoable:
        return None
    saved = part.saved = {}
    dirty, changed_bytes, stream_time = len(part.dirty), part.changed_bytes, part.stream_time

    def roll_back() -> bool:
        for cell, before in saved.items():
            cell.row, cell.value, cell.fresh = before
        for cell in part.dirty[dirty:]:
            cell.dirty = False
        del part.dirty[dirty:]
        part.changed_bytes, part.stream_time = changed_bytes, stream_time
        return True

    def release() -> None:
        part.saved = None

    return Savepoint(roll_back, release)


def trim_partition_caches(parts: Iterable[TablePartition], bytes_max: int) -> None:
    """Evict the caches of the largest partitions until the rest fits. Call this after a commit."""
    sizes = {part: cached_bytes for part in parts if (cached_bytes := part.cached_bytes)}
    excess_bytes = sum(sizes.values()) - bytes_max
    for part in sorted(sizes, key=sizes.__getitem__, reverse=True) if excess_bytes > 0 else ():
        part.evict_cache()
        excess_bytes -= sizes[part]
        if excess_bytes <= 0:
            return
