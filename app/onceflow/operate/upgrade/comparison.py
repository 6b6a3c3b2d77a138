"""Compares a rebuilt table with its predecessor, by folding the changelogs of both."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from hashlib import blake2b
from itertools import chain
from operator import eq
from typing import Any, Final, NamedTuple

from onceflow.columns.json_parsing import plain_json
from onceflow.decisions.joins.stream_join import JoinInterval
from onceflow.decisions.upgrade.manifest import TablePlan
from onceflow.engine.stores.value_codec import comparable
from onceflow.engine.tables.row_layouts import (
    AggregateShape,
    SessionsShape,
    Shape,
    TableShape,
    TimedShape,
    VersionedShape,
    WaitingShape,
    Window,
    with_row_format,
)
from onceflow.engine.tables.table import WINDOW_TYPES
from onceflow.errors import DeserializationError, TaskCorrupted
from onceflow.kafka.records import Run
from onceflow.operate.state.table_entries import (
    EntryKey,
    entries_of,
    is_due,
    is_internal,
    shown_value,
)
from onceflow.operate.state.table_reader import fold
from onceflow.safe_text import moment
from onceflow.state.restore import KeyLayout

_ROW_BYTES_MAX: Final = 128
"""The length from which only the beginning and a digest of a value are held in memory."""

_SHOWN_BYTES: Final = 60
"""How much of a value an example shows."""

_DIGEST: Final = b"\xff\x00digest"
"""The beginning of a value that was shortened."""

_DIGEST_BYTES: Final = 16

_SHAPES: Final[dict[str, Shape]] = {
    "table": TableShape(KeyLayout.PLAIN, json_keys=True, json_values=True),
    "set": TableShape(KeyLayout.SETS, json_keys=True, json_values=True),
    "windowed set": TableShape(KeyLayout.WINDOWED_SETS, json_keys=True, json_values=True),
    "windows": TableShape(KeyLayout.WINDOWED, json_keys=True, json_values=True),
    "timers": TimedShape(KeyLayout.WINDOWED, json_keys=True, json_values=True),
    "wall-clock timers": TimedShape(KeyLayout.WINDOWED, json_keys=True, json_values=True),
    "versioned": VersionedShape(KeyLayout.WINDOWED, json_keys=True, json_values=True),
}

_DECLARED_SHAPES: Final[dict[str, type[Shape]]] = {
    "aggregate": AggregateShape,
    "session aggregate": SessionsShape,
}
"""Kinds whose rows can be decoded only with the table's declaration."""

_UNREADABLE: Final = (DeserializationError, TaskCorrupted, ValueError, TypeError)
"""What decoding raises for the rows of another kind of table."""


def shape_for(table: TablePlan, declared: Iterable[Shape]) -> Shape | None:
    """Return the decoder for a standby's table; None if its rows cannot be compared.

    Args:
        table: its plan.
        declared: the shapes that the code at hand has under its name, or that of its source.
    """
    kind = table.definition.traits.get("kind", "")
    if (interval := interval_of(table)) is not None:
        return WaitingShape(KeyLayout.WINDOWED, json_keys=True, json_values=True, interval=interval)
    if kind in WINDOW_TYPES and not table.definition.owner:
        shape = TableShape(KeyLayout.WINDOWED, json_keys=True, json_values=True)
        return with_row_format(shape, WINDOW_TYPES[kind].row_format)
    if kind not in _DECLARED_SHAPES:
        return None if table.definition.owner else _SHAPES.get(kind)
    fitting = (each for each in declared if type(each) is _DECLARED_SHAPES[kind])
    return None if table.difference else next(fitting, None)


def has_timers(table: TablePlan) -> bool:
    """Return whether a table holds timers that the user has declared."""
    return table.definition.traits.get("kind") == "timers" and not table.definition.owner


def lookback_ms(table: TablePlan) -> int:
    """Return `WindowType.lookback_ms` for a table of which only the manifest is known."""
    window_type = WINDOW_TYPES.get(table.definition.traits["kind"])
    return 0 if window_type is None else trait_ms(table, window_type.lookback_trait)


def trait_ms(table: TablePlan, trait: str) -> int:
    """Return a duration such as the window size; 0 if the table has none."""
    return int(table.definition.traits.get(trait, "0").removesuffix(" ms"))


def interval_of(table: TablePlan) -> JoinInterval | None:
    """Return the interval of a join buffer; None for other tables."""
    text = table.definition.traits.get("interval")
    return None if text is None else JoinInterval(*map(int, text.removesuffix(" ms").split(" to ")))


class RowPlace(NamedTuple):
    """A store key and its partition, which is 0 if the tables have different partition counts."""

    number: int
    store_key: bytes


class Difference(NamedTuple):
    """An entry that differs, with its values in both versions; None where it is missing.

    The value of a timer is preceded by its window, which begins at the time that it is set for.
    """

    key: EntryKey
    active: Any
    standby: Any


class Outcome(NamedTuple):
    """The result of a comparison.

    Attributes:
        compared: the number of entries that were compared.
        differences: the entries that differ, in no particular order.
        unsettled: the number of rows that were left out because they were changing.
        has_due: whether the standby has yet to close entries that the active version has closed.
    """

    compared: int
    differences: list[Difference]
    unsettled: int
    has_due: bool


class Comparison:
    """The rows of a table in both versions, as far as their changelogs have been applied.

    Args:
        shape: the decoder for the rows of both tables.
        changelogs: the topics of the active version's table and of the standby's.
        is_copartitioned: whether both have the same number of partitions.
        has_timers: whether the entries are timers, of which a key has at most one.

    Attributes:
        is_readable: False once a row has turned out to belong to another kind of table.
    """

    def __init__(
        self, shape: Shape, changelogs: tuple[str, str], *, is_copartitioned: bool, has_timers: bool
    ) -> None:
        self.changelogs = changelogs
        self.is_readable = True
        self._shape = shape
        self._is_copartitioned = is_copartitioned
        self._has_timers = has_timers
        self._has_simple_rows = type(shape) is TableShape
        self._active: dict[int, dict[bytes, bytes]] = defaultdict(dict)
        self._standby: dict[int, dict[bytes, bytes]] = defaultdict(dict)
        self._unequal: set[RowPlace] = set()
        self._touched: dict[str, set[RowPlace]] = {}
        """The rows that were written since the last comparison; empty before the first."""
        self._changing: dict[str, set[RowPlace]] = {}
        """The rows that were written since `watch`. Both are by changelog."""

    def apply(self, run: Run) -> None:
        """Apply records of one of the two changelogs. Each may be applied on its own thread."""
        number = run.number if self._is_copartitioned else 0
        rows = (self._active if run.topic == self.changelogs[0] else self._standby)[number]
        try:
            changed = fold(self._shape.layout, run.keys, run.values) if self.is_readable else {}
        except _UNREADABLE:
            self.is_readable = False
            return
        if self._shape.layout is not KeyLayout.PLAIN or self._shape.notes:
            changed = {k: row for k, row in changed.items() if not is_internal(self._shape, k)}
        for store_key, row in changed.items():
            if row is None:
                rows.pop(store_key, None)
            elif len(row) > _ROW_BYTES_MAX and self._has_simple_rows:
                rows[store_key] = _shortened(row)
            else:
                rows[store_key] = row
        for written in (self._touched, self._changing):
            if run.topic in written:
                written[run.topic].update(RowPlace(number, store_key) for store_key in changed)

    def watch(self, *, is_active: bool) -> None:
        """Leave the rows that a version changes from now on out of the next comparison."""
        self._changing[self.changelogs[0 if is_active else 1]] = set()

    def compare(
        self, closed_ms: Callable[[int], tuple[int | None, int | None]], *, is_paused: bool
    ) -> Outcome | None:
        """Compare the tables; return None if their rows cannot be decoded. Blocks.

        Args:
            closed_ms: returns for a partition up to when entries of the active version's table and
                of the standby's are due, as `is_due` takes it.
            is_paused: whether both changelogs reflect the same input, so that no row is left out.
        """
        changing = set[RowPlace]().union(*(() if is_paused else self._changing.values()))
        self._changing = {}
        self._update_unequal()
        by_partition: dict[int, list[bytes]] = defaultdict(list)
        for number, store_key in self._unequal - changing:
            by_partition[number].append(store_key)
        differences, has_due = list[Difference](), False
        try:
            for number, store_keys in by_partition.items():
                active_ms, standby_ms = closed_ms(number)
                active, _ = self._open_entries(self._active[number], store_keys, active_ms)
                standby, due = self._open_entries(self._standby[number], store_keys, standby_ms)
                differences += _differences(active, standby)
                has_due |= due > 0
        except _UNREADABLE:
            self.is_readable = False
        if not self.is_readable:
            return None
        only_standby = sum(key not in self._active[number] for number, key in self._unequal)
        unsettled = len(self._unequal & changing)
        compared = sum(map(len, self._active.values())) + only_standby - unsettled
        return Outcome(max(compared, len(differences)), differences, unsettled, has_due)

    def _update_unequal(self) -> None:
        active, standby = self._active, self._standby
        touched = set[RowPlace]().union(*self._touched.values())
        self._unequal -= touched
        every = (
            (number, key)
            for number in active.keys() | standby.keys()
            for key in chain(active[number], standby[number].keys() - active[number].keys())
        )
        # Rows that differ only in their spelling are not decoded again while output is paused.
        is_same = _is_same if self._has_simple_rows else eq
        self._unequal.update(
            RowPlace(number, key)
            for number, key in (touched if self._touched else every)
            if not is_same(active[number].get(key), standby[number].get(key))
        )
        self._touched = {topic: set() for topic in self.changelogs}

    def _open_entries(
        self, rows: dict[bytes, bytes], store_keys: Collection[bytes], closed_ms: int | None
    ) -> tuple[dict[EntryKey, Any], int]:
        """Return the entries in some rows that are not due, and the number of those that are."""
        entries = entries_of(self._shape, ((key, rows.get(key)) for key in store_keys))
        found = {key: at for key, at in entries.items() if not is_due(self._shape, key, closed_ms)}
        due = len(entries) - len(found)
        if self._has_timers:
            return {key._replace(window=None): (key.window, at) for key, at in found.items()}, due
        return found, due

    def differs_at(self, store_key: bytes) -> bool:
        """Return whether an entry of a plain table differs in any partition."""
        return not all(
            _is_same(self._active[number].get(store_key), self._standby[number].get(store_key))
            for number in self._active.keys() | self._standby.keys()
        )

    def first_start_ms(self) -> int | None:
        """Return when the earliest window or session of both tables begins. Blocks."""
        partitions = chain(self._active.values(), self._standby.values())
        keys = (key for rows in partitions for key in entries_of(self._shape, rows.items()))
        try:
            return min((key.window.start_ms for key in keys if key.window), default=None)
        except _UNREADABLE:
            self.is_readable = False
            return None

    def describe(self, difference: Difference, versions: tuple[str, str]) -> str:
        """Return a difference as a line, with the ids of the active version and the standby."""
        key = difference.key
        since = f" in the window from {_time_of(key.window)}" if key.window else ""
        values = map(self._describe_value, difference[1:])
        both = ", ".join(f"{value} in {name}" for value, name in zip(values, versions, strict=True))
        return f"{_cut(plain_json(self._shape.key(key.inner)))}{since} ({both})"

    def _describe_value(self, value: Any) -> str:
        if value is None:
            return "no timer" if self._has_timers else "no entry"
        if self._has_timers:
            return f"a timer for {_time_of(value[0])}"
        if isinstance(value, bytes) and value.startswith(_DIGEST):
            return _cut(value[len(_DIGEST) + _DIGEST_BYTES :])
        return _cut(plain_json(shown_value(self._shape, value)))


def _differences(active: dict[EntryKey, Any], standby: dict[EntryKey, Any]) -> Iterator[Difference]:
    for key in chain(active, (key for key in standby if key not in active)):
        if not _is_same(active.get(key), standby.get(key)):
            yield Difference(key, active.get(key), standby.get(key))


def _is_same(one: Any, other: Any) -> bool:
    """Return whether two values are equal, however they are spelled."""
    if isinstance(one, bytes) and isinstance(other, bytes):
        if one == other or not (one.startswith(_DIGEST) or other.startswith(_DIGEST)):
            return one == other or comparable(one) == comparable(other)
        return _digest(one) == _digest(other)
    match one, other:
        case (Window() as window, value), (Window() as other_window, other_value):
            return window.start_ms == other_window.start_ms and _is_same(value, other_value)
        case _:
            return one == other


def _digest(value: bytes) -> bytes:
    if value.startswith(_DIGEST):
        return value[len(_DIGEST) :][:_DIGEST_BYTES]
    return blake2b(comparable(value), digest_size=_DIGEST_BYTES).digest()


def _shortened(value: bytes) -> bytes:
    return _DIGEST + _digest(value) + value.lstrip()[: _SHOWN_BYTES + 1]


def _cut(text: bytes) -> str:
    shown = " ".join(text[:_SHOWN_BYTES].decode(errors="replace").split())
    return shown + ("..." if len(text) > _SHOWN_BYTES else "")


def _time_of(window: Window) -> str:
    return f"{moment(window.start_ms / 1000)} UTC"
