"""A lookup of an entry that is in another partition is reported with a remedy."""

from __future__ import annotations

import pytest

import onceflow
from harness.driver.table_driver import TableDriver, make_app
from onceflow.kafka.partitioner import partition_for
from onceflow.testing import TopologyDriver

KEYS = [f"c{number}" for number in range(80)]
HERE, THERE = ([key for key in KEYS if partition_for(key.encode(), 2) == n] for n in (0, 1))


def told(caplog):
    return caplog.text.count("table_key_elsewhere")


@pytest.fixture
def names(tmp_path):
    """An open driver, and its table with the row "bob" in partition 0."""
    app = make_app()
    table = app.Table("names", default=str)
    driver = TableDriver(app, tmp_path).open()
    with driver.record(0):
        table["bob"] = "Bob"
    driver.commit_now()
    return driver, table


async def test_reading_an_entry_of_another_partition_is_reported_once(names, caplog):
    driver, table = names
    for _ in range(2):
        for number in (0, 1):
            with driver.record(number):
                assert table.get("bob") == ("" if number else "Bob")
        await driver.commit()
    assert told(caplog) == 1
    assert "table=names key=bob partition=1 row_in_partition=0" in caplog.text
    assert "GlobalTable" in caplog.text
    assert "group_by()" in caplog.text


async def test_a_key_of_any_kind_may_be_looked_up(names):
    driver, table = names
    for key in (None, 5, b"\xff", ("a", 1), 'quoted "text"', ""):
        with driver.record(1):
            assert table.get(key) == ""
        await driver.commit()


async def test_new_keys_and_absent_keys_are_not_reported(names, caplog):
    driver, table = names
    with driver.record(1):
        assert table["nobody"] == ""
        table["bob"] += "by"  # each partition has one, which is told otherwise
    await driver.commit()
    assert told(caplog) == 0


async def test_a_key_whose_entry_would_be_on_another_worker_is_reported(tmp_path, caplog):
    app = make_app()
    table = app.Table("names", default=str)
    driver = TableDriver(app, tmp_path).open(0)

    async def look_up(key):
        with driver.record(0):
            assert key not in table
        await driver.commit()

    with driver.record(0):
        for key in HERE[:16]:
            table[key] = key
    await driver.commit()
    await look_up(HERE[16])
    assert told(caplog) == 0
    await look_up(THERE[0])
    assert told(caplog) == 1


@pytest.mark.parametrize("history", [None, 3_600])
async def test_a_producer_with_another_partitioner_is_reported(tmp_path, caplog, history):
    app = onceflow.App("prices", topic_partitions=2)
    changes = app.topic("changes", key_type=str, value_serializer="json")
    prices = app.Table("prices", history=history).follow(changes)
    orders = app.topic("orders", key_type=str, value_serializer="json")

    @app.agent(orders)
    async def price(stream):
        async for key, value in stream.items():
            assert (prices[key].value() if history else prices.get(key)) is None, value

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(changes, 5, key=HERE[0], partition=1)
        await driver.settle()
        await driver.feed(orders, 1, key=HERE[0])
        await driver.settle()
    assert told(caplog) == 1
    assert "repartitioning#partitioners" in caplog.text


async def test_iterating_a_table_warns_that_only_one_partition_is_visible(names, caplog):
    driver, table = names
    with driver.record(1):
        table["ann"] = "Ann"
        assert dict(table.items()) == {"ann": "Ann"}
        # A clean-up by hand finds each key that it was given.
        for key in list(table):
            del table[key]
        assert len(table) == 0
    assert dict(table.items()) == {"bob": "Bob"}
    assert caplog.text.count("table_rows_elsewhere") == 1


async def test_iterating_a_table_with_one_partition_does_not_warn(tmp_path, caplog):
    app = make_app()
    table = app.Table("names", default=str, partitions=1)
    driver = TableDriver(app, tmp_path).open(0)
    with driver.record(0):
        assert list(table.items()) == []
    assert "table_rows_elsewhere" not in caplog.text
