"""Decides how a new version of an application takes over from the old one, at an exact record.

Each version has its own id, tables and offsets. The new version runs in *shadow mode*: it builds
its state from the input, but its external output and sink rows are dropped. It reads the input only
up to the old version's committed offsets, and closes no window that the old version has not closed.
So it is never ahead, and there is a cutover point at which the old version's results end and the
new version's begin without a gap.

The cutover has these steps. Each changes both roles in one transaction:

1. Old ACTIVE, new SHADOW, until a cutover is requested.
2. Old DRAINING, new SHADOW. The old version stops reading input and reads its internal topics to
   the end. Its final offsets are the cutover offsets. The step ends when the new version has
   reached them and has read its own internal topics.
3. Old DRAINING, new READY. The new version closes the windows that the old one has closed, and
   processes the resulting records in its internal topics.
4. Old INACTIVE (reads nothing), new ACTIVE.

Shadow mode applies to the whole application. A worker switches between two epochs, and none reads
beyond a cutover offset before it is active.

This module must not import anything with side effects.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import Final, NamedTuple


class UpgradeStage(StrEnum):
    """The stage of one application version in a blue/green upgrade."""

    ACTIVE = "speaks"
    """The version processes input and emits output normally."""
    DRAINING = "finishes"
    SHADOW = "follows"
    READY = "ready"
    INACTIVE = "rests"


SHADOW_STAGES: Final = frozenset({UpgradeStage.SHADOW, UpgradeStage.READY, UpgradeStage.INACTIVE})
"""Stages in which the application's external output is dropped."""

FROZEN_TIME_STAGES: Final = frozenset(
    {UpgradeStage.DRAINING, UpgradeStage.READY, UpgradeStage.INACTIVE}
)
"""Stages in which watermarks do not advance."""


class UpgradeRole(NamedTuple):
    """Whether an application version is active or on standby in a blue/green upgrade.

    Fields:
        other: id of the other version; "" if there never was one.
        number: increases whenever either version changes its role.
    """

    stage: UpgradeStage = UpgradeStage.ACTIVE
    other: str = ""
    number: int = 0


STANDALONE_ROLE: Final = UpgradeRole()


class Windows(NamedTuple):
    """The settings of a windowed table that determine when its windows close.

    Fields:
        lag_ms: how long after its end, in event time, a row is closed.
        step_ms: windows end at multiples of this step; 0 if they can end at any time.
    """

    lag_ms: int
    step_ms: int = 0


class WindowClosingProgress(NamedTuple):
    """The watermarks up to which an application has closed the windows of a table.

    Fields:
        windows: the table's window parameters.
        partitions: the table's partition count.
        clocks_ms: by partition, the watermark up to which all due windows are closed.
    """

    windows: Windows
    partitions: int
    clocks_ms: Mapping[int, int]

    def merge(self, other: WindowClosingProgress) -> WindowClosingProgress:
        """Return a copy that includes the progress of another worker."""
        watermarks_ms = dict(self.clocks_ms)
        for number, watermark_ms in other.clocks_ms.items():
            watermarks_ms[number] = max(watermark_ms, watermarks_ms.get(number, watermark_ms))
        return self._replace(clocks_ms=watermarks_ms)

    @property
    def end_ms(self) -> int | None:
        """The end time of the last window that has closed in all partitions.

        The value is None until every partition has a watermark.
        """
        if len(self.clocks_ms) < self.partitions:
            return None
        return self._last_closed_window_end_ms(min(self.clocks_ms.values()))

    def _last_closed_window_end_ms(self, watermark_ms: int) -> int:
        end_ms, step_ms = watermark_ms - self.windows.lag_ms, self.windows.step_ms
        return end_ms // step_ms * step_ms if step_ms else end_ms

    def watermark_limit_ms(self, number: int, partitions: int, windows: Windows) -> int | None:
        """Return how far the watermark of the other application version may advance.

        The limit lets the other version close only windows that this version has already closed.

        A window that extends beyond the range closed here is therefore closed later, as a whole.

        Args:
            number: partition of the other version's table.
            partitions: that table's partition count.
            windows: that table's window parameters.
        """
        end_ms = self.end_ms
        if partitions == self.partitions:
            watermark_ms = self.clocks_ms.get(number)
            end_ms = None if watermark_ms is None else self._last_closed_window_end_ms(watermark_ms)
        return None if end_ms is None else end_ms + windows.lag_ms


def window_overlap_ms(active: WindowClosingProgress, windows: Windows) -> int:
    """Return how far the new version's first window overlaps already closed windows.

    The result is 0 if the new windows begin where the old ones end.
    """
    if active.end_ms is None or not windows.step_ms:
        return 0
    return active.end_ms % windows.step_ms
