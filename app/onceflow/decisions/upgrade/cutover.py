"""Defines the stages by which a new application version takes over from the old version.

Each version has its own id, tables and offsets. The new version first runs in *shadow mode*: it
builds its state from the input, but its external output and sink rows are dropped. It reads the
input only up to the old version's committed offsets. It closes only windows that the old version
has closed. So the new version is never ahead. At the *cutover*, its results begin at the exact
record where the old version's results end.

The cutover has four steps. Each step changes the roles of both versions in one transaction:

1. Old ACTIVE, new SHADOW. This step lasts until a cutover is requested.
2. Old DRAINING, new SHADOW. The old version stops reading input, and reads its internal topics to
   the end. Its final offsets are the *cutover offsets*. The step ends when the new version has
   reached these offsets and has read its own internal topics.
3. Old DRAINING, new READY. The new version closes the windows that the old version has closed. It
   then processes the resulting records in its internal topics. A table that gets such records must
   stay open until then, so a chain takes one round per link; see `UpgradeRole.unsettled`.
4. Old INACTIVE, new ACTIVE. The old version reads nothing.

Shadow mode applies to the whole application. A worker changes its stage only between two
transactions. No worker reads beyond a cutover offset before it is active.

This module must not import anything with side effects.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Any, Final, NamedTuple

from onceflow.decisions.event_time.window_grid import FixedGrid, WindowGrid


class UpgradeStage(StrEnum):
    """The stage of one application version in a blue/green upgrade."""

    ACTIVE = "speaks"
    """The version processes input and emits output normally."""
    DRAINING = "finishes"
    SHADOW = "follows"
    READY = "ready"
    INACTIVE = "rests"


SHADOW_STAGES: Final = frozenset({UpgradeStage.SHADOW, UpgradeStage.READY, UpgradeStage.INACTIVE})
"""The blue/green upgrade stages in which a version's external output is dropped."""

FROZEN_TIME_STAGES: Final = frozenset(
    {UpgradeStage.DRAINING, UpgradeStage.READY, UpgradeStage.INACTIVE}
)
"""The blue/green upgrade stages in which a version's watermarks do not advance."""


class UpgradeRole(NamedTuple):
    """An application version's role in a blue/green upgrade, such as active or shadow.

    Fields:
        other: The application id of the other version, or "" if there has never been another
            version.
        number: A counter that increases whenever either version changes its role.
        unsettled: In the stage READY, the tables whose results may not all be processed yet.
            None if the command takes no further round, so that none is known to have settled.
    """

    stage: UpgradeStage = UpgradeStage.ACTIVE
    other: str = ""
    number: int = 0
    unsettled: tuple[str, ...] | None = None


STANDALONE_ROLE: Final = UpgradeRole()


class Windows(NamedTuple):
    """The settings of a windowed table that determine when its windows close.

    Fields:
        lag_ms: A window closes when event time is this far past the window's end.
        step_ms: Windows end at multiples of this value. 0 means that they can end at any time.
        grid: The `WindowGrid.definition` of windows that end only at some of these multiples.
    """

    lag_ms: int
    step_ms: int = 0
    grid: tuple[int | str, ...] = ()


class WindowClosingProgress(NamedTuple):
    """How far one application version has closed the windows of one table.

    In a blue/green upgrade, the standby version closes only windows that the active version has
    closed.

    Fields:
        windows: The table's window settings.
        partitions: The table's partition count.
        clocks_ms: Maps each partition to a watermark. All windows that are due at this watermark
            are closed.
        grid_ends_ms: With `Windows.grid`, maps each partition to the ends of its last closed and
            its first open window. Only its owner knows them, as time zone databases may differ.
    """

    windows: Windows
    partitions: int
    clocks_ms: Mapping[int, int]
    grid_ends_ms: Mapping[int, tuple[int, int]] = {}

    def merge(self, other: WindowClosingProgress) -> WindowClosingProgress:
        """Combine the progress of two workers, keeping the later watermark of each partition."""
        return self._replace(
            clocks_ms=_merge_latest(self.clocks_ms, other.clocks_ms),
            grid_ends_ms=_merge_latest(self.grid_ends_ms, other.grid_ends_ms),
        )

    @property
    def end_ms(self) -> int | None:
        """The end time of the last window that has closed in all partitions.

        The value is None until every partition has a watermark.
        """
        if len(self.clocks_ms) < self.partitions:
            return None
        return min(map(self.get_last_closed_end_ms, self.clocks_ms))

    def get_last_closed_end_ms(self, number: int) -> int:
        """Return the end of the last closed window of a partition that has a watermark."""
        if number in self.grid_ends_ms:
            return self.grid_ends_ms[number][0]
        end_ms, step_ms = self.clocks_ms[number] - self.windows.lag_ms, self.windows.step_ms
        return end_ms // step_ms * step_ms if step_ms else end_ms

    def watermark_limit_ms(self, number: int, partitions: int, windows: Windows) -> int | None:
        """Return the highest watermark that the other version of a blue/green upgrade may reach.

        The limit keeps that version from closing a window before this version does. Return None if
        this version's watermark is not known yet.

        Args:
            number: The partition of the other version's table.
            partitions: The partition count of the other version's table.
            windows: The window settings of the other version's table.
        """
        end_ms = self.end_ms
        if partitions == self.partitions:
            end_ms = self.get_last_closed_end_ms(number) if number in self.clocks_ms else None
        # A window of the other version that ends after `end_ms` stays open, and is closed later as
        # a whole.
        return None if end_ms is None else end_ms + windows.lag_ms

    def is_behind(self, other: WindowClosingProgress) -> bool:
        """Return whether more windows could close before the limit that ``other`` sets."""
        for number in range(self.partitions):
            limit_ms = other.watermark_limit_ms(number, self.partitions, self.windows)
            if limit_ms is not None and (
                number not in self.clocks_ms or self._get_next_close_ms(number) <= limit_ms
            ):
                return True
        return False

    def _get_next_close_ms(self, number: int) -> int:
        """Return the lowest watermark at which another window of a partition can close."""
        if number in self.grid_ends_ms:
            return self.grid_ends_ms[number][1] + self.windows.lag_ms
        end_ms = self.get_last_closed_end_ms(number) + (self.windows.step_ms or 1)
        return end_ms + self.windows.lag_ms


def _merge_latest(one: Mapping[int, Any], other: Mapping[int, Any]) -> dict[int, Any]:
    return {**one, **{n: max(at_ms, one.get(n, at_ms)) for n, at_ms in other.items()}}


def window_overlap_ms(
    active: WindowClosingProgress,
    windows: Windows,
    partitions: int | None = None,
    grid: WindowGrid | None = None,
    grid_ends_ms: Mapping[int, tuple[int, int]] | None = None,
) -> int:
    """Return how far the new version's first window overlaps the old version's closed windows.

    An overlap can arise when a blue/green upgrade changes the window size. Suppose that the old
    version has closed its windows up to 10:20, and the new version has hourly tumbling windows.
    The first new window starts at 10:00, so the overlap is 20 minutes.

    Args:
        active: How far the old version has closed the table's windows.
        windows: The table's window settings in the new version.
        partitions: Its partition count in the new version; None if that is unchanged.
        grid: The grid that ``windows.grid`` defines, if any.
        grid_ends_ms: The new version's reported window ends, which take precedence over the grid.
    """
    if active.end_ms is None or not windows.step_ms:
        return 0
    own, reported = grid or FixedGrid(windows.step_ms, windows.step_ms), grid_ends_ms or {}

    def round_down(at_ms: int, number: int) -> int:
        if (ends_ms := reported.get(number)) and ends_ms[0] <= at_ms <= ends_ms[1]:
            return at_ms if at_ms == ends_ms[1] else ends_ms[0]
        return own.find_closed_bounds(at_ms).until_ms

    ends_ms = {number: active.get_last_closed_end_ms(number) for number in active.clocks_ms}
    if partitions not in (None, active.partitions):
        # All new partitions continue from the slowest old one.
        return max(ends_ms.values()) - min(round_down(active.end_ms, n) for n in reported or [0])
    # Each partition continues from its own last window, so all of them must be at a boundary.
    return max(end_ms - round_down(end_ms, number) for number, end_ms in ends_ms.items())
