"""Records wait until the tables that their agent reads have caught up."""

from __future__ import annotations

import json
import random

import duckdb
import pyarrow as pa
import pytest

import onceflow
from harness.awaiting import until
from onceflow.engine.context.run_mode import RunMode
from onceflow.engine.intake.record_intake import DeliveryWaitReason
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver, WorkerFailed
from onceflow.testing.manual_clock import ManualClock

ORDERS, CHANGES = Partition("a-orders", 0), Partition("b-changes", 0)
SQL = """
select o.n, c.cents from o asof left join c on o.key = c.key and o.at >= c.at order by o.n
"""


def make_app(partitions=1, wait=5, **options):
    """Return an app whose orders come before the changes of prices, wherever they can."""
    app = onceflow.App("shop", topic_partitions=partitions, **options)
    orders = app.topic("a-orders", key_type=str, value_serializer="json")
    found = app.topic("found", key_type=str, value_serializer="json")
    changes = app.topic("b-changes", key_type=str, value_serializer="json")
    prices = app.Table("prices", history=86_400).follow(changes)
    failing = {7}

    @app.agent(orders, after=[prices], wait=wait)
    async def value(stream):
        async for event in stream.events():
            if event.value in failing:
                failing.discard(event.value)
                raise RuntimeError("once")
            price = prices[event.key].at(event.timestamp)
            await found.send(key=event.key, value=[event.value, price])

    return app


def found(driver):
    return sorted(json.loads(each.value) for each in driver.outputs("found"))


def keep_a_transaction_open(app):
    """Let the changes' high watermark stay ahead of all that can be read."""
    admin = app.transport.runtime.clients.admin
    fetch = admin.fetch_end_offsets

    async def fetch_end_offsets(partitions):
        return {p: end + 99 * (p == CHANGES) for p, end in (await fetch(partitions)).items()}

    admin.fetch_end_offsets = fetch_end_offsets


def asof(orders, changes):
    base = duckdb.connect(config={"threads": 1})
    for name, given, last in (("o", orders, "n"), ("c", changes, "cents")):
        columns = zip(*given, strict=True)
        base.register(name, pa.table(dict(zip(("key", "at", last), columns, strict=True))))
    return [list(row) for row in base.sql(SQL).fetchall()]


@pytest.mark.parametrize(("partitions", "in_flight"), [(1, 200_000), (3, 200_000), (2, 400)])
async def test_a_replay_equals_sql_though_all_orders_come_first(tmp_path, partitions, in_flight):
    chance = random.Random(partitions)
    changes = [(chance.choice("abcdef"), at, n) for n, at in enumerate(range(1000, 7000, 2))]
    orders = [(chance.choice("abcdefg"), chance.randrange(1000, 7000), n) for n in range(1500)]
    for at in range(0, len(changes), 50):  # up to 100 s out of order
        changes[at : at + 50] = chance.sample(changes[at : at + 50], 50)
    app = make_app(partitions, in_flight_records=in_flight, run_records=100)
    inflow = app.transport.runtime.intake
    async with TopologyDriver(app, tmp_path) as driver:
        paused = []
        pause = inflow._pause_fetching
        inflow._pause_fetching = lambda at, poll: (paused.append(at), pause(at, poll))
        for key, at, n in orders:
            await driver.feed("a-orders", n, key=key, timestamp=at)
        for key, at, cents in changes:
            await driver.feed("b-changes", cents, key=key, timestamp=at)
        await driver.settle()
        assert found(driver) == asof(orders, changes)
        assert bool(paused) == (in_flight == 400), "only what is in flight is bounded"


async def test_waiting_records_that_arrive_one_by_one_use_only_their_share(tmp_path):
    app = make_app(wait=float("inf"), in_flight_records=40, run_records=1)
    intake = app.transport.runtime.intake
    async with TopologyDriver(app, tmp_path) as driver:
        keep_a_transaction_open(app)
        for number in range(10, 70):
            await driver.feed("a-orders", number, key="a", timestamp=1000)
        await until(lambda: intake.inputs[ORDERS].paused_at)
        assert intake.inputs[ORDERS].queued_records < 20
        await driver.feed("b-changes", 5, key="a", timestamp=1000)
        await driver.settle()
        assert found(driver) == [[number, 5] for number in range(10, 70)]


async def test_a_table_is_read_while_records_that_wait_for_it_fill_the_limit(tmp_path):
    app = make_app(wait=float("inf"), in_flight_records=1, run_records=1)
    intake = app.transport.runtime.intake
    async with TopologyDriver(app, tmp_path) as driver:
        keep_a_transaction_open(app)
        await driver.feed("a-orders", 0, key="a", timestamp=1000)
        await until(intake.poll.flight.is_full)
        await driver.feed("b-changes", 5, key="a", timestamp=1000)
        await driver.settle()
        assert found(driver) == [[0, 5]]


async def test_a_record_waits_until_the_table_reaches_its_time_or_the_wait_times_out(
    tmp_path, caplog
):
    app = make_app(wait=30)
    inflow = app.transport.runtime.intake
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("b-changes", 1, key="a", timestamp=1000)
        await driver.settle()
        keep_a_transaction_open(app)
        await driver.feed("a-orders", 0, key="a", timestamp=1000)
        await driver.settle()
        assert found(driver) == [[0, 1]]
        await driver.feed("a-orders", 1, key="a", timestamp=1001)
        await driver.feed("a-orders", 2, key="a", timestamp=999)
        await driver._wait_for_processing()
        assert [
            at.queued_records for at in inflow.get_waiting_partitions(DeliveryWaitReason.TABLES)
        ] == [2]
        app.transport.runtime.measure()
        metrics = app.transport.runtime.context.metrics.render_prometheus().decode()
        assert 'onceflow_records_waiting{topic="a-orders"} 2.0' in metrics
        shown = {row.topic: row.why for row in app.transport.runtime.status._build_partition_rows()}
        why = "waiting for a table materialized from b-changes[0]"
        assert shown == {"a-orders": why, "b-changes": ""}
        watch = app.transport.runtime.stall_detector
        assert ORDERS not in watch._collect_waiting_work(), "they stand only if the table does"
        await driver.feed("b-changes", 5, key="a", timestamp=1001)
        await driver.settle()
        assert found(driver) == [[0, 1], [1, 5], [2, None]]
        await driver.feed("a-orders", 3, key="a", timestamp=2000)
        await driver._wait_for_processing()
        assert len(found(driver)) == 3
        assert "onceflow_waits_given_up_total{" not in metrics
        driver._log.clock.ahead_ms += 30_000
        await driver.settle()
        assert found(driver)[3:] == [[3, 5]]
        metrics = app.transport.runtime.context.metrics.render_prometheus().decode()
        assert 'onceflow_waits_given_up_total{topic="a-orders"} 1.0' in metrics
        assert "table_wait_over topic=a-orders" in caplog.text
        assert "table_wait_over:a-orders" in [each.selector for each in driver.advice]


async def test_unsupported_table_waits_are_rejected(tmp_path):
    def app_with(after, sends="elsewhere", wait=float("inf"), **options):
        app = onceflow.App("shop", topic_partitions=2)
        tables = {
            "free": app.Table("free"),
            "prices": app.Table("prices", key_type=str).follow("changes"),
        }
        target = app.topic(sends)

        @app.agent(app.topic("orders", **options), after=tables[after], wait=wait)
        async def value(stream):
            async for _ in stream:
                await target.send(value=b"")

        return app

    for number, (arguments, message) in enumerate(
        {
            ("free",): "after= accepts only tables that follow a topic",
            ("prices", "changes"): "sends to changes, which that table follows",
            ("prices", "elsewhere", None): "wait=None is not a valid duration",
            ("prices", "elsewhere", -1): "wait=-1 is not a valid duration",
        }.items()
    ):
        with pytest.raises(WorkerFailed, match=message):
            async with TopologyDriver(app_with(*arguments), tmp_path / str(number)):
                pass
    with pytest.raises(WorkerFailed, match="partition counts 3 and 2"):
        async with TopologyDriver(app_with("prices", partitions=3), tmp_path / "counts"):
            pass


async def test_a_record_waits_for_a_backdated_change(tmp_path):
    async with TopologyDriver(make_app(), tmp_path) as driver:
        await driver.feed("b-changes", 10, key="a", timestamp=2000)
        await driver.feed("a-orders", 1, key="a", timestamp=2000)
        await driver.settle()
        intake = driver._runtime.intake
        intake.set_paused_agents(frozenset(each.owner for each in intake.get_cursors(CHANGES)))
        await driver.feed("b-changes", 20, key="b", timestamp=1500)
        await driver.feed("a-orders", 2, key="b", timestamp=1600)
        await until(lambda: intake.inputs[ORDERS].progress.reached == 2)
        intake.set_paused_agents(frozenset())
        await driver.settle()
        assert found(driver) == [[1, 10], [2, 20]]


def test_a_slow_commit_counts_as_one_second_of_a_wait():
    runtime, clock = get_runtime(onceflow.App("slow")), ManualClock()
    runtime.set_mode(RunMode(clock=clock))
    waits, clock.ahead_ms = runtime.intake.waits, 100_000
    waits.on_commit_begun()
    clock.ahead_ms = 112_000
    assert waits.process_ms() == 101_000
    waits.on_epoch_opened()
    clock.ahead_ms = 115_000
    assert waits.process_ms() == 104_000
