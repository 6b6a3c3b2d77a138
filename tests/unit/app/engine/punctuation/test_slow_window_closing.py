"""Windows with slow callbacks close over several epochs and never delay a revoke."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace

import pytest

import onceflow
from harness.driver.table_driver import TableDriver, make_app
from onceflow.engine.event_time.timer_table_partition import TimerOrSessionPartition
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Partition
from onceflow.limits import CLOSING_S_MAX
from onceflow.testing import TopologyDriver


@pytest.fixture
def no_time(monkeypatch):
    """Each epoch tells one window, the least that it tells."""
    assert CLOSING_S_MAX > 0
    monkeypatch.setattr("onceflow.engine.event_time.window_and_timer_callbacks.CLOSING_S_MAX", -1.0)


def open_windows(tmp_path, **options):
    told = []
    app = make_app()
    table = app.Table(
        "counts", default=int, on_window_close=lambda k, v: told.append((k, v)), late=False
    )
    counts = table.tumbling(10, expires=30)
    return TableDriver(app, tmp_path, **options).open(), counts, told


def write(driver, counts, *timestamps):
    for timestamp in timestamps:
        with driver.record(timestamp=timestamp):
            counts["a"] += 1


def starts(told):
    return [int(key[1][0]) for key, _ in told]


def rows(counts):
    return {int(window[0]): n for (_, window), n in counts.table.parts[0].items()}


async def test_windows_close_oldest_first_over_as_many_epochs_as_needed(no_time, tmp_path):
    driver, counts, told = open_windows(tmp_path)
    write(driver, counts, -5, 5, 15)
    await driver.commit()
    write(driver, counts, 100)
    await driver.commit()
    assert starts(told) == [-10]
    assert rows(counts) == {0: 1, 10: 1, 100: 1}
    assert counts.table.is_dirty(), "the next epoch goes on without a record"
    await driver.commit()
    await driver.commit()
    assert starts(told) == [-10, 0, 10]
    assert rows(counts) == {100: 1}
    await driver.commit()
    assert not counts.table.is_dirty()


@pytest.mark.parametrize(
    ("changed", "waiting", "closed"), [(1, 1, 2), (5, 1, 5), (20, 1, 10), (1, 0, 10)]
)
async def test_an_epoch_closes_more_windows_if_it_created_as_many_or_no_record_waits(
    changed, waiting, closed, monkeypatch, tmp_path
):
    now_s = [100.0]
    monkeypatch.setattr(
        "onceflow.engine.event_time.window_and_timer_callbacks.env.monotonic", lambda: now_s[0]
    )
    app = make_app()

    def close(*window):
        now_s[0] += CLOSING_S_MAX / 9.5

    table = app.Table("counts", default=int, on_window_close=close)
    counts = table.tumbling(10, expires=30)
    driver = TableDriver(app, tmp_path).open()
    for key in range(30):
        with driver.record(timestamp=5):
            counts[str(key)] += 1
    await driver.commit()
    for key in range(changed):
        with driver.record(timestamp=1_000):
            counts[str(key)] += 1
    reader = SimpleNamespace(batch=None, batches=["records"] * waiting)
    monkeypatch.setattr(counts.table.gate, "cursors", [reader])
    await driver.commit()
    assert 30 + changed - len(list(counts.table.parts[0].items())) == closed


async def test_closed_windows_of_one_transaction_are_emitted_despite_the_time_budget(
    no_time, tmp_path
):
    driver, counts, told = open_windows(tmp_path)
    write(driver, counts, 100, 5, 15, 25)
    for _ in range(4):
        await driver.commit()
    assert starts(told) == [0, 10, 20]
    assert rows(counts) == {100: 1}


async def test_a_partial_closing_that_is_aborted_is_repeated(no_time, tmp_path):
    driver, counts, told = open_windows(tmp_path)
    write(driver, counts, 5, 15)
    await driver.commit()
    write(driver, counts, 100)
    seal = counts.table.seal
    counts.table.seal = list.pop
    with pytest.raises(TypeError):
        await driver.commit()
    counts.table.seal = seal
    driver.abort()
    write(driver, counts, 100)
    for _ in range(3):
        await driver.commit()
    assert starts(told) == [0, 0, 10]
    assert rows(counts) == {100: 1}


@pytest.mark.parametrize("seed", range(5))
async def test_each_window_is_emitted_with_its_last_value_and_store_and_changelog_agree(
    no_time, tmp_path, seed
):
    driver, counts, told = open_windows(tmp_path)
    random_ = random.Random(seed)
    latest, written = 0.0, {}
    for _ in range(60):
        open_from = max(written, default=0) - 30
        for _ in range(random_.randrange(3)):
            latest += random_.choice((0, 1, 12))
            moment = max(0.0, latest - random_.choice((0, 0, 3, 60)))
            write(driver, counts, moment)
            start = int(moment // 10) * 10
            if start >= open_from:
                written[start] = written.get(start, 0) + 1
        await driver.commit()
        if random_.random() < 0.1:
            driver.close()
            driver.open()
    while counts.table.is_dirty():
        await driver.commit()
    closed = [(int(start), value) for (_, (start, _)), value in told]
    assert sorted([*closed, *rows(counts).items()]) == sorted(written.items())
    folded = dict(driver.changelogs["counts", 0])
    assert sum(value is not None for value in folded.values()) == len(rows(counts))


async def test_a_revoke_does_not_wait_for_a_callback(tmp_path):
    app = onceflow.App("closing", topic_partitions=1)
    clicks = app.topic("clicks", key_type=str, value_type=str)
    inside, left = asyncio.Event(), []

    async def close(key, _value):
        inside.set()
        try:
            await asyncio.Event().wait()
        finally:
            left.append(key[0])

    counts = app.Table("counts", default=int, on_window_close=close).tumbling(10.0, expires=10.0)

    @app.agent(clicks)
    async def count(stream):
        async for page in stream:
            counts[page] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("clicks", "page", key="page", timestamp=100.0)
        await driver.settle()
        await driver.feed("clicks", "page", key="page", timestamp=200.0)
        settling = asyncio.ensure_future(driver.settle())
        await inside.wait()
        epochs = get_runtime(app).epochs
        await epochs.work.membership.revoke(frozenset({Partition("clicks", 0)}), timeout_s=0.2)
        assert left == ["page"]
        assert Partition("clicks", 0) not in epochs.machine.committed_offsets
        settling.cancel()
        await asyncio.wait({settling})


async def test_a_callback_may_await_within_the_timeout_and_use_its_own_timeouts(tmp_path):
    app = onceflow.App("closing", topic_partitions=1, record_timeout_s=0.2, on_error="skip")
    clicks, told = app.topic("clicks", key_type=str, value_type=str), []

    async def close(key, _value):
        told.append(key[0])
        try:
            async with asyncio.timeout(0 if key[0] == "brief" else None):
                await asyncio.Event().wait()
        except TimeoutError:
            await asyncio.sleep(0)
            told.append("went on")

    counts = app.Table("counts", default=int, on_window_close=close).tumbling(10.0, grace=0)

    @app.agent(clicks)
    async def count(stream):
        async for page in stream:
            counts[page] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for page in ("brief", "endless"):
            await driver.feed("clicks", page, key=page, timestamp=100.0)
        await driver.finish()
        assert told == ["brief", "went on", "endless"]
        assert driver.table("counts") == {}


async def test_an_epoch_reads_only_the_windows_that_it_has_time_to_close(
    no_time, tmp_path, monkeypatch
):
    looked, fired = [], []
    put_off = TimerOrSessionPartition.postpone_index_entry
    monkeypatch.setattr(
        TimerOrSessionPartition,
        "postpone_index_entry",
        lambda self, key, count: looked.append(key) or put_off(self, key, count),
    )
    app = onceflow.App("many", topic_partitions=2)

    async def ring(key, value):
        fired.append(key)

    bells = app.Timers("bells", on_due=ring)

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def count(stream):
        async for event in stream.events():
            bells.set(event.key, at=event.timestamp + 60)

    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(60):
            await driver.feed("orders", 1, key=f"{number}", timestamp=1000.0 + number / 10)
        await driver.settle()
        await driver.advance(100)
        assert len(fired) == 60
    assert len(looked) <= 3 * 60


async def test_advance_closes_the_windows_of_all_partitions(no_time, tmp_path):
    """This includes the windows of a task that an epoch skips because another task used up its time
    budget.
    """
    app, told = onceflow.App("slow-closing", topic_partitions=2), []
    clicks = app.topic("clicks", key_type=str, value_type=str)
    table = app.Table("counts", default=int, on_window_close=lambda key, _: told.append(key[0]))
    counts = table.tumbling(10, grace=0)

    @app.agent(clicks)
    async def count(stream):
        async for click in stream:
            counts[click] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for key in "ad":  # one in each partition
            await driver.feed("clicks", key, key=key, timestamp=5)
        await driver.advance(100)
        assert sorted(told) == ["a", "d"]
