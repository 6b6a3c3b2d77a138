"""Computes which tumbling or hopping windows contain a timestamp, and when they expire.

The window ranges are exactly the same as in Faust, because they are part of changelog keys
that Faust also reads and writes. A window of ``size`` seconds is the pair of floats
``(start, start + size - 0.1)``. The *step* is the time between the starts of two consecutive
windows. Windows are aligned so that ``start + size`` is a multiple of the step. Source:
https://github.com/faust-streaming/faust/blob/v0.15.3/faust/_cython/windows.pyx

Sizes and steps must be whole seconds, because Faust would otherwise lose windows or raise an
error. Every window therefore starts on a whole second, and the fractional part of a timestamp
can be ignored.

This module uses exact integer arithmetic, which avoids two errors in Faust. Faust rounds timestamps
before 1970 up into the next window. It also counts steps in 32 bits, which overflows in 2038 for
one-second steps.

Times are seconds since 1970, and are always passed in. This module never reads a clock.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import floor, gcd
from typing import Final

from onceflow.errors import ConfigError

WindowRange = tuple[float, float]
"""A window's first and last timestamp in seconds, both inclusive, as Faust writes them."""

_END_GAP_S: Final = 0.1
"""The gap that Faust leaves between a window's last timestamp and the next window's start."""


@dataclass(frozen=True, slots=True)
class HoppingWindows:
    """Windows that last ``size_s`` seconds and begin every ``step_s`` seconds.

    If the size equals the step, the windows are tumbling windows. ``expires_s`` is how long a
    window is kept after its end. The value 0 means forever, which is Faust's default.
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
        """The length of a pane in seconds.

        A pane is a time slice that no window boundary cuts. All timestamps in a pane fall into the
        same windows.
        """
        return gcd(int(self.size_s), int(self.step_s))

    def find_windows(self, timestamp_s: float) -> list[WindowRange]:
        """Return all windows that contain ``timestamp_s``, oldest first.

        If the step is longer than the windows, there may be none.
        """
        second, step_s = floor(timestamp_s), int(self.step_s)
        first_end = (second // step_s + 1) * step_s
        return list(
            map(self._build_window_range, range(first_end - int(self.size_s), second + 1, step_s))
        )

    def find_latest_window(self, timestamp_s: float) -> WindowRange:
        """Return the newest window that starts at or before ``timestamp_s``."""
        second = floor(timestamp_s)
        return self._build_window_range(second - (second + int(self.size_s)) % int(self.step_s))

    def compute_expiry_cutoff_s(self, stream_time_s: float) -> int:
        """Return the expiry cutoff: windows that start before this second have expired.

        ``stream_time_s`` is the highest timestamp that the task has processed. Expiry uses event
        time, so that reprocessing expires the same windows as the first run.
        """
        return floor(stream_time_s - self.expires_s) - int(self.size_s) + 1

    def iter_retained_windows(self, stream_time_s: float) -> Iterator[WindowRange]:
        """Iterate over the windows that have started and not yet expired, newest first."""
        newest = int(self.find_latest_window(stream_time_s)[0])
        stop = self.compute_expiry_cutoff_s(stream_time_s) - 1
        return map(self._build_window_range, range(newest, stop, -int(self.step_s)))

    def _build_window_range(self, start: int) -> WindowRange:
        # Added in Faust's order: the sum of floats depends on it.
        return (float(start), start + self.size_s - _END_GAP_S)
