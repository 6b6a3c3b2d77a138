"""An online shop with windows, joins, timers and two exactly-once database sinks.

| Table | Database | Rows |
|---|---|---|
| `sales` | PostgreSQL | revenue per country in five-minute tumbling windows |
| `visits` | PostgreSQL | session windows of a customer's clicks, with a gap of 30 minutes |
| `settled` | PostgreSQL | orders that were paid within 15 minutes |
| `reminders` | SQLite | payment reminders, and review requests two hours after a payment |
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from operator import add
from typing import Any

import faust

import onceflow
from onceflow.sinks import PostgreSQL, SQLite

DATABASE = os.environ.get("SHOP_DATABASE", "host=localhost port=5433 user=shop dbname=postgres")
PAID_WITHIN_S = 15 * 60
REVIEW_AFTER_S = 2 * 3600

Row = dict[str, Any]
Window = tuple[str, tuple[float, float]]
"""The key of a windowed table: the record key, and the window's start and end."""

app = onceflow.App(
    "webshop",
    broker=os.environ.get("SHOP_BROKER", "onceflow://localhost:9092"),
    topic_partitions=4,
    strict=True,
)


class Customer(faust.Record):
    """A customer has registered or moved to another country."""

    customer: str
    country: str


class Order(faust.Record):
    """An order that a customer has placed."""

    order: str
    customer: str
    cents: int


class Payment(faust.Record):
    """The payment for an order."""

    order: str
    cents: int


class Click(faust.Record):
    """A page view."""

    customer: str
    page: str


registered = app.topic("web-customers", key_type=str, value_type=Customer)
orders = app.topic("web-orders", key_type=str, value_type=Order)
payments = app.topic("web-payments", key_type=str, value_type=Payment)
clicks = app.topic("web-clicks", key_type=str, value_type=Click)


def table(name: str, **columns: str) -> PostgreSQL:
    """Return a sink for a PostgreSQL table, which is created if it does not exist."""
    return PostgreSQL(DATABASE, table=name, create_table=columns)


def time_of(seconds: float) -> str:
    """Format seconds since 1970 as an ISO 8601 timestamp."""
    return datetime.fromtimestamp(seconds, UTC).isoformat()


# -- sales: a temporal join with the customers, then tumbling windows per country --

customers = app.Table("customers", history=2 * 86_400).follow(registered)
by_customer = app.topic("web-orders-by-customer", key_type=str, value_type=Order)


async def sales_end(window: Window, cents: int) -> AsyncIterator[Row]:
    """Yield the final revenue of a country when its window closes."""
    country, (start, _) = window
    yield {"country": country, "start": time_of(start), "cents": cents}


sales = app.Table(
    "sales",
    default=int,
    on_window_close=sales_end,
    sink=table("sales", country="text", start="timestamptz", cents="bigint"),
).tumbling(300, grace=30)


def customer_of(order: Order) -> str:
    """Return the key for repartitioning by customer."""
    return order.customer


def country_of(order: Order) -> str:
    """Return the customer's country at the event time of the order (a temporal join)."""
    customer = customers[order.customer].value()
    return customer.country if customer else "unknown"


@app.agent(orders)
async def find_customer(stream: onceflow.Stream[Order]) -> None:
    """Repartition the orders by customer, to co-partition them with the customers table."""
    async for _ in stream.group_by(customer_of, name="customer", topic=by_customer):
        pass


@app.agent(by_customer)
async def sell(stream: onceflow.Stream) -> None:
    """Repartition the orders by country, and add them to the windows."""
    async for event in stream.group_by(country_of, name="country").events():
        sales[event.key] += event.value.cents


# -- visits: session windows of clicks --


async def visit_ends(window: Window, number: int) -> AsyncIterator[Row]:
    """Yield a visit when its session window closes."""
    customer, (start, _) = window
    yield {"customer": customer, "start": time_of(start), "clicks": number}


visits = app.Table(
    "visits",
    default=int,
    on_window_close=visit_ends,
    sink=table("visits", customer="text", start="timestamptz", clicks="bigint"),
).session(gap=1800, grace=30, merge=add)


@app.agent(clicks)
async def visit(stream: onceflow.Stream[Click]) -> None:
    """Count the clicks of each visit."""
    async for click in stream:
        visits[click.customer] += 1


# -- payments: a stream-stream join and timers --

letters = SQLite("shop.db", table="reminders", create_table={"order_id": "TEXT", "about": "TEXT"})

paid = app.join(orders, payments, within=(0, PAID_WITHIN_S), grace=30, how="left")


@app.agent(paid, sink=[table("settled", order_id="text", customer="text", cents="bigint")])
async def settle(stream: onceflow.Stream[tuple[Order, Payment | None]]) -> AsyncIterator[Row]:
    """Write paid orders to the database."""
    async for order, payment in stream:
        if payment is not None:
            yield {"order_id": order.order, "customer": order.customer, "cents": payment.cents}


@app.agent(paid, sink=[letters])
async def ask_for_payment(
    stream: onceflow.Stream[tuple[Order, Payment | None]],
) -> AsyncIterator[Row]:
    """Yield a reminder for each order that the left join emits without a payment."""
    async for order, payment in stream:
        if payment is None:
            yield {"order_id": order.order, "about": "payment"}


async def ask_for_review(order: str, _: object) -> AsyncIterator[Row]:
    """Yield a review request when the order's timer fires."""
    yield {"order_id": order, "about": "review"}


reviews = app.Timers("reviews", on_due=ask_for_review, sink=letters, grace=30)


@app.agent(payments)
async def plan_review(stream: onceflow.Stream) -> None:
    """Set a timer for each order that was paid."""
    async for event in stream.events():
        reviews.set(event.key, at=event.timestamp + REVIEW_AFTER_S)
