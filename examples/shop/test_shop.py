"""Tests of the shop. They need no broker and no database, and they control event time."""

from __future__ import annotations

import importlib
import json
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from onceflow.testing import TopologyDriver

NOON = 1_766_232_000.0
"""2025-12-20, 12:00 UTC."""


@pytest.fixture
async def shop(tmp_path: Path) -> AsyncIterator[TopologyDriver]:
    """Import the application again for each test, because it can be started only once."""
    sys.modules.pop("shop", None)
    async with TopologyDriver(importlib.import_module("shop").app, tmp_path) as driver:
        yield driver


def rows(shop: TopologyDriver, table: str) -> list[list[Any]]:
    """Return the rows that the application yielded to a sink."""
    return [list(json.loads(record.value or b"").values()) for record in shop.outputs(table)]


async def order(shop: TopologyDriver, name: str, at: float) -> None:
    """Feed an order of 5 euros from Ann."""
    value = {"order": name, "customer": "ann", "cents": 500}
    await shop.feed("web-orders", value, key=name, timestamp=at)


async def test_an_order_counts_where_its_customer_lived(shop: TopologyDriver) -> None:
    for at, country in ((NOON - 60, "AT"), (NOON + 60, "CH")):
        value = {"customer": "ann", "country": country}
        await shop.feed("web-customers", value, key="ann", timestamp=at)
    for name, at in (("o1", NOON), ("o2", NOON + 50), ("o3", NOON + 70)):
        await order(shop, name, at)
    await shop.advance(400)
    start = "2025-12-20T12:00:00+00:00"
    assert sorted(rows(shop, "sink-sales")) == [["AT", start, 1000], ["CH", start, 500]]


async def test_who_does_not_pay_in_time_is_reminded(shop: TopologyDriver) -> None:
    for name in ("o1", "o2"):
        await order(shop, name, NOON)
    await shop.feed("web-payments", {"order": "o1", "cents": 500}, key="o1", timestamp=NOON + 800)
    await shop.advance(1000)
    assert rows(shop, "sink-settled") == [["o1", "ann", 500]]
    assert rows(shop, "sink-reminders") == [["o2", "payment"]]
    await shop.advance(2 * 3600)
    assert sorted(rows(shop, "sink-reminders")) == [["o1", "review"], ["o2", "payment"]]


async def test_an_order_that_comes_after_its_window_is_kept(shop: TopologyDriver) -> None:
    await order(shop, "o1", NOON)
    await shop.advance(400)
    await order(shop, "o2", NOON + 1)
    await shop.advance(400)
    assert [row[-1] for row in rows(shop, "sink-sales")] == [500]
    assert len(shop.outputs("webshop-late")) == 1
