"""Decides when the next commit is due.

An epoch is the work between two commits. No record is processed during a commit, so
frequent commits reduce the throughput of a busy worker. A worker is *busy* if its agents
are never idle. Queued records alone do not make it busy, because under load a few records
are always queued.

These rules decide the length of an epoch:

- A worker that keeps up with its input commits once per commit interval, for the lowest
  latency. It has time to spare, so its commits cost no throughput.
- A busy worker makes its epochs longer if commits are slow. Typical causes of slow
  commits are several two-phase sinks, a loaded broker, or a replication factor of 3.
- A busy worker stops extending an epoch once it has modified `ROWS_MAX` table entries. In
  a large table, an entry rarely changes twice in one epoch. So a longer epoch would save
  few writes, and would lengthen the pause for the commit. The worker exceeds `ROWS_MAX`
  if commits would otherwise take more than a third of its time, or if waiting for brokers
  and sinks would take more than a tenth.
- The work of an aborted epoch must be repeated. So epochs start short after each abort,
  and grow with the time since that abort.
- However slow brokers and sinks are, a worker that has work does it for four times as long as
  it waits for them. This *work allowance* does not depend on any of the conditions above,
  and ends when the work does. It is below the interval if the wait is under a fifth of that.
  Records and due windows share it. For its limits, see
  `CommitPacer.compute_work_allowance_s`.
- A worker with no work left commits early. A single record can then pass through several
  agents without waiting for the interval. Up to ten early commits can follow each other,
  but on average there is at most one per interval. Simply shortening the interval would
  cost more, because each commit takes 6 ms of CPU time.

This module must never import a clock. All times are passed in.
"""

from __future__ import annotations

from collections import deque
from math import inf
from statistics import median
from typing import Final, NamedTuple

OPEN_SHARE_MIN: Final = 0.25
"""The minimum processing time between two commits, as a fraction of the commit interval.

It ensures progress even after a very slow commit.
"""

CLOSED_SHARE_MAX: Final = 0.1
"""The target for the fraction of time that a busy worker spends paused for commits.

If commits take a larger fraction, the worker may postpone them.
"""

LOST_SHARE_MAX: Final = 0.1
"""How long a busy worker may postpone a commit, as a fraction of the time since its last abort.

For example, 5 s after an abort, the worker may extend a transaction to 0.5 s. Keeping
transactions short means that another abort discards little work.
"""

ROWS_MAX: Final = 15_000
"""A busy worker stops postponing its commit once it has modified this many table entries.

The commit must write every modified entry, and this many take about 0.1 s.
"""

_OPEN_PER_CLOSED_MIN: Final = 2
"""The minimum ratio of processing time to commit time in a busy worker.

For example, if a commit takes 0.1 s, the worker processes records for at least 0.2 s
between commits. Reaching `ROWS_MAX` modified table entries does not shorten this time,
but the maximum commit interval and `LOST_SHARE_MAX` can.
"""

_WORK_PER_WAIT: Final = 4
"""The work allowance, as a multiple of the time that a commit waits for brokers and sinks.

It is lower than `CLOSED_SHARE_MAX` implies, because all agents' results wait for a long epoch.
"""

_HISTORY_SIZE: Final = 7
"""The number of recent commits whose durations are used to schedule the next commit.

`CommitPacer` uses the median duration, so that one slow commit has no effect.
"""

_EARLY_MAX: Final = 10
"""The maximum number of early commits in a row.

An idle worker commits early, without waiting for the commit interval. One record can then pass
through a chain of agents without delay.
"""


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

    Args:
        interval_s: the commit interval.
        interval_s_max: the length up to which an epoch may always grow.
        early_s: the shortest time from a commit to an early commit.
        epoch_s_max: the time into which a longer epoch must fit, with its commit. 0 forbids those.
    """

    def __init__(
        self, interval_s: float, interval_s_max: float, early_s: float, epoch_s_max: float = 0.0
    ) -> None:
        self._epoch_s_max: Final = epoch_s_max
        self._remote_s: Final[deque[float]] = deque([0.0], _HISTORY_SIZE)
        self._work_share = 0.0
        """The fraction of the last epoch that was not spent waiting for brokers and sinks."""
        self._interval_s: Final = interval_s
        self._interval_s_max: Final = interval_s_max
        self._early_s: Final = early_s
        self._committed_s: Final[deque[float]] = deque([-inf] * _EARLY_MAX, _EARLY_MAX)
        self._open_s: Final[deque[float]] = deque([0.0], _HISTORY_SIZE)
        self._closed_s: Final[deque[float]] = deque([0.0], _HISTORY_SIZE)
        self._waited_s: Final[deque[float]] = deque([0.0], _HISTORY_SIZE)
        self._filled_s = inf
        """The estimated time, in seconds, to modify `ROWS_MAX` table entries.

        The estimate is based on the rate of the last committed transaction.
        """
        self._aborted_s = -inf

    def record_abort(self, at_s: float) -> None:
        """Record the time of an abort, so that the following transactions are kept short.

        Another abort then discards little work. The caller does not report the abort of a
        transaction that was limited to a few records in order to isolate a failure, because no
        other work was lost.
        """
        self._aborted_s = at_s

    def record_commit(
        self,
        at_s: float,
        open_s: float,
        closed_s: float,
        written: TableWriteStats = _NO_WRITES,
        remote_s: float = 0.0,
    ) -> None:
        """Record the timing of a finished commit.

        Args:
            at_s: the time when the commit ended.
            open_s: how long records were processed before the commit.
            closed_s: how long processing was paused for the commit.
            written: how many table entries the commit wrote, and how long that took.
            remote_s: the part of ``closed_s`` that was spent waiting for brokers and sinks.
        """
        self._remote_s.append(remote_s)
        self._work_share = 1 - remote_s / (open_s + closed_s) if remote_s else 1.0
        self._committed_s.append(at_s)
        self._open_s.append(open_s)
        self._closed_s.append(closed_s)
        self._waited_s.append(closed_s - written.took_s)
        self._filled_s = open_s * ROWS_MAX / written.rows if written.rows else inf

    @property
    def interval_s(self) -> float:
        return max(self._interval_s, median(self._open_s))

    def next_commit_time(self, closed_at_s: float, opened_at_s: float, *, is_behind: bool) -> float:
        """Return the time at which the next commit is due.

        Args:
            closed_at_s: the time when processing was paused for the last commit.
            opened_at_s: the time when processing resumed after that commit.
            is_behind: whether an agent has been busy ever since ``opened_at_s``. A commit then
                costs throughput, so it may be postponed.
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

    def compute_work_allowance_s(self, opened_at_s: float) -> float:
        """Return for how long the epoch that began at ``opened_at_s`` may work, if it has work.

        Soon after an abort, an epoch risks only as much work as a commit costs. And it must
        not time out even if its commit grows in proportion to its work, as with a slow sink.
        """
        remote_s = median(self._remote_s)
        bearable_s = max(remote_s, (opened_at_s - self._aborted_s) * LOST_SHARE_MAX)
        fitting_s = max(self._interval_s_max, self._epoch_s_max * self._work_share)
        return min(remote_s * _WORK_PER_WAIT, bearable_s, fitting_s)

    @property
    def allows_early_commits(self) -> bool:
        """Whether the settings allow a commit before the interval has passed."""
        return self._early_s < self._interval_s

    @property
    def earliest_idle_commit_time_s(self) -> float:
        """The earliest time at which a worker that has run out of records may commit.

        Such a worker need not wait for the commit interval to end. It may commit early several
        times in a row, but on average only once per interval. A steady load therefore causes no
        extra commits.
        """
        if not self.allows_early_commits:
            return inf
        spared_s = self._committed_s[0] + _EARLY_MAX * self._interval_s
        return max(self._committed_s[-1] + self._early_s, spared_s)
