"""A key that is written from several partitions is reported, because no partition has its total."""

from __future__ import annotations

import pytest

import onceflow
from harness.driver.table_driver import TableDriver, make_app
from onceflow.testing import TopologyDriver


@pytest.fixture
def app():
    return make_app()


def told(caplog):
    return caplog.text.count("table_key_split")


async def write(driver, table, *rows):
    """Add one to each (partition, key), in an epoch."""
    for number, key in rows:
        with driver.record(number, timestamp=5):
            table[key] += 1
    await driver.commit()


async def test_a_key_split_over_partitions_is_reported_once_with_a_remedy(app, tmp_path, caplog):
    totals = app.Table("totals", default=int)
    driver = TableDriver(app, tmp_path).open()
    await write(driver, totals, (0, "a"), (1, "b"), (0, "all"))
    assert told(caplog) == 0
    await write(driver, totals, (1, "all"))
    await write(driver, totals, (0, "all"), (1, "all"))
    assert told(caplog) == 1
    assert "group_by()" in caplog.text
    assert "a new name" in caplog.text


async def test_a_split_key_in_a_window_is_reported(app, tmp_path, caplog):
    totals = app.Table("totals", default=int).tumbling(10)
    driver = TableDriver(app, tmp_path).open()
    await write(driver, totals, (0, "all"), (1, "all"))
    assert told(caplog) == 1


async def test_a_key_that_moves_or_has_other_windows_in_other_partitions_is_not_reported(
    app, tmp_path, caplog
):
    moving = app.Table("moving", default=int)
    counts = app.Table("counts", default=int).tumbling(10, key_index=True)
    driver = TableDriver(app, tmp_path).open()
    await write(driver, moving, (0, "k"))
    with driver.record(0, timestamp=5):
        del moving["k"]
        counts["k"] += 1
    await driver.commit()
    await write(driver, moving, (1, "k"))
    with driver.record(1, timestamp=15):
        counts["k"] += 1
    await driver.commit()
    assert told(caplog) == 0


async def test_following_the_advice_gives_the_correct_total(tmp_path, caplog):
    app = onceflow.App("advised", topic_partitions=4)
    clicks = app.topic("clicks", value_type=int)
    totals = app.Table("totals", default=int)

    @app.agent(clicks)
    async def count(stream):
        async for _ in stream.group_by(lambda _click: "all", name="all"):
            totals["all"] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(20):
            await driver.feed("clicks", number)
        await driver.settle()
        assert driver.table("totals") == {"all": 20}
    assert told(caplog) == 0


async def test_split_timers_are_reported_by_their_keys_alone(tmp_path, caplog):
    app = onceflow.App("split", topic_partitions=2)
    timers = app.Timers("timers", on_due=print)
    minute = app.Table("minute", default=int).tumbling(60, grace=0)

    @app.agent(app.topic("input", key_type=str, value_serializer="json"))
    async def act(stream):
        async for key in stream:
            minute[key] += 1
            timers.set("all", 1e9)

    async with TopologyDriver(app, tmp_path) as driver:
        for number, key in enumerate("ab"):
            await driver.feed("input", key, partition=number, timestamp=5.0)
        await driver.settle()
    assert told(caplog) == 1
    assert 'table=timers key="all" ' in caplog.text


@pytest.mark.parametrize("how", ["inner", "left", "outer"])
async def test_internal_tables_of_a_join_are_not_reported(tmp_path, caplog, how):
    app = onceflow.App("joined", topic_partitions=2)
    orders, payments = (app.topic(name, key_type=str, value_type=int) for name in ("o", "p"))

    @app.agent(app.join(orders, payments, within=(0, 10), how=how))
    async def settle(stream):
        async for _ in stream:
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(2):
            await driver.feed("o", 1, key="k", partition=number, timestamp=5.0)
            await driver.feed("p", 1, key="m", partition=number, timestamp=5.0)
        await driver.settle()
    assert told(caplog) == 0
