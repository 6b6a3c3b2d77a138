"""Programs whose edges no inspection can find give the results of their plain spellings."""

import json
import time

import pytest

import onceflow
from harness.hidden_references import hide
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver, WorkerFailed

NOON = int(time.time()) // 3600 * 3600 - 4 * 3600


class Shop:
    def __init__(self, **settings):
        self.app = onceflow.App("shop", topic_partitions=1, **settings)
        self.out = self.topic("out")

    def topic(self, name):
        return self.app.topic(name, key_type=str, value_serializer="json")

    async def emit(self, key, count):
        await self.out.send(value=[round(key[1][0] - NOON), count])

    def windows(self, name="sales", callback=None, grace=0, **options):
        table = self.app.Table(name, default=int, on_window_close=callback or self.emit, **options)
        return hide(table.tumbling(60, grace=grace))

    def count(self, topic, table, **options):
        async def add(stream):
            async for key, value in stream.items():
                if value:
                    table()[key] += value

        self.app.agent(self.topic(topic), name=topic, **options)(add)


async def feed(driver, topic, *seconds, value=1):
    for second in seconds:
        await driver.feed(topic, value, key="ann", timestamp=NOON + second)
    await driver.settle()


async def finish(driver):
    await driver.finish()
    return [json.loads(each.value) for each in driver.outputs("out")]


async def run_refunds(directory, own_s, refund_s, uses=None):
    shop = Shop()
    shop.count("orders", sales := shop.windows())
    shop.count("refunds", sales, uses=uses)
    async with TopologyDriver(shop.app, directory) as driver:
        await feed(driver, "refunds", own_s, value=0)
        await feed(driver, "orders", 10, 130)
        await feed(driver, "refunds", refund_s, value=5)
        return await finish(driver)


async def test_an_edge_that_is_observed_too_late_stops_the_worker_and_names_uses(tmp_path):
    with pytest.raises(WorkerFailed, match=r"code 2.*uses=\['sales'\] to agent refunds"):
        await run_refunds(tmp_path, 0, 20)


@pytest.mark.parametrize(
    ("seconds", "options", "expected"),
    [
        pytest.param((0, 20), {"uses": ["sales"]}, [[0, 6], [120, 1]], id="declared"),
        pytest.param((0, 125), {}, [[0, 1], [120, 6]], id="still-open"),
        pytest.param((100, 20), {}, [[0, 1], [120, 1]], id="late-in-its-own-partition"),
    ],
)
async def test_a_rare_branch_does_not_stop_the_worker(tmp_path, seconds, options, expected):
    assert await run_refunds(tmp_path, *seconds, **options) == expected


async def test_a_cancellation_over_a_new_edge_stops_the_worker_if_the_timer_has_fired(tmp_path):
    shop = Shop()
    timers = hide(shop.app.Timers("unpaid", on_due=lambda *_: None))

    @shop.app.agent(shop.topic("orders"))
    async def watch(stream):
        async for event in stream.events():
            timers().set(event.key, event.timestamp + 30)

    @shop.app.agent(shop.topic("payments"), name="pay")
    async def pay(stream):
        async for _ in stream:
            timers().cancel("ann")

    async with TopologyDriver(shop.app, tmp_path) as driver:
        await feed(driver, "orders", 0, 100)
        with pytest.raises(WorkerFailed, match=r"uses=\['unpaid'\] to agent pay"):
            await feed(driver, "payments", 10)


async def test_a_new_edge_stops_the_worker_instead_of_splitting_a_closed_session(tmp_path):
    shop = Shop()
    table = shop.app.Table("visits", default=int, on_window_close=shop.emit)
    shop.count("orders", visits := hide(table.session(gap=60, grace=0, merge=int.__add__)))
    shop.count("refunds", visits)
    async with TopologyDriver(shop.app, tmp_path) as driver:
        await feed(driver, "orders", 5, 80)
        with pytest.raises(WorkerFailed, match="uses="):
            await feed(driver, "refunds", 30)


async def test_a_watermark_that_was_polled_before_a_new_sender_does_not_overtake_it(tmp_path):
    shop = Shop()
    shop.count("rated", shop.windows())

    async def rate(stream):
        async for value in stream.filter(bool):
            await shop.app.send("rated", key="ann", value=value)

    for name in ("calls", "texts"):
        shop.app.agent(shop.topic(name), name=name)(rate)
    async with TopologyDriver(shop.app, tmp_path) as driver:
        await feed(driver, "calls", 10)
        await feed(driver, "calls", 200, value=0)
        await feed(driver, "texts", 20)
        await feed(driver, "calls", 210)
        await feed(driver, "texts", 30)
        assert await finish(driver) == [[0, 3], [180, 1]]


async def test_a_callback_runs_between_records_once_it_reads_another_table(tmp_path):
    shop = Shop()
    seen = hide(shop.app.Table("seen", default=int))
    sales = shop.windows(callback=lambda key, _: shop.emit(key, seen()["ann"]))

    @shop.app.agent(shop.topic("orders"))
    async def add(stream):
        async for key, value in stream.items():
            sales()[key] += value
            seen()[key] += value

    async with TopologyDriver(shop.app, tmp_path) as driver:
        await feed(driver, "orders", 0, 60, 70, 120, 130)
        assert await finish(driver) == [[0, 2], [60, 4], [120, 5]]


async def test_a_chain_that_appears_at_the_end_of_a_bounded_run_loses_no_result(tmp_path):
    shop = Shop()

    async def pass_on(key, count):
        await shop.app.send("minutes", key=key[0], value=count)

    shop.count("orders", shop.windows(callback=pass_on, grace=600))
    shop.count("minutes", shop.windows("chained"))
    async with TopologyDriver(shop.app, tmp_path) as driver:
        await feed(driver, "orders", 0, 10, 60, 120)
        assert await finish(driver) == [[0, 2], [60, 1], [120, 1]]


@pytest.mark.parametrize("spell", [hide, lambda topic: lambda: topic], ids=["hidden", "named"])
async def test_only_the_send_that_closes_a_cycle_gets_the_current_time(tmp_path, spell):
    shop = Shop()
    shop.windows()
    orders, retries = spell(shop.topic("orders")), spell(shop.topic("retries"))

    @shop.app.agent(orders())
    async def attempt(stream):
        async for _ in stream.filter(bool):
            await retries().send(value=0)

    @shop.app.agent(retries())
    async def retry(stream):
        async for _ in stream:
            await orders().send(value=0)

    async with TopologyDriver(shop.app, tmp_path) as driver:
        await feed(driver, "orders", 0)
        await feed(driver, "orders", 5)
        assert [each.timestamp - NOON for each in driver.outputs("retries")] == [0, 5]
        again = [each.timestamp for each in driver.outputs("orders") if each.value == b"0"]
        assert again == [pytest.approx(time.time(), abs=600)] * 2


async def test_windows_behind_group_by_do_not_wait_for_a_join_of_their_input(tmp_path):
    shop = Shop()
    orders, sales = shop.topic("orders"), shop.windows()()

    @shop.app.agent(orders)
    async def add(stream):
        async for key, value in stream.group_by(str, name="size").items():
            sales[key] += value

    @shop.app.agent(shop.app.join(orders, shop.topic("payments"), within=(0, 5), grace=1))
    async def match(stream):
        async for _ in stream:
            pass

    async with TopologyDriver(shop.app, tmp_path) as driver:
        await feed(driver, "payments", 0)
        await feed(driver, "orders", 0, 130)
        assert [each.value for each in driver.outputs("out")] == [b"[0,1]"]


async def test_the_tables_of_a_service_get_the_partition_count_of_its_input(tmp_path):
    class Ledger:
        async def add(self, stream):
            async for key, cents in stream.items():
                self.hourly[key] += cents

        async def book(self, key, cents):
            self.balance[key[0]] += cents

    app, ledger = onceflow.App("shop"), Ledger()
    ledger.balance = app.Table("balance", default=int)
    ledger.hourly = app.Table("hourly", default=int, on_window_close=ledger.book).tumbling(
        60, grace=0
    )
    app.agent(app.topic("usage", key_type=str, value_type=int, partitions=3))(ledger.add)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "usage", 0, 60)
        assert driver.table("balance") == {"ann": 1}


async def test_the_topology_has_the_origin_of_each_edge(tmp_path):
    shop = Shop()
    shop.count("orders", sales := shop.windows())
    shop.count("refunds", sales, uses=[sales(), "alerts"])
    async with TopologyDriver(shop.app, tmp_path) as driver:
        await feed(driver, "orders", 0)
        edges = describe_topology(get_runtime(shop.app)).edges
    assert {
        (each.start, each.end): each.origin for each in edges if each.origin != "structural"
    } == {
        ("agent:orders", "table:sales"): "observed",
        ("agent:refunds", "table:sales"): "declared",
        ("agent:refunds", "topic:alerts"): "declared",
        ("table:sales", "topic:out"): "hint",
    }


@pytest.mark.parametrize("uses", ["sales", 3, [3]])
def test_an_invalid_declaration_is_rejected(uses):
    def declare(shop):
        shop.count("orders", shop.windows(), uses=uses)
        describe_topology(get_runtime(shop.app))

    with pytest.raises(ConfigError, match="uses="):
        declare(Shop())


@pytest.mark.parametrize(
    ("options", "expected"),
    [({}, 2), ({"key": "id"}, 2), ({"key": "id", "scope": "key"}, 3)],
    ids=["record-key", "topic", "key"],
)
async def test_a_deduplicated_topic_keeps_keys_and_event_times(tmp_path, options, expected):
    app = onceflow.App("shop", topic_partitions=3)
    payments = app.topic("payments", key_type=str, value_serializer="json")
    seen = []

    @app.agent(app.deduplicate(payments, within=60, name="paid", **options), concurrency=2)
    async def book(stream):
        async for event in stream.events():
            seen.append((event.key, event.value["key"], event.timestamp))  # noqa: PERF401

    async with TopologyDriver(app, tmp_path) as driver:
        for key, number in [("ann", 1), ("ann", 1), ("bob", 1), ("bob", 2)]:
            await driver.feed("payments", {"id": number, "key": key}, key=key, timestamp=NOON)
            await driver.settle()
    assert seen == [(key, key, NOON) for key in ["ann", "bob", "bob"][:expected]]
