"""The clock of a test, which `TopologyDriver.advance` moves."""

from __future__ import annotations

import time

from onceflow.decisions.commit.offset_metadata_codec import WATERMARK_MS_MAX
from onceflow.engine.context.run_mode import Clock


class ManualClock(Clock):
    """A clock in which a partition is idle, and a wait times out, only as ``ahead_ms`` grows."""

    def wall_ms(self) -> int:
        return int(time.time() * 1000) + self.ahead_ms

    def process_ms(self) -> int:
        return self.ahead_ms

    def age_ms(self, event_ms: int) -> int:
        """Return 0, so that the idle timeout does not depend on how old a test's records are."""
        del event_ms
        return 0

    def get_order_limits_ms(self, tolerance_ms: int) -> tuple[int, int]:
        """Cap no sort key, since a test may feed the records of a long period at once."""
        return WATERMARK_MS_MAX, self.wall_ms() + tolerance_ms
