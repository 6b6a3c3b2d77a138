"""Recipes give the results of a plain computation, live and in a backlog."""

from __future__ import annotations

import json
from collections import Counter
from operator import itemgetter
from random import Random

import pytest

from harness.sampling import seeds
from integration.test_develop_guides import NOON, app_of, feed, values
from onceflow.testing import TopologyDriver

in_both_modes = pytest.mark.parametrize("is_backlog", [False, True])


def list_results(driver, topic):
    return [(e.key.decode(), json.loads(e.value or "null")) for e in driver.outputs(topic)]


async def test_a_logout_or_the_hundredth_click_ends_a_visit(tmp_path):
    app = app_of("event-time.md", "count_clicks", "count_until_logout")
    del app.agents["shop.count_clicks"]
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "clicks", ("ann", "/shoes", 0), ("ann", "/logout", 300))
        assert values(driver, "visits-done") == [2]
        for _ in range(101):
            await driver.feed("clicks", "/shoes", key="ann", timestamp=NOON + 360)
        await driver.settle()
        await driver.advance(1860)
        assert values(driver, "visits-done") == [2, 100]
        await driver.advance(10)
        assert values(driver, "visits-done") == [2, 100, 1]


async def test_late_orders_correct_their_windows(tmp_path):
    async with TopologyDriver(app_of("recipes.md", "add_cents"), tmp_path) as driver:
        await feed(driver, "orders", ("a", 300, 5))
        await driver.advance(120)
        await feed(driver, "orders", ("a", 40, 30))
        assert values(driver, "totals") == [
            {"from": NOON, "cents": 300},
            {"from": NOON, "add_cents": 40},
        ]
        assert driver.diagnostics == []


async def test_empty_minutes_are_reported_while_the_topic_is_quiet(tmp_path):
    async with TopologyDriver(app_of("recipes.md", "open_minute"), tmp_path) as driver:
        await feed(driver, "orders", ("a", {}, 5), ("a", {}, 40), ("a", {}, 150))
        await driver.advance(7200)
        await feed(driver, "orders", ("a", {}, 200))
        await driver.advance(7200)
        assert values(driver, "counts") == [
            {"from": NOON + 60 * minute, "orders": count}
            for minute, count in enumerate([2, 0, 1] + [0] * 60)
        ]
        assert len(driver.outputs("shop-late")) == 1


async def test_a_bounded_run_reports_the_empty_minutes_of_its_input(tmp_path):
    async with TopologyDriver(app_of("recipes.md", "open_minute"), tmp_path) as driver:
        await feed(driver, "orders", ("a", {}, 5), ("b", {}, 290))
        await driver.finish()
        found = [each["orders"] for shop, each in list_results(driver, "counts") if shop == "a"]
    assert found[:5] == [1, 0, 0, 0, 0]
    assert len(found) < 60


@in_both_modes
@pytest.mark.parametrize("seed", seeds(8, regular=1))
async def test_every_minute_within_an_hour_of_an_order_has_one_result(tmp_path, seed, is_backlog):
    draw, now_s, counts = Random(seed), NOON, Counter()
    async with TopologyDriver(app_of("recipes.md", "open_minute"), tmp_path) as driver:
        for _ in range(30):
            now_s += draw.choice((0, 3, 57, 60, 200, 3600, 3663))
            shop, at_s = draw.choice("abc"), now_s - draw.choice((0, 0, 4, 10))
            counts[shop, at_s // 60 * 60] += 1
            await driver.feed("orders", {}, key=shop, timestamp=at_s)
            if not is_backlog:
                await driver.settle()
        await driver.settle()
        await driver.advance(3700)
        found = [(shop, e["from"], e["orders"]) for shop, e in list_results(driver, "counts")]
        assert driver.outputs("shop-late") == driver.diagnostics == driver.advice == []
    minutes = {(shop, start_s + 60 * n) for shop, start_s in counts for n in range(61)}
    assert sorted(found) == sorted((*each, counts[each]) for each in minutes)


async def test_an_account_moves_and_a_branch_disappears(tmp_path):
    async with TopologyDriver(app_of("recipes.md", "def regroup"), tmp_path) as driver:
        for account, branch, cents in (("ann", "n", 500), ("bob", "n", 200), ("ann", "s", 500)):
            await feed(driver, "accounts", (account, {"branch": branch, "cents": cents}, 0))
        await feed(driver, "accounts", ("bob", None, 0), ("bob", None, 0))
        found = list_results(driver, "branch-totals")
    assert [
        (each, total and [*total.values()]) for each, total in sorted(found, key=itemgetter(0))
    ] == [
        ("n", [1, 500]),
        ("n", [2, 700]),
        ("n", [1, 200]),
        ("n", None),
        ("s", [1, 500]),
    ]


@in_both_modes
@pytest.mark.parametrize("seed", seeds(8, regular=1))
async def test_totals_are_those_of_the_latest_rows(tmp_path, seed, is_backlog):
    draw, latest = Random(seed), {}
    async with TopologyDriver(app_of("recipes.md", "def regroup"), tmp_path) as driver:
        for _ in range(40):
            account = draw.choice("abcdef")
            row = {"branch": draw.choice("nsew"), "cents": draw.randint(-2, 2)}
            latest[account] = row if draw.random() < 0.7 else None
            await driver.feed("accounts", latest[account], key=account)
            if not is_backlog:
                await driver.settle()
        await driver.settle()
        results, totals = list_results(driver, "branch-totals"), driver.table("totals")
        assert driver.diagnostics == driver.advice == []
    rows = [*filter(None, latest.values())]
    cents = {e["branch"]: [r["cents"] for r in rows if r["branch"] == e["branch"]] for e in rows}
    expected = {branch: {"accounts": len(e), "cents": sum(e)} for branch, e in cents.items()}
    assert {branch: total for branch, total in dict(results).items() if total} == expected == totals
    assert all(total is None or total["accounts"] > 0 for _, total in results)
