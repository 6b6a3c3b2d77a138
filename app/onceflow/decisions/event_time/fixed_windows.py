"""Arithmetic of tumbling and hopping windows, whose ranges are those of Faust.

Decides which windows a timestamp falls into and when they are over. The ranges are part of keys in
changelogs that stock Faust reads and writes, so they are exactly those of its compiled windows: a
window of ``size`` seconds is ``(start, start + size - 0.1)``, as floats, and windows end at
multiples of the step since 1970. Source:
https://github.com/faust-streaming/faust/blob/v0.15.3/faust/_cython/windows.pyx

Faust's windows count in whole seconds. A fractional size or step would lose windows there or raise,
and is refused here. Since all bounds are whole, only the second of a timestamp matters. Integers
keep the arithmetic exact where Faust's is not: it rounds moments before 1970 up into the next
window, and counts steps in 32 bits, which ends in 2038 for steps of a second.

Times are seconds since 1970, always passed in; never a clock.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import floor, gcd
from typing import Final

from onceflow.errors import ConfigError

WindowRange = tuple[float, float]
"""First and last moment of a window in seconds, both inside it, as Faust writes them."""

_END_GAP_S: Final = 0.1
"""Faust's distance between a window's last moment and the next window's start."""


@dataclass(frozen=True, slots=True)
class HoppingWindows:
    """Windows of ``size_s`` that begin every ``step_s``; tumbling if both are equal.

    ``expires_s`` is 0 for windows that are kept for ever, which is Faust's default.
    """

    size_s: float
    step_s: float
    expires_s: float = 0.0

    def __post_init__(self) -> None:
        for name, value in (("size", self.size_s), ("step", self.step_s)):
            if value < 1 or value != int(value):
                raise ConfigError(
                    f"a window's {name} of {value} s is not supported. Changelog keys use Faust's "
                    "window ranges, which are in whole seconds; with a fraction, records would "
                    "fall into no window or into one that is never read. Use a whole number of "
                    "seconds, at least 1."
                )
        if self.expires_s < 0:
            raise ConfigError(
                f"windows cannot expire after {self.expires_s} s. Use a positive duration, or 0 to "
                "keep them forever."
            )

    @property
    def pane_s(self) -> int:
        """Length of the intervals, in seconds, whose moments all fall into the same windows."""
        return gcd(int(self.size_s), int(self.step_s))

    def ranges(self, timestamp_s: float) -> list[WindowRange]:
        """All windows that a record at ``timestamp_s`` falls into, oldest first.

        If the step is longer than the windows, there may be none.
        """
        second, step_s = floor(timestamp_s), int(self.step_s)
        first_end = (second // step_s + 1) * step_s
        return list(map(self._range, range(first_end - int(self.size_s), second + 1, step_s)))

    def current(self, timestamp_s: float) -> WindowRange:
        """The newest window that began at or before ``timestamp_s``."""
        second = floor(timestamp_s)
        return self._range(second - (second + int(self.size_s)) % int(self.step_s))

    def horizon(self, stream_time_s: float) -> int:
        """Windows that start before this second have been over for ``expires_s`` or longer.

        By event time: ``stream_time_s`` is the highest timestamp that the task has processed, so
        that a replay expires the same windows as the first run.
        """
        return floor(stream_time_s - self.expires_s) - int(self.size_s) + 1

    def kept(self, stream_time_s: float) -> Iterator[WindowRange]:
        """All windows that have begun and are not expired yet, newest first."""
        newest = int(self.current(stream_time_s)[0])
        stop = self.horizon(stream_time_s) - 1
        return map(self._range, range(newest, stop, -int(self.step_s)))

    def _range(self, start: int) -> WindowRange:
        # Added in Faust's order: the sum of floats depends on it.
        return (float(start), start + self.size_s - _END_GAP_S)
