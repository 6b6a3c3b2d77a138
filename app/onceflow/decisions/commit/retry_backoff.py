"""Back-off before the next attempt, depending on why the previous attempts were aborted.

This prevents retries in a hot loop. Must never import a clock.
"""

from __future__ import annotations

from typing import Final

from onceflow.limits import PARTICIPANT_RETRY_S, PARTICIPANT_RETRY_S_MAX, REFUSED_BACKOFF_S

_DOUBLINGS_MAX: Final = 10
"""The cap on the back-off exponent. The delay reaches its own limit much earlier."""


class RetryBackoff:
    """Computes the delay after an abort, before processing or a takeover starts again."""

    def __init__(self) -> None:
        self._wait_s = 0.0
        """The next delay. Failures set it, and ``take_delay`` resets it."""
        self._aborts_in_a_row = 0
        """The number of aborted attempts since the last commit."""

    def on_record_failed(self, after_s: float) -> None:
        """Set the delay that the failure policy chose."""
        self._wait_s = after_s

    def on_stale_membership(self) -> None:
        """Wait briefly for the expected rebalance."""
        self._wait_s = REFUSED_BACKOFF_S

    def on_unexpected_abort(self) -> None:
        """Set a delay if the previous attempt was aborted too.

        The cause of a repeated abort may recur immediately.
        """
        if self._aborts_in_a_row:
            self._wait_s = REFUSED_BACKOFF_S

    def on_two_phase_sink_failed(self) -> None:
        """Set an exponentially growing delay, up to a limit, after a two-phase sink failed."""
        doubled_s = PARTICIPANT_RETRY_S * 2.0 ** min(self._aborts_in_a_row, _DOUBLINGS_MAX)
        self._wait_s = min(doubled_s, PARTICIPANT_RETRY_S_MAX)

    def count_abort(self) -> None:
        """Count one more consecutive abort."""
        self._aborts_in_a_row += 1

    def on_commit(self) -> None:
        """Reset the number of consecutive aborts to zero."""
        self._aborts_in_a_row = 0

    def take_delay(self) -> float:
        """Return the wait in seconds, and reset it."""
        wait_s, self._wait_s = self._wait_s, 0.0
        return wait_s
