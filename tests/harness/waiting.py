"""Waits for conditions without a deadline, as the duration depends on the machine, not the code."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

POLL_INTERVAL_S = 0.02


def until(event: Callable[[], object], told: Callable[[], str] = str) -> None:
    """Wait until ``event()`` is true. Only the test's own timeout ends it.

    Args:
        event: polled repeatedly; it may fail the test if waiting has become pointless.
        told: returns diagnostic text to print if the test fails.
    """
    try:
        while not event():
            time.sleep(POLL_INTERVAL_S)
    except BaseException:
        print(told())
        raise
