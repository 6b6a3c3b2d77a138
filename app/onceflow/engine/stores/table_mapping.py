"""The dict interface of a table."""

from __future__ import annotations

import sys
from abc import abstractmethod
from collections.abc import ItemsView, Iterable, Iterator, KeysView, ValuesView
from functools import partial
from typing import Any, Final, cast

from faust import Table as FaustTable
from faust.tables.wrappers import WindowWrapper

from onceflow.engine.api_types import K, MaybeNone, V
from onceflow.engine.execution.cross_thread_calls import WrongThreadError, callable_from_any_thread
from onceflow.engine.execution.gate import RecordDeliveryGate
from onceflow.engine.execution.missed_lookups import MissedLookup
from onceflow.engine.execution.record_event import RecordEvent, get_current_ref
from onceflow.engine.stores.access_conflicts import ALL_KEYS, ConflictDetector
from onceflow.engine.stores.appended_values import AppendedValues
from onceflow.engine.stores.cache_entry import ABSENT, TableCacheEntry
from onceflow.engine.stores.held_values import ValueTracker
from onceflow.engine.stores.partition_scans import RowSelection
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.serialization.tables.key_prefixes import (
    KeyPrefix,
    is_false_match,
    list_prefix_ranges,
    prefix_encodings,
)
from onceflow.serialization.tables.unread_value import UnreadValue
from onceflow.serialization.tables.value_snapshots import SCALARS
from onceflow.serialization.topics.json_codec import is_json_serializer

_MISSED_LOOKUPS_MAX: Final = 64
"""How many of its latest misses a record remembers."""


class TableMapping(FaustTable[K, V]):
    """Implements a table's dict interface on top of its partitions."""

    parts: dict[int, TablePartition]
    held: ValueTracker
    appends: AppendedValues
    is_joined: bool
    conflicts: ConflictDetector
    gate: RecordDeliveryGate

    @abstractmethod
    def part_for_write(self, key: Any = ALL_KEYS) -> TablePartition:
        """Return the table partition to write to while the current record is being processed.

        ``key`` is the only key that the caller will use; see `ConflictDetector`. Raise an error if
        writing is not allowed now.
        """

    @abstractmethod
    def part_for_read(self, key: Any = ALL_KEYS) -> TablePartition | None:
        """Return the table partition of the current record; None if no record is in progress."""

    @abstractmethod
    def check_scan(self, prefix: KeyPrefix | None = None) -> None:
        """Refuse a record's use of all entries, or of all with a prefix, if it would miss some."""

    def found(self, key: Any) -> Any:
        """Return the value of ``key``, including uncommitted writes; ABSENT if it is missing."""
        try:
            part = self.part_for_read(key)
        except WrongThreadError as wrong:
            return wrong.loop.call(self.found, key)
        value = part.get_value(key) if part is not None else self.committed(key)
        if value is ABSENT:
            self.note_missed_lookup(key)
        return value

    def _find_plain_cell(self, key: Any) -> tuple[TablePartition, TableCacheEntry] | None:
        """Return the entry of a key without decoding it; None if `found` has to decide."""
        reference = get_current_ref(None)
        record: Any = reference and reference()
        if record.__class__ is not RecordEvent or not record.live or self.gate.loop.is_other_thread:
            return None
        # A join and a subclass look at the value that is assigned.
        if self.is_joined or type(self).__setitem__ is not TableMapping.__setitem__:  # pyright: ignore[reportUnknownMemberType]
            return None
        part = self.part_for_read(key)
        cell = part.find_cell(key) if part is not None and part.is_plain else None
        return (part, cell) if part and cell else None

    def _find_for_caller(self, key: Any) -> Any:
        """Return what `found` does, or an `UnreadValue` if the caller's caller only adds to it."""
        frame = sys._getframe(2)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
        is_wanted = not self.held.has_real_value(key) and self.appends.is_wanted_by(frame)
        entry = self._find_plain_cell(key) if is_wanted else None
        return self.found(key) if entry is None else self.appends.read(*entry)

    def note_missed_lookup(self, key: Any, *, has_cell: bool = True) -> None:
        """Remember that the current record has found nothing for ``key``, in case it fails.

        ``has_cell`` is False if no single cache entry shows when there is something to find.
        """
        if not self.gate.has_merges or (reference := get_current_ref(None)) is None:
            return
        record = reference()
        if isinstance(record, RecordEvent) and (part := self.parts.get(record.batch.number)):
            may_expire = has_cell and part.is_plain and type(part) is not TablePartition
            expired_row = part.cell_to_read(key).row if may_expire else None
            is_missing = partial(self._is_missing, part.number, key, expired_row)
            missed = MissedLookup(self.name, key, is_missing)
            if not has_cell:
                size_bytes = part.changed_bytes
                missed = MissedLookup(
                    self.name, key, lambda: True, lambda: part.changed_bytes != size_bytes
                )
            earlier = record.missed_lookups or []
            record.missed_lookups = [*earlier[1 - _MISSED_LOOKUPS_MAX :], missed]

    def _is_missing(self, number: int, key: Any, expired_row: bytes | None) -> bool:
        if (part := self.parts.get(number)) is None:
            return False
        cell = part.peek_cell(key)
        return cell.value is ABSENT or (expired_row is not None and cell.row == expired_row)

    def __setitem__(self, key: K, value: V) -> None:
        try:
            part = self.part_for_write(key)
        except WrongThreadError as wrong:
            wrong.loop.call(self.__setitem__, key, value)
            return
        if value.__class__ not in SCALARS or self.held.is_used:
            if value.__class__ is UnreadValue:
                value = self.held.resolve(key, cast("UnreadValue", value))
            self.held.hold(key, value, is_read=False)
        cell = part.cells.get(key) if key.__class__ is str and part.is_plain else None
        part.write(cell or part.cell_to_write(key), value)

    def store_changed_value(self, key: K, value: V) -> None:
        """Store a value that the current record has changed in place."""
        self[key] = value

    def is_accessed_through(self, candidate: object) -> bool:
        """Return whether an object is this table, or its wrapper for windows."""
        return self is (candidate.table if isinstance(candidate, WindowWrapper) else candidate)

    def __delitem__(self, key: K) -> None:
        self._remove(key)

    def __contains__(self, key: object) -> bool:
        if (self.appends.is_active and self._find_plain_cell(key)) or self.found(key) is not ABSENT:
            return True
        return self.held.is_used and self.held.store_changes(key)  # It may be a changed default.

    def committed(self, key: Any) -> Any:
        """Return the committed value of ``key`` in this worker's partitions, or ABSENT."""
        found = (part.read_committed(key) for part in self.parts.values())
        return next((value for value in found if value is not ABSENT), ABSENT)

    def _iter_items(self, selection: RowSelection) -> Iterator[tuple[Any, Any]]:
        part = self.part_for_read()
        if part is not None:
            yield from part.iter_pairs(part.iter_rows(selection))
            return
        for _, part in sorted(self.parts.items()):
            yield from part.iter_pairs(part.iter_committed_rows(selection))

    def _scan(self, prefix: KeyPrefix | None, *, has_values: bool) -> Iterator[tuple[Any, Any]]:
        self.held.store_all_changes()
        try:
            part = self.part_for_read()
        except WrongThreadError as wrong:
            return iter(wrong.loop.call(lambda: [*self._scan(prefix, has_values=has_values)]))
        if prefix is not None:
            self._check_prefix_type(prefix)
        if part is not None:
            self.check_scan(prefix)
        if prefix is None:
            return self._iter_items(RowSelection(has_values=has_values))
        ranges = list_prefix_ranges(self._iter_store_prefixes(prefix_encodings(prefix)))
        pairs = self._iter_items(RowSelection(ranges, has_values))
        return (each for each in pairs if not is_false_match(each[0], prefix))

    def _check_prefix_type(self, prefix: object) -> None:
        is_json = is_json_serializer(self.key_serializer)
        if not isinstance(prefix, str | bytes | tuple):
            remedy = "Pass a string, bytes, or a tuple with the first members of the keys."
        elif not (is_json or (self.key_serializer == "raw" and not isinstance(prefix, tuple))):
            remedy = f"It needs keys in JSON, but the key serializer is {self.key_serializer!r}."
        elif self.window is not None:
            remedy = "The entries of a windowed table are ordered by time. Read them by key."
        else:
            return
        raise TypeError(f"Table {self.name}: prefix={prefix!r:.80} is not supported. {remedy}")

    def _iter_store_prefixes(self, forms: Iterable[bytes]) -> Iterable[bytes]:
        """Return in order how the store keys begin whose table keys begin with one of ``forms``."""
        head = next((part.rows_from for part in self.parts.values()), None) or b""
        return [head + each for each in forms]

    def __iter__(self) -> Iterator[K]:
        return (key for key, _ in self._scan(None, has_values=False))

    def __len__(self) -> int:
        self.held.store_all_changes()
        try:
            part = self.part_for_read()
        except WrongThreadError as wrong:
            return wrong.loop.call(self.__len__)
        if part is not None:
            self.check_scan()
        count = self._look_up_count(part)
        if count is None:
            return sum(1 for _ in self._iter_items(RowSelection(has_values=False)))
        return count

    def _look_up_count(self, part: TablePartition | None) -> int | None:
        """Return the number of entries that a reader of ``part`` sees; None if it takes a scan."""
        parts = [*self.parts.values()] if part is None else [part]
        # A counter belongs to the event loop's thread, and a reader without a record may have any.
        if not all(each.is_plain for each in parts) or self.gate.loop.is_other_thread:
            return None
        return sum(each.count_entries(is_committed=part is None) for each in parts)

    def forget_count(self) -> None:
        """Count the entries anew when next asked, because they change without a write."""
        for part in self.parts.values():
            part.counter = None

    def get(self, key: K, default: Any = ABSENT) -> V | MaybeNone:
        """Return the value of a key, or a default if the key is missing.

        Args:
            key: The key to read.
            default: The result for a missing key. If it is omitted, the result is the table's own
                default, or None if the table has none.
        """
        value = self._find_for_caller(key) if self.appends.is_active else self.found(key)
        if value is ABSENT and self.held.is_used and self.held.store_changes(key):
            value = self.found(key)
        if value is ABSENT and default is not ABSENT:
            return default
        if value is ABSENT:
            value = None if self.default is None else self.default()
        return value if value.__class__ in SCALARS else self.held.hold(key, value)

    def pop(self, key: K, *default: Any) -> V | MaybeNone:
        """Delete a key and return its value.

        Args:
            key: The key to delete.
            *default: The result for a missing key. Without it, a missing key raises `KeyError`.
        """
        return self._remove(key, *default)

    @callable_from_any_thread
    def _remove(self, key: K, *default: Any) -> Any:
        part = self.part_for_write(key)
        if self.held.is_used:
            self.held.store_changes(key)
            self.held.release(key)
        cell = part.cell_to_write(key)
        value = cell.value if cell.fresh else part.decode_cell(cell)
        if value is ABSENT:
            self.note_missed_lookup(key)
            if default:
                return default[0]
            raise KeyError(key)
        part.delete(cell)
        return value

    def setdefault(self, key: K, default: V | None = None) -> V | MaybeNone:
        """Return the value of a key, after storing a default if the key is missing.

        Args:
            key: The key to read.
            default: The value to store for a missing key.
        """
        if self.appends.is_active and self._find_plain_cell(key):
            return self.held.hold(key, self._find_for_caller(key))
        if key in self:
            return self[key]
        self[key] = cast("V", default)
        return default

    def update(self, *args: Any, **kwargs: Any) -> None:
        """Set several keys, as `dict.update` does.

        Args:
            *args: A dict, or an iterable of `(key, value)` pairs.
            **kwargs: Further entries with string keys.
        """
        entries: dict[Any, Any] = dict(*args, **kwargs)
        for key, value in entries.items():
            self[key] = value

    @callable_from_any_thread
    def clear(self) -> None:
        """Delete all keys in the partition of the current record."""
        part = self.part_for_write()
        self.held.store_all_changes()
        for key, _ in list(part.iter_pairs(part.iter_rows(RowSelection(has_values=False)))):
            self.held.release(key)
            part.delete(part.cell_to_write(key))

    def keys(self, *, prefix: KeyPrefix | None = None) -> KeysView[K]:
        """Return a list of keys. Like `items`, this scans the state store.

        Args:
            prefix: Selects keys by their start, as for `items`.
        """
        return cast("KeysView[K]", [key for key, _ in self._scan(prefix, has_values=False)])

    def values(self, *, prefix: KeyPrefix | None = None) -> ValuesView[V]:
        """Return a list of values. Like `items`, this scans the state store.

        Args:
            prefix: Selects keys by their start, as for `items`.
        """
        return cast("ValuesView[V]", [value for _, value in self.items(prefix=prefix)])

    def items(self, *, prefix: KeyPrefix | None = None) -> ItemsView[K, V]:
        """Return a list of `(key, value)` pairs by scanning the state store.

        In an agent, the list covers the partition of the current record. Elsewhere it covers the
        committed entries of this worker's partitions. A global table lists all partitions.

        Args:
            prefix: Reads only the keys that start with this string or these bytes, or whose first
                members are those of this tuple. They are listed in the order of their encoded form.
                If the table has several partitions, an agent's prefix must begin with its record's
                key, as in `f"{key}:"` or `(key,)`. None lists all entries, in no particular order.
        """
        hold = self.held.hold
        pairs = [(key, hold(key, value)) for key, value in self._scan(prefix, has_values=True)]
        return cast("ItemsView[K, V]", pairs)

    def copy(self) -> dict[K, V]:
        """Return the entries of `items` as a dict."""
        return dict(self.items())
