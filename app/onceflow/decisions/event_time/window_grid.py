"""Defines `WindowGrid`, which says where tumbling, hopping and calendar windows begin and end.

Tables, aggregates and tools ask a grid, and never compute with a window's size. Times are
milliseconds since 1970. A window includes its start and excludes its end.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import gcd
from typing import Final, NamedTuple, Protocol

_PANES_MAX: Final = 96
"""The most panes between two boundaries. With an odd offset, a boundary cuts one of them."""


class ClosedWindowBounds(NamedTuple):
    """The boundary between closed and open windows, in milliseconds.

    Fields:
        until_ms: the end of the last closed window. A record before this time is late for at least
            one window.
        first_open_ms: the start of the first open window.
    """

    until_ms: int
    first_open_ms: int


class WindowGrid(Protocol):
    """The bounds of a series of windows that do not depend on the records."""

    @property
    def size_ms(self) -> int:
        """The length of a window. For calendar windows, it is the usual maximum."""
        ...

    @property
    def step_ms(self) -> int:
        """The distance between two starts. It equals ``size_ms`` unless windows hop."""
        ...

    @property
    def pane_ms(self) -> int:
        """A period whose multiples divide time so that a window boundary rarely cuts a part."""
        ...

    @property
    def alignment_ms(self) -> int:
        """A period of which the end of every window is a multiple, on every worker."""
        ...

    @property
    def is_regular(self) -> bool:
        """Whether the windows are Faust's, which end at all multiples of the step."""
        ...

    @property
    def definition(self) -> tuple[int | str, ...]:
        """The size and step, or the unit and zone; then the offset. This is a stored format."""
        ...

    def describe(self) -> tuple[str, str]:
        """Return the size and the step in words, which differ if the grids differ."""
        ...

    def find_starts_ms(self, at_ms: int) -> Sequence[int]:
        """Return the starts of the windows that contain a time, oldest first."""
        ...

    def find_slice_ms(self, at_ms: int) -> tuple[int, int]:
        """Return the start and end of a span around a time that no window boundary cuts."""
        ...

    def get_end_ms(self, start_ms: int) -> int:
        """Return the end of the window with this start."""
        ...

    def find_closed_bounds(self, at_ms: int) -> ClosedWindowBounds:
        """Return the boundary between the windows that have ended at a time and the others."""
        ...


@dataclass(frozen=True, slots=True)
class FixedGrid:
    """Windows of equal length that end at ``offset_ms`` plus any multiple of ``step_ms``."""

    size_ms: int
    step_ms: int
    offset_ms: int = 0

    def __post_init__(self) -> None:
        if self.step_ms > 0:
            object.__setattr__(self, "offset_ms", self.offset_ms % self.step_ms)

    @property
    def pane_ms(self) -> int:
        length_ms = gcd(self.size_ms, self.step_ms)
        return max(gcd(length_ms, self.offset_ms), length_ms // _PANES_MAX)

    @property
    def alignment_ms(self) -> int:
        return gcd(self.step_ms, self.offset_ms)

    @property
    def is_regular(self) -> bool:
        return not self.offset_ms

    @property
    def definition(self) -> tuple[int | str, ...]:
        return self.size_ms, self.step_ms, self.offset_ms

    def describe(self) -> tuple[str, str]:
        return f"{self.size_ms} ms", f"{self.step_ms} ms{describe_offset(self.offset_ms)}"

    def find_starts_ms(self, at_ms: int) -> Sequence[int]:
        first_end_ms = at_ms - (at_ms - self.offset_ms) % self.step_ms + self.step_ms
        return range(first_end_ms - self.size_ms, at_ms + 1, self.step_ms)

    def find_slice_ms(self, at_ms: int) -> tuple[int, int]:
        length_ms = gcd(self.size_ms, self.step_ms)
        start_ms = at_ms - (at_ms - self.offset_ms) % length_ms
        return start_ms, start_ms + length_ms

    def get_end_ms(self, start_ms: int) -> int:
        return start_ms + self.size_ms

    def find_closed_bounds(self, at_ms: int) -> ClosedWindowBounds:
        until_ms = at_ms - (at_ms - self.offset_ms) % self.step_ms
        return ClosedWindowBounds(until_ms, until_ms - self.size_ms + self.step_ms)


def describe_offset(offset_ms: int) -> str:
    return f" with an offset of {offset_ms} ms" if offset_ms else ""
