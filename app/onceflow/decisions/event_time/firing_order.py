"""The windows and timers of a task that are due: each is handled once, in the order of event time.

At the end of an epoch all of them that are due by the task's clock are handled: a window's result
is emitted, a timer fires. Each is deleted in the same transaction, so this happens once. If an
epoch has no time for all of them, the rest stays in the store and comes first in the next epoch,
also on another worker.

An entry is found by its *alarm*, the moment at which to look at it. An alarm may ring early, never
late (INV-ALARM-1). The alarm of a window is its due time, which its key contains.

Handling one entry may change other tables: counts per key, for instance, may go into a table of
maxima, which has to be handled after them. So the order is that of due times over all tables. At
equal times it is the order in which the app declares the tables, with timers last (INV-DUE-1),
and within a table the order of the keys. During a call, every window that comes later in this order
is open, even if the clock is beyond it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from heapq import heappop, heappush
from typing import Generic, NamedTuple, TypeVar

from onceflow.errors import invariant

Key = TypeVar("Key", bytes, str, int)

_END_MS = 1 << 63
"""Later than everything."""


class DueEntries(Generic[Key]):
    """The entries of one table that are due by a clock, in order.

    Fields:
        known_ms: ``take`` will return everything that is due up to this time. The entries that are
            due beyond the clock come after it.
        least_ms: nothing is due before this time.
    """

    def __init__(
        self,
        alarms: Iterator[tuple[int, Key]],
        due_of: Callable[[Key], int | None],
        clock_ms: int,
    ) -> None:
        """Begin.

        Args:
            alarms: those that ring up to the clock, as (time, key), in order; read as far as
                needed.
            due_of: returns when an entry is due in this epoch, None if it is gone. Called again
                before an entry is returned, because handling earlier ones may have changed it.
            clock_ms: the task's clock.
        """
        self.known_ms = _END_MS
        self._alarms = alarms
        self._alarm = next(alarms, None)
        self.least_ms = _END_MS if self._alarm is None else self._alarm[0]
        self._due_of = due_of
        self._clock_ms = clock_ms
        self._rung: list[tuple[int, Key]] = []
        """A heap of (due time, key). Invariant: its first is due before all others."""

    def look_again(self, key: Key) -> None:
        """Take up an entry that was made or changed after its alarm was read."""
        due_ms = self._due_of(key)
        if due_ms is not None:
            self._wait(due_ms, key)

    def _wait(self, due_ms: int, key: Key) -> None:
        if due_ms > self._clock_ms:
            self.known_ms = min(self.known_ms, due_ms - 1)
        else:
            heappush(self._rung, (due_ms, key))
            self.least_ms = min(self.least_ms, due_ms)

    def next_due_ms(self) -> int | None:
        """Return when the next entry is due; None if there is none."""
        while self._hear():
            expected_ms, key = self._rung[0]
            if self._due_of(key) == expected_ms:
                self.least_ms = expected_ms
                return expected_ms
            heappop(self._rung)
            self.look_again(key)
        self.least_ms = _END_MS
        return None

    def _hear(self) -> bool:
        """Read alarms until no later one can belong to an entry that is due before the first."""
        while self._alarm is not None and not (self._rung and self._rung[0] <= self._alarm):
            alarm_ms, key = self._alarm
            due_ms = self._due_of(key)
            invariant(
                due_ms is None or due_ms >= alarm_ms,
                "INV-ALARM-1: an alarm must fire on time",
                key=key,
                alarm_ms=alarm_ms,
                due_ms=due_ms,
            )
            if due_ms is not None:
                self._wait(due_ms, key)
            self._alarm = next(self._alarms, None)
        return bool(self._rung)

    def take(self) -> Key:
        """Return the entry of which ``next_due_ms`` gave the time; the caller deletes it."""
        return heappop(self._rung)[1]


class Turn(NamedTuple):
    """The turn of an entry in the order of handling."""

    due_ms: int
    rank: int


class Agenda(Generic[Key]):
    """All that is due in one task at the end of one epoch, over all tables and timers.

    Fields:
        now: the turn of the entry being handled. Advanced by ``take``. Invariant (INV-DUE-1):
            never goes back.
    """

    def __init__(self, tables: Sequence[DueEntries[Key]]) -> None:
        self.now = Turn(-(1 << 63), 0)
        self._tables = tables

    def next_turn(self) -> Turn | None:
        """Return the next turn, None if nothing is left. The marker says whether there is one."""
        while self._tables:
            least_ms = [each.least_ms for each in self._tables]
            due_ms = min(least_ms)
            rank = least_ms.index(due_ms)
            if due_ms == _END_MS:
                break
            if self._tables[rank].next_due_ms() == due_ms:
                return Turn(due_ms, rank)
        return None

    def take(self, turn: Turn) -> Key:
        """Return the entry of the turn that ``next_turn`` gave; the caller deletes it."""
        invariant(
            turn >= self.now,
            "INV-DUE-1: due windows and timers must be handled in time order",
            now=self.now,
            turn=turn,
        )
        self.now = turn
        return self._tables[turn.rank].take()

    def known_ms(self) -> int:
        """Return the time up to which this epoch handles all that is due, as far as is known."""
        return min([each.known_ms for each in self._tables], default=_END_MS)

    def clocks_ms(self) -> list[int]:
        """Return per table the clock by which a write during the present call is late."""
        due_ms, now = self.now
        return [due_ms if rank <= now else due_ms - 1 for rank in range(len(self._tables))]
