"""Stall detection: work is waiting, but commits make no progress on it.

Each check, about once a second, receives all waiting items and their positions. A stalled item
shows the same position again, whatever the cause. Sans-IO: the caller passes the time, and the
items are opaque to this module.

Time does not count while an agent collects a batch by design. Only time that a restart could save
counts towards exiting, so time spent waiting for a database or a broker does not.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Generic, NamedTuple, TypeVar

ItemT = TypeVar("ItemT", bound="Hashable")

CHECK_GAP_S_MAX = 5.0
"""The most waiting time that is counted between two consecutive stall checks.

The cap prevents a suspended or CPU-starved process from being reported as stalled.
"""

SLACK_S = 60.0
"""The safety margin in the stall timeout, on top of the time that retries may take.

The margin is ample. By default, epochs last 100 ms and retry delays are at most 5 s. A new leader
or coordinator is found within 30 s.
"""

TRIES_MAX = 10
"""The largest number of retries that is used to compute the stall timeout.

A record that is retried more often may be reported as stalled.
"""

EXIT_FACTOR = 5
"""The worker exits after this multiple of the stall timeout. The delay lets operators inspect the
process, and lets the transactions of dead workers time out.
"""


class WaitCause(Enum):
    """The reason why pending work is making no progress, as far as it is known."""

    UNKNOWN = auto()
    """The cause is unknown, so a restart may help."""
    EXTERNAL = auto()
    """An unresponsive broker or sink, or configured retries. A restart would not help."""
    AGENT = auto()
    """The wait is intended: an agent is collecting a batch, or awaiting its async calls."""


class WaitingItemStatus(NamedTuple):
    """The position of a waiting item, and the cause of the wait.

    Fields:
        position: an opaque value that changes when the item makes progress.
        waits_for: the cause of the wait.
    """

    position: object
    waits_for: WaitCause = WaitCause.UNKNOWN


class StalledItem(NamedTuple, Generic[ItemT]):
    """An item that has made no progress for too long."""

    item: ItemT
    stalled_s: float
    should_exit: bool


@dataclass(slots=True)
class _StallTimer:
    """Measures how long a waiting item has made no progress.

    ``stalled_s`` is the total time. ``unexplained_s`` is the part that has no known cause.
    """

    position: object
    stalled_s: float = 0.0
    unexplained_s: float = 0.0


def compute_stall_timeout_s(record_bound_s: float, retries_max: int) -> float:
    """Return how long pending work may wait before it counts as stalled.

    The timeout is long enough for a record to exceed the processing timeout on every attempt. It
    also covers two more epochs: the epoch of the first failure, and the epoch in which the error
    policy handles the record.
    """
    return SLACK_S + record_bound_s * (min(retries_max, TRIES_MAX) + 2)


class StallDetector(Generic[ItemT]):
    """Detects stalls by tracking how long each piece of pending work has not advanced."""

    def __init__(self) -> None:
        self._timers: dict[ItemT, _StallTimer] = {}
        self._checked_s: float | None = None

    def check_for_stall(
        self, now_s: float, waiting: Mapping[ItemT, WaitingItemStatus], timeout_s: float
    ) -> StalledItem[ItemT] | None:
        """Update the timers, and return the worst item that exceeds the timeout, or None."""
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
        hopeless = max(timers, key=lambda what: timers[what].unexplained_s)
        if timers[hopeless].unexplained_s >= timeout_s * EXIT_FACTOR:
            return StalledItem(hopeless, timers[hopeless].stalled_s, should_exit=True)
        return StalledItem(worst, timers[worst].stalled_s, should_exit=False)

    def reset_exit_countdown(self) -> None:
        """Restart the exit countdown, because the wait turned out to have an external cause."""
        for timer in self._timers.values():
            timer.unexplained_s = 0.0
