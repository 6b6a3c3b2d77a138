"""Lets a command that takes long say how far it is."""

from __future__ import annotations

import time
from collections.abc import Callable

Tell = Callable[[str], None]
"""Prints a line."""

Seen = Callable[[int, int], None]
"""Is called with the number of records that are done, and of offsets that are left."""

_EVERY_S = 2.0


def counted(count: int, noun: str) -> str:
    """Return a number with its noun, such as "1 replica" or "3 replicas"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def progress(doing: str, tell: Tell) -> Seen:
    """Return a function that prints how far something is, for the first time after ``_EVERY_S``.

    Quick commands print nothing.
    """
    told_s = time.monotonic()

    def seen(records: int, left: int) -> None:
        nonlocal told_s
        now_s = time.monotonic()
        if now_s - told_s >= _EVERY_S:
            told_s = now_s
            tell(f"{doing}: {counted(records, 'record')}, {counted(left, 'offset')} left")

    return seen
