"""Decides how a new version of an application takes over from the old one, at an exact record.

Both versions have an id, tables and offsets of their own. The new one *follows*: it builds its
state from the input, and what it sends to others or writes into sinks is dropped. It reads the
input only as far as the old one has committed, and closes no window that the old one has not
closed. So it is never ahead, and there is a point at which all results of the old one end and none
of the new one is missing.

The switch goes in these steps, each a change of both roles in one transaction:

| old version | new version | the next step follows when |
|---|---|---|
| speaks | follows | somebody asks for it |
| finishes: reads no more input, and its own topics to their end | follows | it has nothing left \
to do: its offsets are the points. And the new one has read up to them, and its own topics |
| finishes | is ready: closes what the old one has closed, and reads what comes of that in its own \
topics | that is done |
| rests: reads nothing | speaks | |

Silence is a state of the whole application. It changes between two epochs of a worker, and none
reads beyond a point before it speaks.

Must never import anything that acts.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple


class Stage(StrEnum):
    """What the workers of an application do."""

    SPEAKS = "speaks"
    """All that workers do if there is no other version."""
    FINISHES = "finishes"
    FOLLOWS = "follows"
    READY = "ready"
    RESTS = "rests"


SILENT: Final = frozenset({Stage.FOLLOWS, Stage.READY, Stage.RESTS})
"""Stages in which what an application sends to others is dropped."""

STANDING: Final = frozenset({Stage.FINISHES, Stage.READY, Stage.RESTS})
"""Stages in which event time stands still."""


class Role(NamedTuple):
    """The part of an application beside another version of it.

    Fields:
        other: id of the other version; "" if there never was one.
        number: grows with each change of a role of either version.
    """

    stage: Stage = Stage.SPEAKS
    other: str = ""
    number: int = 0


ALONE: Final = Role()


class Windows(NamedTuple):
    """When a table's rows are over, as far as that tells which ones were closed.

    Fields:
        lag_ms: how long after its end, in event time, a row is closed.
        step_ms: rows end at multiples of it; 0 if they end at any time.
    """

    lag_ms: int
    step_ms: int = 0


class Closed(NamedTuple):
    """Up to when an application has closed the rows of a table.

    Fields:
        windows: of the table.
        partitions: how many the table has.
        clocks_ms: by partition, the clock by which all that was due is closed.
    """

    windows: Windows
    partitions: int
    clocks_ms: Mapping[int, int]

    def with_others(self, other: Closed) -> Closed:
        """Return the same with what another worker has closed."""
        clocks_ms = dict(self.clocks_ms)
        for number, clock_ms in other.clocks_ms.items():
            clocks_ms[number] = max(clock_ms, clocks_ms.get(number, clock_ms))
        return self._replace(clocks_ms=clocks_ms)

    @property
    def end_ms(self) -> int | None:
        """The end of the last rows that all partitions have closed; None if one has not begun."""
        if len(self.clocks_ms) < self.partitions:
            return None
        return self._ended(min(self.clocks_ms.values()))

    def _ended(self, clock_ms: int) -> int:
        end_ms, step_ms = clock_ms - self.windows.lag_ms, self.windows.step_ms
        return end_ms // step_ms * step_ms if step_ms else end_ms

    def bound_ms(self, number: int, partitions: int, windows: Windows) -> int | None:
        """Return the clock by which another version closes no row that this one has not closed.

        So a row that has anything later than what was closed here is closed later, as a whole.

        Args:
            number: partition of the other version's table.
            partitions: how many that has.
            windows: of that table.
        """
        end_ms = self.end_ms
        if partitions == self.partitions:
            clock_ms = self.clocks_ms.get(number)
            end_ms = None if clock_ms is None else self._ended(clock_ms)
        return None if end_ms is None else end_ms + windows.lag_ms


def counted_twice_ms(speaker: Closed, windows: Windows) -> int:
    """Return how much time a row has that the old version has closed already.

    It is that of the first row which the new version closes. 0 if the new rows begin where the old
    ones end.
    """
    if speaker.end_ms is None or not windows.step_ms:
        return 0
    return speaker.end_ms % windows.step_ms
