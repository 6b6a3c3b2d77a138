"""Times at which a key of a table is due: of its timer, or of the ends of its open sessions.

They are in one row per key, and each row has one *alarm*, which sorts it by time
(`decisions.event_time.firing_order`). The alarm moves at once only to an earlier time. If the due
time moves to a later one, the alarm stays, and moves when it rings. So a timer that is set again a
thousand times, or a session that grows, costs one row.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple


class Span(NamedTuple):
    """A timer, or an open session.

    Fields:
        first_ms: the time for which a timer was set; the first record of a session.
        last_ms: the clock at which the timer fires; the last record of the session.
        row: its encoded value; None without one.
    """

    first_ms: int
    last_ms: int
    row: bytes | None


class TimedRow(NamedTuple):
    """The content of a row.

    Fields:
        alarm_ms: when its alarm rings.
        spans: at least one, in the order of their last times.
        pages: per further row of the key the last time up to which it has sessions, ascending; they
            are earlier than the spans here. Only a key with many sessions has such rows.
    """

    alarm_ms: int
    spans: tuple[Span, ...]
    pages: tuple[int, ...] = ()


def size_bytes(spans: Iterable[Span]) -> int:
    return sum([len(row) for _, _, row in spans if row is not None])


def timer_due_ms(wanted_ms: int, clock_ms: int | None, closing_ms: int | None) -> int:
    """Return the clock at which a timer that is set for ``wanted_ms`` fires.

    A timer that is set for the past fires as soon as possible, but after everything that was
    handled already. Otherwise its callback would find windows open that are closed.

    Args:
        wanted_ms: its time with its grace.
        clock_ms: the clock that decides at this moment which writes are late; None if unknown.
        closing_ms: if a callback sets the timer, the clock up to which due entries are handled.
    """
    if clock_ms is None or wanted_ms > clock_ms:
        return wanted_ms
    return clock_ms if closing_ms is None else max(closing_ms, clock_ms + 1)
