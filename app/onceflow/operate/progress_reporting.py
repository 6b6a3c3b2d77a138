"""Progress messages for long-running commands."""

from __future__ import annotations

from collections.abc import Callable

from onceflow.environment import env

PrintLine = Callable[[str], None]
"""A callback that prints one line of a progress message."""

ProgressCallback = Callable[[int, int], None]
"""A callback that receives the number of records read and the number of offsets left."""

_REPORT_INTERVAL_S = 2.0


def pluralize(count: int, noun: str) -> str:
    """Return a number with its noun, such as "1 replica" or "3 replicas"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def throttle_lines(print_line: PrintLine) -> PrintLine:
    """Return a callback that prints at most one line per `_REPORT_INTERVAL_S`.

    A command that finishes within the first interval prints no progress.
    """
    reported_s = env.monotonic()

    def print_if_due(line: str) -> None:
        nonlocal reported_s
        now_s = env.monotonic()
        if now_s - reported_s >= _REPORT_INTERVAL_S:
            reported_s = now_s
            print_line(line)

    return print_if_due


def create_progress_reporter(activity: str, print_line: PrintLine) -> ProgressCallback:
    """Return a callback that prints the progress of reading a log; see `throttle_lines`."""
    report = throttle_lines(print_line)
    return lambda records, left: report(
        f"{activity}: {pluralize(records, 'record')}, {pluralize(left, 'offset')} left"
    )
