"""Shortens the GIL switch interval while latency-sensitive threads are working.

By default, a CPU-bound thread holds the GIL for 5 ms before another thread may run. While an agent
is busy, a thread that reads from Kafka therefore waits 5 ms each time it needs the GIL.
"""

from __future__ import annotations

import sys
from threading import Lock

from onceflow.limits import GIL_SWITCH_INTERVAL_S


class ShortGilSwitchInterval:
    """A context manager that shortens the GIL switch interval while it is active.

    The interval is not shortened permanently, because that would cost a busy agent a few
    percent of its throughput. The context manager is reentrant and thread-safe.
    """

    def __init__(self) -> None:
        """Create the context manager. The GIL switch interval changes only when it is entered."""
        self._depth = 0
        self._original_interval_s = 0.0
        self._lock = Lock()

    def __enter__(self) -> None:
        """Shorten the GIL switch interval, unless an open ``with`` block already has."""
        with self._lock:
            if not self._depth:
                self._original_interval_s = sys.getswitchinterval()
                sys.setswitchinterval(GIL_SWITCH_INTERVAL_S)
            self._depth += 1

    def __exit__(self, *_: object) -> None:
        """Restore the original interval if this is the last open context."""
        with self._lock:
            self._depth -= 1
            if not self._depth:
                sys.setswitchinterval(self._original_interval_s)


short_switch_interval = ShortGilSwitchInterval()
"""The context manager that temporarily shortens the GIL switch interval.

All code shares this instance, because the interval applies to the whole process.
"""
