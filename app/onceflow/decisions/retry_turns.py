"""Spaces the retries of slow callbacks, each of which holds up the whole worker while it runs."""

from __future__ import annotations


class RetryTurns:
    """Gives each table its own queue of retries, and leaves about half of the time for other work.

    A retry waits only for earlier ones of the same table.
    """

    def __init__(self) -> None:
        self._ends_s: dict[str, float] = {}
        """When the last reserved turn of each table ends."""

    def reserve(self, table: str, attempt_s: float, now_s: float) -> float:
        """Return the time until the turn of a callback whose attempt took ``attempt_s``."""
        self._ends_s = {name: end_s for name, end_s in self._ends_s.items() if end_s > now_s}
        queues = len({table, *self._ends_s})
        turn_s = self._ends_s.get(table, now_s) + attempt_s * (2 * queues - 1)
        self._ends_s[table] = turn_s + attempt_s
        return turn_s - now_s
