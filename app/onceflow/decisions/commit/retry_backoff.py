"""Computes how long a worker waits before it retries after an aborted transaction.

The delay depends on the cause of the abort, and prevents retries in a hot loop. This module must
never import a clock.
"""

from __future__ import annotations

from typing import Final

from onceflow.limits import PARTICIPANT_RETRY_S, PARTICIPANT_RETRY_S_MAX, REFUSED_BACKOFF_S

_DOUBLINGS_MAX: Final = 10
"""The maximum number of times that the retry delay is doubled.

This only bounds the exponent. The delay has a separate limit, which is reached first.
"""


class RetryBackoff:
    """Computes how long a worker waits after an aborted transaction, before it tries again."""

    def __init__(self) -> None:
        self._wait_s = 0.0
        """The seconds to wait before the next attempt.

        Each ``on_...`` method for a failure can set this delay. ``take_delay`` returns it and
        resets it to zero.
        """
        self._aborts_in_a_row = 0
        """The number of aborted attempts since the last commit."""

    def on_record_failed(self, after_s: float) -> None:
        """Set the next delay to ``after_s``, which the error policy chose for a failed record."""
        self._wait_s = after_s

    def on_stale_membership(self) -> None:
        """Set a short delay after the worker was fenced, or its offset commit was rejected.

        In both cases the worker's group membership is outdated, so an immediate retry would fail
        too. The delay leaves time for the rebalance.
        """
        self._wait_s = REFUSED_BACKOFF_S

    def on_unexpected_abort(self) -> None:
        """Set a delay if this is at least the second abort in a row.

        Without a delay, the same problem could abort the next attempt immediately.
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
        """Return the seconds to wait before the next attempt.

        The delay applies only once: further calls return 0 until a failure sets a new delay.
        """
        wait_s, self._wait_s = self._wait_s, 0.0
        return wait_s
