"""Cost of an event that puts a timer off, or belongs to a session, with few and with many open.

    python tests/bench/bench_timed.py [KEYS ...]

No Kafka: the topology driver runs the app. It restores one open timer or session for each key; then
come epochs of 2,000 events for random keys, as 0.1 s have at 20,000 a second. Printed are
microseconds of processor time per event, whole process, the median of twenty epochs, and the most
memory that the process had. The same for a plain table is for comparison, and so are sessions of a
columnar aggregate.
"""

from __future__ import annotations

import asyncio
import operator
import random
import resource
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from statistics import median
from typing import Any

import onceflow
from onceflow.columns import session_aggregation
from onceflow.columns.window_state_codec import NumberKind, encode_window_key_prefix
from onceflow.decisions.event_time.timer_index import TimerOrSession, TimerOrSessionRow
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.kafka.records import RecordRun
from onceflow.state.timer_codec import (
    LEGACY_INDEX_VALUE,
    ROWS_FROM,
    pack_timer_or_session_row,
    timer_index_key,
)
from onceflow.state.window_key_codec import to_changelog_key
from onceflow.testing import TopologyDriver
from onceflow.testing.memory_clients import MemoryLog, PendingRecord

EPOCH_RECORDS, REPEATS, START_MS = 2_000, 20, 1_700_000_000_000
WARMING, REST_S = 20, 0.5
TABLES = {"table": "counts", "timer": "timers", "session": "visits", "columns": "totals"}


class Prepared(MemoryLog):
    """A log whose changelog has a row for each key, made when it is read; later ones are counted.

    Args:
        kind: of `TABLES`.
        keys: how many there are.
    """

    def __init__(self, kind: str, keys: int) -> None:
        super().__init__()
        self._changelog = Partition(f"bench-{TABLES[kind]}-changelog", 0)
        self._is_timed = kind != "table"
        self._is_columnar = kind == "columns"
        self._prepared = keys * (1 + self._is_timed)
        self._ends = Counter({self._changelog: self._prepared})
        self.add([], {Partition("events", 0): OffsetAndMetadata(0, "")})  # the app has run before

    def _append_entry(self, entry: PendingRecord) -> tuple[int, int]:
        if not entry.topic.endswith("-changelog"):
            return super()._append_entry(entry)
        where = Partition(entry.topic, entry.partition or 0)
        self._ends[where] += 1
        return where.number, self._ends[where] - 1

    def end(self, partition: Partition) -> int:
        is_changelog = partition.topic.endswith("-changelog")
        return self._ends[partition] if is_changelog else super().end(partition)

    def read(
        self, partition: Partition, offset: int, records_max: int, fetch: int
    ) -> RecordRun | None:
        if partition != self._changelog:
            return super().read(partition, offset, records_max, fetch)
        offsets = list(range(offset, min(offset + records_max, self._prepared)))
        rows = [self._row(each) for each in offsets]
        keys, values = [key for key, _ in rows], [value for _, value in rows]
        return (
            RecordRun(partition, offsets, keys, values, offsets, None, 0, fetch) if rows else None
        )

    def _row(self, offset: int) -> tuple[bytes, bytes]:
        if not self._is_timed:
            return b'"%d"' % offset, b"1"
        alarm_ms = START_MS + 600_000 + offset // 2 % 100_000
        if self._is_columnar:
            key = b"%d" % (offset // 2)
            if offset % 2:
                return encode_window_key_prefix(
                    alarm_ms
                ) + key, session_aggregation.INDEX_VALUE_PREFIX
            session = session_aggregation.SessionAggregate(
                START_MS, START_MS, NumberKind.INTEGER, 1, ()
            )
            return (
                session_aggregation.SESSION_KEY_PREFIX + key,
                session_aggregation.SessionRowCodec(()).pack(alarm_ms, [session]),
            )
        row_key = ROWS_FROM + b'"%d"' % (offset // 2)
        if offset % 2:
            return to_changelog_key(timer_index_key(row_key, alarm_ms)), LEGACY_INDEX_VALUE
        row = TimerOrSessionRow(alarm_ms, (TimerOrSession(START_MS, alarm_ms, b"1"),))
        return to_changelog_key(row_key), pack_timer_or_session_row(row)


def make_app(kind: str) -> onceflow.App:
    """Return an app that does one thing per event."""
    app = onceflow.App("bench", topic_partitions=1, commit_records=20_000)
    events = app.topic("events", key_type=str, value_serializer="raw")
    counts = app.Table("counts", default=int)
    visits = app.Table("visits", default=int).session(3600, merge=operator.add)
    timers = app.Timers("timers", on_due=print)
    totals = app.windowed_aggregate("totals", onceflow.Sessions(3600))

    async def act(stream: Any) -> None:
        if kind == "table":
            async for event in stream.events():
                counts[event.key] += 1
        elif kind == "session":
            async for event in stream.events():
                visits[event.key] += 1
        elif kind == "columns":
            async for batch in stream.batches():
                totals.update(batch)
        else:
            async for event in stream.events():
                timers.set(event.key, event.timestamp + 900, 1)

    app.agent(events)(act)
    return app


async def measured(kind: str, keys: int, directory: Path) -> float:
    """Return microseconds per event."""
    chance = random.Random(7)
    driver = TopologyDriver(make_app(kind), directory, settle_s=600)
    driver._log = Prepared(kind, keys)

    async def epoch(numbers: list[int]) -> float:
        driver._log.add(
            [
                PendingRecord("events", b"%d" % each, b"", 0, START_MS + each % 1000)
                for each in numbers
            ],
            {},
        )
        began_s = time.process_time()
        await driver.settle()
        return (time.process_time() - began_s) * 1e6 / len(numbers)

    async def epochs(count: int) -> list[float]:
        return [
            await epoch([chance.randrange(keys) for _ in range(EPOCH_RECORDS)])
            for _ in range(count)
        ]

    async with driver:
        await epochs(WARMING)
        began_s = float("-inf")
        while time.process_time() - began_s > REST_S / 20:  # RocksDB still merges what came
            began_s = time.process_time()
            await asyncio.sleep(REST_S)
        return median(await epochs(REPEATS))


def main() -> None:
    """Measure and print."""
    for keys in [int(each) for each in sys.argv[1:]] or [1_000, 1_000_000]:
        for kind in TABLES:
            with tempfile.TemporaryDirectory() as directory:
                cost_us = asyncio.run(measured(kind, keys, Path(directory)))
            memory_mb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024
            print(f"{keys:>9,} {kind:8} {cost_us:6.1f} us per event, at most {memory_mb} MB")


if __name__ == "__main__":
    main()
