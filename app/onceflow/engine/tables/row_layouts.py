"""Decodes the rows of all kinds of tables, and says where the rows of a key lie in a store.

No code of the application decodes anything unless a `TableShape.decode` says so: a pickled value is
shown as bytes. JSON is shown as JSON, other bytes as text, or as hexadecimal digits if they are not
UTF-8.

A key that somebody types is text. It is compared with stored bytes in every form that it may have
there: as a JSON string, as a JSON value, and as raw text.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, NamedTuple

import orjson
from faust.exceptions import DecodeError

from onceflow.columns import sessions
from onceflow.columns.aggregate_rows import GRACE_KEY as GRACE_KEY_OF_AGGREGATE
from onceflow.columns.aggregate_rows import (
    NUMBERS_KEY,
    SIZE_KEY,
    START_BYTES,
    RowCodec,
    window_prefix,
    window_start_ms,
)
from onceflow.columns.aggregate_spec import AggregateSpec
from onceflow.columns.json_parsing import plain_json, read_json, text_or_digits
from onceflow.decisions.event_time.versioned_values import Head
from onceflow.decisions.joins.stream_join import JoinInterval, Side
from onceflow.engine.serde.json_codec import is_json, write_json
from onceflow.engine.serde.typed_json import is_noted, read_value
from onceflow.engine.stores.window_type import RowFormat
from onceflow.engine.tables.aggregate import WindowedAggregate
from onceflow.engine.tables.timers import Timers
from onceflow.engine.tables.versioned_table import VersionedTable
from onceflow.state import versioned_rows
from onceflow.state.join_buffer_rows import unpack_block
from onceflow.state.keys import (
    BOUNDS_BYTES,
    GRACE_KEY,
    SIDES_KEY,
    encode_seconds,
    record_key,
    split_window_key,
)
from onceflow.state.restore import KeyLayout
from onceflow.state.set_rows import bare, set_prefix, shown, split_row
from onceflow.state.timer_rows import ROWS_FROM, unpack, without_page

SET_LAYOUTS = {KeyLayout.SETS: False, KeyLayout.WINDOWED_SETS: True}
"""Key layouts of set tables, and whether they have windows."""

_WINDOWED = (KeyLayout.WINDOWED, KeyLayout.WINDOWED_SETS)


_NESTED_SURELY = 100
"""JSON with at most so many levels can be written wherever it could be read."""

_FOREVER_MS = 253_402_300_799_000
"""The end of the year 9999, as the end of the time of present values."""


class Window(NamedTuple):
    """Start and end of a window in milliseconds since 1970, as in the keys of the changelog."""

    start_ms: int
    end_ms: int


_ALL_TIME = Window(0, 1 << 62)
"""The window of a key whose row contains the windows."""


class RowKey(NamedTuple):
    """Parts of a row's key: the bytes of the key, its window, and the member of a set."""

    inner: bytes
    window: Window | None = None
    member: bytes | None = None


@dataclass(frozen=True, slots=True)
class TableShape:
    """Decoder for the rows of a table.

    Attributes:
        layout: layout of the store keys.
        json_keys, json_values: whether keys and values are JSON.
        open_ms: distance from a window's end back to its last moment. It is negative by default,
            because Faust writes an earlier end: ``[10.0,19.9]`` contains all times before 20.
        size_ms: length of the longest window; None if it is not known.
        decode: decodes encoded values and members; None shows them as `plain` does.
    """

    layout: KeyLayout
    json_keys: bool
    json_values: bool
    open_ms: int = -99
    size_ms: int | None = None
    decode: Callable[[bytes], Any] | None = None
    rows_from: ClassVar[bytes] = b""
    """The first store key of the table's own rows."""

    @property
    def bounds_bytes(self) -> int | None:
        """Length of what stands before a key in store keys and differs by window.

        None if the rows of a key can only be found by looking at all of them.
        """
        return BOUNDS_BYTES if self.layout in _WINDOWED else 0

    @property
    def has_members(self) -> bool:
        """Whether a key has a row for each member of a set."""
        return self.layout in SET_LAYOUTS

    @property
    def is_single(self) -> bool:
        return self.layout is KeyLayout.PLAIN

    def own_key(self, form: bytes) -> bytes:
        """Return what stands in a store key for a key, behind the bounds of windows."""
        return set_prefix(shown(form)) if self.has_members else form

    def bounds_from(self, start_ms: int) -> bytes:
        """Return the first bounds of windows that start at a time or later."""
        return encode_seconds(start_ms / 1000)

    @property
    def notes(self) -> tuple[bytes, ...]:
        """The store keys of rows that are not the table's own."""
        return (GRACE_KEY, SIDES_KEY) if self.layout is KeyLayout.WINDOWED else ()

    def split(self, store_key: bytes) -> RowKey:
        if self.layout is KeyLayout.PLAIN:
            return RowKey(store_key)
        if self.layout is KeyLayout.WINDOWED:
            return RowKey(split_window_key(store_key).inner, _window(store_key))
        windowed = SET_LAYOUTS[self.layout]
        bounds, inner, member = split_row(store_key, windowed=windowed)
        return RowKey(inner, _window(bounds) if windowed else None, member)

    def key(self, inner: bytes) -> Any:
        """Return a key in a form that JSON has."""
        is_inside = self.layout is not KeyLayout.PLAIN
        return plain(bare(inner) if is_inside else inner, is_json=self.json_keys)

    def record_key(self, inner: bytes) -> bytes:
        """Return a key as the records have it that chose the row's partition."""
        found = inner if self.layout is KeyLayout.PLAIN else bare(inner)
        return record_key(inner) if found is inner else found

    def values(self, key: RowKey, row: bytes) -> list[tuple[Window | None, Any]]:
        """Return the values in a row as JSON can have them, each with its window.

        The value of a row in a set table is the member.
        """
        if key.member is None:
            return [(key.window, self.value(row))]
        return [(key.window, self.value(key.member if self.decode else bare(key.member)))]

    def value(self, raw: bytes | None) -> Any:
        """Return a value, by default in a form that JSON has."""
        if self.decode is not None and raw is not None:
            return self.decode(raw)
        return plain(raw, is_json=self.json_values)


@dataclass(frozen=True, slots=True)
class TimedShape(TableShape):
    """Decoder for the rows of timers and sessions, each of which has windows of its own.

    Attributes:
        gap_ms: how long after its last record a session ends.
    """

    open_ms: int = 0
    gap_ms: int = 0
    rows_from: ClassVar[bytes] = ROWS_FROM
    bounds_bytes: ClassVar[int] = 0  # pyright: ignore[reportIncompatibleMethodOverride]

    def own_key(self, form: bytes) -> bytes:
        """Return the store key of a key's first row."""
        return ROWS_FROM + form

    def split(self, store_key: bytes) -> RowKey:
        return RowKey(split_window_key(without_page(store_key)).inner, _ALL_TIME)

    def values(self, key: RowKey, row: bytes) -> list[tuple[Window | None, Any]]:
        """Return windows and values; a timer's window ends when the timer is due."""
        del key
        return [
            (Window(first_ms, last_ms + self.gap_ms), self.value(raw))
            for first_ms, last_ms, raw in unpack(row).spans
        ]


@dataclass(frozen=True, slots=True)
class WaitingShape(TableShape):
    """Decoder for the records that wait in a join, each with the times of possible partners."""

    open_ms: int = 0
    interval: JoinInterval = field(kw_only=True)
    bounds_bytes: ClassVar[None] = None  # pyright: ignore[reportIncompatibleMethodOverride]

    def split(self, store_key: bytes) -> RowKey:
        _, text, *_ = orjson.loads(split_window_key(store_key).inner)
        key = text.encode() if isinstance(text, str) else bytes.fromhex(text["hex"])
        return RowKey(key, _ALL_TIME, store_key)

    def key(self, inner: bytes) -> Any:
        """Return the key of a record in a form that JSON has."""
        return plain(inner, is_json=True)

    def values(self, key: RowKey, row: bytes) -> list[tuple[Window | None, Any]]:
        """Return windows and values, each with its side of the join."""
        side = Side(orjson.loads(split_window_key(key.member or b"").inner)[0])
        first_ms, last_ms = self.interval.around(side)
        return [
            (Window(at_ms + first_ms, at_ms + last_ms), {side.value: plain(value, is_json=True)})
            for at_ms, _, value in unpack_block(row)
        ]


@dataclass(frozen=True, slots=True)
class VersionedShape(TableShape):
    """Decoder for the rows of tables with a history, each of which has several versions."""

    open_ms: int = 1
    is_single: ClassVar[bool] = True  # pyright: ignore[reportIncompatibleMethodOverride]
    bounds_bytes: ClassVar[int] = 0  # pyright: ignore[reportIncompatibleMethodOverride]

    def own_key(self, form: bytes) -> bytes:
        """Return the store key of the row that leads to all others, and has the present value."""
        return versioned_rows.HEADS_FROM + form

    def split(self, store_key: bytes) -> RowKey:
        """Take a store key apart; the bounds in it tell the rows of a key apart."""
        bounds, inner = store_key[:BOUNDS_BYTES], split_window_key(store_key).inner
        return RowKey(inner, _ALL_TIME, bounds)

    def values(self, key: RowKey, row: bytes) -> list[tuple[Window | None, Any]]:
        """Return the values, and the time for which each was valid."""
        del key
        content = versioned_rows.unpack(row)
        if isinstance(content, Head):
            versions = [(_FOREVER_MS, content.latest)]
        else:
            versions = [*zip(content.ends_ms, content.versions, strict=False)]
        return [
            (Window(since_ms, end_ms), self.value(raw))
            for end_ms, (since_ms, raw) in versions
            if raw is not None
        ]


@dataclass(frozen=True, slots=True)
class AggregateShape:
    """Decoder for the rows of a columnar windowed aggregate."""

    spec: AggregateSpec
    layout: KeyLayout = KeyLayout.PLAIN
    notes: tuple[bytes, ...] = (GRACE_KEY_OF_AGGREGATE, NUMBERS_KEY, SIZE_KEY)
    rows_from: ClassVar[bytes] = b""
    open_ms: ClassVar[int] = 1
    bounds_bytes: ClassVar[int] = START_BYTES
    has_members: ClassVar[bool] = False
    is_single: ClassVar[bool] = False

    @property
    def size_ms(self) -> int | None:
        return self.spec.size_ms

    def own_key(self, form: bytes) -> bytes:
        """Return what stands in a store key for a key, behind the start of its window."""
        return self.rows_from + form

    def bounds_from(self, start_ms: int) -> bytes:
        """Return the first bounds of windows that start at a time or later."""
        return self.rows_from + window_prefix(start_ms)

    def split(self, store_key: bytes) -> RowKey:
        start_ms = window_start_ms(store_key)
        window = Window(start_ms, start_ms + self.spec.size_ms)
        return RowKey(store_key[START_BYTES:], window)

    def key(self, inner: bytes) -> Any:
        """Return a key in a form that JSON has."""
        return plain(inner, is_json=False)

    def record_key(self, inner: bytes) -> bytes:
        """Return a key as the records have it, which is the same."""
        return inner

    def values(self, key: RowKey, row: bytes) -> list[tuple[Window | None, Any]]:
        """Return the aggregates by name, with their window.

        Raises:
            TaskCorrupted: the row was written with different aggregates.
        """
        _, count, numbers = RowCodec(self.spec.numbers).unpack_row(row)
        return [(key.window, self.named(count, numbers))]

    def named(self, count: int, numbers: Iterable[int | float]) -> dict[str, int | float | None]:
        known: dict[str, int | float] = dict(zip(self.spec.numbers, numbers, strict=True))
        known["count"] = count
        if "sum" in known and count:
            known["mean"] = known["sum"] / count
        return {name: known.get(name) for name in self.spec.aggregates}


@dataclass(frozen=True, slots=True)
class SessionsShape(AggregateShape):
    """Decoder for the rows of a columnar aggregate with sessions: a key has several."""

    rows_from: ClassVar[bytes] = sessions.ROWS_FROM
    open_ms: ClassVar[int] = 0
    bounds_bytes: ClassVar[int] = 0

    def split(self, store_key: bytes) -> RowKey:
        return RowKey(store_key[len(self.rows_from) :], _ALL_TIME)

    def values(self, key: RowKey, row: bytes) -> list[tuple[Window | None, Any]]:
        del key
        gap_ms = self.spec.gap_ms or 0
        _, found = sessions.SessionRows(self.spec.numbers).unpack(row)
        return [
            (Window(each.first_ms, each.last_ms + gap_ms), self.named(each.records, each.numbers))
            for each in found
        ]


Shape = TableShape | AggregateShape


def show_encoded(shape: Shape) -> Shape:
    """Return a decoder that leaves the application's values encoded, as hexadecimal digits.

    It is the same one if the values are not encoded by the application's types.
    """
    is_own = isinstance(shape, AggregateShape | WaitingShape)
    return shape if is_own else replace(shape, decode=bytes.hex)


@dataclass(frozen=True, slots=True)
class RowWish:
    """Filters for rows; by default every row matches.

    Attributes:
        keys: allowed bytes of the key; None: any.
        prefixes: allowed first bytes of the key.
        moment_ms: time that the window of the row must contain.
        until_ms: the window may also begin later, up to this time; None: it may not.
    """

    keys: frozenset[bytes] | None = None
    prefixes: tuple[bytes, ...] = (b"",)
    moment_ms: int | None = None
    until_ms: int | None = None

    def takes(self, key: RowKey, open_ms: int = 0) -> bool:
        """Return whether a row matches; ``open_ms`` is that of its shape."""
        if self.keys is not None and key.inner not in self.keys:
            return False
        return key.inner.startswith(self.prefixes) and self.covers(key.window, open_ms)

    def covers(self, window: Window | None, open_ms: int = 0) -> bool:
        """Return whether a window matches; ``open_ms`` is that of its shape."""
        if self.moment_ms is None:
            return True
        until_ms = self.moment_ms if self.until_ms is None else self.until_ms
        return (
            window is not None
            and window.start_ms <= until_ms
            and self.moment_ms <= window.end_ms - open_ms
        )


def forms_of_key(text: str) -> Iterator[bytes]:
    """Yield all forms that the key ``text`` may have in a changelog, the usual one first."""
    yield plain_json(text)
    raw = text.encode(errors="surrogateescape")  # it need not be UTF-8
    yield raw
    yield orjson.dumps(str(raw))
    with suppress(ValueError, RecursionError):
        yield plain_json(read_json(text))


def forms_of_prefix(text: str) -> tuple[bytes, ...]:
    """Return all forms in which a key that begins with ``text`` may begin in a changelog."""
    raw = text.encode(errors="surrogateescape")  # it need not be UTF-8
    return raw, plain_json(text)[:-1], orjson.dumps(str(raw)[:-1])[:-1]


def plain(raw: bytes | None, *, is_json: bool) -> Any:
    """Decode bytes as JSON or text, or else return ``{"hex": digits}``; None stays None.

    Numbers that JSON does not have become text, such as ``"NaN"``, and so does JSON that is nested
    too deeply for Python to read or write.
    """
    if raw is None:
        return None
    if is_json:
        if b"null" in raw and is_noted(raw):
            raw = _with_numbers(raw)
        try:
            value = read_json(raw, str)
            if raw.count(b"[") + raw.count(b"{") > _NESTED_SURELY:
                _check_depth(value)
        except (ValueError, RecursionError):
            pass  # It is shown as text.
        else:
            return value
    return text_or_digits(raw)


def _with_numbers(row: bytes) -> bytes:
    """Return a table's row with the numbers that have null there, and a note behind it."""
    try:
        return write_json(read_value(row))
    except (DecodeError, ValueError, TypeError):
        return row


def _check_depth(value: Any) -> None:
    """Raise RecursionError unless a value can be written from a hundred calls further down."""
    for _ in range(_NESTED_SURELY):
        value = [value]
    plain_json(value)


def order_of(key: RowKey) -> tuple[bytes, Window, bytes]:
    """Return the sort key of a row: key, window, member."""
    return key.inner, key.window or Window(0, 0), key.member or b""


def _window(store_key: bytes) -> Window:
    parts = split_window_key(store_key)
    return Window(round(parts.start_s * 1000), round(parts.end_s * 1000))


def shape_of(source: Any) -> Shape:
    """Return the decoder for the rows of a table or an aggregate."""
    if isinstance(source, WindowedAggregate):
        is_session = source.spec.gap_ms is not None
        return SessionsShape(source.spec) if is_session else AggregateShape(source.spec)
    of_json = is_json(source.key_serializer), is_json(source.value_serializer)
    if isinstance(source, Timers):
        return TimedShape(source.layout, *of_json)
    if isinstance(source, VersionedTable):
        return VersionedShape(source.layout, *of_json)
    if isinstance(source.grace, JoinInterval):
        return WaitingShape(source.layout, *of_json, interval=source.grace)
    size_ms = None if source.windows is None else int(source.windows.size_s * 1000)
    window_type = source.kind.window_type
    shape = TableShape(source.layout, *of_json, size_ms=size_ms)
    return with_row_format(shape, window_type.row_format, window_type.gap_ms)


def with_row_format(shape: TableShape, row_format: RowFormat, gap_ms: int = 0) -> TableShape:
    """Adapt a decoder for one value per row to the row format of a window type."""
    match row_format:
        case RowFormat.VALUE:
            return shape
        case RowFormat.BLOCK:
            return replace(shape, open_ms=1, size_ms=None)
        case RowFormat.SESSIONS:
            return TimedShape(shape.layout, shape.json_keys, shape.json_values, gap_ms=gap_ms)
