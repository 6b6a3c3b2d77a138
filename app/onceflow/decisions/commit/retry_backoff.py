"""How long to wait before the next attempt, by why the last ones were dropped.

So nothing is tried again in a hot loop. Must never import a clock.
"""

from __future__ import annotations

from typing import Final

from onceflow.limits import PARTICIPANT_RETRY_S, PARTICIPANT_RETRY_S_MAX, REFUSED_BACKOFF_S

_DOUBLINGS_MAX: Final = 10
"""Largest exponent; the wait reaches its own limit long before."""


class Waits:
    """The wait before the next opening or takeover."""

    def __init__(self) -> None:
        self._wait_s = 0.0
        """Set by failures, used up by ``take``."""
        self._given_up_in_a_row = 0
        """Attempts since the last commit."""

    def record_failed(self, after_s: float) -> None:
        """Wait as long as the failure policy says."""
        self._wait_s = after_s

    def membership_doubted(self) -> None:
        """Wait a little for news of the group."""
        self._wait_s = REFUSED_BACKOFF_S

    def unasked(self) -> None:
        """Wait from the second time on, because the reason may recur at once."""
        if self._given_up_in_a_row:
            self._wait_s = REFUSED_BACKOFF_S

    def participant_refused(self) -> None:
        """Wait longer each time that participants refuse the epoch, up to a limit."""
        doubled_s = PARTICIPANT_RETRY_S * 2.0 ** min(self._given_up_in_a_row, _DOUBLINGS_MAX)
        self._wait_s = min(doubled_s, PARTICIPANT_RETRY_S_MAX)

    def given_up(self) -> None:
        """Count a dropped attempt."""
        self._given_up_in_a_row += 1

    def committed(self) -> None:
        """Reset the count after a commit."""
        self._given_up_in_a_row = 0

    def take(self) -> float:
        """Return the wait in seconds, and reset it."""
        wait_s, self._wait_s = self._wait_s, 0.0
        return wait_s
