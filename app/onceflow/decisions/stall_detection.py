"""Detects that a worker stands still: something waits, and no commit moves it on.

Each look, about once a second, gets all things that wait and their positions. Whatever the cause, a
thing that stands still shows the same position again. Sans-IO: the time comes with each look. This
module must not know what the things are.

Time does not count while an agent collects a list, because it was written to do so. And only time
that a fresh process could save counts towards leaving, so no time spent waiting for a database or a
broker.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Generic, NamedTuple, TypeVar

What = TypeVar("What", bound="Hashable")

LOOK_S_MAX = 5.0
"""Most time that counts between two looks: while a process was suspended, or starved of CPU,
nothing waited."""

SLACK_S = 60.0
"""Added to the time for failing records: an epoch ends ten times a second by default, a new leader
or coordinator is found within half a minute, and waits between retries are 5 s at most."""

TRIES_MAX = 10
"""Tries of one record that count. If ``retries_max`` is higher, such a record is reported too."""

LEAVES_AFTER = 5
"""The worker leaves after this many times the time until the first report. So people get time to
look at the process, and transactions of dead workers end before."""


class WaitsFor(Enum):
    """The cause of a wait, as far as it is known."""

    UNKNOWN = auto()
    """Unknown: a fresh process may do better."""
    PATIENCE = auto()
    """A broker or a sink does not answer, or a record is tried again as often as the settings say.
    A fresh process would wait for it too."""
    AGENT = auto()
    """An agent collects records, or waits for calls ahead of it, as it was written to do."""


class Waiting(NamedTuple):
    """One thing that waits.

    Fields:
        at: its position; another value means that it moved on.
        waits_for: why it stays there.
    """

    at: object
    waits_for: WaitsFor = WaitsFor.UNKNOWN


class Stands(NamedTuple, Generic[What]):
    """A thing that stands still for too long."""

    what: What
    stood_s: float
    is_hopeless: bool


@dataclass(slots=True)
class _Clock:
    """How long a thing has been at its position, and how much of that a fresh process may save."""

    at: object
    stood_s: float = 0.0
    spared_s: float = 0.0


def patience_s(record_bound_s: float, retries_max: int) -> float:
    """Return how long something may wait before it counts as standing still.

    A record that takes the longest time allowed at each try is given up within this time, which
    includes the epoch in which it was found and the one in which it ends.
    """
    return SLACK_S + record_bound_s * (min(retries_max, TRIES_MAX) + 2)


class Standstill(Generic[What]):
    """Remembers how long each thing has been at its position."""

    def __init__(self) -> None:
        self._clocks: dict[What, _Clock] = {}
        self._looked_s: float | None = None

    def look(
        self, now_s: float, waiting: Mapping[What, Waiting], patience_s: float
    ) -> Stands[What] | None:
        """Return what has stood still for longest; None if everything moves."""
        passed_s = 0.0 if self._looked_s is None else min(now_s - self._looked_s, LOOK_S_MAX)
        self._looked_s = now_s
        clocks: dict[What, _Clock] = {}
        for what, (at, waits_for) in waiting.items():
            clock = self._clocks.get(what)
            if clock is None or clock.at != at:
                clock = _Clock(at)
            elif waits_for is not WaitsFor.AGENT:
                clock.stood_s += passed_s
                clock.spared_s += passed_s if waits_for is WaitsFor.UNKNOWN else 0.0
            clocks[what] = clock
        self._clocks = clocks
        worst = max(clocks, key=lambda what: clocks[what].stood_s, default=None)
        if worst is None or clocks[worst].stood_s < patience_s:
            return None
        hopeless = max(clocks, key=lambda what: clocks[what].spared_s)
        if clocks[hopeless].spared_s >= patience_s * LEAVES_AFTER:
            return Stands(hopeless, clocks[hopeless].stood_s, is_hopeless=True)
        return Stands(worst, clocks[worst].stood_s, is_hopeless=False)

    def excuse(self) -> None:
        """Restart the count towards leaving: the cause of the waiting turned out to be outside."""
        for clock in self._clocks.values():
            clock.spared_s = 0.0
