"""Cost of a record in an interval join, with few and with many keys.

    python tests/bench/bench_joins.py [KEYS ...]

No Kafka: the topology driver runs the app, and its log in memory is part of the cost. Nine of ten
orders have a payment within ten seconds, and the join is that of these ten seconds. Printed are
records of both topics per second of processor time, whole process.
"""

from __future__ import annotations

import asyncio
import gc
import random
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import onceflow
from onceflow.limits import YOUNG_OBJECTS_MAX
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import PendingRecord

ORDERS, EPOCH_RECORDS, START_MS = 50_000, 20_000, 1_700_000_000_000
VALUE = b'{"cents":12345,"text":"%b"}' % (b"x" * 80)


def records(keys: int) -> list[PendingRecord]:
    """Return orders, 100 a second, and their payments, in the order of event time."""
    chance = random.Random(7)
    found: list[tuple[int, PendingRecord]] = []
    for number in range(ORDERS):
        key, at_ms = b'"%d"' % chance.randrange(keys), START_MS + number * 10
        found.append((at_ms, PendingRecord("orders", key, VALUE, 0, at_ms)))
        paid_ms = at_ms + chance.randrange(10_000)
        key = key if chance.random() < 0.9 else b'"of nobody %d"' % number
        found.append((paid_ms, PendingRecord("payments", key, VALUE, 0, paid_ms)))
    return [entry for _, entry in sorted(found, key=lambda each: each[0])]


def make_app(how: str) -> onceflow.App:
    """Return an app that joins both topics, and looks at each pair."""
    app = onceflow.App("bench", topic_partitions=1)
    pairs = app.join("orders", "payments", within=(0, 10), grace=1, how=how)

    @app.agent(pairs)
    async def look(stream: Any) -> None:
        async for _ in stream:
            pass

    return app


async def measured(how: str, keys: int, directory: Path) -> float:
    """Return records per second of processor time, after a first epoch."""
    entries = records(keys)
    driver = TopologyDriver(make_app(how), directory, settle_s=600)
    async with driver:
        gc.collect()
        gc.freeze()
        gc.set_threshold(YOUNG_OBJECTS_MAX, 50, 50)  # as a worker does
        began_s = 0.0
        for start in range(0, len(entries), EPOCH_RECORDS):
            driver._log.add(entries[start : start + EPOCH_RECORDS], {})
            await driver.settle()
            began_s = began_s or time.process_time()
        return (len(entries) - EPOCH_RECORDS) / (time.process_time() - began_s)


def main() -> None:
    """Measure and print."""
    for keys in [int(each) for each in sys.argv[1:]] or [1_000, 100_000]:
        for how in ("inner", "left"):
            with tempfile.TemporaryDirectory() as directory:
                rate = asyncio.run(measured(how, keys, Path(directory)))
            print(f"{keys:>9,} keys, {how:5} {rate:8,.0f} records per second of processor time")


if __name__ == "__main__":
    main()
