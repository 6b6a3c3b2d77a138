"""Session windows: groups of a key's records that are at most ``gap`` apart.

Two records that are exactly ``gap`` apart are in the same session. A record extends an open session
if it is within ``gap`` of that session. A record that extends two sessions merges them. Any other
record starts a new session.

A session closes when the task's watermark is more than ``gap + grace`` past the session's last
record. The session's result is then emitted once, and never changes. A record is late if it would
start a new session that is already closed. If no record is delayed by more than ``grace``, the
order of arrival does not affect the sessions.

All sessions of a key are normally stored in one row. If the row would be too large for a Kafka
record, the key gets additional rows, called *pages*.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain, takewhile
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from onceflow.decisions.event_time.timer_index import total_value_bytes
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.decisions.event_time.timer_index import TimerOrSession, TimerOrSessionRow


NOTHING_CLOSED = -(1 << 63)
"""The lowest possible timestamp. As a cutoff time, it means that no session is closed.

Session windows use this cutoff while the watermark is unknown.
"""


@dataclass(frozen=True, slots=True)
class SessionWindows:
    """The gap and grace period of a table's session windows."""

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
    def close_delay_ms(self) -> int:
        """The time from a session's last record until the session closes."""
        return self.gap_ms + self.grace_ms + 1

    def closed_until_ms(self, watermark_ms: int | None) -> int:
        """Return the time up to which sessions are closed at a given watermark.

        A session is closed if its last record is at or before this time. A new record at or before
        this time is late, unless it extends an open session.
        """
        return NOTHING_CLOSED if watermark_ms is None else watermark_ms - self.close_delay_ms

    def is_touched(self, span: TimerOrSession, at_ms: int, closed_until_ms: int) -> bool:
        """Return whether a record with the timestamp ``at_ms`` joins the session ``span``.

        Two conditions must hold:

        - The session is still open: its last record is later than ``closed_until_ms``.
        - The record falls inside the session, or at most one gap before or after it.
        """
        last_ms, gap_ms = span.last_ms, self.gap_ms
        return last_ms > closed_until_ms and span.first_ms - gap_ms <= at_ms <= last_ms + gap_ms

    def find_touched_sessions(
        self, spans: Sequence[TimerOrSession], at_ms: int, closed_until_ms: int
    ) -> tuple[int, int]:
        """Return the open sessions that a record extends, as slice bounds into ``spans``.

        The slice ``spans[begin:end]`` is empty if the record extends no session. It has two
        sessions if the record bridges the gap between them.

        Args:
            spans: the sessions. The open ones must be sorted by their last timestamps.
            at_ms: the record's timestamp.
            closed_until_ms: sessions that end at or before this time are closed.
        """
        begin = end = bisect_left(spans, max(at_ms - self.gap_ms, closed_until_ms + 1), key=_LAST)
        while end < len(spans) and spans[end].first_ms <= at_ms + self.gap_ms:
            end += 1
        return begin, end


_LAST = attrgetter("last_ms")

ENTRIES_MAX: Final = 8_000
"""The maximum number of session windows in one state store row.

All sessions in a row belong to the same key. Each session needs up to 40 bytes for its
timestamps.
"""

BYTES_MAX: Final = 320_000
"""The maximum total size of the session window values in one state store row, in bytes.

A row that exceeds the limit is split in two, unless it holds only one session.

A row must fit in a 1 MB Kafka record. The limit leaves room for the sessions' timestamps,
which are not counted. It also leaves room for small values, which are added without a
size check.
"""

_SMALL_BYTES: Final = BYTES_MAX // ENTRIES_MAX
"""Session values up to this size are stored without checking the total size of their row.

A row of such small values reaches its entry limit (``ENTRIES_MAX``) before its size limit
(``BYTES_MAX``).
"""

HEAD_PAGE: Final = 1 << 62
"""The id of the state store row that holds a key's newest sessions.

A key with many sessions has further rows (pages) for its older sessions.
"""


@dataclass(frozen=True, slots=True)
class PagedSessionRows:
    """Reads and updates the sessions of one key, which may span several state store rows.

    Each row is called a page, and holds the sessions that end in one time range. The page
    ``HEAD_PAGE`` holds the newest sessions.

    Attributes:
        windows: the session gap and grace period.
        ends_ms: the end of each older page's time range, ascending. This time is also the page's
            id.
        read: returns the page with the given id, or None if there is no such page.
    """

    windows: SessionWindows
    ends_ms: tuple[int, ...]
    read: Callable[[int], TimerOrSessionRow | None]

    def _read_page(self, end_ms: int) -> tuple[TimerOrSession, ...]:
        timed = self.read(end_ms)
        return () if timed is None else timed.spans

    def read_all_sessions(self) -> tuple[TimerOrSession, ...]:
        """Return all sessions of the key."""
        return tuple(chain.from_iterable(map(self._read_page, (*self.ends_ms, HEAD_PAGE))))

    def find_touched_sessions(
        self, at_ms: int, closed_until_ms: int
    ) -> list[tuple[int, TimerOrSession]]:
        """Return the open sessions that a record at time ``at_ms`` extends, in time order.

        Each session is paired with the id of the state store row (page) that holds it.
        """
        found: list[tuple[int, TimerOrSession]] = []
        from_ms = max(at_ms - self.windows.gap_ms, closed_until_ms + 1)
        for end_ms in (*self.ends_ms[bisect_left(self.ends_ms, from_ms) :], HEAD_PAGE):
            spans = self._read_page(end_ms)
            begin, end = self.windows.find_touched_sessions(spans, at_ms, closed_until_ms)
            found += [(end_ms, span) for span in spans[begin:end]]
            if end < len(spans):
                break
        return found

    def find_sessions_until(self, until_ms: int) -> list[tuple[int, TimerOrSession]]:
        """Return the sessions whose last record is at or before a time, each with its page's id."""
        return [
            (end_ms, span)
            for end_ms in (*self.ends_ms, HEAD_PAGE)[: bisect_left(self.ends_ms, until_ms) + 1]
            for span in takewhile(lambda each: each.last_ms <= until_ms, self._read_page(end_ms))
        ]

    def plan_session_replacement(
        self,
        removed: Sequence[tuple[int, TimerOrSession]],
        added: TimerOrSession | None,
        closed_until_ms: int,
        safe_bytes: int = BYTES_MAX,
    ) -> tuple[tuple[int, ...], dict[int, list[TimerOrSession]]]:
        """Compute the state store changes that replace the ``removed`` sessions with ``added``.

        A key's sessions are spread over state store rows, called pages.

        Args:
            removed: the sessions to remove, as (page id, session) pairs from
                `find_touched_sessions`.
            added: the replacement session; None to only remove sessions.
            closed_until_ms: the time up to which sessions are closed. Empty pages that end by
                this time are dropped.
            safe_bytes: the size of the values up to which a row is certain to fit into Kafka.

        Returns:
            A pair. The first item replaces ``self.ends_ms``, the ids of the key's older pages.
            The second item maps the id of each changed page to that page's new sessions.
        """
        ends_ms = list(self.ends_ms)
        rows = {end_ms: list(self._read_page(end_ms)) for end_ms, _ in removed}
        for end_ms, span in removed:
            row = rows[end_ms]
            del row[row.index(span, bisect_left(row, span.last_ms, key=_LAST))]
        if added is not None:
            at = bisect_left(ends_ms, added.last_ms)
            page_id = ends_ms[at] if at < len(ends_ms) else HEAD_PAGE
            if page_id not in rows:
                rows[page_id] = list(self._read_page(page_id))
            insort(rows[page_id], added, key=_LAST)
            while ends_ms and ends_ms[0] <= closed_until_ms and not self._read_page(ends_ms[0]):
                del ends_ms[0]
            if _is_row_full(rows[page_id], added, safe_bytes):
                *earlier, rows[page_id] = _split_session_row(rows[page_id], added, safe_bytes)
                pages = {row[-1].last_ms: row for row in earlier}
                ends_ms = sorted([*ends_ms, *pages])
                rows |= pages
        for end_ms, row in rows.items():
            if not row and end_ms != HEAD_PAGE:
                ends_ms.remove(end_ms)
        while ends_ms and rows.get(HEAD_PAGE) == []:
            last = ends_ms.pop()
            rows[HEAD_PAGE], rows[last] = rows.get(last) or list(self._read_page(last)), []
        return tuple(ends_ms), rows


def replace_newest_sessions(
    spans: tuple[TimerOrSession, ...],
    removed: Sequence[tuple[int, TimerOrSession]],
    added: TimerOrSession,
    safe_bytes: int = BYTES_MAX,
) -> tuple[TimerOrSession, ...] | None:
    """Return a copy of a key's sessions in which ``added`` replaces the newest sessions.

    This is a fast path for records that arrive in order. ``spans`` holds all sessions of the
    key, oldest first. ``removed`` lists the sessions to replace, and may be empty.

    Return None if the change is not at the end of ``spans``, or if the result does not fit in
    one state store row. Use `PagedSessionRows.plan_session_replacement` in that case.
    """
    kept = len(spans) - len(removed)
    if kept <= 0:
        return None if kept else (added,)
    if spans[kept - 1].last_ms > added.last_ms or (removed and removed[0][1] is not spans[kept]):
        return None
    row = (*spans[:kept], added)
    return None if _is_row_full(row, added, safe_bytes) else row


def _is_row_full(row: Sequence[TimerOrSession], added: TimerOrSession, safe_bytes: int) -> bool:
    if len(row) > ENTRIES_MAX:
        return True
    if len(row) == 1:
        return False
    # Skip the sum for small values, or each record would take time linear in the sessions.
    if len(added.row or b"") <= _SMALL_BYTES:
        # A session that fills a row is alone in it, so it is now the first or the last.
        return len(row[0].row or b"") + len(row[-1].row or b"") > safe_bytes
    return total_value_bytes(row) > min(BYTES_MAX, safe_bytes)


def _split_session_row(
    row: list[TimerOrSession], added: TimerOrSession, safe_bytes: int
) -> list[list[TimerOrSession]]:
    """Split a row that has grown too large into rows with one session or at most ``safe_bytes``.

    ``added`` is the session that was just put into the row.
    """
    # If the added session is the newest, split just before it: the older sessions no longer change.
    cut = len(row) - 1 if row[-1] is added else len(row) // 2
    rows: list[list[TimerOrSession]] = []
    for half in (row[:cut], row[cut:]):
        fits = len(half) == 1 or total_value_bytes(half) <= safe_bytes
        rows += [half] if fits else _split_session_row(half, added, safe_bytes)
    return rows
