"""The hopping windows of a key are found together, and closed in runs, with unchanged results."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from uuid import UUID

import pytest

import onceflow
from harness.driver.table_driver import TableDriver, make_app
from onceflow.decisions.event_time.timer_firing_order import FiringQueue
from onceflow.engine.event_time import window_and_timer_callbacks, window_cells
from onceflow.engine.event_time.windowed_table import WindowedCodec
from onceflow.engine.punctuation import window_closing
from onceflow.engine.stores import table_partition
from onceflow.engine.stores.key_placement import KeyPlacement
from onceflow.engine.tables.table import Table
from onceflow.kafka.partitioner import partition_for
from onceflow.state.task_store import TaskStore
from onceflow.state.window_key_codec import decode_window_start_s
from onceflow.testing import TopologyDriver

START_S = 6_000


@pytest.fixture(autouse=True)
def no_time_limit(monkeypatch):
    monkeypatch.setattr(window_and_timer_callbacks, "CLOSING_S_MAX", 3_600)


def count_calls(monkeypatch, *methods):
    counts = Counter()

    def wrap(name, function):
        def counted(*arguments, **options):
            counts[name] += 1
            return function(*arguments, **options)

        return counted

    for cls, name in methods:
        monkeypatch.setattr(cls, name, wrap(name, getattr(cls, name)))
    return counts


def declare(callback, windows, to_key=str, partitions=2):
    app = onceflow.App("shop", topic_partitions=partitions)
    table = app.Table("counts", default=int, on_window_close=callback)
    counts = table.hopping(60 * windows, 60, grace=0)

    @app.agent(app.topic("orders", key_type=str, value_type=int))
    async def count(stream):
        async for key, cents in stream.items():
            counts[to_key(key)] += cents

    return app, table


async def feed_and_finish(app, directory, keys):
    async with TopologyDriver(app, directory) as driver:
        for key in keys:
            await driver.feed("orders", 1, key=key, timestamp=START_S)
        await driver.finish()
        assert driver.table("counts") == {}


@pytest.mark.parametrize("to_key", [str, str.encode, lambda key: (key, UUID(int=1))])
async def test_a_key_is_checked_encoded_and_read_once_for_all_windows(
    tmp_path, monkeypatch, to_key
):
    counts = count_calls(
        monkeypatch,
        (KeyPlacement, "check"),
        (WindowedCodec, "store_key"),
        (TaskStore, "get"),
        (TaskStore, "get_many"),
    )
    work = {}
    for windows in (3, 30):
        app, _ = declare(None, windows, to_key)
        async with TopologyDriver(app, tmp_path / str(windows)) as driver:
            counts.clear()
            for at_s in (START_S, START_S + 1):
                await driver.feed("orders", 1, key="a", timestamp=at_s)
            await driver.settle()
            work[windows] = {**counts}
            assert [*driver.table("counts").values()] == [2] * windows
    assert work[30] == work[3]


async def test_the_cache_has_room_for_as_many_keys_with_any_number_of_windows(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(table_partition, "CACHED_CELLS_MAX", 2)
    counts = count_calls(monkeypatch, (WindowedCodec, "store_key"))
    for windows in (3, 30):
        app, table = declare(None, windows, partitions=1)
        async with TopologyDriver(app, tmp_path / str(windows)) as driver:
            for keys in ("ab", "ab"):
                counts.clear()
                for key in keys:
                    await driver.feed("orders", 1, key=key, timestamp=START_S)
                await driver.settle()
            assert not counts
            await driver.feed("orders", 1, key="c", timestamp=START_S)
            await driver.settle()
            assert not table.parts[0].by_store_key


async def test_keys_and_windows_are_decoded_and_ordered_once_each(tmp_path, monkeypatch):
    counts = count_calls(monkeypatch, (WindowedCodec, "decode_key"), (FiringQueue, "pop"))
    for size in (3, 30):
        closed = []
        app, _ = declare(lambda key, _, closed=closed: closed.append(key), size, partitions=1)
        counts.clear()
        await feed_and_finish(app, tmp_path / str(size), [f"k{n}" for n in range(size)])
        assert len({*closed}) == len(closed) == size * size
        assert counts["decode_key"] < 2 * size
        assert counts["pop"] == size


@pytest.mark.parametrize("rows_max", [1, 4, 2_000])
async def test_limits_that_cut_a_run_keep_the_order(tmp_path, monkeypatch, rows_max):
    monkeypatch.setattr(window_closing, "EXPIRED_ROWS_PER_EPOCH", rows_max)
    closed = []
    app, _ = declare(lambda key, _: closed.append((key[1][0], key[0])), 3)
    keys = sorted("abcdefg", key=lambda key: partition_for(key.encode(), 2))
    await feed_and_finish(app, tmp_path, keys)
    expected = [(START_S - back_s, key) for back_s in (120, 60, 0) for key in keys]
    assert sorted(closed) == sorted(expected)
    assert [start for start, _ in closed] == [start for start, _ in expected]
    for number in range(2):
        own = [key for key in keys if partition_for(key.encode(), 2) == number]
        assert [e for e in closed if e[1] in own] == [e for e in expected if e[1] in own]


async def test_a_window_that_a_callback_deletes_leaves_the_run(tmp_path):
    closed = []

    def report(key, _):
        closed.append(key[0])
        if key[0] == "a":
            del table["b", key[1]]

    app, table = declare(report, 2, partitions=1)
    await feed_and_finish(app, tmp_path, "abc")
    assert closed == [*"acac"]


async def test_a_future_that_a_callback_returns_is_awaited(tmp_path):
    steps = []

    async def report():
        await asyncio.sleep(0)
        steps.append("done")

    def start(*_):
        steps.append("started")
        return asyncio.ensure_future(report())

    await feed_and_finish(declare(start, 2)[0], tmp_path, "a")
    assert steps == ["started", "done"] * 2


async def test_an_overridden_method_gets_the_closed_windows(tmp_path, monkeypatch):
    values = []

    async def on_window_close(_table, _key, value):
        values.append(value)

    monkeypatch.setattr(Table, "on_window_close", on_window_close, raising=False)
    await feed_and_finish(declare(print, 2)[0], tmp_path, "a")
    assert values == [1, 1]


KEYS = ["a", b"a", b'"a"', 1, 1.0, True, "1", (1, "a"), (1.0, "a"), UUID(int=1), str(UUID(int=1))]


async def live(directory, seed):
    """Write keys that are equal or have the same JSON, and return all changelogs and callbacks."""
    draw, closed = random.Random(seed), []
    app = make_app(ignore_diagnostics=("table_key_split", "table_key_elsewhere", "ambiguous_key"))
    table = app.Table("t", default=int, on_window_close=lambda *call: closed.append(repr(call)))
    windows, keys = table.hopping(4, 1, expires=3), draw.sample(KEYS, 4)
    driver = TableDriver(app, directory).open(0)
    for step in range(60):
        key, action = draw.choice(keys), draw.random()
        with driver.record(timestamp=100 + step // 6 + draw.randrange(3)):
            if action < 0.7:
                windows[key] += step
            elif action < 0.8:
                windows[key] = step
            elif (key, window := (102.0 + step // 6, 102 + step // 6 + 4 - 0.1)) in table:
                del table[key, window]
        if draw.random() < 0.2:
            await driver.commit()
    await driver.commit()
    driver.close()
    return driver.changelogs, closed


@pytest.mark.parametrize("seed", range(12))
async def test_windows_that_are_found_together_equal_those_found_one_by_one(
    tmp_path, monkeypatch, seed
):
    together = await live(tmp_path / "together", seed)
    monkeypatch.setattr(window_cells, "_find_own_cells", lambda *_: None)
    assert together == await live(tmp_path / "single", seed)
    assert together[1]


async def test_the_search_for_open_windows_skips_the_deleted_ones(tmp_path, monkeypatch):
    app, table = declare(print, 2, partitions=1)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1, key="a", timestamp=START_S)
        await driver.advance(600)
        starts, first_key = [], TaskStore.first_key

        def note_start(store, name, start=None):
            starts.append(start)
            return first_key(store, name, start)

        monkeypatch.setattr(TaskStore, "first_key", note_start)
        counts = count_calls(monkeypatch, (TaskStore, "last_key"))
        assert table.parts[0].due_time_range(2 * START_S * 1000) is None
        assert [decode_window_start_s(each) > START_S for each in starts] == [True]
        assert not counts
