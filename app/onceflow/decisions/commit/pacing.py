"""When the next commit is due.

A commit takes time in which no record is processed: an epoch closes, is sealed, prepared and
committed. So commits take a limited share of a busy worker's time. A worker that keeps up loses
nothing by them, and commits at every interval, for the lowest latency. If its agents always have
work and commits are slow (several two-phase sinks, a busy broker, three replicas), the gate stays
open longer. Records that wait at a commit do not show that: under load there are always some.

The time to write changed rows grows with their number, and in a large table few rows change twice.
There a longer epoch saves nothing and only makes a longer pause. So an epoch grows only until it
changes `ROWS_MAX` rows, unless commits would then take too much of the time.

An aborted epoch is processed again. So after each abort epochs begin short, and grow with the time
that passes without another.

When nothing is left to do, the next commit comes early, with what the interval has left over: ten
at once, and on average one per interval. So a lone record waits for nothing on its way through
several agents. A shorter interval would cost each worker 6 ms of processor time per commit.

Must never import a clock: all times are given.
"""

from __future__ import annotations

from collections import deque
from math import inf
from statistics import median
from typing import Final, NamedTuple

OPEN_SHARE_MIN: Final = 0.25
"""The gate stays open for at least this share of the commit interval, however slow a commit was."""

CLOSED_SHARE_MAX: Final = 0.1
"""Largest share of the time for commits while agents always have work."""

LOST_SHARE_MAX: Final = 0.1
"""Largest share of the time since the last abort that another one may cost."""

ROWS_MAX: Final = 15_000
"""Changed rows of tables up to which an epoch grows: they take some 0.1 s to write."""

_OPEN_PER_CLOSED_MIN: Final = 2
"""However many rows change, the gate stays open so many times as long as a commit takes. Where even
a short epoch changes the same many rows, as with hopping windows, a shorter one only costs more."""

_REMEMBERED: Final = 7
"""Number of last commits whose median counts, so that a single slow one changes nothing."""

_EARLY_MAX: Final = 10
"""Number of commits that may follow each other early: a record's way through several agents."""


class Written(NamedTuple):
    """How many rows of tables an epoch changed, and how long it took to seal and apply them."""

    rows: int = 0
    took_s: float = 0.0


_NOTHING: Final = Written()


class CommitPace:
    """Decides when the next commit is due; all times in seconds on one clock."""

    def __init__(self, interval_s: float, interval_s_max: float, early_s: float) -> None:
        self._interval_s: Final = interval_s
        self._interval_s_max: Final = interval_s_max
        self._early_s: Final = early_s
        self._committed_s: Final[deque[float]] = deque([-inf] * _EARLY_MAX, _EARLY_MAX)
        self._open_s: Final[deque[float]] = deque([0.0], _REMEMBERED)
        self._closed_s: Final[deque[float]] = deque([0.0], _REMEMBERED)
        self._waited_s: Final[deque[float]] = deque([0.0], _REMEMBERED)
        self._filled_s = inf
        """Time in which the last epoch would have changed `ROWS_MAX` rows."""
        self._lost_s = -inf

    def lost(self, at_s: float) -> None:
        """Record that an epoch was aborted; one with nothing but a suspect does not count."""
        self._lost_s = at_s

    def committed(
        self, at_s: float, open_s: float, closed_s: float, written: Written = _NOTHING
    ) -> None:
        """Record a commit: when it ended, and for how long the gate was open and closed for it."""
        self._committed_s.append(at_s)
        self._open_s.append(open_s)
        self._closed_s.append(closed_s)
        self._waited_s.append(closed_s - written.took_s)
        self._filled_s = open_s * ROWS_MAX / written.rows if written.rows else inf

    @property
    def interval_s(self) -> float:
        return max(self._interval_s, median(self._open_s))

    def due_s(self, closed_at_s: float, opened_at_s: float, *, is_behind: bool) -> float:
        """Return when to commit.

        Args:
            closed_at_s: when the gate last closed.
            opened_at_s: when it opened after that.
            is_behind: whether an agent has had work ever since. A commit then costs throughput.
        """
        open_s = self._interval_s * OPEN_SHARE_MIN
        if is_behind:
            closed_s, open_per_closed = median(self._closed_s), 1 / CLOSED_SHARE_MAX - 1
            # The shortest wait for brokers and sinks is the fixed cost of a commit.
            least_s = max(min(self._waited_s) * open_per_closed, closed_s * _OPEN_PER_CLOSED_MIN)
            worthwhile_s = min(closed_s * open_per_closed, max(self._filled_s, least_s))
            bearable_s = (opened_at_s - self._lost_s) * LOST_SHARE_MAX
            open_s = max(open_s, min(worthwhile_s, bearable_s, self._interval_s_max))
        return max(closed_at_s + self._interval_s, opened_at_s + open_s)

    @property
    def commits_early(self) -> bool:
        """Whether the settings allow a commit before the interval has passed."""
        return self._early_s < self._interval_s

    @property
    def early_at_s(self) -> float:
        """Return the earliest time for a commit when no record is left to process.

        Early commits use up what the interval allows and the last commits did not need. So steady
        work, be it little or much, causes no more commits than without them.
        """
        if not self.commits_early:
            return inf
        spared_s = self._committed_s[0] + _EARLY_MAX * self._interval_s
        return max(self._committed_s[-1] + self._early_s, spared_s)
