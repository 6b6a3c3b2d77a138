"""Defines how timers and session windows are stored in RocksDB.

The store keys have the layout of windowed tables: window bounds, then the table key (see
`window_key_codec`). There are three kinds of rows:

- A *main row* holds the timers or sessions of one table key (see
  `decisions.event_time.timer_index`). In place of window bounds, its store key has a constant
  that sorts after all real times.
- An *index entry* says when to check a main row for a due timer or session. Each main row has
  one. In place of window bounds, the entry's store key has the time of that check. So the
  index entries are sorted by time, and come before all main rows.
- A *page* holds the older sessions of a key with many sessions. Each page has its own index entry.

The value of a main row is a line of JSON, followed by the encoded values of its timers or sessions.
A type hint for the key may precede the line. The line is ``[index time, [first, last, bytes],
...]``, with one inner list per timer or session. Times are in milliseconds since 1970.

- ``index time`` is the time of the row's index entry.
- For a session, ``first`` and ``last`` are the times of its first and last record.
- For a timer, ``first`` is the requested time, and ``last`` is the watermark at which the
  timer fires.
- ``bytes`` is the length of the encoded value. It is 0 if there is no value, and -1 if the encoded
  value is empty.

If a key has pages, the line ends with ``{"pages": [end, ...]}``, which lists their end times. In a
page's store key, ``{"": end, "of": key}`` takes the place of the table key. This cannot collide
with a real table key, because no table key is a JSON object with an empty member name.
"""

from __future__ import annotations

import re
from operator import attrgetter

import orjson
from msgspec.json import encode as encode_json

from onceflow.decisions.event_time.timer_index import TimerOrSession, TimerOrSessionRow
from onceflow.state.window_key_codec import (
    BOUNDS_BYTES,
    END_OF_TIME_S,
    decode_sortable_seconds,
    encode_sortable_seconds,
    encode_window_bounds,
    from_changelog_key,
    split_window_key,
)

ROWS_FROM = encode_window_bounds(END_OF_TIME_S, END_OF_TIME_S)
"""The store key prefix of every row that holds timers or session windows.

The same table also has index entries, which record when each row is due. All index entries sort
before this prefix.
"""

LEGACY_INDEX_VALUE = b"1"
"""The value that earlier versions of onceflow stored in every timer index entry.

The current value shows whether a table holds timers or session windows. This old value does not.
"""

_EMPTY = -1
_PAGE = re.compile(rb'\{"":-?\d+,"of":(.*)\}', re.DOTALL)


def session_page_key(row_key: bytes, last_ms: int) -> bytes:
    """Return the store key of one page of a table key's session windows.

    A table key with many sessions keeps some of them in extra rows, called pages.
    ``row_key`` is the store key of the main row. That row lists its pages by time, and
    ``last_ms`` is the time under which it lists this page.
    """
    return b'%b{"":%d,"of":%b}' % (ROWS_FROM, last_ms, row_key[BOUNDS_BYTES:])


def to_main_row_key(store_key: bytes) -> bytes:
    """Return the store key of the main row that a page of session windows belongs to.

    If a table key has many sessions, they are stored in one main row and in extra rows, called
    pages. If ``store_key`` is not the key of a page, it is returned unchanged.
    """
    page = _PAGE.fullmatch(store_key, BOUNDS_BYTES)
    return store_key if page is None else store_key[:BOUNDS_BYTES] + page[1]


def timer_index_key(row_key: bytes, index_time_ms: int) -> bytes:
    """Return the key under which the timer index lists the row ``row_key``.

    The index is sorted by time. This entry causes the row's timers to be checked at
    ``index_time_ms``.
    """
    encoded_time = encode_sortable_seconds(index_time_ms / 1000)
    return encoded_time + encoded_time + row_key[BOUNDS_BYTES:]


def is_timer_index_key(store_key: bytes) -> bool:
    """Return whether a store key has the form that tables of timers or sessions use.

    Like the key of a window, such a key begins with a start time and an end time, but its two
    times are equal. The result is True for timer index entries, and also for the rows that
    hold the timers or sessions.
    """
    return store_key[:8] == store_key[8:BOUNDS_BYTES]


def split_timer_index_key(store_key: bytes) -> tuple[int, bytes]:
    """Split the key of a timer index entry into ``(due time in ms, store key of a row)``.

    The index entry says when that row must be checked for due timers or session windows.
    """
    due_ms = round(decode_sortable_seconds(store_key[:8]) * 1000)
    return due_ms, ROWS_FROM + store_key[BOUNDS_BYTES:]


def extract_table_key_json(changelog_key: bytes) -> bytes:
    """Extract the table key, as JSON, from a changelog key.

    The changelog key may belong to a row of timers or sessions, or to a timer index entry.
    """
    return split_window_key(to_main_row_key(from_changelog_key(changelog_key))).inner


def due_timers_end_key(watermark_ms: int) -> bytes:
    """Return the store key at which a scan for due timers stops.

    The timer index entries before this key are due at the given watermark.
    """
    return encode_sortable_seconds((watermark_ms + 1) / 1000)


def pack_timer_or_session_row(timed: TimerOrSessionRow) -> bytes:
    """Encode the timers or session windows of one table key as a value for the state store."""
    head: list[object] = [timed.index_time_ms]
    values = [b"", b"\n"]
    for span in timed.spans:
        row = span.row
        head.append((span.first_ms, span.last_ms, 0 if row is None else len(row) or _EMPTY))
        values.append(row or b"")
    if timed.pages:
        head.append({"pages": timed.pages})
    values[0] = encode_json(head)
    return b"".join(values)


def unpack_timer_or_session_row(row: bytes) -> TimerOrSessionRow:
    """Decode a stored value into the timers or session windows of one table key.

    The value may begin with whitespace that encodes the key's type. This prefix is skipped.
    """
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
    spans.sort(key=attrgetter("last_ms"))  # Earlier versions sorted them by their first times.
    return TimerOrSessionRow(index_time_ms, tuple(spans), pages)
