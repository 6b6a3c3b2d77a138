"""The write times of entries in tables with a TTL, and the keys of the TTL index.

The time of an entry's last write follows its JSON value, encoded as whitespace. Every JSON reader
skips whitespace, so a table keeps its data when its TTL is added or removed. The time is part of
the changelog record, so it moves with the entry in a restore, a rescale or an upgrade.

The encoding has 24 digits in base 4, followed by a fixed suffix that no type hint ends with (see
`typed_json`). Encoded times sort like the times themselves.

An index key is the 24 digits followed by the entry's store key. See `ttl_index`.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from itertools import product
from typing import Final

WRITE_TIME_SUFFIX: Final = b"\r\n\r\t"
"""The bytes with which a row ends if it has a write time."""

TIME_DIGITS: Final = 24
"""The length of an encoded time without the suffix. The digits hold 48 bits."""

WRITE_TIME_BYTES: Final = TIME_DIGITS + len(WRITE_TIME_SUFFIX)
"""The number of bytes that a write time adds to a row."""

_DIGITS: Final = b"\t\n\r "
_TO_ASCII_DIGITS: Final = bytes.maketrans(_DIGITS, b"0123")
_DIGIT_GROUPS: Final = [bytes(group) for group in product(_DIGITS, repeat=6)]
"""The six digits of each 12-bit number."""

_ENDINGS: Final = [group + WRITE_TIME_SUFFIX for group in _DIGIT_GROUPS]

_ZERO_MS: Final = -(1 << 46)
"""The time that is encoded as zero. It is long before the earliest valid timestamp."""

_NUMBER_MAX: Final = (1 << 48) - 1

NO_WRITE_TIME: Final = _DIGITS[:1] * TIME_DIGITS
"""The index prefix of rows without a write time. These rows come first in the index."""

INDEX_END: Final = b"\xff"
"""A key that sorts after all index keys."""


def encode_write_time(time_ms: int) -> bytes:
    """Return the bytes to append to a row. Times beyond the year 8000 are clamped."""
    number = time_ms - _ZERO_MS
    if not 0 < number <= _NUMBER_MAX:
        number = 1 if number <= 0 else _NUMBER_MAX
    return _encode_leading_digits(number >> 12) + _ENDINGS[number & 0xFFF]


@lru_cache(maxsize=256)
def _encode_leading_digits(number: int) -> bytes:
    """Return the first 18 digits of a time, which change only every four seconds."""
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
    """Return a row without its write time."""
    return row if read_write_time_ms(row) is None else row[:-WRITE_TIME_BYTES]


def is_row_expired(row: bytes, ttl_ms: int, now_ms: int | None) -> bool:
    """Return whether a row has expired. No row has if ``now_ms`` is None."""
    written_ms = read_write_time_ms(row)
    return written_ms is not None and now_ms is not None and written_ms + ttl_ms <= now_ms


def build_index_keys(rows: Iterable[tuple[bytes, bytes | None]]) -> list[bytes]:
    """Return the index keys of (store key, row) pairs. Deleted rows have no index key."""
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
    """Return the write time and the store key in an index key."""
    number = int(index_key[:TIME_DIGITS].translate(_TO_ASCII_DIGITS), 4)
    return number + _ZERO_MS, index_key[TIME_DIGITS:]


def index_end_key(written_by_ms: int) -> bytes:
    """Return the end of the index keys whose time is at most ``written_by_ms``."""
    return encode_write_time(written_by_ms + 1)[:TIME_DIGITS]
