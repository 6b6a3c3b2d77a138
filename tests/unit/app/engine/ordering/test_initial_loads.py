"""An initial load holds the readers of its table only, and only for what was there at first."""

from __future__ import annotations

import asyncio
import json
import time

import pytest

import onceflow
from onceflow.testing import TopologyDriver

START_S = int(time.time()) - 3600

HEADER = """
app = onceflow.App("shop", retry_backoff_ms=1, **settings)
prices, mid, sales, orders, valued, confirmed = [
    app.topic(name, key_type=str, value_serializer="json")
    for name in ("prices", "mid", "sales", "orders", "valued", "confirmed")
]
app.outages, app.seen = [], []

def same(_):
    return "k"

async def forward(stream):
    async for key, value in stream.items():
        await mid.send(key=key, value=value)

async def copy(stream):
    async for _ in stream:
        if app.outages:
            raise app.outages[0]

async def look_up(stream):
    async for event in stream.events():
        found = table.get(event.key)
        price = found.value() if hasattr(found, "at") else found
        await valued.send(key=event.key, value=[event.value, price])

async def look_up_hidden(stream):
    async for event in stream.events():
        app.seen.append(app.prices.get(event.key))

@app.agent(orders, sink=[confirmed])
async def confirm(stream):
    async for value in stream:
        yield value
"""
TABLES = {
    "followed": "table = app.Table('t').follow(prices)",
    "rekeyed": "table = app.Table('t').follow(app.group_by(prices, same, name='all'))",
    "sent": "table = app.Table('t').follow(mid); app.agent(prices)(forward)",
    "versioned": "table = app.Table('t', history=9999).follow(prices)",
    "global": "table = app.GlobalTable('t').follow(prices)",
    "sent-global": "table = app.GlobalTable('t').follow(mid); app.agent(prices)(forward)",
}
COPY = "app.agent(prices, on_error='wait')(copy)"


def create(*lines, **settings):
    names = {"__name__": "program", "onceflow": onceflow, "settings": settings}
    exec("\n".join([HEADER, *lines]), names)
    return names["app"], names["table"]


async def feed(driver, topic, *seconds, key="k"):
    for second in seconds:
        await driver.feed(topic, second, key=key, timestamp=START_S + second)


def outputs(driver, topic):
    return [json.loads(each.value) for each in driver.outputs(topic)]


async def confirm_orders(driver):
    """Unlike ``settle()``, this ends while an input is stuck."""
    for second in range(3):
        await feed(driver, "orders", second)
        async with asyncio.timeout(60):
            while second not in outputs(driver, "confirmed"):
                await driver._commit_current_epoch()
                await asyncio.sleep(0.002)


@pytest.mark.parametrize("has_reader", [False, True])
@pytest.mark.parametrize("kind", TABLES)
async def test_a_stuck_load_holds_only_the_readers_of_its_table(tmp_path, kind, has_reader):
    reader = "app.agent(sales, after=table, wait=float('inf'))(look_up)" * has_reader
    app, _ = create(TABLES[kind], COPY, reader, topic_partitions=1)
    app.outages.append(ConnectionError())
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "prices", 1, 2)
        await feed(driver, "sales", *[3] * has_reader)
        await confirm_orders(driver)
        assert outputs(driver, "valued") == []
        app.outages.clear()
        await driver.settle()
        assert outputs(driver, "valued") == [[3, 2]] * has_reader


@pytest.mark.parametrize("options", ["", "uses=[]"], ids=["possible", "observed"])
async def test_a_reader_without_a_hint_never_sees_a_loading_global_table(tmp_path, options):
    reader = f"app.agent(sales, {options})(look_up_hidden)"
    app, table = create(TABLES["global"], COPY, reader, topic_partitions=1)
    app.outages.append(ConnectionError())
    async with TopologyDriver(app, tmp_path) as driver:
        app.prices = table
        await feed(driver, "prices", 1, 2)
        await feed(driver, "sales", 3)
        await confirm_orders(driver)
        app.outages.clear()
        await driver.settle()
        assert ({*app.seen}, [*driver.diagnostics]) == ({2}, [])


async def test_an_agent_is_released_when_its_client_turns_out_not_to_be_the_table(tmp_path):
    app, _ = create(TABLES["global"], COPY, "app.agent(sales)(look_up_hidden)", topic_partitions=1)
    app.outages.append(ConnectionError())
    async with TopologyDriver(app, tmp_path) as driver:
        app.prices = {"k": "list price"}
        await feed(driver, "prices", 1)
        await feed(driver, "sales", 3)
        await confirm_orders(driver)
        assert {*app.seen} == {"list price"}
        app.outages.clear()


@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.parametrize("first", ["prices", "sales"])
@pytest.mark.parametrize("kind", ["followed", "rekeyed", "sent"])
async def test_a_table_that_began_empty_is_read_as_of_each_record(
    tmp_path, kind, first, partitions
):
    reader = "app.agent(sales, order='time')(look_up)"
    app, _ = create(TABLES[kind], reader, topic_partitions=partitions)
    async with TopologyDriver(app, tmp_path) as driver:
        for topic in sorted(["prices", "sales"], key=first.__ne__):
            await feed(driver, topic, *range(topic == "sales", 10, 2))
        await driver.settle()
        assert outputs(driver, "valued") == [[second, second - 1] for second in range(1, 10, 2)]
