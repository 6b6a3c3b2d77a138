"""Decides when the next commit is due.

No record is processed while an epoch is drained, sealed, prepared and committed, so commits may
take only a limited share of a busy worker's time. A worker that keeps up with its input loses no
throughput to commits, and commits at every interval for the lowest latency. If its agents always
have work and commits are slow (several two-phase sinks, a busy broker, three replicas), the gate
stays open longer. Records that are waiting at a commit do not indicate this case, because under
load there are always some.

The time to write modified table entries grows with their number, and in a large table few entries
change twice. A longer epoch then saves nothing and only lengthens the pause. So an epoch grows only
until it modifies `ROWS_MAX` entries, unless commits would then take too much of the time.

An aborted epoch is processed again. So epochs start short after each abort, and grow with the time
since that abort.

When no work is left, the next commit comes early: in bursts of at most ten, and on average one per
interval. A single record therefore passes through several agents without waiting for the interval.
A shorter interval would cost each worker 6 ms of processor time per commit.

Must never import a clock: all times are passed in.
"""

from __future__ import annotations

from collections import deque
from math import inf
from statistics import median
from typing import Final, NamedTuple

OPEN_SHARE_MIN: Final = 0.25
"""The minimum processing time between two commits, as a share of the commit interval.

The minimum applies however slow a commit was.
"""

CLOSED_SHARE_MAX: Final = 0.1
"""The largest share of time that commits may take while agents always have work."""

LOST_SHARE_MAX: Final = 0.1
"""The maximum length of an epoch, as a share of the time since the last abort.

It limits the work that another abort would discard.
"""

ROWS_MAX: Final = 15_000
"""The number of modified table entries at which an epoch stops growing.

Writing this many entries takes about 0.1 s.
"""

_OPEN_PER_CLOSED_MIN: Final = 2
"""The minimum ratio of processing time to commit time.

The ratio applies even if the epoch modifies more than `ROWS_MAX` table entries.
"""

_HISTORY_SIZE: Final = 7
"""The number of recent commits whose durations are remembered.

The pacer uses their median, so that one slow commit has no effect.
"""

_EARLY_MAX: Final = 10
"""The longest burst of early commits: enough for a record to pass through several agents."""


class TableWriteStats(NamedTuple):
    """The number of table entries that an epoch modified, and the time to write them.

    The time covers the changelog and the local stores.
    """

    rows: int = 0
    took_s: float = 0.0


_NO_WRITES: Final = TableWriteStats()


class CommitPacer:
    """Decides when the next commit is due.

    All times are in seconds, and must come from the same clock.
    """

    def __init__(self, interval_s: float, interval_s_max: float, early_s: float) -> None:
        self._interval_s: Final = interval_s
        self._interval_s_max: Final = interval_s_max
        self._early_s: Final = early_s
        self._committed_s: Final[deque[float]] = deque([-inf] * _EARLY_MAX, _EARLY_MAX)
        self._open_s: Final[deque[float]] = deque([0.0], _HISTORY_SIZE)
        self._closed_s: Final[deque[float]] = deque([0.0], _HISTORY_SIZE)
        self._waited_s: Final[deque[float]] = deque([0.0], _HISTORY_SIZE)
        self._filled_s = inf
        """The time that the last epoch would have needed to modify `ROWS_MAX` entries."""
        self._aborted_s = -inf

    def record_abort(self, at_s: float) -> None:
        """Record the time of an abort.

        This is not called if the epoch contained only a record that was being retried alone.
        """
        self._aborted_s = at_s

    def record_commit(
        self, at_s: float, open_s: float, closed_s: float, written: TableWriteStats = _NO_WRITES
    ) -> None:
        """Record the timing of a finished commit.

        ``at_s`` is when the commit ended. ``open_s`` is how long records were processed before the
        commit. ``closed_s`` is how long processing was paused for the commit.
        """
        self._committed_s.append(at_s)
        self._open_s.append(open_s)
        self._closed_s.append(closed_s)
        self._waited_s.append(closed_s - written.took_s)
        self._filled_s = open_s * ROWS_MAX / written.rows if written.rows else inf

    @property
    def interval_s(self) -> float:
        return max(self._interval_s, median(self._open_s))

    def next_commit_time(self, closed_at_s: float, opened_at_s: float, *, is_behind: bool) -> float:
        """Return when to commit.

        Args:
            closed_at_s: when processing was last paused for a commit.
            opened_at_s: when processing resumed after that commit.
            is_behind: whether an agent has had work ever since. A commit then costs throughput.
        """
        open_s = self._interval_s * OPEN_SHARE_MIN
        if is_behind:
            closed_s, open_per_closed = median(self._closed_s), 1 / CLOSED_SHARE_MAX - 1
            # The shortest wait for brokers and sinks is the fixed cost of a commit.
            least_s = max(min(self._waited_s) * open_per_closed, closed_s * _OPEN_PER_CLOSED_MIN)
            worthwhile_s = min(closed_s * open_per_closed, max(self._filled_s, least_s))
            bearable_s = (opened_at_s - self._aborted_s) * LOST_SHARE_MAX
            open_s = max(open_s, min(worthwhile_s, bearable_s, self._interval_s_max))
        return max(closed_at_s + self._interval_s, opened_at_s + open_s)

    @property
    def allows_early_commits(self) -> bool:
        """Whether the settings allow a commit before the interval has passed."""
        return self._early_s < self._interval_s

    @property
    def earliest_idle_commit_time_s(self) -> float:
        """The earliest time for a commit when no record is left to process.

        Early commits average at most one per interval, so a steady load causes no more commits than
        it would without them.
        """
        if not self.allows_early_commits:
            return inf
        spared_s = self._committed_s[0] + _EARLY_MAX * self._interval_s
        return max(self._committed_s[-1] + self._early_s, spared_s)
