"""An online shop: who buys, who visits, who pays, and whom to remind.

| rows of | are |
|---|---|
| `sales` | what the customers of a country bought in five minutes |
| `visits` | clicks of a customer that are at most half an hour apart |
| `settled` | orders that were paid within 15 minutes |
| `reminders` | of orders that were not, and of a review two hours after a payment |

The first three are in PostgreSQL, the last one is in SQLite.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from math import inf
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
"""A key, and when its window begins and ends."""

app = onceflow.App(
    "webshop",
    broker=os.environ.get("SHOP_BROKER", "onceflow://localhost:9092"),
    topic_partitions=4,
)


class Customer(faust.Record):
    """Somebody registers, or moves to another country."""

    customer: str
    country: str


class Order(faust.Record):
    """A customer buys something."""

    order: str
    customer: str
    cents: int


class Payment(faust.Record):
    """The money for an order has come."""

    order: str
    cents: int


class Click(faust.Record):
    """A customer looks at a page."""

    customer: str
    page: str


registered = app.topic("web-customers", key_type=str, value_type=Customer)
orders = app.topic("web-orders", key_type=str, value_type=Order)
payments = app.topic("web-payments", key_type=str, value_type=Payment)
clicks = app.topic("web-clicks", key_type=str, value_type=Click)


def table(name: str, **columns: str) -> PostgreSQL:
    """Return a table of PostgreSQL, which is made if it is missing."""
    return PostgreSQL(DATABASE, table=name, create_table=columns)


def time_of(seconds: float) -> str:
    """Return a time as databases read it."""
    return datetime.fromtimestamp(seconds, UTC).isoformat()


# -- sales: an order finds its country at the customer, and is added up at the country --

customers = app.Table("customers", history=2 * 86_400).follow(registered)
by_customer = app.topic("web-orders-by-customer", key_type=str, value_type=Order)


async def sales_end(window: Window, cents: int) -> AsyncIterator[Row]:
    """Yield what a country bought, once, when the five minutes are over."""
    country, (start, _) = window
    yield {"country": country, "start": time_of(start), "cents": cents}


sales = app.Table(
    "sales",
    default=int,
    on_window_close=sales_end,
    sink=table("sales", country="text", start="timestamptz", cents="bigint"),
    late="web-orders-late",
).tumbling(300, grace=30)


def customer_of(order: Order) -> str:
    """Return the key of an order's customer."""
    return order.customer


def country_of(order: Order) -> str:
    """Return where the customer lived at the time of the order."""
    customer = customers[order.customer].value()
    return customer.country if customer else "unknown"


@app.agent(orders)
async def find_customer(stream: faust.StreamT[Order]) -> None:
    """Bring each order to its customer's partition."""
    async for _ in stream.group_by(customer_of, name="customer", topic=by_customer):
        pass


@app.agent(by_customer, after=[customers], wait=inf)
async def sell(stream: Any) -> None:
    """Bring each order to its country's partition, and add it up."""
    async for event in stream.group_by(country_of, name="country").events():
        sales[event.key] += event.value.cents


# -- visits: sessions of clicks --


async def visit_ends(window: Window, number: int) -> AsyncIterator[Row]:
    """Yield a visit, once, when it is over."""
    customer, (start, _) = window
    yield {"customer": customer, "start": time_of(start), "clicks": number}


visits = app.Table(
    "visits",
    default=int,
    on_window_close=visit_ends,
    sink=table("visits", customer="text", start="timestamptz", clicks="bigint"),
    late="web-clicks-late",
).session(gap=1800, grace=30, merge=add)


@app.agent(clicks)
async def visit(stream: faust.StreamT[Click]) -> None:
    """Count the clicks of each visit."""
    async for click in stream:
        visits[click.customer] += 1


# -- payments: a join, and timers --

letters = SQLite("shop.db", table="reminders", create_table={"order_id": "TEXT", "about": "TEXT"})

paid = app.join(
    orders, payments, within=(0, PAID_WITHIN_S), grace=30, how="left", late="web-payments-late"
)


@app.agent(paid, sink=[table("settled", order_id="text", customer="text", cents="bigint")])
async def settle(stream: faust.StreamT[tuple[Order, Payment | None]]) -> AsyncIterator[Row]:
    """Write paid orders into the database."""
    async for order, payment in stream:
        if payment is not None:
            yield {"order_id": order.order, "customer": order.customer, "cents": payment.cents}


@app.agent(paid, sink=[letters])
async def ask_for_payment(
    stream: faust.StreamT[tuple[Order, Payment | None]],
) -> AsyncIterator[Row]:
    """Remind of orders that were not paid in time."""
    async for order, payment in stream:
        if payment is None:
            yield {"order_id": order.order, "about": "payment"}


async def ask_for_review(order: str, _: object) -> AsyncIterator[Row]:
    """Remind of a review, once, when its time has come."""
    yield {"order_id": order, "about": "review"}


reviews = app.Timers("reviews", on_due=ask_for_review, sink=letters, grace=30)


@app.agent(payments)
async def plan_review(stream: Any) -> None:
    """Set a timer for each order that was paid."""
    async for event in stream.events():
        reviews.set(event.key, at=event.timestamp + REVIEW_AFTER_S)
