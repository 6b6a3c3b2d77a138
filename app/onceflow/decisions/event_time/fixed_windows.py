"""Computes which windows of a table contain a timestamp, and when they expire.

The window ranges are exactly the same as in Faust, because they are part of changelog keys
that Faust also reads and writes. A window of ``size`` seconds is the pair of floats
``(start, start + size - 0.1)``. The *step* is the time between the starts of two consecutive
windows. Windows are aligned so that ``start + size`` is a multiple of the step, unless they have
an offset. `window_grid` has the arithmetic. Source:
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

from math import floor
from typing import Final

from onceflow.decisions.event_time.window_grid import FixedGrid, WindowGrid
from onceflow.errors import ConfigError

WindowRange = tuple[float, float]
"""A window's first and last timestamp in seconds, both inclusive, as Faust writes them."""

_END_GAP_S: Final = 0.1
"""The gap that Faust leaves between a window's last timestamp and the next window's start."""


class TableWindows:
    """The windows of a grid whose bounds are whole seconds, in the form of a table's keys.

    ``expires_s`` is how long a window is kept after its end. The value 0 means forever, which is
    Faust's default. A *pane* is a time slice that begins at a multiple of ``pane_s``.
    """

    def __init__(self, grid: WindowGrid, expires_s: float = 0.0) -> None:
        if expires_s < 0:
            raise ConfigError(
                f"windows cannot expire after {expires_s} s. Use a positive duration, or 0 to "
                "keep them forever."
            )
        self.grid, self.expires_s = grid, expires_s
        self.size_s, self.step_s = grid.size_ms / 1000, grid.step_ms / 1000
        self.pane_s = grid.pane_ms // 1000

    def find_windows(self, timestamp_s: float) -> list[WindowRange]:
        """Return all windows that contain ``timestamp_s``, oldest first.

        If the step is longer than the windows, there may be none.
        """
        return [*map(self._build_window_range, self.grid.find_starts_ms(floor(timestamp_s) * 1000))]

    def find_latest_window(self, timestamp_s: float) -> WindowRange:
        """Return the newest window that starts at or before ``timestamp_s``."""
        grid, at_ms = self.grid, floor(timestamp_s) * 1000
        if starts_ms := grid.find_starts_ms(at_ms):
            return self._build_window_range(starts_ms[-1])
        return self._build_window_range(grid.find_closed_bounds(at_ms).until_ms - grid.size_ms)

    def find_first_pane(self, number: int) -> int | None:
        """Return the first pane with the same windows as a pane; None if a boundary cuts that."""
        pane_ms = self.pane_s * 1000
        start_ms, end_ms = self.grid.find_slice_ms(number * pane_ms)
        return None if end_ms < (number + 1) * pane_ms else -(-start_ms // pane_ms)

    def _build_window_range(self, start_ms: int) -> WindowRange:
        start, size_s = start_ms // 1000, (self.grid.get_end_ms(start_ms) - start_ms) / 1000
        # Added in Faust's order: the sum of floats depends on it.
        return (float(start), start + size_s - _END_GAP_S)


class HoppingWindows(TableWindows):
    """Windows that last ``size_s`` seconds and begin every ``step_s`` seconds.

    If the size equals the step, the windows are tumbling windows.
    """

    def __init__(
        self, size_s: float, step_s: float, expires_s: float = 0.0, offset_ms: int = 0
    ) -> None:
        for name, value in (("size", size_s), ("step", step_s)):
            if value < 1 or value != int(value):
                raise ConfigError(
                    f"a window's {name} of {value} s is not supported. Changelog keys use Faust's "
                    "window ranges, which are in whole seconds; with a fraction, records would "
                    "fall into no window or into one that is never read. Use a whole number of "
                    "seconds, at least 1."
                )
        if offset_ms % 1000:
            raise ConfigError(
                f"an offset of {offset_ms / 1000} s is not supported, because windows begin on "
                "whole seconds. Use a whole number of seconds."
            )
        super().__init__(FixedGrid(int(size_s) * 1000, int(step_s) * 1000, offset_ms), expires_s)
