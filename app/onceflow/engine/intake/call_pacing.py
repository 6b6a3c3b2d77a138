"""Spaces an agent's calls according to its ``rate_limit=`` and a service's ``Retry-After``."""

from __future__ import annotations

import asyncio
import math

from onceflow.engine.failures.service_errors import read_retry_after_s
from onceflow.errors import ConfigError

_CATCH_UP_S = 0.01
"""How late a call may start without delaying the next. Timers are too coarse for high rates."""


class CallPacer:
    """Lets the calls of one agent start in order, at most ``rate_limit`` per second."""

    def __init__(self, rate_limit: float | None) -> None:
        self._interval_s = 1 / rate_limit if rate_limit else 0.0
        self._next_s = -math.inf
        self._queue = asyncio.Lock()

    async def wait_for_turn(self) -> None:
        """Wait until a call may start. A cancelled wait uses up no turn."""
        if self._next_s == -math.inf and not self._interval_s:
            return
        now = asyncio.get_running_loop().time
        async with self._queue:
            due_s = now()
            while due_s < self._next_s:  # A failure may postpone the turn during the sleep.
                due_s = self._next_s
                await asyncio.sleep(due_s - now())
            is_on_time = now() - self._next_s <= _CATCH_UP_S
            self._next_s = (self._next_s if is_on_time else now()) + self._interval_s

    def on_failure(self, error: BaseException) -> None:
        """Postpone all calls that have not started, if the error has a ``Retry-After``."""
        if after_s := read_retry_after_s(error):
            self._next_s = max(self._next_s, asyncio.get_running_loop().time() + after_s)


def check_rate_limit(rate_limit: object, *, has_calls: bool) -> None:
    is_positive = isinstance(rate_limit, int | float) and rate_limit > 0
    if rate_limit is not None and not (is_positive and has_calls):
        raise ConfigError(
            f"Invalid rate_limit={rate_limit!r} for an agent. No records were processed. Use a "
            'positive number of calls per second, together with ahead= or in_order="key". See '
            "'onceflow docs async-io'."
        )
