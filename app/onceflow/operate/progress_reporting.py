"""Progress messages for long-running commands."""

from __future__ import annotations

import time
from collections.abc import Callable

PrintLine = Callable[[str], None]
"""A callback that prints one line of a progress message."""

ProgressCallback = Callable[[int, int], None]
"""A callback that receives the number of records read and the number of offsets left."""

_REPORT_INTERVAL_S = 2.0


def pluralize(count: int, noun: str) -> str:
    """Return a number with its noun, such as "1 replica" or "3 replicas"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def create_progress_reporter(activity: str, print_line: PrintLine) -> ProgressCallback:
    """Return a callback that prints progress at most once per `_REPORT_INTERVAL_S`.

    A command that finishes within the first interval prints no progress.
    """
    reported_s = time.monotonic()

    def on_progress(records: int, left: int) -> None:
        nonlocal reported_s
        now_s = time.monotonic()
        if now_s - reported_s >= _REPORT_INTERVAL_S:
            reported_s = now_s
            print_line(
                f"{activity}: {pluralize(records, 'record')}, {pluralize(left, 'offset')} left"
            )

    return on_progress
