"""Rows of timers and sessions, in the layout of windowed tables (`keys`).

A key has one row with its spans (`decisions.event_time.timer_index`), whose window sorts after all
real times, and one timer index entry, an empty row whose window is the time at which to check it.
So all index entries come first in the store, in the order of time.

The row is a line of JSON, ``[index time, [first, last, bytes], ...]`` in milliseconds since 1970,
and then the encoded values, one after the other. A type hint for the key may precede it. The number
of bytes is 0 where there is no value, and -1 where its encoded form is empty.

A key with many sessions has further rows, its *pages*, each with its own index entry. The JSON line
of its main row then ends with ``{"pages": [last, ...]}``. The key of a page is written as
``{"": last, "of": key}``, which no key of a table is, since none is a JSON object with such a name.
"""

from __future__ import annotations

import re
from operator import itemgetter

import orjson

from onceflow.decisions.event_time.timer_index import TimerOrSession, TimerOrSessionRow
from onceflow.state.keys import (
    BOUNDS_BYTES,
    END_OF_TIME_S,
    decode_seconds,
    encode_seconds,
    from_changelog_key,
    split_window_key,
    window_bounds,
)

ROWS_FROM = window_bounds(END_OF_TIME_S, END_OF_TIME_S)
"""The prefix of the store keys of all rows. All timer index entries sort before it."""

LEGACY_INDEX_VALUE = b"1"
"""The value of timer index entries in earlier versions, which did not identify the table kind."""

_EMPTY = -1
_PAGE = re.compile(rb'\{"":-?\d+,"of":(.*)\}', re.DOTALL)


def session_page_key(row_key: bytes, last_ms: int) -> bytes:
    """Return the store key of an additional row (page) of a key's sessions. ``row_key`` is the
    store key of the key's main row.
    """
    return b'%b{"":%d,"of":%b}' % (ROWS_FROM, last_ms, row_key[BOUNDS_BYTES:])


def to_main_row_key(store_key: bytes) -> bytes:
    """Return the store key of a key's main row, given that of any row of its sessions."""
    page = _PAGE.fullmatch(store_key, BOUNDS_BYTES)
    return store_key if page is None else store_key[:BOUNDS_BYTES] + page[1]


def timer_index_key(row_key: bytes, index_time_ms: int) -> bytes:
    """Return the store key of a row's timer index entry."""
    encoded_time = encode_seconds(index_time_ms / 1000)
    return encoded_time + encoded_time + row_key[BOUNDS_BYTES:]


def is_timer_index_key(store_key: bytes) -> bool:
    """Return whether a windowed store key is a timer index entry, whose start equals its end."""
    return store_key[:8] == store_key[8:BOUNDS_BYTES]


def split_timer_index_key(store_key: bytes) -> tuple[int, bytes]:
    """Return the time of a timer index entry, and the store key of its row."""
    return round(decode_seconds(store_key[:8]) * 1000), ROWS_FROM + store_key[BOUNDS_BYTES:]


def extract_key_json(changelog_key: bytes) -> bytes:
    """Return the JSON of the table key to which a row or timer index entry belongs."""
    return split_window_key(to_main_row_key(from_changelog_key(changelog_key))).inner


def timer_index_horizon(watermark_ms: int) -> bytes:
    """Return the end of the key range of timer index entries that are due at a watermark."""
    return encode_seconds((watermark_ms + 1) / 1000)


def pack_timed_row(timed: TimerOrSessionRow) -> bytes:
    """Encode a row."""
    spans = "".join(
        [
            f",[{first},{last},{0 if row is None else len(row) or _EMPTY}]"
            for first, last, row in timed.spans
        ]
    )
    if timed.pages:
        spans += f',{{"pages":[{",".join(map(str, timed.pages))}]}}'
    return b"".join(
        [f"[{timed.index_time_ms}{spans}]\n".encode(), *[row or b"" for _, _, row in timed.spans]]
    )


def unpack_timed_row(row: bytes) -> TimerOrSessionRow:
    """Decode the output of `pack_timed_row`, skipping any leading type hint."""
    head, _, values = row.lstrip().partition(b"\n")
    index_time_ms, *heads = orjson.loads(head)
    pages = tuple(heads.pop()["pages"]) if heads[-1].__class__ is dict else ()
    spans: list[TimerOrSession] = []
    start = 0
    for first_ms, last_ms, size in heads:
        if size > 0:
            spans.append(TimerOrSession(first_ms, last_ms, values[start : start + size]))
            start += size
        else:
            spans.append(TimerOrSession(first_ms, last_ms, b"" if size == _EMPTY else None))
    spans.sort(key=itemgetter(1))  # Earlier versions had them in the order of their first times.
    return TimerOrSessionRow(index_time_ms, tuple(spans), pages)
