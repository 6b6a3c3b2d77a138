"""An application with one component of each kind, for tests that describe applications.

Environment: SHOP_APP (its id and the prefix of its topics), SHOP_BROKER (its broker URL), SHOP_DATA
(the directory of its state and its sink's database).
"""

from __future__ import annotations

import os

import faust

import onceflow
from onceflow.sinks import SQLite

APP_ID = os.environ["SHOP_APP"]


class Order(faust.Record):
    """A customer's order."""

    customer: str
    cents: int


app = onceflow.App(
    APP_ID,
    broker=os.environ["SHOP_BROKER"],
    datadir=os.environ["SHOP_DATA"],
    topic_partitions=4,
    consumer_auto_offset_reset="earliest",
)
orders = app.topic(f"{APP_ID}-orders", key_type=str, value_type=Order)
results = app.topic(f"{APP_ID}-results", key_type=str, value_type=int)
totals = app.Table("totals", default=int)
hourly = app.Table("hourly", default=int).tumbling(3600.0, expires=7200.0)
tags = app.SetTable("tags", per_partition=True)
sums = app.windowed_aggregate("sums", 10.0, output=results)
rows = SQLite(
    os.path.join(os.environ["SHOP_DATA"], "rows.db"),  # noqa: PTH118
    table="rows",
    name="rows",
    create_table={"customer": "text"},
)


async def send_total(order):
    await results.send(key=order.customer, value=totals[order.customer])


@app.agent(orders, name="add", sink=[rows])
async def add(stream):
    async for order in stream:
        totals[order.customer] += order.cents
        hourly[order.customer] += 1
        await send_total(order)
        yield {"customer": order.customer}


@app.agent(orders, name="regroup", on_error="dead_letter")
async def regroup(stream):
    async for order in stream.group_by(Order.customer):
        tags["all"].add(order.customer)


@app.agent(orders, name="columns", concurrency=1)
async def columns(stream):
    async for batch in stream.batches():
        sums.update(batch)
