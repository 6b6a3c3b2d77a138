"""Windows with grace: which of them are closed, and for which of them a record is late.

A window is closed once its task's clock reaches its end plus ``grace``. Then its result is emitted
once, and any further record for it is late. With hopping windows a record may be late for some of
its windows and not for others: it counts in the open ones, and goes to the late topic with the
names of those that it missed.

A record costs only one comparison: ``LateBounds`` has the event time up to which anything can be
late. It is the same for a whole epoch and a whole column of timestamps.

Rows: those of windowed tables (``state/keys.py``). Their keys begin with the window's start, and
sort by time. So closed windows are one range, and the next window that is due is the first row. A
record writes one row per open window, and reads no other.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.decisions.event_time.fixed_windows import HoppingWindows, WindowRange


class LateBounds(NamedTuple):
    """The event times up to which records are late, in seconds.

    Fields:
        some_before_s: an earlier record is late for at least one window, if it is in any.
        first_open_s: windows that start earlier are closed.
    """

    some_before_s: float = float("-inf")
    first_open_s: float = float("-inf")


NOTHING_LATE = LateBounds()


def check_grace(grace_ms: int) -> None:
    """Raise `ConfigError` for a negative grace period."""
    if grace_ms < 0:
        raise ConfigError(
            f"a grace period of {grace_ms / 1000} s is negative and would treat in-order records "
            "as late. Use 0 if records arrive in order, or the maximum delay of out-of-order "
            "records."
        )


class Closed(NamedTuple):
    """The windows that are closed, by time in milliseconds.

    Fields:
        until_ms: end of the last closed one; an earlier record missed at least that one.
        first_open_ms: start of the first open one.
    """

    until_ms: int
    first_open_ms: int


def closed_by(late_ms: int, size_ms: int, step_ms: int) -> Closed:
    """Return which windows are closed if all are that end by ``late_ms``."""
    until_ms = late_ms // step_ms * step_ms  # they end at multiples of the step
    return Closed(until_ms, until_ms - size_ms + step_ms)


class Judged(NamedTuple):
    """The open and the missed windows of one record, oldest first in both lists."""

    missed: list[WindowRange]
    open: list[WindowRange]


@dataclass(frozen=True, slots=True)
class GraceWindows:
    """Windows that close for good."""

    windows: HoppingWindows
    grace_ms: int = 0

    def __post_init__(self) -> None:
        check_grace(self.grace_ms)

    def due_ms(self, start_s: float) -> int:
        """Return the clock at which the window with this start is closed.

        A window of an earlier program, with another step, is closed with the windows before it.
        """
        end_s, step_s = int(start_s) + int(self.windows.size_s), int(self.windows.step_s)
        return end_s // step_s * step_s * 1000 + self.grace_ms

    def bounds(self, clock_ms: int | None) -> LateBounds:
        """Return what is late at a clock; nothing is while the clock is unknown."""
        if clock_ms is None:
            return NOTHING_LATE
        size_ms, step_ms = int(self.windows.size_s) * 1000, int(self.windows.step_s) * 1000
        until_ms, first_open_ms = closed_by(clock_ms - self.grace_ms, size_ms, step_ms)
        return LateBounds(until_ms / 1000, first_open_ms / 1000)


@dataclass(frozen=True, slots=True)
class ExpiringWindows:
    """Windows that are deleted some time after their end, and that a late record creates again."""

    windows: HoppingWindows

    @property
    def grace_ms(self) -> int:
        """How long after its end, in event time, a window is kept."""
        return round(self.windows.expires_s * 1000)

    def due_ms(self, start_s: float) -> int:
        """Return the clock at which the window with this start is deleted."""
        return (int(start_s) + int(self.windows.size_s)) * 1000 + self.grace_ms

    def bounds(self, clock_ms: int) -> LateBounds:
        """Return which windows are to be deleted at a clock; no record is late for them."""
        over_s = (clock_ms - self.grace_ms) // 1000
        return LateBounds(first_open_s=over_s - int(self.windows.size_s) + 1)


def judged(ranges: list[WindowRange], bounds: LateBounds) -> Judged:
    """Split the windows of a record, given oldest first, into open and missed ones."""
    first = bisect_left(ranges, bounds.first_open_s, key=_start_s)
    return Judged(ranges[:first], ranges[first:])


def _start_s(window: WindowRange) -> float:
    return window[0]


def judging_ms(closed_ms: int | None, grace_ms: int, clock_ms: int | None) -> int | None:
    """Return the clock that decides which records are late.

    Args:
        closed_ms: windows that ended by then are closed, whatever the task's clock: an earlier
            program may have read other topics, or had a shorter grace. None if there are none.
        grace_ms: of the program.
        clock_ms: of the task; None if it is unknown.
    """
    if closed_ms is None or (clock_ms is not None and clock_ms >= closed_ms + grace_ms):
        return clock_ms
    return closed_ms + grace_ms


LATE_TABLE_HEADER = "onceflow-late-table"
"""Header of a late record: the table whose windows it missed."""

LATE_WINDOWS_HEADER = "onceflow-late-windows"
"""Header of a late record: the windows that it missed, as JSON, spelled as in the table's keys."""

LISTED_WINDOWS_MAX: Final = 100
"""Windows that the header lists, some 3 kB. A record may be in a hundred thousand windows, and the
list of all would exceed the size limit of a record."""


def late_headers(table: str, missed: list[WindowRange]) -> list[tuple[str, bytes]]:
    """Return the headers that a record in the late topic has besides its own."""
    if len(missed) <= LISTED_WINDOWS_MAX:
        windows = f"[{','.join(map(_spelled, missed))}]"
    else:
        first, last = map(_spelled, (missed[0], missed[-1]))
        windows = f'{{"first":{first},"last":{last},"count":{len(missed)}}}'
    return [(LATE_TABLE_HEADER, table.encode()), (LATE_WINDOWS_HEADER, windows.encode())]


def _spelled(window: WindowRange) -> str:
    return f"[{window[0]},{window[1]}]"
