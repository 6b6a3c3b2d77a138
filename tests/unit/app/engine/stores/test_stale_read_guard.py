"""Entries for upcoming records are prefetched together if a table uses the records' keys."""

from __future__ import annotations

import math
from collections import Counter
from datetime import UTC, datetime

import pytest

import onceflow
from onceflow.engine.stores import table_partition
from onceflow.state.task_store import TaskStore
from onceflow.testing import TopologyDriver

KEYS = [f"c{number}" for number in range(40)] + ['"quoted"']


@pytest.fixture
def looked_up(monkeypatch):
    """The keys of each look-up of several rows, while no row is remembered from earlier epochs."""
    found, get_many = [], TaskStore.get_many

    def noted(self, table, keys):
        found.append(keys)
        return get_many(self, table, keys)

    monkeypatch.setattr(TaskStore, "get_many", noted)
    monkeypatch.setattr(table_partition, "CACHED_CELLS_MAX", 0)
    return found


@pytest.mark.parametrize("serializer", ["raw", "json"])
async def test_the_rows_of_the_next_records_are_looked_up_once_and_together(
    tmp_path, looked_up, serializer
):
    app = onceflow.App("ahead", topic_partitions=1)
    events = app.topic("events", key_type=str, key_serializer=serializer, value_serializer="json")
    counts = app.Table("counts", default=int)

    @app.agent(events)
    async def count(stream):
        async for key, value in stream.items():
            counts[key] += value

    async with TopologyDriver(app, tmp_path) as driver:
        for _ in range(3):
            looked_up.clear()
            for key in [*KEYS, *KEYS]:
                await driver.feed(events, 1, key=key)
            await driver.settle()
            asked = [key for keys in looked_up for key in keys]
            assert len(asked) == len(set(asked))
            assert max(map(len, looked_up)) > len(KEYS) // 2
        assert driver.table("counts") == dict.fromkeys(KEYS, 6)


DAY_S = 86_400


@pytest.mark.parametrize("layout", ["tumbling", "hopping", "session", "of one day"])
async def test_rows_of_windows_and_sessions_are_looked_up_together(tmp_path, looked_up, layout):
    app = onceflow.App("ahead", topic_partitions=1)
    events = app.topic("events", key_type=str, value_serializer="json")
    table = app.Table("counts", default=int)
    counts = {
        "tumbling": lambda: table.tumbling(DAY_S),
        "hopping": lambda: table.hopping(2 * DAY_S, DAY_S),
        "session": lambda: table.session(DAY_S, merge=int.__add__),
        "of one day": lambda: table.tumbling(DAY_S).relative_to(datetime(2026, 1, 1, tzinfo=UTC)),
    }[layout]()
    seen = []

    @app.agent(events)
    async def count(stream):
        async for key, value in stream.items():
            counts[key] += value
            seen.append(counts[key].value())

    # Every tenth record is of the day before; for a session that is the same visit.
    times_s = [DAY_S * (9.5 - (n % 10 == 0) / 1.5) for n in range(2 * len(KEYS))]
    records = list(zip([*KEYS, *KEYS], times_s, strict=True)) * 3
    windows = {"tumbling": (0,), "hopping": (-1, 0)}.get(layout)
    expected, numbers = Counter(), []
    for key, at_s in records:
        starts = [at_s // DAY_S + each for each in windows] if windows else [0]
        expected.update((key, start) for start in starts)
        numbers.append(expected[key, starts[-1]])

    async with TopologyDriver(app, tmp_path) as driver:
        for turn in range(3):
            looked_up.clear()
            for key, at_s in records[: 2 * len(KEYS)]:
                await driver.feed(events, 1, key=key, timestamp=at_s)
            await driver.settle()
            asked = [key for keys in looked_up for key in keys]
            assert len(asked) == len(set(asked))
            assert layout == "of one day" or max(map(len, looked_up)) > len(KEYS) // 2
            assert seen == numbers[: len(seen)], turn
        assert len(seen) == len(numbers)


@pytest.mark.parametrize(
    ("quick_s", "every", "sizes"),
    [
        (math.inf, 1, [64, 128, 256, 512, 40]),
        (0.0, 1, [64] * 15 + [40]),
        (math.inf, 2, [64] * 15 + [40]),
    ],
    ids=["all used", "slow disk", "half used"],
)
async def test_prefetches_grow_while_they_are_fast_and_all_rows_are_used(
    tmp_path, looked_up, monkeypatch, quick_s, every, sizes
):
    monkeypatch.setattr(table_partition, "_PREFETCH_SLOW_S", quick_s)
    app = onceflow.App("ahead", topic_partitions=1)
    events = app.topic("events", key_type=str, value_serializer="json")
    counts = app.Table("counts", default=int)

    @app.agent(events)
    async def count(stream):
        async for key, value in stream.items():
            if value % every == 0:
                counts[key] += value

    async with TopologyDriver(app, tmp_path) as driver:
        for _ in range(2):
            looked_up.clear()
            await driver.feed_many(events, [(f"c{number}", number) for number in range(1_000)])
            await driver.settle()
            assert [*map(len, looked_up)] == sizes
        assert driver.table("counts") == {f"c{n}": 2 * n for n in range(0, 1_000, every)}
