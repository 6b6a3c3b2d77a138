"""Session windows: records of a key whose neighbours are at most ``gap`` apart.

A distance of exactly ``gap`` is the same session. A record extends the open sessions that it
touches, and merges them if there are two. A session is over when the task's clock is past its last
record by more than ``gap`` and ``grace``; then its result is emitted once, and it does not change
any more. A record is late if it touches no open session, and a session of its own would be over.

So records that are late by no more than ``grace`` give the same sessions in any order.

A key has one row with its sessions, as earlier versions read it. Only if there are more than Kafka
takes in a record, it has further rows, its *pages*.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from onceflow.decisions.event_time.timer_index import size_bytes
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.decisions.event_time.timer_index import Span, TimedRow


NOTHING_OVER = -(1 << 63)
"""Stands for an unknown clock in `SessionWindows.over_ms`: no session is over."""


@dataclass(frozen=True, slots=True)
class SessionWindows:
    """The sessions of a table."""

    gap_ms: int
    grace_ms: int = 0

    def __post_init__(self) -> None:
        if min(self.gap_ms, self.grace_ms) < 0:
            raise ConfigError(
                f"session windows with a gap of {self.gap_ms / 1000} s and a grace period of "
                f"{self.grace_ms / 1000} s would close before their last record. Neither duration "
                "may be negative."
            )

    @property
    def rest_ms(self) -> int:
        """How far the clock is past the last record of a session when that is over."""
        return self.gap_ms + self.grace_ms + 1

    def over_ms(self, clock_ms: int | None) -> int:
        """Return up to which time of their last record sessions are over at a clock.

        A record up to that time is late, unless it touches an open session.
        """
        return NOTHING_OVER if clock_ms is None else clock_ms - self.rest_ms

    def met(self, spans: Sequence[Span], at_ms: int, over_ms: int) -> tuple[int, int]:
        """Return the range of open sessions that a record touches, as indexes.

        There are two if it connects them. Sessions up to ``over_ms`` are not open.

        Args:
            spans: sorted by their last times; at least the open ones always are.
            at_ms: time of the record.
            over_ms: see above.
        """
        begin = end = bisect_left(spans, max(at_ms - self.gap_ms, over_ms + 1), key=_LAST)
        while end < len(spans) and spans[end][0] <= at_ms + self.gap_ms:
            end += 1
        return begin, end


_LAST = itemgetter(1)

ENTRIES_MAX: Final = 8_000
"""Sessions in a row. Their times take up to 40 bytes each."""

BYTES_MAX: Final = 320_000
"""Size of the values in a row with several sessions; larger ones are soon alone in a row. Together
with those that `_is_full` does not count, and with the times, that is less than the megabyte which
librdkafka sends at most."""

_SMALL_BYTES: Final = BYTES_MAX // ENTRIES_MAX
"""Values of this size fill no row."""

FIRST: Final = 1 << 62
"""Stands for the first row of a key among its pages: it has the sessions after all pages."""


@dataclass(frozen=True, slots=True)
class Pages:
    """The rows of one key, over which its sessions are distributed by their last times.

    Attributes:
        windows: the kind of sessions.
        ends_ms: per page the last time up to which it has sessions, ascending.
        read: returns a page, or the ``FIRST`` row; None if there is no such row.
    """

    windows: SessionWindows
    ends_ms: tuple[int, ...]
    read: Callable[[int], TimedRow | None]

    def _spans(self, end_ms: int) -> tuple[Span, ...]:
        timed = self.read(end_ms)
        return () if timed is None else timed.spans

    def spans(self) -> tuple[Span, ...]:
        """Return all sessions of the key."""
        return tuple(chain.from_iterable(map(self._spans, (*self.ends_ms, FIRST))))

    def met(self, at_ms: int, over_ms: int) -> list[tuple[int, Span]]:
        """Return the open sessions that a record touches, in order, with their rows."""
        found: list[tuple[int, Span]] = []
        from_ms = max(at_ms - self.windows.gap_ms, over_ms + 1)
        for end_ms in (*self.ends_ms[bisect_left(self.ends_ms, from_ms) :], FIRST):
            spans = self._spans(end_ms)
            begin, end = self.windows.met(spans, at_ms, over_ms)
            found += [(end_ms, span) for span in spans[begin:end]]
            if end < len(spans):
                break
        return found

    def changed(
        self, gone: Sequence[tuple[int, Span]], added: Span | None, over_ms: int
    ) -> tuple[tuple[int, ...], dict[int, list[Span]]]:
        """Return the pages and the changed rows after a session replaces others.

        Args:
            gone: the sessions to remove, as `met` returned them.
            added: the session; None to only remove.
            over_ms: empty pages up to there are dropped: their sessions are over.
        """
        ends_ms = list(self.ends_ms)
        rows = {end_ms: list(self._spans(end_ms)) for end_ms, _ in gone}
        for end_ms, span in gone:
            row = rows[end_ms]
            del row[row.index(span, bisect_left(row, span.last_ms, key=_LAST))]
        if added is not None:
            at = bisect_left(ends_ms, added.last_ms)
            home = ends_ms[at] if at < len(ends_ms) else FIRST
            if home not in rows:
                rows[home] = list(self._spans(home))
            insort(rows[home], added, key=_LAST)
            while ends_ms and ends_ms[0] <= over_ms and not self._spans(ends_ms[0]):
                del ends_ms[0]
            if _is_full(rows[home], added):
                earlier, rows[home] = _split(rows[home], added)
                insort(ends_ms, earlier[-1].last_ms)
                rows[earlier[-1].last_ms] = earlier
        for end_ms, row in rows.items():
            if not row and end_ms != FIRST:
                ends_ms.remove(end_ms)
        while ends_ms and rows.get(FIRST) == []:
            last = ends_ms.pop()
            rows[FIRST], rows[last] = rows.get(last) or list(self._spans(last)), []
        return tuple(ends_ms), rows


def _is_full(row: list[Span], added: Span) -> bool:
    if len(row) > ENTRIES_MAX:
        return True
    # Many small values are counted in vain: a record would cost as much as there are sessions.
    if len(row) == 1 or len(added.row or b"") <= _SMALL_BYTES:
        return False
    return size_bytes(row) > BYTES_MAX


def _split(row: list[Span], added: Span) -> tuple[list[Span], list[Span]]:
    """Cut a row in two: before the last session if that is new, as the others change no more."""
    cut = len(row) - 1 if row[-1] is added else len(row) // 2
    return row[:cut], row[cut:]
