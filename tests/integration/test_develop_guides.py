"""The programs of the development guides and the recipes do what the text says."""

from __future__ import annotations

import json
import re
from datetime import datetime

import pytest

from codebase.sources import ROOT
from onceflow.testing import TopologyDriver

NOON = 1_767_182_400


def app_of(page, *markers):
    """Run the blocks of a page that contain the markers as one module; return its application."""
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "app/docs" / page).read_text(), re.DOTALL)
    source = "\n".join(next(block for block in blocks if marker in block) for marker in markers)
    defined = {"__name__": "shop"}
    exec(source, defined)
    return defined["app"]


def values(driver, topic):
    return [json.loads(each.value) for each in driver.outputs(topic)]


async def feed(driver, topic, *records):
    """Feed (key, value, seconds after noon), with a commit after each record."""
    for key, value, seconds in records:
        await driver.feed(topic, value, key=key, timestamp=NOON + seconds)
        await driver.settle()


async def test_a_window_closes_after_its_grace_period_and_later_records_are_late(tmp_path):
    async with TopologyDriver(app_of("event-time.md", "async def report"), tmp_path) as driver:
        await feed(driver, "orders", ("a", 1, 5), ("a", 10, 69), ("a", 2, 59.95))
        assert values(driver, "totals") == []
        await feed(driver, "orders", ("a", 10, 70), ("a", 4, 20))
        assert values(driver, "totals") == [{"from": NOON, "cents": 3}]
        [late] = driver.outputs("shop-late")
        assert dict(late.headers)["onceflow-late-table"] == b"minute"
        assert dict(late.headers)["onceflow-late-windows"] == b"[[1767182400.0,1767182459.9]]"


async def test_a_sliding_window_includes_both_ends(tmp_path):
    async with TopologyDriver(app_of("event-time.md", ".sliding("), tmp_path) as driver:
        await feed(driver, "payments", ("a", 100_000, 0), ("a", 1, 600), ("a", 2, 601))
        assert values(driver, "alarms") == [1]


async def test_a_gap_separates_sessions(tmp_path):
    async with TopologyDriver(app_of("event-time.md", ".session("), tmp_path) as driver:
        await feed(driver, "clicks", ("a", 0, 0), ("a", 0, 1800), ("a", 0, 3601))
        await driver.finish()
        assert values(driver, "visits-done") == [2, 1]


async def test_orders_are_repartitioned_through_the_topics_that_the_guide_names(tmp_path):
    app = app_of("repartitioning.md", "onceflow.App(", "order_count =", "def same_key")
    async with TopologyDriver(app, tmp_path) as driver:
        orders = [(f"order-{n}", {"customer": "ann", "cents": n}) for n in range(10)]
        await driver.feed_many("orders", orders)
        await driver.feed("refunds", 5, key="order-1")
        await driver.settle()
        assert driver.table("spent") == {"ann": 45}
        assert driver.table("order-count") == {"ann": 10}
        assert len(driver.outputs("shop-shop.add-orders-customer-repartition")) == 10
        assert len(driver.outputs("shop-orders-customer-repartition")) == 10
        [refund] = driver.outputs("shop-refunds-aligned-repartition")
        assert refund.key == b"order-1"


async def test_a_left_join_includes_the_end_of_its_interval(tmp_path):
    async with TopologyDriver(app_of("joins.md", "onceflow.App("), tmp_path) as driver:
        await feed(driver, "orders", ("a", "order a", 0), ("b", "order b", 0))
        await feed(driver, "payments", ("a", "payment a", 900), ("b", "payment b", 901))
        await driver.finish()
        assert values(driver, "settled") == ["payment a"]
        assert values(driver, "unpaid") == ["order b"]


async def test_streams_are_joined_with_tables(tmp_path):
    app = app_of("joins.md", "onceflow.App(", "prices = ", "tax_rates = ", "price_history = ")
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "price-changes", ("tea", 3, 0), ("tea", 5, 10))
        await feed(driver, "tax-rate-changes", ("de", 19, 0))
        await feed(driver, "sales", ("tea", 2, 20), ("rum", 2, 20))
        await feed(driver, "orders", ("tea", {"amount": 2, "placed_at": NOON + 5}, 20))
        await feed(driver, "invoices", ("7", {"country": "de"}, 20))
        assert values(driver, "valued") == [10, 6]
        assert values(driver, "taxed") == [{"country": "de", "tax_rate": 19}]


async def test_only_unpaid_orders_get_a_reminder(tmp_path):
    async with TopologyDriver(app_of("timers.md", "async def remind"), tmp_path) as driver:
        placed = [(key, {"paid": False, "amount": n}, 0) for n, key in enumerate("ab")]
        await feed(driver, "orders", *placed, ("a", {"paid": True}, 0))
        await driver.advance(910)
        assert values(driver, "reminders") == [1]


async def test_timers_expire_entries(tmp_path):
    app = app_of("timers.md", "async def expire")
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "readings", ("a", 21, 0))
        assert driver.table("latest") == {"a": 21}
        await driver.advance(86_500)
        assert driver.table("latest") == {}


async def test_a_calendar_day_ends_at_local_midnight(tmp_path):
    start = datetime.fromisoformat("2025-03-30T00:00+01:00").timestamp() - NOON
    end = start + 23 * 3600
    async with TopologyDriver(
        app_of("event-time.md", "onceflow.App(", "BERLIN"), tmp_path
    ) as driver:
        await feed(driver, "charges", ("a", 100, start), ("a", 250, end - 60), ("a", 1, end + 3600))
        assert values(driver, "invoices") == [{"day": "2025-03-30", "cents": 350}]


async def test_a_foreign_key_join_follows_both_sides(tmp_path):
    app = app_of("joins.md", "onceflow.App(", "open_orders = ")
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "order-changes", ("7", {"customer_id": "c1"}, 0))
        await feed(driver, "customer-changes", ("c1", "Ann", 1))
        assert values(driver, "enriched-orders") == [
            {"customer_id": "c1", "customer": customer} for customer in (None, "Ann")
        ]
        await feed(driver, "order-changes", ("7", None, 2))
        assert [each.value for each in driver.outputs("enriched-orders")[2:]] == [None]


async def test_batches_are_processed_with_polars_duckdb_and_pandas(tmp_path):
    orders = [
        {"customer": customer, "cents": cents}
        for customer, cents in [("ann", 300), ("bob", 250_000), ("ann", 500)]
    ]
    app = app_of("batches.md", "with_polars", "with_pandas")
    async with TopologyDriver(app, tmp_path) as driver:
        for order in orders:
            await driver.feed("orders", json.dumps(order).encode(), key=order["customer"].encode())
        await driver.settle()
        assert values(driver, "large-orders") == [orders[1]]
        assert driver.table("spent") == {"ann": 800, "bob": 250_000}
        assert driver.table("largest") == {"ann": 500, "bob": 250_000}


async def feed_orders(driver, times_s, is_backlog):
    """Feed the orders of one shop, at these seconds after noon."""
    for seconds in times_s:
        await driver.feed("orders", {}, key="a", timestamp=NOON + seconds)
        if not is_backlog:
            await driver.settle()
    await driver.settle()


@pytest.mark.parametrize("is_backlog", [False, True])
async def test_early_results_precede_the_final_one_and_none_follows_it(tmp_path, is_backlog):
    async with TopologyDriver(app_of("recipes.md", "emit_early"), tmp_path) as driver:
        await feed_orders(driver, [5, 40, 3570, 3610, 50], is_backlog)
        await driver.advance(60)
        assert values(driver, "counts") == [
            {"from": NOON, "orders": 2, "final": False},
            {"from": NOON, "orders": 3, "final": False},
            {"from": NOON, "orders": 3, "final": True},
            {"from": NOON + 3600, "orders": 1, "final": False},
        ]
        assert len(driver.outputs("shop-late")) == 1
        assert driver.diagnostics == driver.advice == []


@pytest.mark.parametrize("is_backlog", [False, True])
async def test_a_straggler_corrects_its_window_until_that_closes(tmp_path, is_backlog):
    def get_counts_of_noon():
        results = values(driver, "counts")
        return [(each["orders"], each["final"]) for each in results if each["from"] == NOON]

    async with TopologyDriver(app_of("recipes.md", "emit_count"), tmp_path) as driver:
        await feed_orders(driver, [5, 69], is_backlog)
        assert get_counts_of_noon() == []
        await feed_orders(driver, [70, 1800, 20], is_backlog)
        assert get_counts_of_noon() == [(1, False), (2, False)]
        await feed_orders(driver, [3659, 59.999, 3900, 30], is_backlog)
        await driver.finish()
        assert get_counts_of_noon() == [(1, False), (2, False), (3, False), (3, True)]
        assert len(driver.outputs("shop-late")) == 1
        assert driver.diagnostics == driver.advice == []


async def test_all_topics_of_a_pattern_feed_one_table(tmp_path):
    async with TopologyDriver(app_of("topic-patterns.md", "pattern="), tmp_path) as driver:
        await feed(driver, "orders.de", ("ann", {"cents": 3}, 0))
        await feed(driver, "orders.fr", ("ann", {"cents": 4}, 1))
        assert driver.table("spent") == {"ann": 7}
