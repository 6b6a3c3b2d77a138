"""Windows with a grace period: one record closes its window permanently, and later records are set
aside as late.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import random
from contextlib import nullcontext

import faust
import pytest

import onceflow
from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.observe.logs import StructuredLogMessage
from onceflow.testing import TopologyDriver, WorkerFailed

ORDERS = Partition("orders", 0)


def make_app(*, size=60, step=None, grace=10, **options):
    app = onceflow.App("shop", topic_partitions=1, **options)
    orders = app.topic("orders", key_type=str, value_serializer="json")
    totals = app.topic("totals", key_type=str, value_serializer="json")

    async def report(key, cents):
        (shop, (start, _)) = key
        await totals.send(key=shop, value=[int(start), cents])

    table = app.Table("minute", default=int, on_window_close=report, late=app.topic("orders-late"))
    minute = table.hopping(size, step or size, grace=grace)

    @app.agent(orders)
    async def count(stream):
        async for shop, cents in stream.items():
            minute[shop] += cents

    return app


def told(driver):
    return [json.loads(each.value) for each in driver.outputs("totals")]


async def test_one_record_closes_its_window(tmp_path):
    async with TopologyDriver(make_app(), tmp_path) as driver:
        await driver.feed("orders", 7, key="a", timestamp=1000.0)
        await driver.settle()
        assert told(driver) == []
        await driver.advance(29.999)
        assert told(driver) == []
        await driver.advance(0.001)
        assert told(driver) == [[960, 7]]
        assert driver.table("minute") == {}


async def test_a_callback_finds_its_window_deleted(tmp_path):
    """Whether the row was in memory before or not."""
    log, found = None, []

    def make():
        app = onceflow.App("found", topic_partitions=1)

        def look(key, count):
            found.append((key[0], count, minute.table[key]))

        minute = app.Table("minute", default=int, on_window_close=look).tumbling(60, grace=0)

        @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
        async def count(stream):
            async for shop in stream:
                minute[shop] += 1

        return app

    for key in "ab":
        driver = TopologyDriver(make(), tmp_path)
        driver._log = log or driver._log
        async with driver:
            log = driver._log
            await driver.feed("orders", key, key=key, timestamp=1000.0)
            await driver.settle()
            if key == "b":
                await driver.advance(60)
    assert found == [("a", 1, 0), ("b", 1, 0)]


async def test_windows_wait_for_earlier_ones_that_an_epoch_did_not_read(tmp_path, monkeypatch):
    for module in ("punctuation.window_closing", "stores.window_expiry"):
        monkeypatch.setattr(f"onceflow.engine.{module}.EXPIRED_ROWS_PER_EPOCH", 2)
    app = onceflow.App("waiting", topic_partitions=1)
    told = []

    def add(key, count):
        total["all"] += count

    def tell(_, count):
        told.append(count)

    minute = app.Table("minute", default=int, on_window_close=add).tumbling(60, grace=0)
    total = app.Table("total", default=int, on_window_close=tell).tumbling(60, grace=0)

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def count(stream):
        async for shop, cents in stream.items():
            if cents is None:
                del minute[shop]
            else:
                minute[shop] += cents
                total["all"] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for key in "abcd":
            await driver.feed("orders", 100, key=key, timestamp=1000.0)
        await driver.settle()
        for key in "ab":
            await driver.feed("orders", None, key=key, timestamp=1000.0)
        await driver.feed("orders", 100, key="new", timestamp=1100.0)
        await driver.settle()
        assert told == [204]


async def test_results_and_late_topic_together_account_for_all_input(tmp_path):
    app = make_app(size=60, step=30)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1, key="a", timestamp=1000.0)
        await driver.feed("orders", 2, key="a", timestamp=1020.0)
        await driver.settle()
        await driver.feed("orders", 4, key="a", timestamp=985.0, headers={"who": b"me"})
        await driver.settle()
        await driver.advance(600)
        counted = {}
        for start, cents in told(driver):
            assert start not in counted
            counted[start] = cents
        assert counted == {960: 5, 990: 3, 1020: 2}
        assert 'onceflow_late_records_total{store="minute"} 1.0' in metrics(app)
        [late] = driver.outputs("orders-late")
        assert (late.key, late.value, late.timestamp) == (b"a", b"4", 985.0)
        assert dict(late.headers) == {
            "who": b"me",
            "onceflow-late-table": b"minute",
            "onceflow-late-windows": b"[[930.0,989.9]]",
            "onceflow-late-topic": b"orders",
            "onceflow-late-partition": b"0",
            "onceflow-late-offset": b"2",
        }


def metrics(app):
    """Return the worker's metrics as they are scraped."""
    get_runtime(app).measure()
    return get_runtime(app).context.metrics.render_prometheus().decode()


async def test_an_implausible_timestamp_closes_nothing_and_is_counted(tmp_path):
    app = make_app(clock_ahead_ms=1000)
    async with TopologyDriver(app, tmp_path) as driver:
        now_s = wall_ms() / 1000
        await driver.feed("orders", 1, key="a", timestamp=now_s - 600)
        await driver.feed("orders", 2, key="a", timestamp=now_s + 86_400)
        await driver.settle()
        assert told(driver) == []
        await driver.feed("orders", 4, key="a", timestamp=now_s - 400)
        await driver.feed("orders", 8, key="a", timestamp=now_s - 600)
        await driver.settle()
        assert [cents for _, cents in told(driver)] == [9]
        found = metrics(app)
        assert 'onceflow_records_ahead_total{topic="orders"} 1.0' in found
        assert 'onceflow_event_clock_timestamp_seconds{partition="0",topic="orders"}' in found


async def test_a_topic_counts_as_idle_only_after_its_idle_timeout(tmp_path):
    async with TopologyDriver(make_app(idle_after_ms=200_000), tmp_path) as driver:
        await driver.feed("orders", 7, key="a", timestamp=1000.0)
        await driver.advance(199)
        assert told(driver) == []
        await driver.advance(1)
        assert told(driver) == [[960, 7]]


async def test_records_that_are_late_because_of_an_idle_timeout_are_logged_once(tmp_path, caplog):
    async with TopologyDriver(make_app(), tmp_path) as driver:
        for at in (1000.0, 2000.0, 1000.0):
            await driver.feed("orders", 7, key="a", timestamp=at)
            await driver.settle()
        assert "late_after_silence" not in caplog.text, "a later record has closed the window"
        await driver.advance(600)
        for _ in range(2):
            await driver.feed("orders", 7, key="a", timestamp=2500.0)
            await driver.feed("orders", 7, key="a", timestamp=2500.0)
            await driver.settle()
        [warning] = [
            each.msg.keys
            for each in caplog.records
            if isinstance(each.msg, StructuredLogMessage) and each.msg.event == "late_after_silence"
        ]
        assert (warning["records"], warning["topics"]) == (2, ["orders"])
        assert "idle_after=" in warning["action"]


async def test_a_lagging_partition_holds_windows_back_and_is_reported(tmp_path):
    app = with_refunds()

    @app.agent(app.topic("visits", key_type=str, value_serializer="json"))
    async def visit(stream):
        async for _ in stream:
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("visits", 1, key="a", timestamp=10.0)
        await driver.feed("refunds", 1, key="a", timestamp=1000.0)
        await driver.feed("orders", 7, key="a", timestamp=1000.0)
        await driver.feed("orders", 8, key="a", timestamp=5000.0)
        await driver.settle()
        assert told(driver) == []
        get_runtime(app).measure()
        rows = {
            row.topic: row
            for row in get_runtime(app).context.status_board.build_document().partitions.rows
        }
        assert rows["orders"].event_time_unix_s == 5000.0
        assert rows["orders"].event_time_waits_for == "refunds[0]"
        await driver.feed("refunds", 1, key="a", timestamp=4000.0)
        await driver.settle()
        assert told(driver) == [[960, 7]]


async def lived(directory, log, *records, app=None, marker=None):
    """Start a worker where the last one stopped, feed records, and return its driver's log."""
    driver = TopologyDriver(app or make_app(), directory)
    driver._log = log or driver._log
    if marker is not None:
        committed = log.committed(ORDERS)
        log.add([], {ORDERS: committed._replace(metadata=marker(parse_marker(committed.metadata)))})
    async with driver:
        for cents, at in records:
            await driver.feed("orders", cents, key="a", timestamp=at)
            await driver.settle()
        return driver


async def test_a_window_stays_closed_after_a_restart(tmp_path):
    first = await lived(tmp_path, None, (1, 1000.0), (2, 1100.0))
    assert told(first) == [[960, 1]]
    assert parse_marker(first._log.committed(ORDERS).metadata).clock.clock_ms == 1_100_000
    second = await lived(tmp_path, first._log, (4, 1001.0))
    assert told(second) == [[960, 1]]
    assert [each.value for each in second.outputs("orders-late")] == [b"4"]


async def test_markers_without_a_watermark_are_taken_over(tmp_path):
    """Nothing is late until the watermark is known again. Stored windows are emitted once."""

    def older(marker):
        return dataclasses.replace(marker, clock=None).encode()

    first = await lived(tmp_path, None, (1, 1000.0))
    second = await lived(tmp_path, first._log, (2, 1001.0), (4, 1100.0), marker=older)
    assert told(second) == [[960, 3]]
    assert not second.outputs("orders-late")


async def test_event_times_are_not_retained_for_partitions_without_a_watermark(tmp_path):
    app = make_app()
    other = app.topic("other", partitions=2, key_type=str, value_serializer="json")

    @app.agent(other)
    async def read(stream):
        async for _ in stream:
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1, key="a", timestamp=1000.0)
        await driver.feed("other", 1, key="a", timestamp=1000.0)
        await driver.settle()
        assert all(at.event_times.runs == [] for at in get_runtime(app).intake.inputs.values())


async def test_an_app_without_grace_has_no_watermark(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    counts = app.Table("minute", default=int).tumbling(60, expires=10)

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def count(stream):
        async for shop, cents in stream.items():
            counts[shop] += cents

    driver = await lived(tmp_path, None, (1, 1000.0), (2, 2000.0), app=app)
    assert parse_marker(driver._log.committed(ORDERS).metadata).clock is None
    assert get_runtime(app).tasks.watermarks.tasks_with_watermarks() == []


@pytest.mark.parametrize(
    ("declare", "why"),
    [
        (lambda app: app.Table("t").tumbling(60, expires=5, grace=5), "combined with expires="),
        (lambda app: app.Table("t").tumbling(60, key_index=True, grace=5), "key_index=True"),
        (lambda app: app.SetTable("t").tumbling(60, grace=5), "set tables or global tables"),
        (lambda app: app.GlobalTable("t").tumbling(60, grace=5), "set tables or global tables"),
        (lambda app: app.Table("t", late="late").tumbling(60), "late= requires a grace"),
        (lambda app: app.Table("t").hopping(60, 10, grace=-1), "is negative"),
        (lambda app: app.Table("t").tumbling(60, grace=5).relative_to_now(), "record timestamps"),
        (
            lambda app: app.Table("t").tumbling(60, grace="soon"),
            "^Table t: grace='soon' is not a valid duration",
        ),
        (
            lambda app: app.Table("t").tumbling(60, grace=float("inf")),
            "inf is not a valid duration",
        ),
        (lambda app: app.Table("t", late=5), "5 is not a single topic"),
        (lambda app: app.Table("t", late=app.topic("a", "b")), "is not a single topic"),
    ],
)
def test_windows_that_cannot_close_permanently_are_rejected(declare, why):
    with pytest.raises(ConfigError, match=why):
        declare(onceflow.App("refused"))


async def test_windows_with_grace_reject_a_write_from_a_list_without_one_event_time(tmp_path):
    app = faust.App("refused", broker="onceflow://localhost:1", topic_partitions=1)
    minute = app.Table("minute", default=int).tumbling(60, grace=5)

    @app.agent(app.topic("orders", key_type=str, value_type=int))
    async def count(stream):
        async for values in stream.take(2, within=0.01):
            minute["all"] += len(values)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1, key="a")
        with pytest.raises(WorkerFailed, match="list or batch"):
            await driver.settle()


@pytest.mark.parametrize("grace", [0, None])
async def test_topic_cycles_that_feed_windows_with_grace_are_rejected(tmp_path, grace):
    app = onceflow.App("circle", topic_partitions=1)
    orders, prices = app.topic("orders"), app.topic("prices")
    app.Table("minute", default=int).tumbling(60, grace=grace)

    @app.agent(orders)
    async def ask(stream):
        async for _ in stream.through(prices):
            pass

    @app.agent(prices)
    async def again(stream):
        async for _ in stream.through(orders):
            pass

    refused = pytest.raises(WorkerFailed, match=r"return to that topic .* Replace one")
    with nullcontext() if grace is None else refused:
        async with TopologyDriver(app, tmp_path):
            pass


async def test_a_late_topic_is_rejected_for_a_table_without_windows(tmp_path):
    app = onceflow.App("refused", topic_partitions=1)
    counts = app.Table("counts", default=int, late="late")

    @app.agent(app.topic("orders"))
    async def count(stream):
        async for _ in stream:
            counts["all"] += 1

    with pytest.raises(WorkerFailed, match="and this table has none"):
        async with TopologyDriver(app, tmp_path) as driver:
            await driver.settle()


async def test_new_records_get_the_time_to_which_the_driver_was_advanced(tmp_path):
    app = onceflow.App("ahead", topic_partitions=1)

    @app.agent(app.topic("orders"))
    async def copy(stream):
        async for event in stream.events():
            await event.forward("copies")

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.advance(172_800)
        await driver.feed("orders", "a")
        await driver.settle()
        [copied] = driver.outputs("copies")
        assert copied.timestamp > wall_ms() / 1000 + 86_400
        with pytest.raises(ConfigError, match="only move forward"):
            await driver.advance(-1)


def with_refunds():
    """Return the app with a second topic that its windows wait for."""
    app = make_app()
    minute = app.tables["minute"]

    @app.agent(app.topic("refunds", key_type=str, value_serializer="json"))
    async def refund(stream):
        async for cents in stream:
            if cents < 0:
                minute["a"] += cents

    return app


async def test_windows_stay_closed_after_a_topic_was_added_that_is_empty(tmp_path):
    first = await lived(tmp_path, None, (1, 1000.0), (2, 1100.0))
    second = await lived(tmp_path, first._log, app=with_refunds())
    third = await lived(tmp_path, second._log, (4, 1001.0), app=with_refunds())
    assert told(third) == [[960, 1]]
    assert [each.value for each in third.outputs("orders-late")] == [b"4"]


async def test_a_topic_whose_older_records_would_be_late_at_each_start_is_rejected(tmp_path):
    app = with_refunds()
    hour = app.Table("hour", default=int).tumbling(3600, grace=10)
    sales = app.topic("sales", key_type=str, value_serializer="json")
    refused = asyncio.Event()

    @app.task
    async def count():
        async for shop, cents in sales.stream().items():
            with pytest.raises(ConfigError, match="Read the topic with an agent"):
                hour[shop] += cents
            refused.set()

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1, key="a", timestamp=5000.0)
        await driver.settle()
        await driver.feed("sales", 1, key="a", timestamp=1000.0)
        await refused.wait()


async def test_a_late_record_deletes_nothing(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    minute = app.Table("minute", default=int, late="orders-late").hopping(60, 30, grace=0)

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def count(stream):
        async for shop, cents in stream.items():
            if cents:
                minute[shop] += cents
            else:
                del minute[shop]

    async with TopologyDriver(app, tmp_path) as driver:
        for cents, at in ((1, 1000.0), (2, 1030.0), (0, 1001.0)):
            await driver.feed("orders", cents, key="a", timestamp=at)
            await driver.settle()
        assert driver.table("minute") == {("a", (1020.0, 1079.9)): 2}
        assert [each.value for each in driver.outputs("orders-late")] == [b"0"]


async def test_a_callback_may_write_a_table_in_an_app_with_group_by(tmp_path):
    app = onceflow.App("a", topic_partitions=2)
    visits = app.topic("visits", key_type=str, value_serializer="json")

    async def tell(key, cents):
        hour[key[0]] += cents

    minute = app.Table("minute", default=int, on_window_close=tell).tumbling(60, grace=0)
    hour = app.Table("hour", default=int).tumbling(3600, grace=0)

    @app.agent(visits)
    async def count(stream):
        async for shop, cents in stream.items():
            minute[shop] += cents

    @app.agent(visits)
    async def group(stream):
        async for _ in stream.group_by(lambda _: "all", name="all"):
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("visits", 1, key="a", timestamp=1000.0)
        await driver.advance(100)
        assert driver.table("hour") == {("a", (0.0, 3599.9)): 1}


async def test_windows_stay_closed_after_a_topic_was_temporarily_removed(tmp_path):
    app = with_refunds()
    async with TopologyDriver(app, tmp_path) as first:
        await first.feed("orders", 1, key="a", timestamp=1000.0)
        await first.advance(10)
    second = await lived(tmp_path, first._log, (2, 1100.0))
    assert told(second) == [[960, 1]]
    third = await lived(tmp_path, second._log, (4, 1001.0), app=with_refunds())
    assert [each.value for each in third.outputs("orders-late")] == [b"4"]


async def test_a_lagging_partition_makes_nothing_late_after_a_restart(tmp_path):
    app = with_refunds()
    async with TopologyDriver(app, tmp_path) as first:
        await first.feed("refunds", 1, key="a", timestamp=1000.0)
        await first.feed("orders", 1, key="a", timestamp=5000.0)
        await first.settle()
    second = await lived(tmp_path, first._log, (4, 1001.0), app=with_refunds())
    assert not second.outputs("orders-late")


async def test_all_partitions_share_one_time_budget_for_slow_callbacks(tmp_path, monkeypatch):
    monkeypatch.setattr("onceflow.engine.event_time.window_and_timer_callbacks.CLOSING_S_MAX", 0)
    app = onceflow.App("slow", topic_partitions=3)
    epochs = []

    async def tell(key, _):
        epochs.append((get_runtime(app).inbox.machine.commit_epoch, key[0]))

    minute = app.Table("minute", default=int, on_window_close=tell).tumbling(60, grace=0)

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def count(stream):
        async for shop, cents in stream.items():
            minute[shop] += cents

    async with TopologyDriver(app, tmp_path) as driver:
        for key in "abcdefgh":
            await driver.feed("orders", 1, key=key, timestamp=1000.0)
        await driver.advance(100)
        for _ in range(8):
            await driver.advance(0)
    assert len({epoch for epoch, _ in epochs}) == len(epochs) == 8


async def test_an_idle_app_commits_its_watermark_only_for_windows_that_it_can_reach(tmp_path):
    app = make_app(size=3600)
    async with TopologyDriver(app, tmp_path) as driver:
        inbox = get_runtime(app).inbox
        await driver.feed("orders", 1, key="a", timestamp=0.0)
        await driver.feed("orders", 2, key="a", timestamp=4e9)  # a wrong time, in 2096
        await driver.advance(10)
        before = inbox.commits
        await driver.advance(60)
        assert inbox.commits == before + 1
        await driver.advance(3600)
        assert told(driver) == [[0, 1]]
        before = inbox.commits
        await driver.advance(3600)
        assert inbox.commits == before


class Name(str):
    """A key that is stored as a string is, but does not take the fast path of strings."""

    __slots__ = ()


async def write_at_random(key_class, seed, directory):
    """Return the closed windows and late records of updates that arrive out of order."""
    app = onceflow.App("shop", topic_partitions=1)
    closed = []

    def report(key, cents):
        closed.append((str(key[0]), key[1], cents))

    table = app.Table("minute", default=int, key_type=str, on_window_close=report, late="late")
    minute = table.tumbling(60, grace=10)

    @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
    async def count(stream):
        async for shop, cents in stream.items():
            key = key_class(shop)
            if cents % 7:
                minute[key] += cents
            elif cents % 2 or key not in minute:
                minute[key] = cents
            else:
                del minute[key]

    chance = random.Random(seed)
    async with TopologyDriver(app, directory) as driver:
        for number in range(600):
            at_s, shop = 1000.0 + number - chance.randrange(90), chance.choice("abcde")
            await driver.feed("orders", chance.randrange(100), key=shop, timestamp=at_s)
            if chance.random() < 0.03:
                await driver.settle()
        await driver.advance(200)
        return closed, [(each.key, each.value, each.headers) for each in driver.outputs("late")]


@pytest.mark.parametrize("seed", range(3))
async def test_string_keys_give_the_same_windows_and_late_records_as_other_keys(seed, tmp_path):
    closed, late = await write_at_random(str, seed, tmp_path / "fast")
    assert (closed, late) == await write_at_random(Name, seed, tmp_path / "general")
    assert closed
    assert late
