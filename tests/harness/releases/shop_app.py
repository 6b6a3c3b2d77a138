"""A shop with repartitions, windows, sessions, a join, timers and a sink, and default settings."""

import operator
import os

import onceflow
from onceflow.sinks import PostgreSQL

assert onceflow.__file__.startswith(os.environ["SOURCES"]), onceflow.__file__
APP_ID = os.environ["APP"]
app = onceflow.App(APP_ID, broker=os.environ["BROKER"], topic_partitions=4, web_enabled=False)
results = PostgreSQL(os.environ["DSN"], table="results", delivery=os.environ["DELIVERY"])
orders, payments, charges, reports = (
    app.topic(f"{APP_ID}-{name}", key_type=str, value_serializer="json")
    for name in ("orders", "payments", "charges", "reports")
)


def row(kind, name, number):
    return {"kind": kind, "name": name, "number": number}


async def report_revenue(key, cents):
    shop, (start, _) = key
    await reports.send(key=shop, value=row("window", f"{shop} {round(start)}", cents))


async def report_visit(key, cents):
    yield row("session", key[0], cents)


async def report_unpaid(order, cents):
    yield row("unpaid", order, cents)


revenue = app.Table("revenue", default=int, on_window_close=report_revenue).tumbling(2, grace=1)
visits = app.Table("visits", default=int, on_window_close=report_visit, sink=results)
visits = visits.session(gap=2, grace=1, merge=operator.add)
unpaid = app.Timers("unpaid", on_due=report_unpaid, grace=1, sink=results)
charge_counts = app.Table("charge-counts", default=int)


@app.agent(app.group_by(orders, "shop", name="shop"))
async def add_revenue(stream):
    async for shop, order in stream.items():
        revenue[shop] += order["cents"]


@app.agent(app.group_by(orders, "user", name="user"), order="time")
async def add_to_visit(stream):
    async for user, order in stream.items():
        visits[user] += order["cents"]


@app.agent(orders)
async def await_payment(stream):
    async for event in stream.events():
        unpaid.set(event.key, at=event.timestamp + 3, value=event.value["cents"])


@app.agent(payments)
async def receive_payment(stream):
    async for event in stream.events():
        unpaid.cancel(event.key)


@app.agent(app.join(orders, payments, within=(0, 3), grace=1, name="paid"), order="time")
async def charge(stream):
    async for order, cents in stream:
        await charges.send(key=order["user"], value=cents)


@app.agent(charges, order="time", sink=[results])
async def book(stream):
    async for user, cents in stream.items():
        charge_counts[user] += 1
        yield [row("charge", user, cents), row("count", user, charge_counts[user])]


@app.agent(reports, sink=[results])
async def store_report(stream):
    async for report in stream:
        yield report
