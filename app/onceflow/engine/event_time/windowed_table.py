"""Windowed tables: onceflow's subclasses of Faust's `WindowWrapper` and `WindowSet`.

A record's timestamp selects its window, unless the table uses ``relative_to_field``.

Changelog keys contain the window's bounds, and must match the keys that Faust writes. So
a window ends at ``start + size - 0.1``, as in Faust.

Store keys begin with the window's start, so expired windows are adjacent in the state
store.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator, KeysView
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Generic, Never, Self, cast

from faust.tables.wrappers import WindowSet as FaustWindowSet
from faust.tables.wrappers import WindowWrapper as FaustWindowWrapper
from faust.types import EventT
from mode.utils.times import want_seconds

from onceflow.decisions.event_time.window_closing_rules import (
    scale_time_limit,
    split_open_and_missed_windows,
)
from onceflow.engine.api_types import ConsistencyLevel, Duration, Instant, K, V
from onceflow.engine.clients.topic_creation import clear_declared_partition_counts
from onceflow.engine.event_time import window_diagnostics
from onceflow.engine.event_time.due_entry_scan import ClosedWindowCollector
from onceflow.engine.event_time.grid_windows import GridWindow
from onceflow.engine.event_time.late_records import LateWrite, divert_late_record
from onceflow.engine.event_time.time_arguments import read_window_time
from onceflow.engine.event_time.window_and_timer_callbacks import NO_TIMESTAMP, get_record_time_ms
from onceflow.engine.event_time.window_cells import find_window_cells, get_pane_cells
from onceflow.engine.event_time.window_values import (
    hold_window_value,
    prepare_assignment,
    store_window_changes,
)
from onceflow.engine.execution.cross_thread_calls import WrongThreadError, callable_from_any_thread
from onceflow.engine.execution.record_event import (
    RecordEvent,
    current_record,
    get_current_ref,
    is_part_of_batch,
    list_delivered_records,
)
from onceflow.engine.serde.table_codec import UnwindowedTableCodec
from onceflow.engine.stores.cache_entry import ABSENT, TableCacheEntry
from onceflow.engine.stores.table_base import StoredTable, TableKindBehavior
from onceflow.engine.stores.table_lookup import Found, WindowWrapperLookupMixin
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.engine.stores.value_operand import ValueOperand
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.errors import ConfigError
from onceflow.serialization.tables.value_snapshots import SCALARS
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.set_table_codec import BYTES_REPR_PREFIXES
from onceflow.state.window_key_codec import (
    build_window_store_key,
    split_window_key,
    to_changelog_key,
    to_changelog_keys,
)

if TYPE_CHECKING:
    from onceflow.decisions.event_time.fixed_windows import TableWindows, WindowRange


_new: Final = cast("Callable[[type[Any]], WindowSet]", object.__new__)

_BOUNDS: Final = 2
"""The length of a window tuple: (start, end)."""


class WindowedCodec:
    """Encodes and decodes the keys and values of a windowed table.

    A table key has the form ``(key, (start, end))``. Its store key begins with the window's
    bounds.

    A stored row normally holds one value. In a sliding-window table, a row holds many values
    and their timestamps, so the row needs its own encoding.

    Args:
        plain: the codec that the table would have without windows.
        encode, decode: convert a whole row to and from bytes. Omit them if a row holds one
            value.

    Fields:
        row_of: encodes a single value, even if a row holds several.
        value_of: decodes a single value.
    """

    windowed = True

    def __init__(
        self,
        plain: UnwindowedTableCodec,
        encode: Callable[[Any], bytes] | None = None,
        decode: Callable[[bytes], Any] | None = None,
    ) -> None:
        self.name = plain.name
        self.stable = plain.stable
        self.values = plain.values
        self._plain = plain
        self.variety, self.marks_keys = plain.variety, plain.marks_keys
        self.key_warnings = plain.key_warnings
        self.encode_with_copy = plain.encode_with_copy
        self.row_of, self.value_of = plain.encode_value, plain.decode_value
        self.encode_value, self.decode_value = encode or self.row_of, decode or self.value_of

    def encode_inner_key(self, inner: Any) -> bytes:
        text = self._plain.encode_inner_key(inner)
        if inner.__class__ is str and text.startswith(BYTES_REPR_PREFIXES):
            # Escape the "b": the JSON string is the same, but cannot collide with a bytes key.
            return b'"\\u0062' + text[2:]
        return text

    def store_key(self, key: Any) -> bytes:
        """Return the store key: the window's bounds, followed by the key as JSON."""
        inner, (start_s, end_s) = key
        return build_window_store_key(self.encode_inner_key(inner), start_s, end_s)

    def legacy_key(self, key: Any) -> bytes | None:
        """Return the store key that embeds a ``bytes`` key unchanged, instead of its repr.

        Return None for other keys.
        """
        inner, (start_s, end_s) = key
        former = self._plain.legacy_inner_key(inner)
        return None if former is None else build_window_store_key(former, start_s, end_s)

    def key_type_hint(self, key: Any) -> bytes:
        """Return the type hint that is stored in front of a value to restore its key's type.

        ``key`` is a tuple that starts with the application's key. Keys are stored as JSON, which
        loses some Python types. The hint is empty if the key can be decoded without one, as
        ``str`` and ``bytes`` keys always can.
        """
        return b"" if key[0].__class__ in (str, bytes) else self._plain.key_type_hint(key[0])

    def changelog_key(self, store_key: bytes) -> bytes:
        """Convert a store key to Faust's changelog key, the JSON ``[key,[start,end]]``."""
        return to_changelog_key(store_key)

    def changelog_keys(self, store_keys: list[bytes]) -> list[bytes]:
        """Convert each store key in a list to its changelog key."""
        return to_changelog_keys(store_keys)

    def decode_key(self, store_key: bytes, row: bytes = b"") -> Any:
        """Decode a store key into (key, (start, end))."""
        parts = split_window_key(store_key)
        return self._plain.decode_inner_key(parts.inner, row), (parts.start_s, parts.end_s)


WINDOWED_KIND: Final = TableKindBehavior(codec=WindowedCodec, layout=StoreKeyLayout.WINDOWED)
"""The `TableKindBehavior` of a windowed table whose windows are never deleted."""

CLOSING_WINDOWED_KIND: Final = WINDOWED_KIND._replace(
    time_source=ExpiryTimeSource.TASK, due=ClosedWindowCollector
)
"""The `TableKindBehavior` of a windowed table with a grace period.

Such a table's windows close permanently. `TableKindBehavior.grace` decides when.
"""


class WindowSet(ValueOperand, FaustWindowSet[Any, V]):
    """The windows of one key, as returned by `table[key]` on a windowed table.

    Operators such as `+=` update every window that contains the current record. A read, such as
    `value`, looks up one point in time and uses a single window:

    - With hopping windows, it uses the newest window that contains that time.
    - With sliding windows, it uses the window that ends at that time.
    - With session windows, it uses the session that a record at that time would belong to.

    `if`, `len()`, `in`, loops, comparisons and formatting use the result of `value`.

    Internal:
        cell: the cache entry of the newest window that `apply` has changed, if any.
            `current` reads it to save a lookup.
        panes: the partition's ``panes`` cache at the time when ``cell`` was set. An eviction
            replaces that cache. So if the partition now has a different cache object, ``cell``
            may be stale.
        is_merged: whether a value is merged from several stored ones, instead of having a window.
    """

    cell: TableCacheEntry | None = None
    is_merged = False

    if TYPE_CHECKING:  # Faust's annotations of the operators lose the type of the values.

        def __iadd__(self, other: V) -> Self: ...
        def __imul__(self, other: Any) -> Self: ...

        __isub__ = __iand__ = __ior__ = __ixor__ = __iadd__
        __itruediv__ = __ifloordiv__ = __imod__ = __ipow__ = __ilshift__ = __irshift__ = __imul__

    def __init__(self, key: Any, table: StoredTable, wrapper: Any, event: Any = None) -> None:
        del table  # the wrapper has it
        self.key = key
        self.wrapper = wrapper
        self.event = event

    @property
    def table(self) -> StoredTable:  # pyright: ignore[reportIncompatibleVariableOverride]
        return cast("StoredTable", self.wrapper.table)

    data = table

    def _reject_method_of_value(self, *_arguments: Any, **_options: Any) -> Never:
        name = self.table.name
        raise TypeError(
            f"Table {name} is windowed, so {name}[key] represents all windows of the key and lacks "
            f"the methods of a value. Call them on {name}[key].value()"
        )

    # The inherited methods would act on the whole table.
    clear = copy = update = _reject_method_of_value

    def __getitem__(self, w: Any) -> Any:
        if not isinstance(self._validate_window(w), EventT) and (self.key, w) not in self.table:
            self.wrapper.check_window_is_open(self.key, w)
        return super().__getitem__(w)

    def __setitem__(self, w: Any, value: Any) -> None:
        is_window = not isinstance(self._validate_window(w), EventT)
        if not is_window or self.wrapper.admit_window_write(self.key, w, value):
            super().__setitem__(w, value)

    def __delitem__(self, w: Any) -> None:
        super().__delitem__(self._validate_window(w))

    def __eq__(self, other: object) -> bool:
        if self.event is None or (isinstance(other, WindowSet) and other.event is None):
            return self is other
        try:
            return self.value() == other
        except KeyError:
            return False

    __hash__: Any = None

    def __bool__(self) -> bool:
        try:
            return bool(self.get_operand())
        except KeyError:
            return False

    def get_operand(self) -> Any:
        return self.now() if self.event is None else self.value()

    def _validate_window(self, w: Any) -> Any:
        if isinstance(w, EventT) or (isinstance(w, tuple | list) and len(w) == _BOUNDS):
            return w
        name = self.table.name
        raise TypeError(
            f"Table {name} is windowed, so {name}[key] represents all windows of the key and has "
            f"no item {w!r:.200}. Read the value of the current record's window with "
            f"{name}[key].value(), and change it with {name}[key].apply(function, argument)"
        )

    def apply(self, op: Callable[[V, Any], V], value: Any, event: Any = None) -> Self:  # noqa: C901, PLR0912 - hot path
        """Update the key in every open window that contains the record.

        Args:
            op: A function that takes the stored value and `value`, and returns the new value.
            value: The second argument of `op`.
            event: The record whose time selects the windows. None uses the current record.
        """
        wrapper: Any = self.wrapper
        table: StoredTable = wrapper.table
        try:
            part: TablePartition = table.part_for_write(self.key)
        except WrongThreadError as wrong:
            return wrong.loop.call(self.apply, op, value, event)
        if table.held.is_used:
            store_window_changes(wrapper, self.key, event or self.event, table.held.outdate)
        record: Any = event or self.event
        key = self.key
        panes = part.panes
        cells = None
        if record.__class__ is RecordEvent and record.batch is wrapper.checked_batch:
            if wrapper.is_by_record:
                timestamp = record.batch.run.event_times[record.index] / 1000.0
            else:
                timestamp = wrapper.get_timestamp(record)
            if timestamp >= part.late.late_before_s and key.__class__ is str:
                pane = panes.get(int(timestamp // wrapper.pane_s))
                cells = None if pane is None else pane.get(key)
        else:
            timestamp = wrapper.get_timestamp(record)
        if cells is None:
            write = key, op, value
            windows = wrapper.select_open_windows(part, record, timestamp, write, event)
            cells = wrapper.get_window_cells(part, key, timestamp, windows)
        if wrapper.key_index_table is not None and (cells or timestamp >= part.late.late_before_s):
            wrapper.on_set_key(key, value)
        for cell in cells:
            if cell.fresh:
                present = cell.value
            elif value.__class__ is list and op is operator.add:
                part.write(cell, table.appends.concatenate(part, cell, value))
                continue
            else:
                present = part.decode_cell(cell)
            if present is ABSENT:
                present = table.__missing__(key)
            part.write(cell, op(present, value))
        if wrapper.has_own_clock and timestamp > part.stream_time:
            if timestamp <= wrapper.time_limit_s and record.value is not None:
                part.stream_time = timestamp
            else:
                wrapper.advance_clock(part, record, timestamp)
        if event is None and wrapper.is_by_record and cells:
            self.cell, self.part, self.panes = cells[-1], part, panes
        return self

    def now(self) -> V:
        """Return the value of the window at the current wall-clock time."""
        table = self.table
        return self._read(table._relative_now())  # noqa: SLF001  # pyright: ignore[reportPrivateUsage] - Faust's own

    def value(self, event: Any = None) -> V:
        """Return the value of the record's window.

        With `relative_to_field`, the time in the given field of the record selects the
        window. With `relative_to_now`, the wall clock selects the window.

        Args:
            event: The record whose time selects the window. None uses the current record.
        """
        wrapper: Any = self.wrapper
        return self._read(wrapper.get_timestamp(event or self.event), event)

    def current(self, event: Any = None) -> V:
        """Return the value of the window at the record's timestamp, ignoring `relative_to_*`.

        Args:
            event: The record whose timestamp selects the window. None uses the current record.
        """
        cell = self.cell
        if cell is not None and event is None and cell.fresh and self.panes is self.part.panes:
            value = cell.value
            if value is not ABSENT:
                return value
        table = self.table
        return self._read(table.get_event_time_s(event or self.event), event)

    def delta(self, d: Duration | str, event: Any = None) -> V:
        """Return the value of an earlier window, if that window is still stored.

        Args:
            d: How far to go back from the time that `value` uses, in seconds or as a `timedelta`.
            event: The record whose time is the starting point. None uses the current record.
        """
        wrapper: Any = self.wrapper
        table, back_s = wrapper.table, want_seconds(d)
        record: Any = event or self.event
        now_s = wrapper.get_timestamp(record)
        at_s = now_s - back_s
        if record.__class__ is not RecordEvent:
            return self._read(at_s, event)
        if table.grace is not None and isinstance(wrapper, WindowWrapper):
            window_diagnostics.check_is_retained(
                table, record, now_s, wrapper.find_deletion_ms(at_s)
            )
        missed_lookups = record.missed_lookups
        try:
            return self._read(at_s, event)
        finally:
            # Newer records do not fill an earlier window, so they must not overtake a retry for it.
            record.missed_lookups = missed_lookups

    def close(self) -> bool:
        """Close the record's session without waiting for its gap. The table must have sessions.

        The session is deleted immediately, so the next write starts a new one. The table's
        `on_window_close` is called when the record has finished, in the same transaction.

        Returns:
            False if the record belongs to no open session, otherwise True.

        Raises:
            ConfigError: The table has other windows than sessions.
            OutsideRecord: The method was called outside an agent or callback.
        """
        raise ConfigError(
            f"Table {self.table.name}: close() applies only to session windows. The current "
            "transaction was not committed. Declare the table with session(), or use a timer. See "
            "'onceflow docs event-time#close-a-session-early'."
        )

    def _read(self, timestamp: float, event: Any = None) -> Any:
        wrapper: Any = self.wrapper
        if not (wrapper.overlaps or wrapper.table.held.is_used):
            value = self._get_value_at_time(timestamp)
            if value.__class__ in SCALARS:
                return value
        if event is None and self.event is not current_record():
            event = self.event
        load = partial(self._get_value_at_time, timestamp)
        return hold_window_value(wrapper, self.key, timestamp, event, load)

    def _get_value_at_time(self, timestamp: float) -> Any:
        table = self.table
        wrapper: Any = self.wrapper
        key = self.key
        try:
            part: TablePartition | None = table.part_for_read(key) if wrapper.is_tumbling else None
        except WrongThreadError as wrong:
            return wrong.loop.call(self._get_value_at_time, timestamp)
        if part is not None:
            cell = wrapper.cell_to_read(part, key, timestamp)
            value = cell.value if cell.fresh else part.decode_cell(cell)
            if value is not ABSENT:
                return value
        place = (key, wrapper.find_window_of_key(key, timestamp))
        value = table.found(place)
        if value is ABSENT:
            wrapper.check_window_is_open(*place)
            return table.__missing__(place)
        return value


def admit_assignment(wrapper: Any, key: object, value: object) -> bool:
    """Prepare ``wrapper[key] = value``, and return whether the caller has to write the value.

    ``table[key] += 1`` ends by assigning the `WindowSet`, which has done the update already.
    """
    if isinstance(value, WindowSet):
        if value.table is not wrapper.table or (value.key is not key and value.key != key):
            wrapper[key] = value.get_operand()
        return False
    if value.__class__ not in SCALARS or wrapper.overlaps or wrapper.table.held.is_used:
        prepare_assignment(wrapper, key, value)
    return True


class WindowWrapper(WindowWrapperLookupMixin, FaustWindowWrapper, Generic[K, V]):
    """A windowed table. `Table.tumbling` and `Table.hopping` return it.

    `table[key]` returns a `WindowSet`. `table[key] += value` and `table[key] = value` update every
    open window that contains the current record. `key in table` tests the newest of these windows.
    `await table.lookup(key)` runs an interactive query, as `Table.lookup` does.

    Inherited from Faust:
        relative_to_field(field): Assigns records to windows by a field of the value instead
            of the record timestamp. It cannot be combined with `grace`; use `time=` of
            `App.topic`.
        relative_to_now(): Assigns records to windows by the wall clock. It cannot be combined with
            `grace`.
        items(): Iterates over keys and their values in the current window. It needs
            `key_index=True`, as do `keys()` and `values()`.

    Internal:
        is_by_record: whether records are assigned to windows by their timestamp.
        is_tumbling: whether the windows are tumbling, so that each record falls into one window.
        pane_s: the length of a pane, in seconds. A pane is a slice of time. Its cache entries are
            found by its number, if all its records fall into the same windows.
        overlaps: whether a record can fall into several windows.
        dependent_writes: the instructions that assign what was computed from one such window.
        checked_batch: the last batch that has passed `check_write`, is read record by record, and
            has the same cutoffs for all keys.
        has_own_clock: whether writes advance the ``stream_time`` of a partition.
        time_limit_s: a time up to which they do so without a look at the wall clock.
    """

    table: StoredTable  # pyright: ignore[reportIncompatibleVariableOverride]
    is_by_record: bool
    dependent_writes = frozenset[Any]()
    checked_batch: object = None
    time_limit_s = float("-inf")
    _checked_list: object = None

    ValueType = WindowSet

    if TYPE_CHECKING:  # The inherited annotations lose the types of the keys and values.

        def relative_to(self, ts: Any) -> Self: ...
        def relative_to_field(self, field: object) -> Self: ...
        def relative_to_now(self) -> Self: ...
        def relative_to_stream(self) -> Self: ...
        def keys(self) -> KeysView[K]: ...
        def __iter__(self) -> Iterator[K]: ...
        async def lookup(  # pyright: ignore[reportIncompatibleMethodOverride] - a property
            self,
            key: K,
            *,
            read: ConsistencyLevel = "weak",
            window: Instant | None = None,
            at: Instant | None = None,
            after: str = "",
            wait: float = 2.0,
        ) -> Found[V]: ...

    def __init__(self, table: StoredTable, **options: Any) -> None:
        super().__init__(table, **options)
        self._ranges: dict[int, list[tuple[float, float]]] = {}
        index: Any = self.key_index_table
        table.key_index_table = index
        if index is not None:
            index.is_internal = True
            index.indexed_table = table
            clear_declared_partition_counts(
                table.app, [index.changelog_topic_name], like=table.changelog_topic_name
            )
        self._windows = cast("TableWindows", table.windows)
        self._shifted = table.window if isinstance(table.window, GridWindow) else None
        # As a float, because dividing floats by it is faster.
        self.pane_s = float(self._windows.pane_s)
        self.is_tumbling = self._windows.size_s == self._windows.step_s
        self.overlaps = self._windows.size_s > self._windows.step_s
        self.has_own_clock = bool(table.expires) or table.grace is None
        self._record: Any = None
        self._last: Any = None

    def __getitem__(self, key: K) -> WindowSet[V]:
        reference = get_current_ref(None)
        last = self._last
        if reference is not None and reference is self._record and last.key is key:
            return last
        # Without its constructor, which would take as long as all the rest.
        made = _new(self.ValueType)
        made.key, made.wrapper, made.event = key, self, reference and reference()
        # Set together and last, because other threads read them too.
        self._record, self._last = reference, made
        return made

    def find_windows(self, timestamp: float) -> list[tuple[float, float]]:
        """Return the windows that ``timestamp`` falls into, oldest first."""
        if self._shifted is not None and self._shifted.kept:
            return self._shifted.ranges(timestamp)
        pane = int(timestamp // self.pane_s)
        ranges = self._ranges.get(pane)
        if ranges is None:
            if len(self._ranges) > _CACHED_PANES_MAX:
                self._ranges.clear()
            ranges = self._windows.find_windows(timestamp)
            if self._shifted is None or self._windows.find_first_pane(pane) is not None:
                self._ranges[pane] = ranges
        return ranges

    def cell_to_read(self, part: TablePartition, key: Any, timestamp: float) -> TableCacheEntry:
        """Return the cached entry of a key in the tumbling window that contains ``timestamp``."""
        if key.__class__ is str:
            pane = part.panes.get(int(timestamp // self.pane_s))
            if pane is not None and key in pane:
                return pane[key][0]
        return part.cell_to_read((key, self.find_windows(timestamp)[0]))

    def select_open_windows(
        self, part: Any, record: Any, timestamp: float, write: Any, named: Any = None
    ) -> list[WindowRange] | None:
        """Admit a write for a record. If it is late, divert it and return its open windows.

        ``write`` has the fields of a `LateWrite`. ``named`` is the record if the application has
        passed it, instead of using the current one. The result is None if all windows are open.
        """
        if record.__class__ is not RecordEvent:
            return None  # An agent under test has no clock.
        if record.batch is self.checked_batch:
            late = part.late
        else:
            self.check_write(part, record, is_named=named is not None)
            late = part.late if part.grace is None else part.find_cutoffs(record)
        if timestamp >= late.late_before_s:
            return None
        found = split_open_and_missed_windows(self.find_windows(timestamp), late)
        if found.missed:
            for each in list_delivered_records(record) if named is None else [record]:
                divert_late_record(self.table, part, each, found.missed, LateWrite(*write))
        return found.open

    def check_write(self, part: TablePartition, record: RecordEvent, *, is_named: bool) -> None:
        """Refuse a write for a list or batch whose records belong to different windows."""
        if not is_part_of_batch(record):
            self.checked_batch = record.batch if part.floors is None else None
        elif not is_named and self._checked_list is not (reference := get_current_ref(None)):
            has_values = record.listed_with is not None and self.table.has_window_time_function
            if self.is_by_record or has_values:
                times_s = [*map(self.get_timestamp, list_delivered_records(record))]
                window_diagnostics.check_times_in_one_pane(self.table, times_s, self._windows.grid)
            self._checked_list = reference

    def advance_clock(self, part: TablePartition, record: Any, timestamp: float) -> None:
        """Move the partition's ``stream_time`` up to a written time, unless it is implausible.

        A tombstone has no event time in a topic with ``time=``, and so does not count either.
        """
        is_own = self.is_by_record and record.__class__ is RecordEvent
        if is_own and get_record_time_ms(record) == NO_TIMESTAMP:
            return
        if timestamp > self.time_limit_s:
            ahead_ms = self.table.context.settings.clock_ahead_ms
            limit_s = find_time_limit_s(self.table, timestamp, ahead_ms)
            if timestamp > limit_s:
                return
            self.time_limit_s = limit_s
        part.stream_time = max(part.stream_time, timestamp)

    def check_window_is_open(self, key: Any, window: WindowRange) -> None:
        """Raise if a window that a read has found empty is closed."""
        record = current_record()
        if record is not None and self.table.grace is not None:
            part: Any = self.table.parts.get(record.batch.number)
            if part is not None and window[0] < part.find_cutoffs(record).first_open_s:
                window_diagnostics.reject_closed_read(self.table, record, key, window)

    @callable_from_any_thread
    def admit_window_write(self, key: Any, window: WindowRange, value: Any) -> bool:
        """Return whether a window that the application names is open. If not, divert the record."""
        record = current_record()
        if record is None or self.table.grace is None:
            return True
        part: Any = self.table.part_for_write(key)
        is_open = window[0] >= part.find_cutoffs(record).first_open_s
        if not is_open:
            for each in list_delivered_records(record):
                divert_late_record(self.table, part, each, [window], LateWrite(key, None, value))
        return is_open

    def get_window_cells(
        self, part: TablePartition, key: Any, timestamp: float, only: list[WindowRange] | None
    ) -> list[TableCacheEntry]:
        """Return the cached entries of a key in the windows of ``timestamp``, oldest first.

        ``only`` replaces those windows, unless it is None.
        """
        if only is not None:
            return find_window_cells(part, key, only)
        if key.__class__ is not str and not self.overlaps:
            return [part.cell_to_write((key, each)) for each in self.find_windows(timestamp)]
        number = int(timestamp // self.pane_s)
        pane = part.panes.get(number)
        if pane is None:
            if self._shifted is None:
                pane = part.panes[number] = {}
            else:
                pane = _share_pane(part, number, self._shifted.get_windows())
        return get_pane_cells(part, pane, key, self.find_windows(timestamp))

    def find_latest_window(self, timestamp: float) -> tuple[float, float]:
        """Return the newest window that contains ``timestamp``.

        If no window contains ``timestamp``, return the last window before it.
        """
        ranges = self.find_windows(timestamp)
        return ranges[-1] if ranges else self._windows.find_latest_window(timestamp)

    def find_window_of_key(self, key: Any, timestamp: float) -> tuple[float, float]:
        """Return `find_latest_window`. Outside an agent, try the bounds of every partition."""
        ranges = self.find_windows(timestamp)
        window = ranges[-1] if ranges else self._windows.find_latest_window(timestamp)
        if self._shifted is None or not self._shifted.kept or current_record() is not None:
            return window
        others = [each.find_latest_window(timestamp) for each in [*self._shifted.kept.values()]]
        return next((each for each in others if (key, each) in self.table), window)

    def get_timestamp(self, event: Any = None) -> float:
        """Return the timestamp that decides which windows the record ``event`` falls into.

        ``event`` defaults to the current record.

        Raises:
            DeserializationError: the record's ``relative_to`` value is not a valid time.
        """
        if event is None:
            reference = get_current_ref(None)
            event = reference() if reference is not None else None
        relative: Any = self._get_relative_timestamp
        if relative is not None:
            return read_window_time(self.table, relative(event), event)
        if event.__class__ is RecordEvent:
            return event.batch.run.event_times[event.index] / 1000.0
        return super().get_timestamp(event)

    def _relative_handler(self, relative_to: Any) -> Any:
        if isinstance(relative_to, datetime):
            # Faust would take a time without a zone as local.
            return self._relative_handler(lambda _event=None: relative_to)
        table = self.table
        handler = super()._relative_handler(relative_to)
        self.is_by_record = handler is None or handler == table._relative_event  # noqa: SLF001  # pyright: ignore[reportPrivateUsage] - Faust's own
        table.uses_record_time &= self.is_by_record
        if not self.is_by_record and handler != table._relative_now:  # noqa: SLF001  # pyright: ignore[reportPrivateUsage] - Faust's own
            table.has_window_time_function = True
        if relative_to is not None:
            table.window_time_function = None if self.is_by_record else handler
        return None if self.is_by_record else handler

    def __contains__(self, key: Any) -> bool:
        window = self.find_window_of_key(key, self.get_timestamp())
        if (key, window) in self.table:
            return True
        self.check_window_is_open(key, window)
        return False

    def __setitem__(self, key: K, value: V | WindowSet[V]) -> None:
        if type(value) is WindowSet and value.wrapper is self and value.key is key:
            return  # The fast path of `+=`.
        if not admit_assignment(self, key, value):
            return
        table = self.table
        try:
            part = table.part_for_write(key)
        except WrongThreadError as wrong:
            wrong.loop.call(self.__setitem__, key, value)
            return
        timestamp = self.get_timestamp()
        windows = self.select_open_windows(part, current_record(), timestamp, (key, None, value))
        cells = self.get_window_cells(part, key, timestamp, windows)
        if self.key_index_table is not None and (cells or windows is None):
            self.on_set_key(key, value)
        for cell in cells:
            part.write(cell, value)
        if self.has_own_clock:
            self.advance_clock(part, current_record(), timestamp)

    @callable_from_any_thread
    def __delitem__(self, key: K) -> None:
        table = self.table
        part = table.part_for_write(key)
        store_window_changes(self, key, then=table.held.release)
        timestamp = self.get_timestamp()
        windows = self.select_open_windows(part, current_record(), timestamp, (key,))
        if windows is None:
            self.on_del_key(key)
        for window in self.find_windows(timestamp) if windows is None else windows:
            del table[key, window]

    def find_deletion_ms(self, timestamp: float) -> int:
        """Return the event time from which the window of ``timestamp`` is closed."""
        grace: Any = self.table.grace
        return grace.due_ms(self.find_latest_window(timestamp)[0])

    def _keys(self) -> Iterator[Any]:
        self.table.held.store_all_changes()  # A changed default adds its key to the index.
        return super()._keys()

    def __len__(self) -> int:
        self.table.held.store_all_changes()
        return super().__len__()

    def _items(self, event: Any = None) -> Iterator[tuple[Any, Any]]:
        return self._iter_items_at_time(self.get_timestamp(event))

    def _items_now(self) -> Iterator[tuple[Any, Any]]:
        table = self.table
        return self._iter_items_at_time(table._relative_now())  # noqa: SLF001  # pyright: ignore[reportPrivateUsage] - Faust's own

    def _items_current(self, event: Any = None) -> Iterator[tuple[Any, Any]]:
        table = self.table
        return self._iter_items_at_time(table.get_event_time_s(event))

    def _items_delta(self, d: Any, event: Any = None) -> Iterator[tuple[Any, Any]]:
        return self._iter_items_at_time(self.get_timestamp(event) - want_seconds(d))

    def _iter_items_at_time(self, timestamp: float) -> Iterator[tuple[Any, Any]]:
        """Yield each key with its value in the newest window that contains ``timestamp``.

        The keys come from the table's key index (``key_index=True``).
        """
        table = self.table
        window = self.find_latest_window(timestamp)
        self.check_window_is_open(None, window)
        for key in self._keys():
            if self._shifted is not None:
                window = self.find_window_of_key(key, timestamp)
            if table.default is not None or (key, window) in table:
                yield key, self[key]._read(timestamp)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def find_time_limit_s(table: StoredTable, timestamp: float, ahead_ms: int) -> float:
    """Return the wall-clock time plus ``ahead_ms``, in the unit of ``timestamp``.

    That is seconds, unless ``relative_to_field`` gives milliseconds or less.
    """
    limit_s = (table.context.mode.clock.wall_ms() + ahead_ms) / 1000
    return scale_time_limit(limit_s, timestamp) if table.has_window_time_function else limit_s


def _share_pane(
    part: TablePartition, number: int, windows: TableWindows
) -> dict[Any, list[TableCacheEntry]]:
    """Return the cache of a pane that is much shorter than a window, and so shares it."""
    if (first := windows.find_first_pane(number)) is None:
        return {}
    shared = part.panes.get(first, {})
    if len(part.panes) > _CACHED_PANES_MAX:
        part.panes = {}
    part.panes[number] = part.panes[first] = shared
    return shared


_CACHED_PANES_MAX = 1024
"""The maximum size of the cache that maps each pane to its windows.

A pane is a time interval in which all records fall into the same windows. Out-of-order records
touch a few panes, and reprocessing touches many.
"""
