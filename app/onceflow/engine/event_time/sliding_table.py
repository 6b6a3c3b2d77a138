"""Implements sliding windows, as declared with ``sliding(size, merge=)``.

A sliding window ends at the time of the current record. Its value is computed by merging the
key's values within the window.

A key's values are stored in *blocks*, each covering a range of time; see
`decisions.event_time.sliding_windows`. Each block is one table entry, with the key
``[key,[start,end]]`` in the changelog. The entry's value is JSON, in one of two forms:

- ``[[times],[values]]``: the block holds the individual values.
- ``[[first times],[last times],[merged values]]``: the block had many values, and was split
  into smaller blocks. It now holds only a summary of each smaller block.

Old blocks are deleted in the same way as windows with a grace period, but without a callback.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, partial, reduce
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from onceflow.decisions.event_time.sliding_windows import (
    BlockReader,
    SlidingBlockUpdater,
    SlidingWindows,
    TimeBlock,
    TimeBlockContent,
    block_range_s,
    read_values_between,
)
from onceflow.engine.event_time.grace_window_table import (
    GraceWindowPartition,
    GraceWindowWrapper,
    MergedWindowSet,
)
from onceflow.engine.event_time.late_records import LateWrite, divert_late_record
from onceflow.engine.event_time.window_diagnostics import reject_closed_read
from onceflow.engine.event_time.windowed_table import (
    CLOSING_WINDOWED_KIND,
    WindowedCodec,
    WindowWrapper,
    admit_assignment,
)
from onceflow.engine.execution.cross_thread_calls import WrongThreadError, callable_from_any_thread
from onceflow.engine.execution.record_event import RecordEvent, current_record
from onceflow.engine.stores.cache_entry import ABSENT, TableCacheEntry
from onceflow.engine.stores.table_base import (
    StoredTable,
    check_merge_is_callable,
    parse_duration_ms,
)
from onceflow.engine.stores.table_lookup import FoundRow
from onceflow.engine.stores.window_type import WindowRowFormat, WindowType
from onceflow.errors import ConfigError
from onceflow.serialization.json_parsing import encode_plain_json
from onceflow.serialization.stored_value import BY_TYPE
from onceflow.serialization.tables.object_serialization import (
    ANY,
    SequenceCodec,
    UnstorableError,
    capture_state,
    restore_from_state,
)
from onceflow.serialization.tables.structured_value_codec import TypedValueCodec, encode_untyped_row
from onceflow.serialization.tables.type_preserving_json import (
    add_state_hint,
    apply_stored_state_hint,
    decode_typed_value,
    encode_typed_value,
    write_with_type_hint,
)
from onceflow.serialization.topics.json_codec import is_json_serializer

if TYPE_CHECKING:
    from onceflow.decisions.event_time.fixed_windows import TableWindows
    from onceflow.engine.serde.table_codec import UnwindowedTableCodec


def configure_sliding_windows(table: StoredTable, merge: Any, grace: Any) -> SlidingWindowWrapper:
    """Set up ``table`` for sliding windows, and return the wrapper that the application uses.

    Each record has its own window. The window has a fixed length and ends at the record's
    timestamp.
    """
    is_plain = table.WindowWrapper is WindowWrapper and not table.is_global
    if not is_plain or table.closes_windows() or not is_json_serializer(table.value_serializer):
        raise ConfigError(
            f"Table {table.name}: sliding windows cannot be combined with on_window_close (they "
            "never close), set tables, global tables, or values that are not stored as JSON. No "
            "records were processed. Remove the conflicting option."
        )
    check_merge_is_callable(table.name, merge)
    table.result_options["merge"] = merge
    size_ms = int(cast("TableWindows", table.windows).size_s) * 1000
    grace_ms = parse_duration_ms(table.name, grace=grace)
    try:
        windows = SlidingWindows(size_ms, merge, grace_ms)
    except ConfigError as error:
        raise ConfigError(f"Table {table.name}: {error}") from error
    part = partial(SlidingTablePartition, windows)
    kind = CLOSING_WINDOWED_KIND._replace(part=part, codec=SlidingWindowCodec, grace=windows)
    table.set_kind(kind._replace(window_type=SlidingWindowType(windows)))
    return SlidingWindowWrapper(table)


@dataclass(frozen=True)
class SlidingWindowType(WindowType):
    """The window type of a table with sliding windows.

    The table stores each key's values grouped into blocks of time. A window's value is merged from
    these blocks when it is read.
    """

    windows: SlidingWindows

    name = "sliding windows"
    row_format = WindowRowFormat.BLOCK
    lookback_trait = "window size"

    @property
    def lookback_ms(self) -> int:
        """How far back in time a read looks. For sliding windows, this is the window size."""
        return self.windows.size_ms

    def manifest_traits(self) -> dict[str, str]:
        """Return the window size, for the manifest that describes this version's tables.

        In a blue/green upgrade, the two versions compare their manifests. The new version can
        reuse the old version's table only if the window size is the same.
        """
        return {self.lookback_trait: f"{self.lookback_ms} ms"}

    def query_results(self, rows: Sequence[FoundRow], at_ms: int | None) -> Iterator[FoundRow]:
        """Compute a key's sliding window for a query, from the key's stored ``rows``.

        The window ends at ``at_ms``, or at the key's newest record if ``at_ms`` is None. The rows
        may come from several partitions. Yield one merged result for each partition that has values
        in the window.
        """
        windows = self.windows
        for partition in sorted({block.partition for block in rows}):
            contents = {
                (
                    round(block.window[0] * 1000),
                    round((block.window[1] - block.window[0]) * 1000),
                ): (block.value)
                for block in rows
                if block.partition == partition and block.window is not None
            }
            newest_ms = max(content.lasts[-1] for content in contents.values())
            end_ms = newest_ms if at_ms is None else at_ms
            start_ms = end_ms - windows.size_ms
            values = read_values_between(contents.get, windows.size_ms, start_ms, end_ms)
            if values:
                value = merge_frozen_values(windows.merge, values)
                yield FoundRow(value, (start_ms / 1000, end_ms / 1000), partition)


class EncodedValue(NamedTuple):
    """A mutable value of a sliding-window table in encoded form, together with its decoder.

    The value is decoded again for each merge, so the merge function cannot modify the stored value.
    """

    row: bytes
    read: Callable[[bytes], Any]


_IMMUTABLE_TYPES = frozenset({int, float, bool, str})
"""The immutable value types, which a sliding-window table can keep without copying."""


_CACHEABLE_KEY_TYPES = frozenset({int, str, bytes})
"""The types of table keys that can be used directly as keys of an in-memory cache.

For these types, keys that compare equal also have the same encoding.
"""


_SIZED_TYPES = frozenset({str, EncodedValue})
"""The types of a block's values that can be large. The other values are numbers."""

_VALUE_OVERHEAD_BYTES = 64
"""The most that a number and its two timestamps add to an encoded block."""

_CHARACTER_BYTES_MAX = 6
"""The length of an escaped character in JSON."""


def _estimate_value_bytes(values: list[Any]) -> int:
    """Return an upper estimate of the encoded size of a block's values, except for numbers."""
    rows = [each.row for each in values if each.__class__ is EncodedValue]
    texts = [each for each in values if each.__class__ is str]
    return sum(map(len, rows)) + _CHARACTER_BYTES_MAX * sum(map(len, texts))


def decode_frozen_value(value: Any) -> Any:
    """Decode an `EncodedValue`, and return any other value unchanged.

    This function reverses `SlidingWindowCodec.freeze_value`.
    """
    return value.read(value.row) if value.__class__ is EncodedValue else value


def merge_frozen_values(merge: Callable[[Any, Any], Any], values: list[Any]) -> Any:
    """Combine a sliding window's stored values into one value, using ``merge`` in order.

    Any `EncodedValue` is decoded first. ``values`` must not be empty.
    """
    if EncodedValue not in map(type, values):
        return reduce(merge, values)
    return reduce(merge, map(decode_frozen_value, values))


class SlidingWindowCodec(WindowedCodec):
    """Encodes the entries of a sliding-window table.

    Each entry is a *block*: the timestamps and values of one key within a range of time.
    """

    def __init__(self, plain: UnwindowedTableCodec) -> None:
        call = plain.values.unknown_fields.call_isolated
        super().__init__(
            plain, partial(call, self._encode_block), partial(call, self._decode_block)
        )
        self._values = plain.values
        self._write, self._read = plain.values.encode_json, plain.values.decode_json

    def freeze_value(self, value: Any) -> Any:
        """Return a snapshot of a value, in case the user's code mutates the value later.

        An immutable value is returned unchanged. A mutable value is encoded as an `EncodedValue`.
        """
        cls = value.__class__
        # JSON has only finite numbers, for which x - x is 0.
        if cls in _IMMUTABLE_TYPES and (cls is not float or value - value == 0.0):
            return value
        return EncodedValue(self._write(value)[0], self._read)

    def merge_and_freeze(self, merge: Callable[[Any, Any], Any], values: list[Any]) -> Any:
        return self.freeze_value(merge_frozen_values(merge, values))

    def _encode_block(self, content: TimeBlockContent) -> bytes:
        firsts, lasts, values = content
        times = [firsts] if firsts is lasts else [firsts, lasts]
        if (declared := self._values.declared) is not None:
            return _encode_typed_block([*times, [*map(decode_frozen_value, values)]], declared)
        if EncodedValue not in map(type, values):
            return encode_plain_json([*times, values])
        # Not `decode_frozen_value`: only a read by the program may run the code of a model.
        stored = [
            decode_typed_value(each.row) if each.__class__ is EncodedValue else each
            for each in values
        ]
        return encode_typed_value([*times, stored])[0]

    def _decode_block(self, row: bytes) -> TimeBlockContent:
        declared = self._values.declared
        if declared is not None and (found := apply_stored_state_hint(row, BY_TYPE)):
            *times, values = restore_from_state(found[0], _build_block_codec(found[0], declared))
        else:
            *times, values = decode_typed_value(row)
            if declared is not None:
                values = [self._read(write_with_type_hint(each)) for each in values]
        return TimeBlockContent(times[0], times[-1], list(map(self.freeze_value, values)))


def _build_block_codec(block: list[Any], declared: TypedValueCodec) -> SequenceCodec:
    """Return the codec for ``[[times],[values]]`` or ``[[first times],[last times],[values]]``."""
    return SequenceCodec(list, SequenceCodec(list, declared.form), (ANY,) * (len(block) - 1))


def _encode_typed_block(block: list[Any], declared: TypedValueCodec) -> bytes:
    row = encode_untyped_row(block)
    try:
        return add_state_hint(
            row, capture_state(block, _build_block_codec(block, declared)), BY_TYPE
        )
    except UnstorableError:
        return row  # The class's own library restores the values; `freeze_value` checked.


class SlidingTablePartition(GraceWindowPartition):
    """One partition of a table with sliding windows.

    Each cached entry is a `TimeBlockContent`: the values of one key within a range of time.
    """

    __slots__ = ("keys", "windows")
    has_blocks = has_contents = True

    def __init__(self, windows: SlidingWindows, codec: Any, number: int, store: Any) -> None:
        super().__init__(windows, codec, number, store)
        self.windows = windows
        self.keys: dict[Any, SlidingKeyBlockAccessor] = {}

    def get_key_blocks(self, key: Any) -> SlidingKeyBlockAccessor:
        cls = key.__class__
        if cls not in _CACHEABLE_KEY_TYPES:
            return SlidingKeyBlockAccessor(self, key)
        found = self.keys.get((cls, key))
        if found is None:
            found = self.keys[cls, key] = SlidingKeyBlockAccessor(self, key)
        return found

    def clear_key_indexes(self) -> None:
        super().clear_key_indexes()
        self.keys.clear()


class SlidingKeyBlockAccessor:
    """Reads and updates the stored values of one key in a sliding-window table.

    The values are grouped into blocks, each covering a range of time.
    """

    __slots__ = ("_blocks", "_cells", "_key", "_part")

    def __init__(self, part: SlidingTablePartition, key: Any) -> None:
        self._part = part
        self._key = key
        self._cells: dict[TimeBlock, TableCacheEntry] = {}
        windows = part.windows
        merge = partial(cast("SlidingWindowCodec", part.codec).merge_and_freeze, windows.merge)
        self._blocks = SlidingBlockUpdater(self.read, merge, windows.size_ms)

    def _load_cell(self, block: TimeBlock) -> TableCacheEntry:
        cell = self._cells[block] = self._part.cell_to_write((self._key, block_range_s(block)))
        return cell

    def read(self, block: TimeBlock) -> TimeBlockContent | None:
        """Return the key's timestamps and values in one block of time, or None if it has none."""
        cell = self._cells.get(block) or self._load_cell(block)
        content = cell.value if cell.fresh else self._part.decode_cell(cell)
        return None if content is ABSENT else content

    def update_value(self, at_ms: int, change: Callable[[Any], Any]) -> None:
        """Update the value that this key has at the timestamp ``at_ms``.

        The function ``change`` receives the old value, and returns the new value. See
        `SlidingBlockUpdater`.
        """
        part, cells = self._part, self._cells
        changed = self._blocks.compute_changed_blocks(at_ms, change).items()
        for block, content in changed:
            cell, values = cells.get(block) or self._load_cell(block), content.values
            size_bytes = len(cell.store_key) + _VALUE_OVERHEAD_BYTES * len(values)
            if values[0].__class__ in _SIZED_TYPES or values[-1].__class__ in _SIZED_TYPES:
                size_bytes += _estimate_value_bytes(values)
            if size_bytes > part.size_limit.safe_bytes:
                part.check_write_size(cell, cell.mark + part.codec.encode_value(content))
            part.set_value_without_encoding(cell, content)


class SlidingWindowWrapper(GraceWindowWrapper):
    """A table with sliding windows. Each window ends at the time of the current record."""

    ValueType = MergedWindowSet

    def __init__(self, table: StoredTable, **options: Any) -> None:
        super().__init__(table, **options)
        self.overlaps = True

    def find_deletion_ms(self, timestamp: float) -> int:
        """Return the event time from which the window that ends at ``timestamp`` loses values."""
        return round(timestamp * 1000) + self._sliding.grace_ms + 1

    @cached_property
    def _sliding(self) -> SlidingWindows:
        return cast("SlidingWindows", self.table.grace)

    def read_window_values(self, key: Any, timestamp: float) -> list[Any]:
        """Return a key's unmerged values in the sliding window that ends at ``timestamp``.

        Mutable values are still encoded, as `EncodedValue` objects.
        """
        table = self.table
        part = cast("SlidingTablePartition | None", table.part_for_read(key))
        read = (
            _create_committed_block_reader(table, key)
            if part is None
            else part.get_key_blocks(key).read
        )
        if part is not None and (timestamp < part.late.late_before_s or part.floors is not None):
            self._check_is_open(key, timestamp)
        last_ms, size_ms = round(timestamp * 1000), self._sliding.size_ms
        return read_values_between(read, size_ms, last_ms - size_ms, last_ms)

    @callable_from_any_thread
    def at(self, key: Any, timestamp: float) -> Any:
        """Return a key's merged value in the sliding window that ends at ``timestamp``.

        Return ABSENT if the window has no values.
        """
        values = self.read_window_values(key, timestamp)
        return merge_frozen_values(self._sliding.merge, values) if values else ABSENT

    def _is_late(self, part: SlidingTablePartition, record: Any, timestamp: float) -> bool:
        if record.__class__ is not RecordEvent:
            return False  # An agent under test has no watermark.
        if record.batch is self.checked_batch:
            return timestamp < part.late.late_before_s
        self.check_write(part, record, is_named=False)
        return timestamp < part.find_cutoffs(record).late_before_s

    def _check_is_open(self, key: Any, timestamp: float) -> None:
        """Raise if the window that ends at ``timestamp`` may have lost values."""
        record = current_record()
        part: Any = None if record is None else self.table.parts.get(record.batch.number)
        if record and part and timestamp < part.find_cutoffs(record).late_before_s:
            window = timestamp - self._sliding.size_ms / 1000, timestamp
            reject_closed_read(self.table, record, key, window)

    def change(
        self, key: Any, event: Any, op: Callable[[Any, Any], Any] | None, operand: Any
    ) -> None:
        """Update the value that ``key`` has at the timestamp of the record ``event``.

        The new value is ``op(current value, operand)``, or ``operand`` if ``op`` is None.
        If the record is late, the table stays unchanged and the record is passed to
        `divert_late_record`.
        """
        table = self.table
        try:
            part = cast("SlidingTablePartition", table.part_for_write(key))
        except WrongThreadError as wrong:
            wrong.loop.call(self.change, key, event, op, operand)
            return
        timestamp = self.get_timestamp(event)
        at_ms = round(timestamp * 1000)
        if self._is_late(part, event, timestamp):
            missed = [((at_ms - part.windows.size_ms) / 1000, timestamp)]
            divert_late_record(table, part, event, missed, LateWrite(key, op, operand))
            return

        def apply_change(present: Any) -> Any:
            value = operand
            if op is not None:
                old = table.__missing__(key) if present is None else decode_frozen_value(present)
                value = op(old, operand)
            value = cast("SlidingWindowCodec", part.codec).freeze_value(value)
            if value.__class__ is EncodedValue:
                part.changed_bytes += len(value.row)
            return value

        part.get_key_blocks(key).update_value(at_ms, apply_change)

    def __contains__(self, key: Any) -> bool:
        if self.read_window_values(key, self.get_timestamp()):
            return True
        self.table.note_missed_lookup(key, has_cell=False)
        return False

    def __setitem__(self, key: Any, value: Any) -> None:
        if admit_assignment(self, key, value):
            self.change(key, current_record(), None, value)

    @callable_from_any_thread
    def __delitem__(self, key: Any) -> None:
        raise ConfigError(
            f"Table {self.name}: {key!r} cannot be deleted, because values in sliding windows are "
            "removed only when they expire. The current transaction was not committed. Set the "
            "value at the record's timestamp instead, as in table[key] = 0."
        )


def _create_committed_block_reader(table: StoredTable, key: Any) -> BlockReader:
    """Return a function that reads the committed values of ``key`` in one block of time.

    The function returns None for a block that is not stored.
    """

    def read(block: TimeBlock) -> TimeBlockContent | None:
        content = table.committed((key, block_range_s(block)))
        return None if content is ABSENT else content

    return read
