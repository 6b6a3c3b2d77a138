"""Splits a stored table value into its parts, and joins them.

A stored value (a *row*) is JSON with up to four annotations. They are encoded as whitespace, which
JSON parsers skip, so stock Faust and every onceflow release can read the JSON::

    <key hint> { <state hint> "cents":"1.50"} <type hint> <write time>

- The **key hint** names the Python type of the entry's key.
- The **type hint** names the Python types that the JSON has lost; see `type_preserving_json`.
- The **state hint** is a patch that turns the JSON into the value's full state; see
  `json_type_patches`. Its position tells it from the type hint. In an object or
  array, it follows the opening bracket. For a scalar, it is trailing whitespace in the decoded
  text of the type hint.
- The **write time** exists in tables with a TTL. It is a base-4 number with 24 digits, so encoded
  times sort in time order. A fixed suffix distinguishes it from a type hint.

A hint is a small JSON text, with four whitespace characters per byte. Add no further annotation:
other types need an explicit serializer.
"""

from __future__ import annotations

import json
import re
from binascii import hexlify
from collections.abc import Iterable
from functools import lru_cache
from itertools import product
from typing import Any, Final, cast

import orjson

_BLANKS = b" \t\n\r"
"""The base-4 digits in which the bytes of a hint are written."""
_SPACE = ord(" ")
_TO_BLANKS, _FROM_BLANKS = bytes.maketrans(b"0123", _BLANKS), bytes.maketrans(_BLANKS, b"0123")
_SPLIT_HEX_DIGITS = bytes.maketrans(
    b"0123456789abcdef", bytes.fromhex("00 01 02 03 10 11 12 13 20 21 22 23 30 31 32 33")
)
"""Maps a hexadecimal digit to the byte whose hexadecimal form is that digit in base 4."""

BY_TYPE = b"\r\t"
"""A two-byte prefix that means "decode what follows with the table's declared type".

A table value is stored as JSON, which loses details such as a time zone. These details are kept
in a *state hint*, which is encoded as whitespace in the JSON. The prefix starts such a hint.
"""
BY_ROW = b"\r "
"""The prefix of a state hint that is decoded without the table's declared type.

Plain JSON loses some details of a value, such as a time zone. A *state hint* stores those
details as whitespace in the JSON. This prefix is used for Faust models, and in tables
that declare no type. Its counterpart is `BY_TYPE`.
"""
_BLANKS_AT = re.compile(rb"\s*").match
_HINTS_CACHED = 256
"""The maximum number of decoded state hints to cache.

A state hint holds the parts of a stored value that its JSON omits. The values of one table usually
share a few hints.
"""
_CACHED_BYTES_MAX = 2_000
"""The size in bytes of the largest state hint that is cached after decoding.

A state hint is stored with a value's JSON. It holds the details that JSON would lose,
such as a time zone. Hints above this size are decoded on every read.
"""
NO_PATCH: Final = 0
"""The patch in the state hint of a value whose state equals its JSON."""

WRITE_TIME_SUFFIX: Final = b"\r\n\r\t"
"""The last bytes of a stored value that has its write time appended.

Tables with a TTL append the write time to each value.
"""
TIME_DIGITS: Final = 24
"""The number of base-4 digits in an encoded write time. The digits hold 48 bits."""
WRITE_TIME_BYTES: Final = TIME_DIGITS + len(WRITE_TIME_SUFFIX)
"""The number of bytes that the encoded write time adds to each value in a table with a TTL."""
_DIGITS: Final = b"\t\n\r "
_TO_ASCII_DIGITS: Final = bytes.maketrans(_DIGITS, b"0123")
_DIGIT_GROUPS: Final = [bytes(group) for group in product(_DIGITS, repeat=6)]
"""A lookup table that maps each 12-bit number to its six base-4 digits, as whitespace."""
_ENDINGS: Final = [group + WRITE_TIME_SUFFIX for group in _DIGIT_GROUPS]
_ZERO_MS: Final = -(1 << 46)
"""The origin from which a table with a TTL counts its write times, as a Unix time in ms.

The origin lies long before the earliest valid timestamp, so that stored write times are
never negative.
"""
_NUMBER_MAX: Final = (1 << 48) - 1
NO_WRITE_TIME: Final = _DIGITS[:1] * TIME_DIGITS
"""A placeholder that TTL index keys use for a row without a write time.

Such a row was written before the table had a TTL. The placeholder sorts before all real times.
"""


# -- key hints and type hints --


def encode_hint(hint: Any) -> bytes:
    """Encode a type hint or a patch as whitespace, so that JSON parsers ignore it."""
    try:
        text = orjson.dumps(hint)
    except TypeError:
        text = b""
    if not (text and text.isascii()):
        text = json.dumps(hint, separators=(",", ":")).encode()
    return _encode_as_whitespace(text)


def _decode_hint(blanks: bytes) -> Any:
    """Decode a type hint, which is JSON that is encoded as whitespace characters.

    Return None if ``blanks`` is ordinary whitespace and holds no hint.
    """
    try:
        return orjson.loads(_decode_whitespace(blanks))
    except orjson.JSONDecodeError:
        return None


def _encode_as_whitespace(text: bytes) -> bytes:
    return hexlify(hexlify(text).translate(_SPLIT_HEX_DIGITS)).translate(_TO_BLANKS)


def _decode_whitespace(blanks: bytes) -> bytes:
    """Return the ASCII text that ``blanks`` encodes, or ``b""`` if it is other whitespace."""
    if not blanks or len(blanks) % 4:
        return b""
    digits = blanks.translate(_FROM_BLANKS)
    text = int(digits, 4).to_bytes(len(digits) // 4) if digits.isdigit() else b""
    return text if text.isascii() else b""


def split_leading_whitespace(row: bytes) -> tuple[bytes, bytes]:
    """Return the whitespace in which a JSON value stores its key hint, and the rest."""
    rest = row.lstrip()
    return row[: len(row) - len(rest)], rest


def read_leading_hint(row: bytes) -> Any:
    """Return the type hint of a table key, or None if the key has no hint.

    A type hint names the Python type that the key loses as JSON. The hint is stored with the
    key's value, ``row``, where it is encoded as leading whitespace.
    """
    return None if not row or row[:1] > b" " else _decode_hint(split_leading_whitespace(row)[0])


def extract_type_hint(row: bytes) -> bytes:
    """Return the encoded type hint at the start of a stored value, or ``b""``.

    The hint names the Python type of the entry's key.
    """
    return b"" if read_leading_hint(row) is None else split_leading_whitespace(row)[0]


def has_type_hint(row: bytes) -> bool:
    return row[-1:] <= b" "


def read_trailing_hint(row: bytes) -> Any:
    """Return the type hint of a stored value, or None if the value has none.

    The hint names the Python types that JSON cannot express. It is encoded as whitespace
    after the value's JSON.
    """
    return _decode_hint(row[len(row.rstrip()) :])


_TIME, _MODEL_HINT = _encode_as_whitespace(b"time"), _encode_as_whitespace(b"model ")
"""Byte strings to search for in a stored value's type hint, which is encoded as whitespace.

`_TIME` occurs if the value contains a time. `_MODEL_HINT` occurs if it contains a Faust model.
"""


def has_time_or_model_hint(row: bytes) -> bool:
    """Return whether a value's type hint names a time, a datetime or a Faust model."""
    return _TIME in row or _MODEL_HINT in row


# -- state hints --


def is_json_scalar(row: bytes) -> bool:
    """Return whether a value without a key hint is neither a JSON object nor an array."""
    return row[:1] not in b"{["


def find_first_member(row: bytes) -> int:
    """Return the index behind the opening bracket of an object or array, and its state hint."""
    return cast("re.Match[bytes]", _BLANKS_AT(row, 1)).end()


def insert_state_hint(row: bytes, kind: bytes, patch: Any) -> bytes:
    """Add a state hint with the prefix ``kind`` to JSON that has at most a type hint."""
    hint = kind if patch == NO_PATCH else kind + encode_hint(patch)
    if is_json_scalar(row):
        return (
            row + (b"" if has_type_hint(row) else encode_hint(None)) + _encode_as_whitespace(hint)
        )
    # Readers look for a `BY_ROW` hint only in a value that ends with whitespace.
    end = b" " if kind == BY_ROW and not has_type_hint(row) else b""
    return row[:1] + hint + row[1:] + end


def read_state_hint(row: bytes, kind: bytes) -> Any:
    """Return the patch in a value's state hint; None if it has no hint with the prefix ``kind``.

    ``row`` must have no write time.
    """
    row = row.lstrip()
    if row[1:3] == kind and row[:1] in b"{[":
        if row[3] > _SPACE:
            return NO_PATCH
        hint = cast("re.Match[bytes]", _BLANKS_AT(row, 1))[0]
    elif has_type_hint(row) and is_json_scalar(row):
        text = _decode_whitespace(row[len(row.rstrip()) :])
        hint = text[len(text.rstrip()) :]
    else:
        return None
    if not hint.startswith(kind):
        return None
    blanks = hint[len(kind) :]
    read = _cached_patch if len(blanks) <= _CACHED_BYTES_MAX else _read_patch
    return read(blanks)


def split_object_hints(row: bytes) -> tuple[bytes, bytes]:
    """Return the bytes before the first member of a stored JSON object, and those behind its end.

    They hold the state hint and the type hint. The key hint and the write time are left out.
    """
    if row.endswith(WRITE_TIME_SUFFIX):
        row = strip_write_time(row)
    return row.partition(b'"')[0].lstrip(), row.rpartition(b"}")[2]


def may_have_data_in_state_hint(row: bytes) -> bool:
    """Return whether an object's state hint may replace a scalar of the JSON with its own."""
    return encode_hint("=") in row


def count_state_hints(row: bytes) -> int:
    """Return the number of state hints in the stored bytes ``row``.

    JSON loses some details of a value, such as its time zone. A *state hint* preserves those
    details by encoding them as whitespace in the JSON. ``row`` may contain several values,
    each with its own hint.
    """
    kinds = (BY_TYPE, BY_ROW)
    starts = (
        start for kind in kinds for start in (b"{" + kind, b"[" + kind, _encode_as_whitespace(kind))
    )
    return sum(map(row.count, starts))


def _read_patch(blanks: bytes) -> Any:
    return json.loads(_decode_whitespace(blanks)) if blanks else NO_PATCH


_cached_patch = lru_cache(_HINTS_CACHED)(_read_patch)


# -- write times --


def encode_write_time(time_ms: int) -> bytes:
    """Encode the time of an entry's last write as whitespace, for a table with a TTL.

    The result is appended to the entry's JSON value. JSON parsers skip whitespace, so the
    value stays valid JSON. Times from about the year 8660 on are clamped.
    """
    number = time_ms - _ZERO_MS
    if not 0 < number <= _NUMBER_MAX:
        number = 1 if number <= 0 else _NUMBER_MAX
    return _encode_leading_digits(number >> 12) + _ENDINGS[number & 0xFFF]


@lru_cache(maxsize=256)
def _encode_leading_digits(number: int) -> bytes:
    """Encode the upper 36 bits of a write time as 18 base-4 digits.

    The result is cached, because these bits change only every four seconds.
    """
    groups = _DIGIT_GROUPS
    return groups[number >> 24] + groups[number >> 12 & 0xFFF] + groups[number & 0xFFF]


def decode_time_digits(digits: bytes) -> int:
    """Return the Unix time in ms that the digits of a write time stand for."""
    return int(digits.translate(_TO_ASCII_DIGITS), 4) + _ZERO_MS


def extract_write_time(row: bytes | None) -> bytes:
    """Return the encoded write time of a row, or ``b""`` if it has none."""
    return row[-WRITE_TIME_BYTES:] if row and row.endswith(WRITE_TIME_SUFFIX) else b""


def read_write_time_ms(row: bytes) -> int | None:
    """Return the time of a row's last write, or None if the row was written without a TTL."""
    if not row.endswith(WRITE_TIME_SUFFIX):
        return None
    digits = row[-WRITE_TIME_BYTES : -len(WRITE_TIME_SUFFIX)]
    if len(digits) < TIME_DIGITS or digits.strip(_DIGITS):
        return None
    return decode_time_digits(digits)


def strip_write_time(row: bytes) -> bytes:
    """Return a stored value without the write time that a table with a TTL appends."""
    return (
        row[:-WRITE_TIME_BYTES]
        if row.endswith(WRITE_TIME_SUFFIX) and read_write_time_ms(row) is not None
        else row
    )


def is_row_expired(row: bytes, ttl_ms: int, now_ms: int | None) -> bool:
    """Return whether a row was last written at least ``ttl_ms`` before ``now_ms``.

    Return False if the row has no write time, or if ``now_ms`` is None.
    """
    written_ms = read_write_time_ms(row)
    return written_ms is not None and now_ms is not None and written_ms + ttl_ms <= now_ms


def find_keys_written_by(rows: Iterable[tuple[bytes, bytes | None]], time_ms: int) -> list[bytes]:
    """Return the keys of the (key, row) pairs whose write time is at or before ``time_ms``."""
    cutoff, start, suffix = encode_write_time(time_ms), -WRITE_TIME_BYTES, WRITE_TIME_SUFFIX
    return [key for key, row in rows if row and row[start:] <= cutoff and row.endswith(suffix)]


def build_index_keys(rows: Iterable[tuple[bytes, bytes | None]]) -> list[bytes]:
    """Return the TTL index key for each (store key, value) pair.

    An index key is the value's write time followed by the store key. Deletions (value None) are
    skipped.
    """
    suffix, start, stop = WRITE_TIME_SUFFIX, -WRITE_TIME_BYTES, -len(WRITE_TIME_SUFFIX)
    return [
        (
            digits
            if row.endswith(suffix)
            and len(digits := row[start:stop]) == TIME_DIGITS
            and not digits.strip(_DIGITS)
            else NO_WRITE_TIME
        )
        + store_key
        for store_key, row in rows
        if row is not None
    ]
