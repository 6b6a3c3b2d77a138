"""Defines how a key's timer or open session windows are stored, and when a timer fires.

A key's timer or sessions are stored in a row of the state store. To find the rows that
are due, each row is also listed in the *timer index*, which is sorted by time (see
`decisions.event_time.timer_firing_order`).

When a row's due time changes, the index is updated only if necessary:

- If the due time moves earlier, the index entry is moved immediately.
- If the due time moves later, the index entry stays until its old time is reached, and is
  moved only then. A session's entry usually stays even then; see
  `engine.event_time.session_alarms`.

So postponing a timer a thousand times, or extending a session, rewrites only the key's
row and not the index.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import Struct


class TimerOrSession(Struct, frozen=True, order=True, gc=False):
    """A timer, or an open session window. Both are stored in the same form.

    Fields:
        first_ms: for a timer, the time that the application asked for. For a session, the time of
            its first record.
        last_ms: for a timer, the watermark at which it fires. That is normally ``first_ms`` plus
            the grace period. For a session, the time of its last record.
        row: the encoded value; None if there is no value.
    """

    first_ms: int
    last_ms: int
    row: bytes | None


class TimerOrSessionRow(Struct, frozen=True, gc=False):
    """The state store row that holds the timer or the open sessions of one key.

    A key with many sessions keeps its older sessions in additional rows, called *pages*.

    Fields:
        index_time_ms: the time under which the row is listed in the timer index.
        spans: the timer or the sessions, sorted by ``last_ms``. Never empty.
        pages: the end time of each of the key's pages, ascending. Empty for most keys.
    """

    index_time_ms: int
    spans: tuple[TimerOrSession, ...]
    pages: tuple[int, ...] = ()


def total_value_bytes(spans: Iterable[TimerOrSession]) -> int:
    """Return the total size of the encoded values of timers or sessions."""
    total = 0
    for span in spans:
        total += len(span.row or b"")
    return total


def timer_due_ms(wanted_ms: int, watermark_ms: int | None, closing_ms: int | None) -> int:
    """Return the watermark at which a timer fires: normally ``wanted_ms``.

    A timer that is set in the past is moved forward, to the current watermark or later.
    Otherwise it would be due before windows and timers that have already fired.

    Args:
        wanted_ms: the timer's time plus its grace period.
        watermark_ms: the current watermark, which decides whether a write is late; None if
            unknown.
        closing_ms: None, unless a window or timer callback is setting this timer. In that
            case, the watermark up to which the worker is running such callbacks.
    """
    if watermark_ms is None or wanted_ms > watermark_ms:
        return wanted_ms
    # A timer in the past must not be due before the windows and timers that have already fired.
    # Otherwise its callback would see closed windows as open.
    return watermark_ms if closing_ms is None else max(closing_ms, watermark_ms + 1)
