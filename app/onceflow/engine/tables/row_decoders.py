"""Decodes the stored entries of every kind of table, for queries and inspection.

By default, the decoders run no application code; set `TableRowDecoder.decode` to change that. JSON
is shown as JSON. Any other value, including a pickled one, is shown as text, or as hexadecimal
digits if it is not UTF-8.

The decoders also help with lookups. A user enters a table key as a string, but the
table's key encoding may be unknown. So a decoder builds one store key for each possible
encoding: a JSON string, raw text, Faust's notation for bytes, and a JSON value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, NamedTuple

import orjson
from faust.exceptions import DecodeError
from msgspec.structs import astuple

from onceflow.columns import session_aggregation
from onceflow.columns.aggregate_spec import AggregateSpec
from onceflow.columns.window_state_codec import GRACE_KEY as GRACE_KEY_OF_AGGREGATE
from onceflow.columns.window_state_codec import (
    NUMBERS_KEY,
    SIZE_KEY,
    START_BYTES,
    WindowRowCodec,
    decode_window_start_ms,
    encode_window_key_prefix,
)
from onceflow.decisions.event_time.versioned_values import VersionTreeHead
from onceflow.decisions.joins.stream_join import JoinInterval, JoinSide
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.window_type import WindowRowFormat
from onceflow.engine.tables.timers import Timers
from onceflow.engine.tables.versioned_table import VersionedTable
from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
from onceflow.serialization.json_parsing import bytes_to_json_value, encode_plain_json, read_json
from onceflow.serialization.stored_value import has_type_hint, is_row_expired, strip_write_time
from onceflow.serialization.tables.type_preserving_json import decode_typed_value
from onceflow.serialization.topics.json_codec import is_json_serializer, write_json
from onceflow.state import versioned_table_codec
from onceflow.state.join_buffer_codec import unpack_buffered_records
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.set_table_codec import (
    build_set_key_prefix,
    quote_raw_bytes,
    split_member_key,
    unquote_raw_bytes,
)
from onceflow.state.timer_codec import ROWS_FROM, to_main_row_key, unpack_timer_or_session_row
from onceflow.state.window_key_codec import (
    BOUNDS_BYTES,
    GRACE_KEY,
    SIDES_KEY,
    encode_sortable_seconds,
    extract_inner_key,
    split_window_key,
    to_record_key,
)

SET_LAYOUTS = {StoreKeyLayout.SETS: False, StoreKeyLayout.WINDOWED_SETS: True}
"""The two store key layouts of set tables, each mapped to True if it is windowed."""

_WINDOWED = (StoreKeyLayout.WINDOWED, StoreKeyLayout.WINDOWED_SETS)


_SAFE_DEPTH = 100
"""The JSON nesting depth up to which a decoded value can safely be encoded again."""

_FOREVER_MS = 253_402_300_799_000
"""The end of the year 9999, used to display "valid forever".

In a versioned table, it is the end time of a key's current value.
"""


class WindowBounds(NamedTuple):
    """Start and end of a window in milliseconds since 1970, as in the keys of the changelog."""

    start_ms: int
    end_ms: int


_ALL_TIME = WindowBounds(0, 1 << 62)
"""A placeholder window that covers all time.

It is used for entries whose real windows are stored in the value instead of the key.
"""


class RowKeyParts(NamedTuple):
    """The parts of a store key: the encoded table key, the window, and the set member."""

    inner: bytes
    window: WindowBounds | None = None
    member: bytes | None = None


@dataclass(frozen=True, slots=True)
class TableRowDecoder:
    """Decodes a table's stored keys and values for queries and inspection.

    Attributes:
        layout: The layout of the store keys.
        json_keys, json_values: Whether keys and values are JSON.
        open_ms: A correction for stored window ends: the last timestamp in a window is
            ``end_ms - open_ms``. For example, Faust stores the end 19,900 ms for a window whose
            last timestamp is 19,999 ms. The default is therefore -99.
        size_ms: The length of the longest window; None if it is not known.
        decode: A function that decodes values and set members. With None, `decode_for_display` is
            used.
        ttl_cutoff_ms: Entries last written at or before this time have expired, and are skipped.
            With None, no entry counts as expired.
    """

    layout: StoreKeyLayout
    json_keys: bool
    json_values: bool
    open_ms: int = -99
    size_ms: int | None = None
    decode: Callable[[bytes], Any] | None = None
    ttl_cutoff_ms: int | None = None
    rows_from: ClassVar[bytes] = b""
    """The store key at which the table's entries begin."""

    @property
    def bounds_bytes(self) -> int | None:
        """The number of bytes that the window bounds take at the start of a store key.

        It is 0 without windows, and None if a key's entries can be found only by a full scan.
        """
        return BOUNDS_BYTES if self.layout in _WINDOWED else 0

    @property
    def has_members(self) -> bool:
        """Whether the table is a set table, which stores one row per set member."""
        return self.layout in SET_LAYOUTS

    @property
    def has_one_value_per_key(self) -> bool:
        return self.layout is StoreKeyLayout.PLAIN

    def key_suffix(self, form: bytes) -> bytes:
        """Convert ``form``, an encoded table key, to the store key without window bounds.

        In a set table, the result is the prefix that the store keys of the set's members share.
        """
        return build_set_key_prefix(quote_raw_bytes(form)) if self.has_members else form

    def bounds_prefix(self, start_ms: int) -> bytes:
        """Encode the window start time ``start_ms`` as a store key prefix.

        Windows are sorted by their start, so a scan from this prefix skips all earlier windows.
        """
        return encode_sortable_seconds(start_ms / 1000)

    @property
    def metadata_keys(self) -> tuple[bytes, ...]:
        """The store keys reserved for the table's metadata, such as its grace period."""
        return (GRACE_KEY, SIDES_KEY) if self.layout is StoreKeyLayout.WINDOWED else ()

    def split_key(self, store_key: bytes) -> RowKeyParts:
        if self.layout is StoreKeyLayout.PLAIN:
            return RowKeyParts(store_key)
        if self.layout is StoreKeyLayout.WINDOWED:
            return RowKeyParts(extract_inner_key(store_key), _parse_window_bounds(store_key))
        windowed = SET_LAYOUTS[self.layout]
        bounds, inner, member = split_member_key(store_key, windowed=windowed)
        return RowKeyParts(inner, _parse_window_bounds(bounds) if windowed else None, member)

    def format_key(self, inner: bytes) -> Any:
        """Convert the encoded table key ``inner`` to a JSON-serializable value for display."""
        is_inside = self.layout is not StoreKeyLayout.PLAIN
        return decode_for_display(
            unquote_raw_bytes(inner) if is_inside else inner, is_json=self.json_keys
        )

    def record_key(self, inner: bytes) -> bytes:
        """Convert an encoded table key to the Kafka record key that determines its partition."""
        found = inner if self.layout is StoreKeyLayout.PLAIN else unquote_raw_bytes(inner)
        return to_record_key(inner) if found is inner else found

    def decode_values(self, key: RowKeyParts, row: bytes) -> list[tuple[WindowBounds | None, Any]]:
        """Decode a stored entry into (window, value) pairs with JSON-serializable values.

        In a set table, the value is the set member. An expired entry gives no pairs.
        """
        if self.is_expired(row):
            return []
        if key.member is None:
            return [(key.window, self.decode_value(row))]
        return [
            (
                key.window,
                self.decode_value(key.member if self.decode else unquote_raw_bytes(key.member)),
            )
        ]

    def is_expired(self, row: bytes) -> bool:
        """Return whether a row's TTL has passed."""
        return self.ttl_cutoff_ms is not None and is_row_expired(row, 0, self.ttl_cutoff_ms)

    def decode_value(self, raw: bytes | None) -> Any:
        """Decode a value, by default into a JSON-serializable form."""
        if raw is not None and self.json_values:  # A row keeps its write time if ttl= is removed.
            raw = strip_write_time(raw)
        if self.decode is not None and raw is not None:
            return self.decode(raw)
        return decode_for_display(raw, is_json=self.json_values)


@dataclass(frozen=True, slots=True)
class TimerOrSessionRowDecoder(TableRowDecoder):
    """Decodes stored timers and session windows, whose times are part of the stored value.

    Attributes:
        gap_ms: how long after its last record a session ends.
    """

    open_ms: int = 0
    gap_ms: int = 0
    rows_from: ClassVar[bytes] = ROWS_FROM
    bounds_bytes: ClassVar[int] = 0  # pyright: ignore[reportIncompatibleMethodOverride]

    def key_suffix(self, form: bytes) -> bytes:
        """Return the store key of the main row that holds a key's timers or sessions.

        ``form`` is the encoded table key.
        """
        return ROWS_FROM + form

    def split_key(self, store_key: bytes) -> RowKeyParts:
        return RowKeyParts(extract_inner_key(to_main_row_key(store_key)), _ALL_TIME)

    def decode_values(self, key: RowKeyParts, row: bytes) -> list[tuple[WindowBounds | None, Any]]:
        """Decode a stored entry into one (window, value) pair per session or timer.

        A timer is presented as a window that ends at the timer's due time.
        """
        del key
        return [
            (WindowBounds(first_ms, last_ms + self.gap_ms), self.decode_value(raw))
            for first_ms, last_ms, raw in map(astuple, unpack_timer_or_session_row(row).spans)
        ]


@dataclass(frozen=True, slots=True)
class JoinBufferDecoder(TableRowDecoder):
    """Decodes the records buffered by a stream-stream join, for queries and inspection.

    Each record's window is the time range in which it can find matches.
    """

    open_ms: int = 0
    interval: JoinInterval = field(kw_only=True)
    bounds_bytes: ClassVar[None] = None  # pyright: ignore[reportIncompatibleMethodOverride]

    def split_key(self, store_key: bytes) -> RowKeyParts:
        _, text, *_ = orjson.loads(extract_inner_key(store_key))
        key = text.encode() if isinstance(text, str) else bytes.fromhex(text["hex"])
        return RowKeyParts(key, _ALL_TIME, store_key)

    def format_key(self, inner: bytes) -> Any:
        """Convert the encoded record key ``inner`` to a JSON-serializable value for display."""
        return decode_for_display(inner, is_json=True)

    def decode_values(self, key: RowKeyParts, row: bytes) -> list[tuple[WindowBounds | None, Any]]:
        """Decode a stored entry into one (window, ``{side: value}``) pair per buffered record.

        The window is the time range in which the record can find matches.
        """
        side = JoinSide(orjson.loads(split_window_key(key.member or b"").inner)[0])
        first_ms, last_ms = self.interval.match_range_ms(side)
        return [
            (
                WindowBounds(at_ms + first_ms, at_ms + last_ms),
                {side.value: decode_for_display(value, is_json=True)},
            )
            for at_ms, _, value in unpack_buffered_records(row)
        ]


@dataclass(frozen=True, slots=True)
class VersionedRowDecoder(TableRowDecoder):
    """Decodes the stored entries of versioned tables, which keep each key's historical values.

    One entry may hold several versions of a value.
    """

    open_ms: int = 1
    has_one_value_per_key: ClassVar[bool] = True  # pyright: ignore[reportIncompatibleMethodOverride]
    bounds_bytes: ClassVar[int] = 0  # pyright: ignore[reportIncompatibleMethodOverride]

    def key_suffix(self, form: bytes) -> bytes:
        """Return the store key under which a versioned table keeps a key's current value.

        ``form`` is the encoded table key.
        """
        return versioned_table_codec.HEADS_FROM + form

    def split_key(self, store_key: bytes) -> RowKeyParts:
        """Split a versioned table's store key into its parts.

        The versions of one table key can be spread over several stored entries. Their store keys
        differ only in a prefix, which is returned in the ``member`` field.
        """
        bounds, inner = store_key[:BOUNDS_BYTES], extract_inner_key(store_key)
        return RowKeyParts(inner, _ALL_TIME, bounds)

    def decode_values(self, key: RowKeyParts, row: bytes) -> list[tuple[WindowBounds | None, Any]]:
        """Return each stored version of the value, with the period in which it was valid."""
        del key
        content = versioned_table_codec.unpack_version_row(row)
        if isinstance(content, VersionTreeHead):
            versions = [(_FOREVER_MS, content.latest)]
        else:
            versions = [*zip(content.ends_ms, content.versions, strict=False)]
        return [
            (WindowBounds(since_ms, end_ms), self.decode_value(raw))
            for end_ms, (since_ms, raw) in versions
            if raw is not None
        ]


@dataclass(frozen=True, slots=True)
class AggregateRowDecoder:
    """Decoder for the rows of a columnar windowed aggregate."""

    spec: AggregateSpec
    layout: StoreKeyLayout = StoreKeyLayout.PLAIN
    metadata_keys: tuple[bytes, ...] = (GRACE_KEY_OF_AGGREGATE, NUMBERS_KEY, SIZE_KEY)
    rows_from: ClassVar[bytes] = b""
    open_ms: ClassVar[int] = 1
    bounds_bytes: ClassVar[int] = START_BYTES
    has_members: ClassVar[bool] = False
    has_one_value_per_key: ClassVar[bool] = False

    @property
    def size_ms(self) -> int | None:
        return self.spec.size_ms

    def key_suffix(self, form: bytes) -> bytes:
        """Return the part of a store key that follows the window start.

        ``form`` is the encoded table key.
        """
        return self.rows_from + form

    def bounds_prefix(self, start_ms: int) -> bytes:
        """Return the store key prefix of the windows that start at ``start_ms``.

        A scan from this prefix finds those windows and all later windows.
        """
        return self.rows_from + encode_window_key_prefix(start_ms)

    def split_key(self, store_key: bytes) -> RowKeyParts:
        start_ms = decode_window_start_ms(store_key)
        # The partition may have another time zone database's bounds.
        grid = self.spec.calendar.keep([start_ms]) if self.spec.calendar else self.spec.grid
        window = WindowBounds(start_ms, grid.get_end_ms(start_ms))
        return RowKeyParts(store_key[START_BYTES:], window)

    def format_key(self, inner: bytes) -> Any:
        """Convert the encoded key ``inner`` to a JSON-serializable value for display."""
        return decode_for_display(inner, is_json=False)

    def record_key(self, inner: bytes) -> bytes:
        """Return ``inner`` unchanged: an aggregate's encoded key is its Kafka record key."""
        return inner

    def decode_values(self, key: RowKeyParts, row: bytes) -> list[tuple[WindowBounds | None, Any]]:
        """Decode a stored window into ``[(window, {"count": 2, "sum": 91, ...})]``.

        Raises:
            TaskCorrupted: the entry was written with a different list of aggregates.
        """
        _, count, numbers = WindowRowCodec(self.spec.numbers).unpack_row(row)
        return [(key.window, self.aggregates_by_name(count, numbers))]

    def aggregates_by_name(
        self, count: int, numbers: Iterable[int | float]
    ) -> dict[str, int | float | None]:
        known: dict[str, int | float] = dict(zip(self.spec.numbers, numbers, strict=True))
        known["count"] = count
        if "sum" in known and count:
            known["mean"] = known["sum"] / count
        return {name: known.get(name) for name in self.spec.aggregates}


@dataclass(frozen=True, slots=True)
class SessionAggregateDecoder(AggregateRowDecoder):
    """Decodes the rows of a session aggregate. Each row may hold several sessions."""

    rows_from: ClassVar[bytes] = session_aggregation.SESSION_KEY_PREFIX
    open_ms: ClassVar[int] = 0
    bounds_bytes: ClassVar[int] = 0

    def split_key(self, store_key: bytes) -> RowKeyParts:
        return RowKeyParts(store_key[len(self.rows_from) :], _ALL_TIME)

    def decode_values(self, key: RowKeyParts, row: bytes) -> list[tuple[WindowBounds | None, Any]]:
        del key
        gap_ms = self.spec.gap_ms or 0
        _, found = session_aggregation.SessionRowCodec(self.spec.numbers).unpack(row)
        return [
            (
                WindowBounds(each.first_ms, each.last_ms + gap_ms),
                self.aggregates_by_name(each.records, each.numbers),
            )
            for each in found
        ]


RowDecoder = TableRowDecoder | AggregateRowDecoder


def hide_expired_entries(decoder: RowDecoder, ttl_cutoff_ms: int | None) -> RowDecoder:
    """Return a decoder that skips the entries last written at or before ``ttl_cutoff_ms``."""
    if ttl_cutoff_ms is None or not isinstance(decoder, TableRowDecoder):
        return decoder
    return replace(decoder, ttl_cutoff_ms=ttl_cutoff_ms)


def make_decoder_return_hex_values(decoder: RowDecoder) -> RowDecoder:
    """Return a variant of ``decoder`` that returns each value's stored bytes as a hex string.

    The client of a query can then decode the bytes into the application's own types.
    Aggregates and join buffers do not use those types, so their decoders are returned
    unchanged.
    """
    # Aggregates and join buffers do not use the application's types.
    is_own = isinstance(decoder, AggregateRowDecoder | JoinBufferDecoder)
    return decoder if is_own else replace(decoder, decode=bytes.hex)


@dataclass(frozen=True, slots=True)
class RowFilter:
    """Selects table entries by key, key prefix and time. By default, every entry matches.

    Attributes:
        keys: The allowed encoded keys; None allows any key.
        prefixes: The allowed prefixes of the encoded key.
        timestamp_ms: A time that the entry's window must contain.
        until_ms: The optional end of a time range that begins at ``timestamp_ms``. If it is set,
            the entry's window only has to overlap that range.
    """

    keys: frozenset[bytes] | None = None
    prefixes: tuple[bytes, ...] = (b"",)
    timestamp_ms: int | None = None
    until_ms: int | None = None

    def matches_key(self, key: RowKeyParts, open_ms: int = 0) -> bool:
        """Return whether an entry's key and window pass the filter.

        ``open_ms`` comes from the table's row decoder, and says how the table stores the end of a
        window. The window's last timestamp is ``end_ms - open_ms``. For example, ``open_ms`` is 1
        if the stored end is exclusive.
        """
        if self.keys is not None and key.inner not in self.keys:
            return False
        return key.inner.startswith(self.prefixes) and self.matches_window(key.window, open_ms)

    def matches_window(self, window: WindowBounds | None, open_ms: int = 0) -> bool:
        """Return whether a window overlaps the filter's time range.

        Kinds of tables differ in how they store a window's end. ``window.end_ms - open_ms`` is
        the last timestamp in the window. For example, ``open_ms`` is 1 if the end is exclusive.
        """
        if self.timestamp_ms is None:
            return True
        until_ms = self.timestamp_ms if self.until_ms is None else self.until_ms
        return (
            window is not None
            and window.start_ms <= until_ms
            and self.timestamp_ms <= window.end_ms - open_ms
        )


def iter_key_encodings(text: str) -> Iterator[bytes]:
    """Yield each possible stored encoding of a key that a user entered as text.

    The usual encoding, a JSON string, comes first.
    """
    yield encode_plain_json(text)
    raw = text.encode(errors="surrogateescape")  # it need not be UTF-8
    yield raw
    yield orjson.dumps(str(raw))
    with suppress(ValueError, RecursionError):
        yield encode_plain_json(read_json(text))


def decode_for_display(raw: bytes | None, *, is_json: bool) -> Any:
    """Decode stored bytes for display: as JSON, as text, or as ``{"hex": digits}``.

    Numbers that JSON cannot represent become strings, such as ``"NaN"``.
    """
    if raw is None:
        return None
    if is_json:
        if b"null" in raw and has_type_hint(raw):
            raw = _restore_special_floats(raw)
        try:
            value = read_json(raw, str)
            if raw.count(b"[") + raw.count(b"{") > _SAFE_DEPTH:
                _check_nesting_depth(value)
        except ValueError, RecursionError:
            pass  # It is shown as text.
        else:
            return value
    return bytes_to_json_value(raw)


def _restore_special_floats(row: bytes) -> bytes:
    """Restore the NaN and infinity values in an encoded table value.

    Each of them is stored as JSON null, with a type hint that identifies the original.
    """
    try:
        return write_json(decode_typed_value(row))
    except DecodeError, ValueError, TypeError:
        return row


def _check_nesting_depth(value: Any) -> None:
    """Raise `RecursionError` if a value is nested too deeply to encode safely as JSON.

    As a safety margin, the test wraps the value in 100 more levels of nesting.
    """
    for _ in range(_SAFE_DEPTH):
        value = [value]
    encode_plain_json(value)


def row_sort_key(key: RowKeyParts) -> tuple[bytes, WindowBounds, bytes]:
    """Return a tuple that sorts entries by table key, then window, then set member."""
    return key.inner, key.window or WindowBounds(0, 0), key.member or b""


def _parse_window_bounds(store_key: bytes) -> WindowBounds:
    parts = split_window_key(store_key)
    return WindowBounds(round(parts.start_s * 1000), round(parts.end_s * 1000))


def create_row_decoder(source: StoredTable | WindowedAggregate) -> RowDecoder:
    """Return the decoder for the rows of a table or an aggregate."""
    if isinstance(source, WindowedAggregate):
        is_session = source.spec.gap_ms is not None
        return (
            SessionAggregateDecoder(source.spec) if is_session else AggregateRowDecoder(source.spec)
        )
    of_json = is_json_serializer(source.key_serializer), is_json_serializer(source.value_serializer)
    if isinstance(source, Timers):
        return TimerOrSessionRowDecoder(source.layout, *of_json)
    if isinstance(source, VersionedTable):
        return VersionedRowDecoder(source.layout, *of_json)
    if isinstance(source.grace, JoinInterval):
        return JoinBufferDecoder(source.layout, *of_json, interval=source.grace)
    size_ms = None if source.windows is None else int(source.windows.size_s * 1000)
    window_type = source.kind.window_type
    decoder = TableRowDecoder(source.layout, *of_json, size_ms=size_ms)
    return adapt_decoder_to_row_format(decoder, window_type.row_format, window_type.gap_ms)


def adapt_decoder_to_row_format(
    decoder: TableRowDecoder, row_format: WindowRowFormat, gap_ms: int = 0
) -> TableRowDecoder:
    """Return a variant of ``decoder`` for a table that stores its windows in ``row_format``.

    ``decoder`` expects each stored entry to hold the value of one window. Sliding and session
    windows store several values in one entry, and so need a different decoder. ``gap_ms`` is
    the inactivity gap, and is used only for session windows.
    """
    match row_format:
        case WindowRowFormat.VALUE:
            return decoder
        case WindowRowFormat.BLOCK:
            return replace(decoder, open_ms=1, size_ms=None)
        case WindowRowFormat.SESSIONS:
            return TimerOrSessionRowDecoder(
                decoder.layout, decoder.json_keys, decoder.json_values, gap_ms=gap_ms
            )
