"""Converts the keys of windowed tables between their changelog form and their RocksDB form.

The RocksDB keys (store keys) sort by time. The conversion is exactly reversible. Tables without
windows need no conversion.

The changelog key is in Faust's format: ``[<table key as JSON>,[<start>,<end>]]``. The window bounds
are floats in seconds (see ``faust/tables/base.py`` and ``faust/utils/json.py``). The store key is::

    8 bytes  the window start, as an IEEE double encoded to sort in numeric order
    8 bytes  the window end, encoded in the same way
    n bytes  the table key as JSON, copied from the changelog key

The start comes first, so all expired windows form one key range, and all keys of one window share a
prefix.

A changelog key may write its bounds differently from Faust, for example ``0`` instead of ``0.0``,
or with a trailing space. Kafka and Faust compare bytes, so this is a distinct key. Its store key is
the 16 bytes of the bounds, a zero byte, and the whole changelog key. JSON never begins with a zero
byte, so the two forms cannot collide.

This module does no I/O, and does not import rocksdict.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Collection, Iterable, Iterator
from itertools import repeat
from operator import itemgetter, neg
from typing import NamedTuple, cast

import orjson

from onceflow.errors import DeserializationError, invariant
from onceflow.limits import WINDOW_CODES_MAX

BOUNDS_BYTES = 16
"""The length of the encoded window start and end at the front of a windowed store key."""

_WHOLE_KEY = b"\x00"
_FIRST_USUAL = b"[" + _WHOLE_KEY
_AFTER_USUAL = b"\\"
# A changelog key takes the fast path if its first two bytes lie between these: a bracket, and no
# zero byte after it.

_get_bounds = itemgetter(slice(BOUNDS_BYTES))
_get_inner = itemgetter(slice(BOUNDS_BYTES, None))
_DOUBLE = struct.Struct(">d")
_BITS = struct.Struct(">Q")
_SIGN = 1 << 63
_ALL = (1 << 64) - 1


class WindowKeyParts(NamedTuple):
    """The parts of a store key in a windowed table.

    ``inner`` is the table key as JSON. The window's start and end are in seconds.
    """

    inner: bytes
    start_s: float
    end_s: float


def encode_sortable_seconds(seconds: float) -> bytes:
    """Encode a finite float exactly, as eight bytes that sort in numeric order.

    ``-0.0`` sorts before ``0.0``.
    """
    if 0.0 < seconds < math.inf:
        return _DOUBLE.pack(-seconds)  # the same with its sign bit set
    invariant(
        math.isfinite(seconds), "INV-KEY-1: a window bound must be a finite number", seconds=seconds
    )
    (bits,) = cast("tuple[int]", _BITS.unpack(_DOUBLE.pack(seconds)))
    # The usual order-preserving form: invert all bits if negative, otherwise set the sign bit.
    return _BITS.pack(bits ^ _ALL if bits & _SIGN else bits | _SIGN)


def decode_sortable_seconds(encoded: bytes) -> float:
    """Decode eight bytes from `encode_sortable_seconds` back to a number of seconds."""
    if encoded[0] & 0x80:  # it is not negative
        return -_DOUBLE.unpack(encoded)[0]
    (bits,) = cast("tuple[int]", _BITS.unpack(encoded))
    return cast("float", _DOUBLE.unpack(_BITS.pack(bits ^ _ALL))[0])


def encode_window_bounds(start_s: float, end_s: float) -> bytes:
    """Encode a window's start and end as the 16-byte prefix of the window's store keys.

    Callers should reuse the result for all keys in the same window.
    """
    return encode_sortable_seconds(start_s) + encode_sortable_seconds(end_s)


def build_window_store_key(inner: bytes, start_s: float, end_s: float) -> bytes:
    """Return the store key for a table key in the window ``[start_s, end_s]``.

    ``inner`` is the table key as JSON.
    """
    return encode_sortable_seconds(start_s) + encode_sortable_seconds(end_s) + inner


def decode_window_start_s(store_key: bytes) -> float:
    """Return the start of the window in a store key, also in that of a set's member."""
    return decode_sortable_seconds(store_key[:8])


def split_window_key(store_key: bytes) -> WindowKeyParts:
    """Split the store key of a windowed table into the table key (JSON), start and end."""
    start_s = decode_sortable_seconds(store_key[:8])
    end_s = decode_sortable_seconds(store_key[8:BOUNDS_BYTES])
    return WindowKeyParts(extract_inner_key(store_key), start_s, end_s)


def extract_inner_key(store_key: bytes) -> bytes:
    """Return the encoded table key in a window's store key."""
    inner = store_key[BOUNDS_BYTES:]
    if inner.startswith(_WHOLE_KEY):
        inner = inner[2 : inner.rindex(b",[")]
    return inner


def expired_key_range(table: str, horizon_start_s: float) -> tuple[bytes, bytes]:
    """Return the range ``[start, stop)`` of store keys that holds all expired windows.

    A window is expired if it starts before ``horizon_start_s``.
    """
    invariant(
        math.isfinite(horizon_start_s),
        "INV-KEY-1: an expiry horizon must be a finite number",
        table=table,
        horizon_start_s=horizon_start_s,
    )
    return b"", encode_sortable_seconds(horizon_start_s)


END_OF_TIME_S = 1e300
"""A time later than the start of any window."""

AFTER_WINDOWS_KEY = encode_sortable_seconds(END_OF_TIME_S)
"""A store key that sorts after the store keys of all windows."""

GRACE_KEY = build_window_store_key(b"null", END_OF_TIME_S, 2 * END_OF_TIME_S)
"""The reserved store key under which a table records which of its windows are closed.

A closed window is never reopened.
"""

SIDES_KEY = build_window_store_key(b'"sides"', END_OF_TIME_S, 3 * END_OF_TIME_S)
"""A reserved store key that records which topics are a join's left and right inputs.

This key sorts after all other store keys.
"""


def from_changelog_key(key: bytes) -> bytes:
    """Convert a windowed table's changelog key to its store key.

    Raises:
        DeserializationError: The key does not have the form ``[key,[start,end]]``. So the topic is
            not the changelog of a windowed table.
    """
    return from_changelog_keys((key,))[0]


def to_changelog_key(store_key: bytes) -> bytes:
    """Convert a windowed store key back to its exact changelog key."""
    bounds, inner = store_key[:BOUNDS_BYTES], store_key[BOUNDS_BYTES:]
    if inner[:1] == _WHOLE_KEY:
        return inner[1:]
    return b"[" + inner + (_suffix_of_bounds.get(bounds) or _cache_bounds_suffix(bounds))


def from_changelog_keys(keys: Iterable[bytes]) -> list[bytes]:
    """Convert a windowed table's changelog keys to store keys.

    The encoded window bounds are cached, because many keys have the same window.
    """
    store_keys: list[bytes] = []
    add = store_keys.append
    known = _bounds_of_suffix.get
    for key in keys:
        cut = key.rfind(b",[")
        bounds = known(key[cut:])
        if bounds is None or not _FIRST_USUAL < key[:2] < _AFTER_USUAL:
            add(_convert_uncached_key(key, cut))
        else:
            add(bounds + key[1:cut])
    return store_keys


def to_changelog_keys(store_keys: Collection[bytes]) -> list[bytes]:
    """Convert many store keys of a windowed table to changelog keys."""
    bounds, inners = [*map(_get_bounds, store_keys)], [*map(_get_inner, store_keys)]
    if not inners or min(inners)[:1] <= _WHOLE_KEY:
        return [*map(to_changelog_key, store_keys)]
    distinct = dict.fromkeys(bounds)
    # Not cached between calls, because the times in timer index entries rarely repeat.
    affixes = dict(zip(distinct, zip(repeat(b"["), _format_suffixes(distinct)), strict=True))
    # Each inner key acts as the separator between its prefix and its suffix.
    return [*map(bytes.join, inners, map(affixes.__getitem__, bounds))]


def build_changelog_key(inner: bytes, start_s: float, end_s: float) -> bytes:
    """Return the changelog key of a window, given the JSON of its table key."""
    if inner.startswith(_WHOLE_KEY):
        return inner[1:]
    return b"[%b,%b]" % (inner, orjson.dumps((start_s, end_s)))


def _format_suffixes(bounds: Collection[bytes]) -> list[bytes]:
    """Format each of these encoded window bounds as ``,[start,end]]``."""
    joined = b"".join(bounds)
    seconds: Iterator[float]
    if min(joined[::8]) & 0x80:  # No time is negative, so only the sign bits differ.
        seconds = map(neg, struct.unpack(f">{len(joined) // 8}d", joined))
    else:
        seconds = (decode_sortable_seconds(joined[at : at + 8]) for at in range(0, len(joined), 8))
    text = orjson.dumps([*zip(seconds, seconds, strict=True)])
    return (b"," + text[1:]).replace(b"],", b"]] ,").split()


# Two memos of pure functions, emptied when full: windows come in time order, so an entry that was
# dropped is rarely asked for again.
_bounds_of_suffix: dict[bytes, bytes] = {}
_suffix_of_bounds: dict[bytes, bytes] = {}


def _convert_uncached_key(key: bytes, cut: int) -> bytes:
    """Convert a changelog key to a store key, and cache its window bounds if possible.

    ``cut`` is the index at which the bounds begin in ``key``.
    """
    suffix = key[cut:]
    bounds = _parse_bounds(key, suffix)
    if _format_bounds_suffix(bounds) != suffix or key[1:2] == _WHOLE_KEY:
        return bounds + _WHOLE_KEY + key
    if len(_bounds_of_suffix) >= WINDOW_CODES_MAX:
        _bounds_of_suffix.clear()
    _bounds_of_suffix[suffix] = bounds
    return bounds + key[1:cut]


def _parse_bounds(key: bytes, suffix: bytes) -> bytes:
    """Parse the window bounds of a changelog key, and encode them as a store key prefix.

    ``suffix`` is the end of ``key``, in the form ``,[start,end]]``. Raise DeserializationError if
    the key does not have the format of a windowed table.
    """
    try:
        parsed: object = orjson.loads(suffix.rstrip()[1:-1]) if key.startswith(b"[") else None
    except orjson.JSONDecodeError:
        parsed = None
    if isinstance(parsed, list):
        found = cast("list[object]", parsed)
        numbers = [float(n) for n in found if isinstance(n, int | float) and math.isfinite(n)]
        if len(numbers) == len(found) == 2:  # noqa: PLR2004 - a start and an end
            return encode_window_bounds(numbers[0], numbers[1])
    raise DeserializationError(
        f"The changelog key {key[:200]!r} does not have the format of a windowed table "
        "([key,[start,end]]). The entry cannot be restored, and skipping it would lose state. If "
        "the table was changed from plain to windowed under the same name, give it a new name."
    )


def _format_bounds_suffix(bounds: bytes) -> bytes:
    """Format window bounds as Faust writes them at the end of a key: ``,[start,end]]``."""
    start, end = decode_sortable_seconds(bounds[:8]), decode_sortable_seconds(bounds[8:])
    return b"," + orjson.dumps([start, end]) + b"]"


def _cache_bounds_suffix(bounds: bytes) -> bytes:
    if len(_suffix_of_bounds) >= WINDOW_CODES_MAX:
        _suffix_of_bounds.clear()
    suffix = _suffix_of_bounds[bounds] = _format_bounds_suffix(bounds)
    return suffix


def to_record_key(key: bytes) -> bytes:
    """Convert a table key to the key of a Kafka record.

    If the table key is a JSON string, its quoting is removed. Other keys are returned unchanged.
    """
    if key[:1] != b'"':
        return key
    if b"\\" not in key and len(key) > 1 and key.endswith(b'"'):
        return key[1:-1]
    try:
        return orjson.loads(key).encode()
    except ValueError:  # it is a key of bytes
        return key
