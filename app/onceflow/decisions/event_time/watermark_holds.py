"""Keeps a table's watermark behind the results that earlier stages can still emit.

A *stage* is an event-time table, join or aggregate. It emits a result up to one grace period after
the result's timestamp. A `WatermarkHold` lowers the next stage's watermark by the part of that
delay that its own grace period does not cover, so grace periods overlap instead of adding up.

A hold is a monotonic function of the watermark of the table's input topics. It needs no state, and
does not depend on commits. Its inverse puts the entries of all tables of a task in one order.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import gcd
from typing import Final, NamedTuple

from onceflow.decisions.commit.offset_metadata_codec import WATERMARK_MS_MAX


class CloseDelay(NamedTuple):
    """The grace period plus the session gap of one partition of a stage. This is a stored format.

    Fields:
        current_ms: The delay in the code of the partition's last owner.
        lead_ms: In that code, the stage's value in `Dataflow.aggregate_leads_ms`, or 0.
        former_ms: A longer delay of earlier code, or 0.
        until_ms: The watermark at which the last result with the former delay has been emitted.
    """

    current_ms: int
    lead_ms: int = 0
    former_ms: int = 0
    until_ms: int = 0

    def change_to(self, declared: CloseDelay, until_ms: int) -> CloseDelay:
        """Return the record of an owner whose inherited entries are all due by ``until_ms``."""
        # Watermarks that were committed with a shorter lead are that much too high.
        added_ms = max(0, declared.lead_ms - self.lead_ms)
        if declared.current_ms >= self.current_ms + added_ms:
            return declared._replace(former_ms=self.former_ms, until_ms=self.until_ms)
        return declared._replace(
            former_ms=max(self.current_ms + added_ms, self.former_ms),
            until_ms=max(until_ms + added_ms, self.until_ms),
        )


class StageTiming(NamedTuple):
    """When a stage emits its results, and how old its input may be.

    Fields:
        grace_ms: The grace period.
        tolerance_ms: How far a callback's write may be behind the watermark. Only with a TTL does
            this differ from the grace period, as a callback reads such a table at its due time.
        step_ms: Fixed windows end at multiples of this time. It is 0 for other stages.
        before_end_ms: The time from the timestamp of a fixed window's result to the window's end.
        is_timer: Whether the entries are timers or have a TTL, so that no write is dropped.
        excess_ms: By how much earlier code delayed results longer, below ``excess_until_ms``.
    """

    grace_ms: int
    tolerance_ms: int
    step_ms: int = 0
    before_end_ms: int = 0
    is_timer: bool = False
    excess_ms: int = 0
    excess_until_ms: int = 0

    def with_stored_delays(self, declared: CloseDelay, stored: Iterable[CloseDelay]) -> StageTiming:
        """Return a copy that allows for the partitions that have, or had, a longer delay."""
        # An owner that still runs the other code may go on indefinitely.
        delays = [each.change_to(declared, WATERMARK_MS_MAX) for each in stored]
        longer = [each for each in delays if each.former_ms > declared.current_ms]
        return self._replace(
            excess_ms=max([each.former_ms - declared.current_ms for each in longer], default=0),
            excess_until_ms=max([each.until_ms for each in longer], default=0),
        )

    def get_next_result_ms(self, watermark_ms: int) -> int:
        """Return the lowest timestamp that can follow the results that are due at a watermark."""
        at_ms = watermark_ms - self.grace_ms
        if watermark_ms < self.excess_until_ms:
            at_ms -= self.excess_ms
        if self.step_ms:
            at_ms += self.step_ms - at_ms % self.step_ms - self.before_end_ms
        return at_ms

    def get_completing_watermark_ms(self, at_ms: int) -> int:
        """Return the lowest watermark at which all results before ``at_ms`` are due."""
        if self.step_ms:
            at_ms = (at_ms + self.before_end_ms - 1) // self.step_ms * self.step_ms
        at_ms += self.grace_ms
        return max(at_ms, min(at_ms + self.excess_ms, self.excess_until_ms))


class UpstreamStage(NamedTuple):
    """A stage whose results reach a table.

    Fields:
        lead_ms: How far the topics on the way already keep the table's input behind the stage's.
    """

    timing: StageTiming
    hold: WatermarkHold
    lead_ms: int = 0

    def get_lag_ms(self, step_ms: int = 0) -> int:
        """Return how far a result can be behind the input of a table with this window step."""
        own = self.timing
        lag_ms = self.hold.longest_ms + own.grace_ms + own.excess_ms - self.lead_ms
        # A result is older than its window's end, which matters only if something closes between.
        if own.step_ms and not (step_ms and gcd(step_ms, own.step_ms) >= own.before_end_ms):
            lag_ms += own.before_end_ms - 1
        return lag_ms


class WatermarkHold(NamedTuple):
    """Converts between the watermark of a table's input topics and the table's own.

    Fields:
        stages: The stages whose results can be older than the table's ``tolerance_ms`` allows.
    """

    stages: tuple[UpstreamStage, ...] = ()
    tolerance_ms: int = 0

    @property
    def longest_ms(self) -> int:
        """The greatest distance between the two watermarks."""
        return max([each.get_lag_ms() - self.tolerance_ms for each in self.stages], default=0)

    def to_table_ms(self, input_ms: int) -> int:
        """Return the table's watermark when its input is at ``input_ms``."""
        at_ms = input_ms
        for timing, hold, lead_ms in self.stages:
            next_ms = timing.get_next_result_ms(hold.to_table_ms(input_ms + lead_ms))
            at_ms = min(at_ms, next_ms + self.tolerance_ms)
        return at_ms

    def to_input_ms(self, table_ms: int) -> int:
        """Return the lowest watermark of the input at which the table reaches ``table_ms``."""
        at_ms = table_ms
        for timing, hold, lead_ms in self.stages:
            needed_ms = timing.get_completing_watermark_ms(table_ms - self.tolerance_ms)
            at_ms = max(at_ms, hold.to_input_ms(needed_ms) - lead_ms)
        return at_ms

    def apply(self, input_ms: int | None) -> int | None:
        """Return `to_table_ms`, or None if the table has no watermark yet."""
        return None if input_ms is None or (at_ms := self.to_table_ms(input_ms)) < 0 else at_ms


NO_HOLD: Final = WatermarkHold()
