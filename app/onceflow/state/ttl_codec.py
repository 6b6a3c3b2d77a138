"""Encodes write times for tables with a TTL, and builds the keys of the TTL index.

The time of an entry's last write is appended to its JSON value, encoded as whitespace. JSON parsers
skip whitespace, so a table stays readable when its TTL is added or removed. The time is part of the
changelog record, so it survives a restore, a rescale or an upgrade.

The time is a base-4 number with 24 digits. Each digit is one of four whitespace characters. Encoded
times sort in time order. A fixed suffix follows the digits, and distinguishes the time from a type
hint (see `type_preserving_json`).

A key of the TTL index is the 24 digits followed by the entry's store key. See `ttl_index`.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from itertools import product
from typing import Final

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

INDEX_END: Final = b"\xff"
"""A key that sorts after all keys in a TTL index."""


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


def read_write_time_ms(row: bytes) -> int | None:
    """Return the time of a row's last write, or None if the row was written without a TTL."""
    if not row.endswith(WRITE_TIME_SUFFIX):
        return None
    digits = row[-WRITE_TIME_BYTES : -len(WRITE_TIME_SUFFIX)]
    if len(digits) < TIME_DIGITS or digits.strip(_DIGITS):
        return None
    return int(digits.translate(_TO_ASCII_DIGITS), 4) + _ZERO_MS


def strip_write_time(row: bytes) -> bytes:
    """Return a stored value without the write time that a table with a TTL appends."""
    return row if read_write_time_ms(row) is None else row[:-WRITE_TIME_BYTES]


def is_row_expired(row: bytes, ttl_ms: int, now_ms: int | None) -> bool:
    """Return whether a row was last written at least ``ttl_ms`` before ``now_ms``.

    Return False if the row has no write time, or if ``now_ms`` is None.
    """
    written_ms = read_write_time_ms(row)
    return written_ms is not None and now_ms is not None and written_ms + ttl_ms <= now_ms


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


def split_index_key(index_key: bytes) -> tuple[int, bytes]:
    """Split a key of the TTL index into the write time in ms and the row's store key."""
    number = int(index_key[:TIME_DIGITS].translate(_TO_ASCII_DIGITS), 4)
    return number + _ZERO_MS, index_key[TIME_DIGITS:]


def index_end_key(written_by_ms: int) -> bytes:
    """Return the exclusive upper bound for a TTL index scan up to ``written_by_ms``.

    All index keys with a time at or before ``written_by_ms`` sort before the result.
    """
    return encode_write_time(written_by_ms + 1)[:TIME_DIGITS]
