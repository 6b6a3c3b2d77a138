"""Spaces an agent's calls according to its ``rate_limit=``, and times their backoffs."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from onceflow.decisions.call_throttling import CallAttempt, CallThrottle
from onceflow.errors import ConfigError

_CATCH_UP_S = 0.01
"""How late a call may start without delaying the next. Timers are too coarse for high rates."""


class CallPacer:
    """Lets the calls of one agent start in order, at most ``rate_limit`` per second."""

    def __init__(self, rate_limit: float | None) -> None:
        self._interval_s = 1 / rate_limit if rate_limit else 0.0
        self.has_limit = bool(rate_limit)
        self._next_s = -math.inf
        self._queue = asyncio.Lock()

    async def wait_for_turn(self) -> None:
        """Wait until a call may start. A cancelled wait uses up no turn."""
        if not self.has_limit:
            return
        now = asyncio.get_running_loop().time
        async with self._queue:
            if now() < self._next_s:
                await asyncio.sleep(self._next_s - now())
            is_on_time = now() - self._next_s <= _CATCH_UP_S
            self._next_s = (self._next_s if is_on_time else now()) + self._interval_s


class TimedCallThrottle(CallThrottle):
    """A `CallThrottle` that ends its backoffs itself, and then calls ``start_calls``."""

    def __init__(self, slots: int, start_calls: Callable[[], None]) -> None:
        super().__init__(slots)
        self._start_calls = start_calls

    def back_off(
        self,
        attempt: CallAttempt,
        retry: Callable[[], None] | None,
        backoff_s: float,
        retry_after_s: float,
    ) -> None:
        """Handle a failed call. ``retry`` queues its records again, unless they are given up."""
        call_later, after_s = asyncio.get_running_loop().call_later, max(backoff_s, retry_after_s)
        if attempt.is_probe:
            call_later(self.on_probe_failure(attempt), self._end, attempt, None)
            call_later(after_s, self._end, None, retry)
            return
        self.on_failure(attempt, has_retry_after=retry_after_s > 0)
        if retry is None:
            self.on_give_up(attempt, has_retry_after=retry_after_s > 0)
        if after_s or retry:
            call_later(after_s, self._end, attempt, retry)
        else:
            self.end_backoff(attempt)

    def _end(self, attempt: CallAttempt | None, retry: Callable[[], None] | None) -> None:
        if attempt is not None:
            self.end_backoff(attempt)
        if retry is not None:
            retry()
        self._start_calls()


def check_rate_limit(rate_limit: object, *, has_calls: bool) -> None:
    is_positive = isinstance(rate_limit, int | float) and rate_limit > 0
    if rate_limit is not None and not (is_positive and has_calls):
        raise ConfigError(
            f"Invalid rate_limit={rate_limit!r} for an agent. No records were processed. Use a "
            'positive number of calls per second, together with ahead= or in_order="key". See '
            "'onceflow docs async-io'."
        )
