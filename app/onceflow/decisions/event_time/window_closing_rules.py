"""Decides which windows are closed and which records are late.

A window closes when its table's clock reaches the window's end plus ``grace`` or ``expires``. Its
result is then emitted once, and any further record for it is late. With hopping windows, a record
can be too late for its older windows but on time for its newer windows. The record then counts in
the open windows. It also goes to the late topic, with a list of the windows that it missed.

The lateness check costs one comparison per record, against a time in ``LatenessCutoffs``. That time
stays the same for a whole transaction, so it also works for a whole column of timestamps.

The state store has the same layout as for other windowed tables (``state/window_key_codec.py``).
Keys begin with the window's start, and sort by time. So the closed windows form one key range, and
the first row is the next window to close. A record reads and writes only the rows of its open
windows.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from onceflow.decisions.event_time.fixed_windows import TableWindows, WindowRange


class LatenessCutoffs(NamedTuple):
    """Two cutoff times, in seconds: one for late records, and one for closed windows.

    Fields:
        late_before_s: a record before this event time is late for at least one of its windows.
        first_open_s: a window that starts before this event time is closed.
    """

    late_before_s: float = float("-inf")
    first_open_s: float = float("-inf")


NOTHING_LATE = LatenessCutoffs()

_YEAR_2001_S: Final = 10**9
"""A thousand times as much is beyond the year 9999, so it is no date in seconds."""


def check_grace_not_negative(grace_ms: int) -> None:
    """Raise `ConfigError` for a negative grace period."""
    if grace_ms < 0:
        raise ConfigError(
            f"a grace period of {grace_ms / 1000} s is negative and would treat in-order records "
            "as late. Use 0 if records arrive in order, or the maximum delay of out-of-order "
            "records."
        )


class OpenAndMissedWindows(NamedTuple):
    """The windows of one record, split into open windows and windows that it missed.

    A missed window was already closed when the record arrived. Both lists are ordered oldest first.
    """

    missed: list[WindowRange]
    open: list[WindowRange]


@dataclass(frozen=True, slots=True)
class WindowsWithGracePeriod:
    """Windows that close permanently when their grace period ends."""

    windows: TableWindows
    grace_ms: int = 0

    def __post_init__(self) -> None:
        check_grace_not_negative(self.grace_ms)

    def due_ms(self, start_s: float) -> int:
        """Return the watermark at which the window that starts at ``start_s`` closes."""
        grid = self.windows.grid
        # Round down, because an earlier application version may have stored windows with another
        # step.
        end_ms = grid.find_closed_bounds(grid.get_end_ms(int(start_s) * 1000)).until_ms
        return end_ms + self.grace_ms

    def bounds(self, watermark_ms: int | None) -> LatenessCutoffs:
        """Return the cutoff times for late records and closed windows, at this watermark.

        If the watermark is None (unknown), no record is late and no window is closed.
        """
        if watermark_ms is None:
            return NOTHING_LATE
        until_ms, first_open_ms = self.windows.grid.find_closed_bounds(watermark_ms - self.grace_ms)
        return LatenessCutoffs(until_ms / 1000, first_open_ms / 1000)


def scale_time_limit(limit_s: float, time_s: float) -> float:
    """Convert the latest plausible time to the unit that the field of a record turns out to have.

    ``time_s`` is that field, taken as seconds. Faust's programs use milliseconds that way, and give
    the window size in milliseconds too.
    """
    factors = (each for each in (10**9, 10**6, 10**3) if time_s >= _YEAR_2001_S * each)
    return limit_s * next(factors, 1)


def split_open_and_missed_windows(
    ranges: list[WindowRange], bounds: LatenessCutoffs
) -> OpenAndMissedWindows:
    """Split a record's windows into those that have already closed and those still open.

    The closed windows are the ones that the record *missed*. ``ranges`` must be ordered oldest
    first.
    """
    first = bisect_left(ranges, bounds.first_open_s, key=_window_start_s)
    return OpenAndMissedWindows(ranges[:first], ranges[first:])


def _window_start_s(window: WindowRange) -> float:
    return window[0]


def lateness_watermark_ms(
    closed_ms: int | None, grace_ms: int, watermark_ms: int | None
) -> int | None:
    """Return the watermark to use when checking whether a record is late.

    This is normally ``watermark_ms``. But a closed window must never reopen, even if the grace
    period has since been increased. So the result is at least ``closed_ms + grace_ms``.

    Args:
        closed_ms: the time up to which windows have already been closed, or None.
        grace_ms: the current grace period.
        watermark_ms: the task's watermark; None if it is unknown.
    """
    if closed_ms is None or (watermark_ms is not None and watermark_ms >= closed_ms + grace_ms):
        return watermark_ms
    # An earlier application version may have closed more windows, if it read other topics or had a
    # shorter grace period.
    return closed_ms + grace_ms


LATE_TABLE_HEADER = "onceflow-late-table"
"""The name of a Kafka header on late records. Its value is the name of a table.

The record arrived too late for that table, and was sent to the topic for late records.
"""

LATE_WINDOWS_HEADER = "onceflow-late-windows"
"""The Kafka header that lists the windows that were already closed when a late record arrived.

The value is JSON. Each window has the same format as in the table's keys.
"""

LISTED_WINDOWS_MAX: Final = 100
"""The maximum number of windows that are listed in `LATE_WINDOWS_HEADER`.

A list of this length takes about 3 kB. A late record may have missed 100,000 windows, and the
full list would exceed Kafka's record size limit.
"""


def build_late_headers(table: str, missed: list[WindowRange]) -> list[tuple[str, bytes]]:
    """Return the headers for a late record that is sent to the late topic.

    The headers name the table, and the closed windows that the record ``missed``. If there
    are many such windows, they give only the first, the last and the count.
    """
    if len(missed) <= LISTED_WINDOWS_MAX:
        windows = f"[{','.join(map(_format_window, missed))}]"
    else:
        first, last = map(_format_window, (missed[0], missed[-1]))
        windows = f'{{"first":{first},"last":{last},"count":{len(missed)}}}'
    return [(LATE_TABLE_HEADER, table.encode()), (LATE_WINDOWS_HEADER, windows.encode())]


def has_late_headers(headers: Iterable[tuple[str, object]] | None) -> bool:
    """Return whether these are the headers of a record for a late topic."""
    return any(name == LATE_TABLE_HEADER for name, _ in headers or ())


def _format_window(window: WindowRange) -> str:
    return f"[{window[0]},{window[1]}]"
