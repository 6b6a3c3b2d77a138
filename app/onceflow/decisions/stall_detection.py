"""Detects stalls: work is waiting, but the worker's commits make no progress on it.

About once a second, the caller passes in all waiting items and their positions. An item is stalled
if its position stays the same for too long, whatever the cause. This module does no I/O. The caller
also passes the time, and the items can be any hashable values.

Time during which an agent deliberately collects a batch does not count as a stall. A long stall
makes the worker exit, but only if a restart could help. So time spent waiting for a database or a
broker does not count towards the exit.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

CHECK_GAP_S_MAX = 5.0
"""One stall check adds at most this many seconds to the measured length of a stall.

So a process that was suspended or starved of CPU between two checks is not reported as stalled.
"""

SLACK_S = 60.0
"""The fixed part of the stall timeout, in seconds.

Work counts as stalled if it makes no progress within the stall timeout. The timeout is
this value plus the time that a record's attempts may take.

The value is well above all normal delays. By default, a transaction lasts 100 ms and a
retry delay is at most 5 s. Finding a new leader or coordinator takes at most 30 s.
"""

TRIES_MAX = 10
"""The stall timeout allows time for at most this many retries of one record.

A record that is retried more often may be reported as stalled.
"""

EXIT_FACTOR = 5
"""A stalled worker exits after ``EXIT_FACTOR`` times the stall timeout.

The delay gives operators time to inspect the process. Also, the stall may be caused by a dead
worker's open transaction, which can time out during the delay.

Only time without a known cause (`WaitCause.UNKNOWN`) counts towards the exit.
"""


FAILING_S_MIN = 30.0
"""How long all transactions must have been aborted before the worker is no longer ready."""


class WaitCause(Enum):
    """The reason why pending work is making no progress, as far as it is known."""

    UNKNOWN = auto()
    """The cause is unknown, so a restart may help."""
    EXTERNAL = auto()
    """The work waits for an unresponsive broker or sink, or for configured retries.

    A restart would not help.
    """
    AGENT = auto()
    """The wait is intended: an agent is collecting a batch, or awaiting its async calls."""


class WaitingItemStatus(NamedTuple):
    """The progress of one item of pending work, and the reason why the item is waiting.

    An item is, for example, a partition with unprocessed records, or the worker's pending sends.

    Fields:
        position: Any value that changes when the item makes progress.
        waits_for: The cause of the wait.
    """

    position: object
    waits_for: WaitCause = WaitCause.UNKNOWN


class StalledItem[ItemT: "Hashable"](NamedTuple):
    """An item of pending work that has made no progress for longer than the stall timeout."""

    item: ItemT
    stalled_s: float
    should_exit: bool


@dataclass(slots=True)
class _StallTimer:
    """Measures how long one item of pending work has been stuck at ``position``.

    ``stalled_s`` is the time without progress, not counting intended waits, such as an agent
    collecting a batch. ``unexplained_s`` is the part of that time with no known cause.
    """

    position: object
    stalled_s: float = 0.0
    unexplained_s: float = 0.0


def compute_stall_timeout_s(record_timeout_s: float, retries_max: int) -> float:
    """Return how many seconds work may make no progress before it counts as stalled.

    One record may use its whole processing timeout, ``record_timeout_s``, on every attempt. The
    result allows for that, with at most `TRIES_MAX` retries, and adds `SLACK_S`.
    """
    # A record may use its whole timeout in each retry and in two more transactions: the first
    # attempt, and the one in which the error policy handles it.
    return SLACK_S + record_timeout_s * (min(retries_max, TRIES_MAX) + 2)


class FailingCommitDetector:
    """Detects a worker that aborts its transactions and commits none.

    Unlike a wait, an abort proves that something is wrong, so this is reported long before the
    stall timeout. It also covers work without input, such as windows that are due.
    """

    def __init__(self) -> None:
        self._commits = self._aborts = 0
        self._first_abort_s: float | None = None
        self._last_abort_s = 0.0

    def measure_failing_s(
        self, now_s: float, commits: int, aborts: int, record_timeout_s: float, *, has_work: bool
    ) -> float:
        """Return for how long transactions have been failing, or 0 if that is still normal.

        ``commits`` and ``aborts`` are the worker's totals. ``has_work`` says whether any work is
        known to be waiting.
        """
        timeout_s = max(FAILING_S_MIN, 2 * record_timeout_s)
        has_committed, has_aborted = commits != self._commits, aborts != self._aborts
        self._commits, self._aborts = commits, aborts
        if has_aborted:
            self._last_abort_s = now_s
        if has_committed or (not has_work and now_s - self._last_abort_s >= timeout_s):
            self._first_abort_s = None
        if has_aborted and self._first_abort_s is None and not has_committed:
            self._first_abort_s = now_s
        if self._first_abort_s is None:
            return 0.0
        failing_s = (now_s if has_work else self._last_abort_s) - self._first_abort_s
        return failing_s if failing_s >= timeout_s else 0.0


class StallDetector[ItemT: "Hashable"]:
    """Detects stalls by measuring how long each item of pending work has made no progress."""

    def __init__(self) -> None:
        self._timers: dict[ItemT, _StallTimer] = {}
        self._checked_s: float | None = None

    def check_for_stall(
        self, now_s: float, waiting: Mapping[ItemT, WaitingItemStatus], timeout_s: float
    ) -> StalledItem[ItemT] | None:
        """Update the stall timers of the ``waiting`` items, and return a stalled item, if any.

        An item of pending work is stalled once it has made no progress for ``timeout_s``. If
        several items are stalled, prefer one that requires the worker to exit. Otherwise return
        the item that has been stalled the longest.
        """
        passed_s = 0.0 if self._checked_s is None else min(now_s - self._checked_s, CHECK_GAP_S_MAX)
        self._checked_s = now_s
        timers: dict[ItemT, _StallTimer] = {}
        for what, (at, waits_for) in waiting.items():
            timer = self._timers.get(what)
            if timer is None or timer.position != at:
                timer = _StallTimer(at)
            elif waits_for is not WaitCause.AGENT:
                timer.stalled_s += passed_s
                timer.unexplained_s += passed_s if waits_for is WaitCause.UNKNOWN else 0.0
            timers[what] = timer
        self._timers = timers
        worst = max(timers, key=lambda what: timers[what].stalled_s, default=None)
        if worst is None or timers[worst].stalled_s < timeout_s:
            return None
        # An item whose stall requires the worker to exit takes priority.
        hopeless = max(timers, key=lambda what: timers[what].unexplained_s)
        if timers[hopeless].unexplained_s >= timeout_s * EXIT_FACTOR:
            return StalledItem(hopeless, timers[hopeless].stalled_s, should_exit=True)
        return StalledItem(worst, timers[worst].stalled_s, should_exit=False)

    def reset_exit_countdown(self) -> None:
        """Restart the countdown after which a stalled worker exits.

        Call this method when a wait turns out to have an external cause, which a restart would not
        fix.
        """
        for timer in self._timers.values():
            timer.unexplained_s = 0.0
