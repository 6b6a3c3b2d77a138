"""Generate yesterday's shop events as JSON lines files: python day.py [EVENTS]."""

from __future__ import annotations

import json
import random
import sys
from datetime import UTC, datetime, time, timedelta
from pathlib import Path
from typing import Any

COUNTRIES = ("AT", "CH", "DE", "FR", "IT")
LATE_S = 25
"""The maximum delay of an out-of-order event, in seconds."""


class Day:
    """The events of one day by topic, in arrival order."""

    def __init__(self, start: datetime, seed: int = 1) -> None:
        self._start = start
        self._random = random.Random(seed)  # noqa: S311 - test data, not cryptography
        self._arrived: dict[str, list[tuple[float, dict[str, Any]]]] = {}

    def _add(self, kind: str, at_s: float, **event: Any) -> None:
        arrival = at_s + self._random.random() ** 9 * LATE_S
        at = self._start + timedelta(milliseconds=round(at_s * 1000))
        self._arrived.setdefault(kind, []).append((arrival, {"at": at.isoformat(), **event}))

    def events(self, count: int) -> dict[str, list[dict[str, Any]]]:
        """Return about ``count`` events: customers, orders, payments and clicks."""
        chance = self._random
        people = [f"c{number}" for number in range(max(10, count // 100))]
        for customer in people:
            self._add("customers", 0, customer=customer, country=chance.choice(COUNTRIES))
        for customer in chance.sample(people, len(people) // 4):
            moved_s = chance.uniform(3600, 80_000)
            self._add("customers", moved_s, customer=customer, country=chance.choice(COUNTRIES))
        for number in range(count * 3 // 10):
            at_s, cents = chance.uniform(60, 72_000), chance.randrange(100, 50_000)
            order = {"order": f"o{number}", "cents": cents}
            self._add("orders", at_s, customer=chance.choice(people), **order)
            if chance.random() < 0.9:  # 10% of orders are never paid, and some are paid late
                self._add("payments", at_s + chance.uniform(1, 1000), **order)
        for _ in range(count * 4 // 10 // 6):
            at_s, customer = chance.uniform(60, 72_000), chance.choice(people)
            for _ in range(chance.randrange(1, 12)):
                self._add("clicks", at_s, customer=customer, page=f"/{chance.randrange(100)}")
                at_s += chance.expovariate(1 / 400)
        return {
            kind: [event for _, event in sorted(found, key=lambda each: each[0])]
            for kind, found in self._arrived.items()
        }


def write(directory: Path, start: datetime, count: int) -> None:
    """Write the events of a day, with one file per topic."""
    for kind, events in Day(start).events(count).items():
        lines = "".join(f"{json.dumps(event)}\n" for event in events)
        (directory / f"{kind}.jsonl").write_text(lines)
        print(f"{kind}.jsonl: {len(events)} events")


if __name__ == "__main__":
    today = datetime.combine(datetime.now(UTC), time(), UTC)
    write(Path(), today - timedelta(days=1), int(sys.argv[1]) if sys.argv[1:] else 10_000)
