"""Rows of timers and sessions, in the layout of windowed tables (`keys`).

A key has one row with its spans (`decisions.event_time.timer_index`), whose window lies behind all
time, and one alarm, an empty row whose window is the moment at which it rings. So all alarms come
first in the store, in the order of time.

The row is a line of JSON, ``[alarm, [first, last, bytes], ...]`` in milliseconds since 1970, and
then the encoded values, one after the other. A note about the key's type may stand before it. The
number of bytes is 0 where there is no value, and -1 where its encoded form is empty.

A key with many sessions has further rows, its *pages*, each with an alarm of its own. The line of
its first row ends with ``{"pages": [last, ...]}`` then. The key of a page is written as
``{"": last, "of": key}``, which no key of a table is, since none is a JSON object with such a name.
"""

from __future__ import annotations

import re
from operator import itemgetter

import orjson

from onceflow.decisions.event_time.timer_index import Span, TimedRow
from onceflow.state.keys import (
    BEHIND_S,
    BOUNDS_BYTES,
    decode_seconds,
    encode_seconds,
    from_changelog,
    split_window_key,
    window_bounds,
)

ROWS_FROM = window_bounds(BEHIND_S, BEHIND_S)
"""The beginning of the store keys of all rows; those of all alarms come before."""

ALARM_OF_ANY = b"1"
"""The value of alarms in earlier versions. In this one it says whose alarm it is."""

_EMPTY = -1
_PAGE = re.compile(rb'\{"":-?\d+,"of":(.*)\}', re.DOTALL)


def page_key(row_key: bytes, last_ms: int) -> bytes:
    """Return the store key of a page, from that of the key's first row."""
    return b'%b{"":%d,"of":%b}' % (ROWS_FROM, last_ms, row_key[BOUNDS_BYTES:])


def without_page(store_key: bytes) -> bytes:
    """Return the store key of the first row of a key, from that of any."""
    page = _PAGE.fullmatch(store_key, BOUNDS_BYTES)
    return store_key if page is None else store_key[:BOUNDS_BYTES] + page[1]


def alarm_key(row_key: bytes, alarm_ms: int) -> bytes:
    """Return the store key of the alarm of a row."""
    moment = encode_seconds(alarm_ms / 1000)
    return moment + moment + row_key[BOUNDS_BYTES:]


def is_alarm(store_key: bytes) -> bool:
    """Return whether a key of a windowed layout is one of an alarm: no window ends as it begins."""
    return store_key[:8] == store_key[8:BOUNDS_BYTES]


def split_alarm(store_key: bytes) -> tuple[int, bytes]:
    """Return the time at which an alarm rings, and the store key of its row."""
    return round(decode_seconds(store_key[:8]) * 1000), ROWS_FROM + store_key[BOUNDS_BYTES:]


def key_text(changelog_key: bytes) -> bytes:
    """Return the key, as JSON, to which a row or an alarm belongs."""
    return split_window_key(without_page(from_changelog(changelog_key))).inner


def alarms_before(clock_ms: int) -> bytes:
    """Return the store key behind all alarms that ring up to a clock."""
    return encode_seconds((clock_ms + 1) / 1000)


def pack(timed: TimedRow) -> bytes:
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
        [f"[{timed.alarm_ms}{spans}]\n".encode(), *[row or b"" for _, _, row in timed.spans]]
    )


def unpack(row: bytes) -> TimedRow:
    """Decode what `pack` returned, also behind a note."""
    head, _, values = row.lstrip().partition(b"\n")
    alarm_ms, *heads = orjson.loads(head)
    pages = tuple(heads.pop()["pages"]) if heads[-1].__class__ is dict else ()
    spans: list[Span] = []
    start = 0
    for first_ms, last_ms, size in heads:
        if size > 0:
            spans.append(Span(first_ms, last_ms, values[start : start + size]))
            start += size
        else:
            spans.append(Span(first_ms, last_ms, b"" if size == _EMPTY else None))
    spans.sort(key=itemgetter(1))  # Earlier versions had them in the order of their first times.
    return TimedRow(alarm_ms, tuple(spans), pages)
