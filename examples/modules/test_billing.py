"""Tests of the billing application. They need no broker."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from billing.main import create_app
from onceflow.testing import TopologyDriver

NOON = 1_766_232_000  # 2025-12-20 12:00:00 UTC


@pytest.fixture
async def driver(tmp_path: Path) -> AsyncIterator[TopologyDriver]:
    async with TopologyDriver(create_app(cents_per_unit=3), tmp_path) as driver:
        yield driver


async def test_usage_is_rated(driver: TopologyDriver) -> None:
    await driver.feed("usage", 5, key="ann")
    await driver.settle()
    assert [record.value for record in driver.outputs("rated")] == [b"15"]


async def test_each_past_hour_is_booked_separately(driver: TopologyDriver) -> None:
    for hour in range(3):
        await driver.feed("usage", 10, key="ann", timestamp=NOON + hour * 3600)
    await driver.finish()
    assert [record.value for record in driver.outputs("statements")] == [b"30", b"60", b"90"]
    assert driver.table("balance") == {"ann": 90}
