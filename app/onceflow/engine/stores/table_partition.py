"""One partition of one table while an epoch runs: cells over the committed store.

A cell is the uncommitted or cached state of one key. At the seal, each changed cell becomes one
changelog record and one store row, however often it was written; an abort drops all cells. Mutable
values are encoded when they are set, so that an error has a record to blame and later changes of
the object have no effect. Plain numbers and booleans cannot fail and are encoded at the seal.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from itertools import filterfalse, repeat
from typing import Any, Final, Protocol

from faust.exceptions import KeyDecodeError

from onceflow.decisions.event_time.bounded_run import Dues
from onceflow.decisions.joins.table_join import Change
from onceflow.engine.execution.event import RecordEvent, present_ref
from onceflow.engine.execution.savepoints import Savepoint
from onceflow.engine.serde.key_identity import Variety, classes_of, is_nominal, key_json
from onceflow.engine.serde.typed_json import note_before
from onceflow.engine.stores.epoch_seal import SealedRows
from onceflow.engine.stores.equal_key_lookup import Seek, StoreKeys, equal_keys, is_alike, seek_in
from onceflow.engine.stores.expiry import ByClock, ExpiredRows, Expiry, StoredGrace
from onceflow.environment import env
from onceflow.errors import SerializationError
from onceflow.kafka.records import Run
from onceflow.state.keys import (
    BOUNDS_BYTES,
    GRACE_KEY,
    expired_ranges,
    split_window_key,
    to_changelog,
)
from onceflow.state.task_store import TaskStore

CELLS_KEPT_MAX = 20_000
"""Clean cells kept per table partition, to save reading hot keys again; see also `keep_cells`."""

_CELL_BYTES = 350
"""Memory that a cell takes with its key, without its row."""

_AHEAD_MIN, _AHEAD_MAX = 64, 1_024
"""Records whose rows are looked up together: the more, the less time each look-up takes. Their
number doubles while the agent uses all of these rows."""

_AHEAD_S = 0.003
"""Duration of a look-up above which the next one is no larger: the event loop waits for each."""


class _Absent:
    """The value of a cell whose key is not in the table."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "ABSENT"


ABSENT: Any = _Absent()
_INT64_MIN, _UINT64_END = -(2**63), 2**64
"""Faust's JSON codec (orjson) can encode integers from the first up to below the second."""
_IMMUTABLE: frozenset[type[Any]] = frozenset({int, float, bool, str, bytes})
"""Classes whose values may be shared between reads."""
_IMMUTABLE_MEMBERS: frozenset[type[Any]] = _IMMUTABLE | {type(None)}
"""Classes of what a tuple holds that may be shared as well."""
_TOLD_BY_JSON: frozenset[type[Any]] = frozenset({int, str})
"""Classes of keys that can be restored from their encoded bytes, without a note."""
_QUOTES = {0: b"", 2: b'"'}
"""What stands around a record's key in a store key that has so many bytes more."""
_WITHOUT_NAN: frozenset[type[Any]] = frozenset({str, bytes})
"""Classes whose encoded values decode to an equal one. (A NaN equals nothing.)"""


class TableCodec(Protocol):
    """How a table's keys and values become bytes; plain and windowed tables differ in keys.

    Attributes:
        name: the table's name in the store.
        windowed: whether keys are (key, (start, end)).
        marks_keys: whether the table has no key type, and notes the types of its keys in its rows.
        stable: classes whose values come out of `decode_value` equal and of the same class.
    """

    name: str
    windowed: bool
    marks_keys: bool
    stable: frozenset[type[Any]]

    def store_key(self, key: Any) -> bytes:
        """Return the key in the store."""
        ...

    def variety(self, key: Any, /) -> Variety:
        """Return how many spellings a key has, without its window."""
        ...

    def former_key(self, key: Any) -> bytes | None:
        """Return the store key of earlier versions; None if it is the same."""
        ...

    def key_mark(self, key: Any) -> bytes:
        """Return the note before the value's row, from which `key_of` restores the key's type."""
        ...

    def changelog_key(self, store_key: bytes) -> bytes:
        """Return Faust's changelog key of a store key."""
        ...

    def key_of(self, store_key: bytes, row: bytes = b"") -> Any:
        """Return the key as the agent sees it; ``row`` may begin with a note about it."""
        ...

    def encode_value(self, value: Any) -> bytes:
        """Encode a value as Faust does."""
        ...

    def written(self, value: Any) -> tuple[bytes, Any]:
        """Return the encoded value, and a copy of the value if encoding made one, else None."""
        ...

    def decode_value(self, row: bytes) -> Any:
        """Decode a value as Faust does."""
        ...


class KeyConflict(SerializationError):  # noqa: N818 - named like the other errors
    """A key has the JSON of a different key that has an entry. Reaction: the record fails."""


class Cell:
    """State of one key.

    Fields:
        store_key: the key in the store.
        row: encoded value; None when absent, or when ``value`` is a number not encoded yet.
        value: decoded value if reads may share it, or ABSENT. Mutable values are decoded at each
            read, except the first after a write, which takes the copy kept here.
        fresh: whether ``value`` may be returned as it is.
        dirty: whether the epoch changed it.
        mark: note that each row of the key begins with; mostly empty.
        owner: the `classes_of` the key that made the row; None if it was found in the store.
    """

    __slots__ = ("dirty", "fresh", "mark", "owner", "row", "store_key", "value")

    def __init__(self, store_key: bytes, row: bytes | None, mark: bytes = b"") -> None:
        self.store_key = store_key
        self.mark = mark
        self.owner: Any = None
        self.row = row
        self.value: Any = ABSENT if row is None else None
        self.fresh = row is None
        self.dirty = False


class TablePartition(ByClock):
    """Cells of one partition of one table, over that task's store.

    Fields:
        ahead: rows of the store that were read ahead, until the epoch ends and may change them; by
            what their keys begin with.
        ahead_records: how many records the next look-up is for, if all these rows are used.
        changed_bytes: approximate size of the epoch's changed keys and encoded values.
        cells: cells by key as the agent gives it; several keys may share one (see `cell`).
        panes: cells of recent windows by pane and key, for `WindowSet`.
        by_store_key: the same cells by store key. Invariant: one per key, so that no key has two
            values in an epoch.
        store_keys: finds the keys of the store and of the cells in their order.
        dirty: cells that the epoch changed.
        row_bytes: size of the rows that were read or sealed since the cells were forgotten.
        saved: what changed cells held at a savepoint; None if there is no savepoint.
        stream_time: largest event time written so far, seconds; -inf before the first.
        settled_time: ``stream_time`` as of the last committed epoch.
        expiry: finds expired windows.
        expired: rows of expired windows that the epoch deletes.
        head_bytes: how many bytes of a store key stand before the key's own.
        grace: which rows are over at a clock; None if all stay.
        closed: remembers up to when windows are closed for good; None if none ever are.
    """

    rows_from: bytes | None = None
    """The store key at which the rows of keys begin; None: at the first."""
    has_blocks = False
    """Whether its windows are blocks of time, which have no callback."""
    has_contents = False
    """Whether its rows hold more than a value: objects that are replaced, and never changed."""
    alarm: bytes | None = None
    """The value of alarms, if rows have them. It shows the kind, so each row must have an alarm."""
    is_undoable = True
    """Whether a record changes nothing but cells and ``stream_time``. Subclasses have to say so."""

    __slots__ = (
        "ahead",
        "ahead_records",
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
        "row_bytes",
        "saved",
        "settled_time",
        "store",
        "store_keys",
        "stream_time",
    )

    def __init_subclass__(cls, *, is_undoable: bool = False) -> None:
        cls.is_undoable = is_undoable

    def __init__(self, codec: TableCodec, number: int, store: TaskStore) -> None:
        self.codec = codec
        self.number = number
        self.store = store
        self.cells: dict[Any, Cell] = {}
        self.panes: dict[int, dict[str, list[Cell]]] = {}
        self.by_store_key: dict[bytes, Cell] = {}
        self.ahead: dict[bytes, dict[bytes, bytes | None]] = {}
        self.ahead_records = _AHEAD_MIN
        self.head_bytes = BOUNDS_BYTES if codec.windowed else len(self.rows_from or b"")
        self.store_keys = StoreKeys(store, codec.name, self.by_store_key, self.head_bytes)
        self.dirty: list[Cell] = []
        self.changed_bytes = self.row_bytes = 0
        self.saved: dict[Cell, tuple[bytes | None, Any, bool]] | None = None
        self.stream_time = float("-inf")
        self.settled_time = float("-inf")
        self.expiry = Expiry(store, codec.name)
        self.expired = ExpiredRows()
        self.grace: Any = None
        self.closed: StoredGrace | None = None

    def cell(self, key: Any) -> Cell:
        """Return the cell that a write of ``key`` changes, reading the store if there is none.

        Raises:
            KeyConflict: the entry belongs to a different key with the same JSON.
        """
        cls = key.__class__
        index = key if cls is str else (int, key) if cls is int else self._index(key)
        cell = self.cells.get(index)
        if cell is None:
            cell, mark = self._find_cell(key)
            if mark is not None:
                self._take_over(cell, key, mark)
            self.cells[index] = cell
        return cell

    def cell_to_read(self, key: Any) -> Cell:
        """Return the cell of ``key``, or of a key with the same JSON: a text reads its `UUID`."""
        cls = key.__class__
        index = key if cls is str else (int, key) if cls is int else self._index(key)
        cell = self.cells.get(index)
        if cell is None:
            cell, mark = self._find_cell(key)
            if mark is None:
                self.cells[index] = cell
        return cell

    def _index(self, key: Any) -> Any:
        """Return what finds a key among `cells`: its value, or its bytes and its classes."""
        inner = key[0] if self.codec.windowed else key
        cls = inner.__class__
        if cls is str:
            return key
        if cls is int:
            return (int, key)
        store_key = self.codec.store_key(key)
        return store_key if cls is bytes else (store_key, classes_of(inner))

    def _find_cell(self, key: Any) -> tuple[Cell, bytes | None]:
        """Return the cell of a key; with the key's mark if the cell is that of another type."""
        codec = self.codec
        store_key, inner = codec.store_key(key), key[0] if codec.windowed else key
        cls = inner.__class__
        mark = b"" if cls in _TOLD_BY_JSON else codec.key_mark(key)
        cell = self.by_store_key.get(store_key)
        if cell is None:
            row = self._stored(store_key)
            if cls is str and (row is None or row[:1] > b" "):  # the usual case, at once
                cell = self.by_store_key[store_key] = Cell(store_key, row)
                cell.owner = str if row is None else None
                return cell, None
            if row is None:
                spelled = self._other_key(key, store_key)
                if spelled != store_key:
                    return self._cell_of(spelled, self._stored(spelled), mark), None
            cell = self._cell_of(store_key, row, mark)
            if row is None:
                cell.owner = cls if cls is int else classes_of(inner)
                return cell, None
        if cell.mark != mark:
            return cell, mark
        owner = cell.owner
        if owner is None or owner is cls or not codec.marks_keys or not is_nominal(owner):
            return cell, None
        classes = classes_of(inner)
        return cell, mark if classes != owner and is_nominal(classes) else None

    def _cell_of(self, store_key: bytes, row: bytes | None, mark: bytes) -> Cell:
        cell = self.by_store_key.get(store_key)
        if cell is None:
            if row is not None:
                mark = mark_of(row) if row[:1] <= b" " and self.codec.marks_keys else b""
                self.store_keys.note_cached(store_key)
            cell = self.by_store_key[store_key] = Cell(store_key, row, mark)
        return cell

    def _take_over(self, cell: Cell, key: Any, mark: bytes) -> None:
        """Give a cell to a key of another type, unless it is known to hold a different key."""
        is_empty = cell.fresh and cell.value is ABSENT
        if not is_empty and (cell.mark or cell.owner is not None):
            stored = self.codec.key_of(cell.store_key, cell.mark)
            if stored != key:
                raise KeyConflict(
                    f"Table {self.codec.name}: the key {key!r:.200} has the same JSON as the "
                    f"different key {stored!r:.200}, which has an entry. Nothing was "
                    "written. If both mean the same, declare key_type= on the table, or convert "
                    "one of them. Otherwise use separate tables, or add the type to the key."
                )
        cell.mark = mark
        cell.owner = classes_of(key[0] if self.codec.windowed else key)
        self.cells.clear()
        self.panes = {}

    def _other_key(self, key: Any, store_key: bytes) -> bytes:
        """Return the store key to use for a key that has no row under its own."""
        # A row that an earlier version wrote keeps its key as long as it lives.
        former = self.codec.former_key(key)
        if former is not None and self._stored(former) is not None:
            return former
        return self.equal_key(key, store_key, self.store_keys.seek, self._known_mark)

    def equal_key(
        self, key: Any, store_key: bytes, seek: Seek, mark_at: Callable[[bytes], bytes | None]
    ) -> bytes:
        """Return the store key of an equal key, or else the key's own.

        Args:
            key: as the agent gives it.
            store_key: its own.
            seek: searches the store keys.
            mark_at: returns the mark of a store key; None if there is no such key.
        """
        codec = self.codec
        if not self.store_keys.may_have(codec.variety(key[0] if codec.windowed else key)):
            return store_key
        return find_equal(codec, key, store_key[: self.head_bytes], seek, mark_at) or store_key

    def _known_mark(self, store_key: bytes) -> bytes | None:
        cell = self.by_store_key.get(store_key)
        if cell is None:
            return None if store_key < self.expired.stop else self._committed_mark(store_key)
        return cell.mark or (b"" if cell.owner is None else NO_MARK)

    def _committed_mark(self, store_key: bytes) -> bytes | None:
        row = self.store.get(self.codec.name, store_key)
        return None if row is None else mark_of(row)

    def committed_key(self, key: Any) -> bytes:
        """Return the store key under which a key, or an equal one, is committed."""
        store_key, name = self.codec.store_key(key), self.codec.name
        if key.__class__ is str or self.store.get(name, store_key) is not None:
            return store_key
        return self.equal_key(key, store_key, seek_in(self.store, name), self._committed_mark)

    def cell_at(self, store_key: bytes) -> Cell | None:
        """Return the cell of a row; None, and no new cell, if there is no such row."""
        cell = self.by_store_key.get(store_key)
        if cell is None:
            row = self.store.get(self.codec.name, store_key)
            if row is not None:
                self.row_bytes += len(row)
                mark = row[: len(row) - len(row.lstrip())]
                self.store_keys.note_cached(store_key)
                cell = self.by_store_key[store_key] = Cell(store_key, row, mark)
        return cell

    def _stored(self, store_key: bytes) -> bytes | None:
        """Return the row in the store, None if the epoch deletes it because its window expired."""
        if store_key < self.expired.stop:
            return None
        rows = self.ahead.get(store_key[: self.head_bytes])
        row = ABSENT if rows is None else rows.pop(store_key, ABSENT)
        return self._read_ahead(store_key) if row is ABSENT else row

    def _read_ahead(self, store_key: bytes) -> bytes | None:
        """Read a row; if the present record has its key, also the rows of the next records."""
        reference = present_ref(None)
        record: Any = None if reference is None else reference()
        if record.__class__ is RecordEvent:
            head = store_key[: self.head_bytes]
            records = self.ahead_records if self.ahead.get(head) == {} else _AHEAD_MIN
            coming = slice(record.index, record.index + records)
            wanted = self._next_keys(record.batch.run, coming, store_key)
            if len(wanted) > 1 and wanted[0] == store_key:
                began_s = env.monotonic()
                found = self.store.get_many(self.codec.name, wanted)
                is_quick = env.monotonic() - began_s < _AHEAD_S
                self.ahead_records = min(2 * records, _AHEAD_MAX) if is_quick else records
                self.ahead[head] = dict(zip(wanted[1:], found[1:], strict=True))
                self.row_bytes += sum(map(len, filter(None, found)))
                return found[0]
        row = self.store.get(self.codec.name, store_key)
        self.row_bytes += len(row or b"")
        return row

    def _next_keys(self, run: Run, coming: slice, store_key: bytes) -> list[bytes]:
        """Return the store keys of records that have no cells; none if this is not the first one's.

        In a table with windows, they are the keys of the same window.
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
        # Each key joins what stands before it and what stands behind it.
        joined = map(bytes.join, filter(None, dict.fromkeys(keys)), repeat((head + quote, quote)))
        return [*filterfalse(self.by_store_key.__contains__, joined)]

    def has(self, store_key: bytes) -> bool:
        """Return whether the key is in the table, as the epoch sees it."""
        cell = self.by_store_key.get(store_key)
        if cell is not None:
            return not (cell.fresh and cell.value is ABSENT)
        return self._stored(store_key) is not None

    def value(self, key: Any) -> Any:
        """Return the value of ``key`` or ABSENT."""
        cell = self.cell_to_read(key)
        return cell.value if cell.fresh else self.read(cell)

    def read(self, cell: Cell) -> Any:
        """Decode a cell's row; an immutable value is kept decoded."""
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

    def write(self, cell: Cell, value: Any) -> None:
        """Set a cell's value; mutable values are encoded at once.

        Raises:
            Exception: from the table's serializer; the current record is to blame.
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
            row, copy = self.codec.written(value)
            cell.row = cell.mark + row
            self.changed_bytes += len(cell.row) - (0 if before is None else len(before))
            cell.fresh = stable and cls in _WITHOUT_NAN
            cell.value = value if cell.fresh else copy
        if not cell.dirty:
            cell.dirty = True
            self.dirty.append(cell)
            self.changed_bytes += len(cell.store_key)

    def delete(self, cell: Cell) -> None:
        """Remove a cell's key."""
        self.hold(cell, ABSENT)

    def hold(self, cell: Cell, content: Any) -> None:
        """Set what a row holds; it is encoded at the seal."""
        if self.saved is not None:
            self.saved.setdefault(cell, (cell.row, cell.value, cell.fresh))
        cell.row, cell.value, cell.fresh = None, content, True
        if not cell.dirty:
            cell.dirty = True
            self.dirty.append(cell)
            self.changed_bytes += len(cell.store_key)

    def seal(self) -> SealedRows:
        """Return the changed rows, one per key; the cells stay until `settle` or `drop`."""
        rows = self.changed_rows()
        if self.expired.keys:
            self.expired.add_to(rows, self.codec.changelog_key)
        if self.closed is not None:
            self.closed.add_to(rows, to_changelog(GRACE_KEY))
        return rows

    def changed_rows(self) -> SealedRows:
        """Return the rows that the epoch wrote or deleted."""
        rows, dirty = SealedRows(), self.dirty
        rows.store_keys = [cell.store_key for cell in dirty]
        rows.changelog_keys = [*map(self.codec.changelog_key, rows.store_keys)]
        rows.values = [cell.row or self._row_of(cell) for cell in dirty]
        self.row_bytes += sum(map(len, filter(None, rows.values)))
        return rows

    def changes(self, store_keys: list[bytes]) -> list[Change]:
        """Return rows as of the last commit, and as the epoch has them now."""
        if not store_keys:
            return []
        found = self.store.get_many(self.codec.name, store_keys)
        cells = [self.by_store_key.get(each) for each in store_keys]
        return [
            Change(row, row if cell is None else self._row_of(cell))
            for row, cell in zip(found, cells, strict=True)
        ]

    def _row_of(self, cell: Cell) -> bytes | None:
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
        """The newest event time in milliseconds: the clock by which windows expire."""
        return None if self.event_time_s is None else round(self.event_time_s * 1000)

    def settle(self) -> None:
        """Mark the epoch's changes as committed; keeps the cells up to a bound."""
        for cell in self.dirty:
            cell.dirty = False
            if not cell.fresh:
                cell.value = None
        self.dirty.clear()
        self.changed_bytes = 0
        self.settled_time = self.stream_time
        self.expiry.settle()
        if len(self.by_store_key) > CELLS_KEPT_MAX or self.expired.keys:
            self.forget_cells()
        self.expired.clear()
        self.ahead = {}
        self.end()

    def end(self) -> None:
        """Forget what a kind of table has for one epoch; called whatever its outcome is."""

    @property
    def kept_bytes(self) -> int:
        """Approximate memory of the rows that are kept to save reading them again."""
        return self.row_bytes + _CELL_BYTES * len(self.by_store_key)

    def free(self) -> None:
        """Free the memory of `kept_bytes`. Only between epochs."""
        self.forget_cells()
        self.end()

    def forget_cells(self) -> None:
        """Free all cells; their rows are read again when they are needed. Only between epochs."""
        self.cells.clear()
        self.by_store_key.clear()
        self.row_bytes = 0
        self.panes = {}  # not cleared: `WindowSet.current` notices another object

    def drop(self) -> None:
        """Drop all cells, because the epoch was aborted."""
        self.forget_cells()
        self.dirty.clear()
        self.changed_bytes = 0
        self.expired.clear()
        self.expiry.drop()
        if self.closed is not None:
            self.closed.drop()
        self.stream_time = self.settled_time
        self.ahead = {}
        self.end()

    # -- by the clock --

    def judge_by(self, clock_ms: int | None) -> None:
        """Set the clock by which records are late; for most kinds, none are."""

    def judging_ms(self, clock_ms: int | None) -> int | None:
        """Return the clock by which records are late, when that of the task is ``clock_ms``."""
        return clock_ms if self.closed is None else self.closed.judging_ms(clock_ms)

    def closes(self, clock_ms: int) -> None:
        """Record that the epoch closes the windows due at a clock, so that they stay closed."""
        if self.closed is not None:
            self.closed.closed(clock_ms)

    def horizon(self, clock_ms: int | None) -> bytes:
        """Return the store key before which all windows are closed at a clock."""
        if clock_ms is None or self.grace is None:
            return b""
        return expired_ranges(self.codec.name, self.grace.bounds(clock_ms).first_open_s)[1]

    def waits_since(self, moment_ms: int) -> bool:
        """Return whether a window is stored that began by this moment."""
        first = self.store.first_key(self.codec.name)
        return first is not None and split_window_key(first).start_s * 1000 <= moment_ms

    def dues(self, moment_ms: int) -> Dues | None:
        """Return when the first and last window begun by then are due; None if there are none."""
        name = self.codec.name
        first = self.store.first_key(name)
        last = self.store.last_key(name, expired_ranges(name, moment_ms / 1000)[1])
        if first is None or last is None:
            return None
        return Dues(*(self.grace.due_ms(split_window_key(key).start_s) for key in (first, last)))

    # -- reads --

    def committed(self, key: Any) -> Any:
        """Return the committed value of ``key`` or ABSENT."""
        row = self.store.get(self.codec.name, self.committed_key(key))
        return ABSENT if row is None else self.codec.decode_value(row)

    def items(self) -> Iterator[tuple[Any, Any]]:
        """Iterate over (key, value): the store's rows with the epoch's changes over them."""
        return self.pairs(self.rows())

    def pairs(self, rows: Iterable[tuple[bytes, bytes, Any]]) -> Iterator[tuple[Any, Any]]:
        """Iterate over (key, value) of rows."""
        key_of = self.codec.key_of
        return ((key_of(store_key, row), value) for store_key, row, value in rows)

    def committed_rows(self, changed: Container[bytes] = ()) -> Iterator[tuple[bytes, bytes, Any]]:
        """Iterate over (store key, row, value) of the store, except ``changed`` keys."""
        codec = self.codec
        stop = GRACE_KEY if codec.windowed or self.rows_from is not None else None
        for store_key, row in self.store.scan(codec.name, self.rows_from, stop):
            if store_key not in changed:
                yield store_key, row, codec.decode_value(row)

    def rows(self) -> Iterator[tuple[bytes, bytes, Any]]:
        """Iterate over the store's rows with the epoch's changes over them.

        For a changed key, the row may be only the note at its beginning.
        """
        changed = {cell.store_key: cell for cell in self.dirty}
        yield from self.committed_rows(changed)
        for store_key, cell in changed.items():
            value = cell.value if cell.fresh else self.read(cell)
            if value is not ABSENT:
                yield store_key, cell.row or cell.mark, value


def mark_of(row: bytes) -> bytes:
    """Return the note about its key that a row begins with; empty if it has none."""
    return b"" if note_before(row) is None else row[: len(row) - len(row.lstrip())]


NO_MARK: Final = b" "
"""Stands for the mark of a key that is known to need none. Rows of Faust never have one."""


def find_equal(
    codec: TableCodec, key: Any, head: bytes, seek: Seek, mark_at: Callable[[bytes], bytes | None]
) -> bytes | None:
    """Return the store key of an equal key; see `TablePartition.equal_key`."""
    inner = key[0] if codec.windowed else key
    for found in equal_keys(inner, head, seek):
        mark = mark_at(found)
        if mark is None:
            continue
        is_same_type = mark in {b"", codec.key_mark(key) or NO_MARK}
        if is_same_type and is_alike(found[len(head) :], key_json(inner)):
            return found
        with suppress(KeyDecodeError):
            stored = codec.key_of(found, mark)
            if (stored[0] if codec.windowed else stored) == inner:
                return found
    return None


def savepoint_of(part: TablePartition) -> Savepoint | None:
    """Return a savepoint of a partition; None if its kind has none."""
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


def keep_cells(parts: Iterable[TablePartition], bytes_max: int) -> None:
    """Free the rows of the largest partitions until the rest fits; call it after `settle`."""
    sizes = {part: kept_bytes for part in parts if (kept_bytes := part.kept_bytes)}
    excess_bytes = sum(sizes.values()) - bytes_max
    for part in sorted(sizes, key=sizes.__getitem__, reverse=True) if excess_bytes > 0 else ():
        part.free()
        excess_bytes -= sizes[part]
        if excess_bytes <= 0:
            return
