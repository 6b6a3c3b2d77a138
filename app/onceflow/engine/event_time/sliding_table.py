"""Windows that end at each record: tables with ``sliding(size, merge=)``.

`decisions.event_time.sliding_windows` says in which blocks of time a key's values lie. Each block
is a row, with the block as its window:
``[key,[start,end]]`` in the changelog. Its value is JSON: ``[[times],[values]]`` or, if the block
is split, ``[[first times],[last times],[merged values]]``. Blocks are deleted like windows with
grace, but without a callback.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial, reduce
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from onceflow.columns.json_parsing import plain_json
from onceflow.decisions.event_time.sliding_windows import (
    Block,
    Blocks,
    Content,
    Read,
    SlidingWindows,
    bounds_s,
    values_between,
)
from onceflow.engine.event_time.grace_window_table import (
    GracePartition,
    GraceWrapper,
    MergedSet,
    set_aside,
)
from onceflow.engine.event_time.windowed_table import (
    CLOSING,
    WindowedCodec,
    WindowSet,
    WindowWrapper,
)
from onceflow.engine.execution.engine_loop import WrongThread, from_any_thread
from onceflow.engine.execution.event import current_record
from onceflow.engine.serde.json_codec import is_json
from onceflow.engine.serde.object_state import ANY, Items, UnstorableError, capture, restore
from onceflow.engine.serde.typed_json import (
    BY_TYPE,
    noted_row,
    read_value,
    state_in,
    with_state,
    write_value,
)
from onceflow.engine.stores.query_lookup import FoundRow
from onceflow.engine.stores.stored_table import StoredTable, check_merge, given_ms
from onceflow.engine.stores.table_partition import ABSENT, Cell
from onceflow.engine.stores.typed_values import presented_row
from onceflow.engine.stores.window_type import RowFormat, WindowType
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.decisions.event_time.fixed_windows import HoppingWindows
    from onceflow.engine.stores.table_codec import PlainCodec


def with_sliding(table: StoredTable, merge: Any, grace: Any) -> SlidingWrapper:
    """Let the windows of a table end at each record."""
    is_plain = table.WindowWrapper is WindowWrapper and not table.is_global
    if not is_plain or table.closes_windows() or not is_json(table.value_serializer):
        raise ConfigError(
            f"Table {table.name}: sliding windows cannot be combined with on_window_close (they "
            "never close), set tables, global tables, or values that are not stored as JSON. No "
            "records were processed. Remove the conflicting option."
        )
    check_merge(table.name, merge)
    size_ms = int(cast("HoppingWindows", table.windows).size_s) * 1000
    grace_ms = given_ms(table.name, grace=grace)
    try:
        windows = SlidingWindows(size_ms, merge, grace_ms)
    except ConfigError as error:
        raise ConfigError(f"Table {table.name}: {error}") from error
    part = partial(SlidingPartition, windows)
    kind = CLOSING._replace(part=part, codec=SlidingCodec, grace=windows)
    table.become(kind._replace(window_type=SlidingWindowType(windows)))
    return SlidingWrapper(table)


@dataclass(frozen=True)
class SlidingWindowType(WindowType):
    """Sliding windows, which are stored as blocks of time and merged when they are read."""

    windows: SlidingWindows

    name = "sliding windows"
    row_format = RowFormat.BLOCK
    lookback_trait = "window size"

    @property
    def lookback_ms(self) -> int:
        """The window size, because a window ends at the timestamp of the read."""
        return self.windows.size_ms

    def manifest_traits(self) -> dict[str, str]:
        """Return the window size."""
        return {self.lookback_trait: f"{self.lookback_ms} ms"}

    def query_results(self, rows: Sequence[FoundRow], at_ms: int | None) -> Iterator[FoundRow]:
        """Yield, per partition, the window that ends at ``at_ms`` or at the key's newest record."""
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
            values = values_between(contents.get, windows.size_ms, start_ms, end_ms)
            if values:
                value = merged(windows.merge, values)
                yield FoundRow(value, (start_ms / 1000, end_ms / 1000), partition)


class Encoded(NamedTuple):
    """A mutable value as a row with its decoder, so that each merge gets its own copy."""

    row: bytes
    read: Callable[[bytes], Any]


_FIXED = frozenset({int, float, bool, str})
"""Classes of immutable values."""


_EXACT = frozenset({int, str, bytes})
"""Classes of keys that are encoded alike if they are equal."""


def released(value: Any) -> Any:
    """Return the value that `SlidingCodec.held` was given, or one that equals it."""
    return value.read(value.row) if value.__class__ is Encoded else value


def merged(merge: Callable[[Any, Any], Any], values: list[Any]) -> Any:
    """Merge held values, at least one, in their order."""
    if Encoded not in map(type, values):
        return reduce(merge, values)
    return reduce(merge, map(released, values))


class SlidingCodec(WindowedCodec):
    """Encodes blocks, and the values in them."""

    def __init__(self, plain: PlainCodec) -> None:
        super().__init__(plain, self._row_of, self._content_of)
        self._declared = declared = plain.values.declared
        self._write = write_value if declared is None else declared.written
        self._read = read_value if declared is None else declared.read
        values = Items(list, ANY if declared is None else declared.form)
        self._forms = {times: Items(list, values, (ANY,) * times) for times in (1, 2)}
        """The forms of a block's row, by the number of its lists of times."""

    def held(self, value: Any) -> Any:
        """Return a value as blocks hold it."""
        cls = value.__class__
        # JSON has only finite numbers, whose difference to themselves is 0.
        if cls in _FIXED and (cls is not float or value - value == 0.0):
            return value
        return Encoded(self._write(value)[0], self._read)

    def held_merged(self, merge: Callable[[Any, Any], Any], values: list[Any]) -> Any:
        return self.held(merged(merge, values))

    def _row_of(self, content: Content) -> bytes:
        firsts, lasts, values = content
        times = [firsts] if firsts is lasts else [firsts, lasts]
        if self._declared is not None:
            return self._declared_row(times, [*map(released, values)])
        if Encoded not in map(type, values):
            return plain_json([*times, values])
        return write_value([*times, list(map(released, values))])[0]

    def _declared_row(self, times: list[list[int]], values: list[Any]) -> bytes:
        block = [*times, values]
        row = presented_row(block)
        try:
            return with_state(row, capture(block, self._forms[len(times)]), BY_TYPE)
        except UnstorableError:
            return row  # The class's own library restores the values, as `held` has checked.

    def _content_of(self, row: bytes) -> Content:
        found = None if self._declared is None else state_in(row, BY_TYPE)
        block = read_value(row) if found is None else found[0]
        *times, values = block if found is None else restore(block, self._forms[len(block) - 1])
        if found is None and self._declared is not None:
            values = [self._read(noted_row(each)) for each in values]
        return Content(times[0], times[-1], list(map(self.held, values)))


class SlidingPartition(GracePartition):
    """One partition of a table with sliding windows. The value of a cell is a `Content`."""

    __slots__ = ("keys", "windows")
    has_blocks = has_contents = True

    def __init__(self, windows: SlidingWindows, codec: Any, number: int, store: Any) -> None:
        super().__init__(windows, codec, number, store)
        self.windows = windows
        self.keys: dict[Any, KeyBlocks] = {}

    def of_key(self, key: Any) -> KeyBlocks:
        cls = key.__class__
        if cls not in _EXACT:
            return KeyBlocks(self, key)
        found = self.keys.get((cls, key))
        if found is None:
            found = self.keys[cls, key] = KeyBlocks(self, key)
        return found

    def end(self) -> None:
        """Forget the blocks whose cells are forgotten."""
        super().end()
        if not self.by_store_key:
            self.keys.clear()


class KeyBlocks:
    """The blocks of one key in a partition."""

    __slots__ = ("_blocks", "_cells", "_key", "_part")

    def __init__(self, part: SlidingPartition, key: Any) -> None:
        self._part = part
        self._key = key
        self._cells: dict[Block, Cell] = {}
        windows = part.windows
        merge = partial(cast("SlidingCodec", part.codec).held_merged, windows.merge)
        self._blocks = Blocks(self.read, merge, windows.size_ms)

    def _cell(self, block: Block) -> Cell:
        cell = self._cells[block] = self._part.cell((self._key, bounds_s(block)))
        return cell

    def read(self, block: Block) -> Content | None:
        """Return the content of a block; None if it is not there."""
        cell = self._cells.get(block) or self._cell(block)
        content = cell.value if cell.fresh else self._part.read(cell)
        return None if content is ABSENT else content

    def change(self, at_ms: int, change: Callable[[Any], Any]) -> None:
        """Replace the value at a time, as `Blocks.changed`."""
        for block, content in self._blocks.changed(at_ms, change).items():
            self._part.hold(self._cells.get(block) or self._cell(block), content)


class SlidingWrapper(GraceWrapper):
    """A table with windows that end at each record."""

    ValueType = MergedSet

    def values_at(self, key: Any, timestamp: float) -> list[Any]:
        """Return the values of the window that ends at a time, as they are held."""
        table = self.table
        part = table.part_for_read()
        read = _committed(table, key) if part is None else part.of_key(key).read
        last_ms, size_ms = round(timestamp * 1000), table.grace.size_ms
        return values_between(read, size_ms, last_ms - size_ms, last_ms)

    @from_any_thread
    def at(self, key: Any, timestamp: float) -> Any:
        """Return the value of the window that ends at a time, or ABSENT."""
        values = self.values_at(key, timestamp)
        return merged(self.table.grace.merge, values) if values else ABSENT

    def change(self, key: Any, event: Any, change: Callable[[Callable[[], Any]], Any]) -> None:
        """Replace the value at the time of a record; a late record is set aside."""
        table = self.table
        try:
            part = table.part_for_write()
        except WrongThread as wrong:
            wrong.loop.call(self.change, key, event, change)
            return
        timestamp = self.get_timestamp(event)
        at_ms = round(timestamp * 1000)
        if timestamp < self.late_bounds(part, event).some_before_s:
            set_aside(table, part, event, [((at_ms - part.windows.size_ms) / 1000, timestamp)])
            return

        def changed(present: Any) -> Any:
            value = part.codec.held(
                change(lambda: table.__missing__(key) if present is None else released(present))
            )
            if value.__class__ is Encoded:
                part.changed_bytes += len(value.row)
            return value

        part.of_key(key).change(at_ms, changed)

    def __contains__(self, key: Any) -> bool:
        return bool(self.values_at(key, self.get_timestamp()))

    def __setitem__(self, key: Any, value: Any) -> None:
        if not isinstance(value, WindowSet):
            self.change(key, current_record(), lambda _: value)

    @from_any_thread
    def __delitem__(self, key: Any) -> None:
        raise ConfigError(
            f"Table {self.name}: {key!r} cannot be deleted, because values in sliding windows are "
            "removed only when they expire. The current transaction was not committed. Set the "
            "value at the record's timestamp instead, as in table[key] = 0."
        )


def _committed(table: Any, key: Any) -> Read:
    """Return the function that reads the committed blocks of a key."""

    def read(block: Block) -> Content | None:
        content = table.committed((key, bounds_s(block)))
        return None if content is ABSENT else content

    return read
