"""The program whose data is in the archive's folder ``store``."""

import dataclasses
import operator
import os
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple

import pydantic

import onceflow
from onceflow.sinks import Delete, SQLite


class Sale(pydantic.BaseModel):
    n: int
    user: str
    price: Decimal
    at: datetime


class Total(pydantic.BaseModel):
    amount: Decimal = Decimal(0)
    count: int = 0
    last: datetime | None = None


@dataclasses.dataclass
class Span:
    first: datetime
    length: timedelta
    kinds: set[int]


class Extremes(NamedTuple):
    least: int
    most: int


app = onceflow.App(
    "keep-store",
    broker=os.environ["BROKER"],
    datadir=os.environ["DATA"],
    topic_partitions=2,
    consumer_auto_offset_reset="earliest",
    state_history="9999d",
)


def topic(name, **more):
    return app.topic(name, key_type=str, value_serializer="json", **more)


sales = app.topic("sales", key_type=str, value_type=Sale, time="at")
orders, payments, notes = topic("orders"), topic("payments"), topic("notes")
# Kafka sets the timestamps of these records, so their event time travels in a header.
minutes = topic("minutes", config={"message.timestamp.type": "LogAppendTime"})
out = {
    name: topic(name)
    for name in ("typed", "tens", "visits", "many", "fired", "pairs", "noted", "late")
}
DATABASE = str(Path(os.environ["PLACE"], "rows.db"))


def teller(to):
    async def tell(key, value):
        await to.send(key=key[0], value=[key[0], int(key[1][0]), value])

    return tell


def table(name, to):
    return app.Table(name, default=int, on_window_close=teller(to), late=out["late"])


async def rows_of(key, value):
    """Write a minute's row, and delete the previous one if this sum is a multiple of 3."""
    user, start = key[0], int(key[1][0])
    yield {
        "id": f"{user}@{start}",
        "start": datetime.fromtimestamp(start, UTC),
        "amount": Decimal(value) / 100,
    }
    if value % 3 == 0:
        yield Delete(f"{user}@{start - 60}")


async def fire(key, value):
    await out["fired"].send(key=key, value=value)


totals = app.Table("totals", value_type=Total, default=Total)
spans = app.Table("spans", value_type=Span)
extremes = app.Table("extremes", value_type=Extremes)
waited = app.Table("waited", default=timedelta)
noted = app.Table("noted", default=int)
minute = table("minute", minutes).tumbling(60, grace=10)
ten = table("ten", out["tens"]).tumbling(600, grace=10)
visits = table("visits", out["visits"]).session(30, merge=operator.add, grace=10)
# Each key has more than 64 open sessions.
many = table("many", out["many"]).session(2, merge=operator.add, grace=86400)
sink = SQLite(
    DATABASE,
    table="minutes",
    key=["id"],
    create_table={"id": "TEXT", "start": "TEXT", "amount": "TEXT"},
)
stored = app.Table(
    "stored", default=int, on_window_close=rows_of, sink=sink, late=out["late"]
).tumbling(60, grace=10)
timers = app.Timers("timers", on_due=fire, grace=10)


@app.agent(sales, name="add")
async def add(stream):
    async for sale in stream:
        user, total = sale.user, totals[sale.user]
        total = totals[user] = Total(
            amount=total.amount + sale.price, count=total.count + 1, last=sale.at
        )
        span = spans.get(user) or Span(sale.at, timedelta(0), set())
        span = spans[user] = Span(
            span.first, span.length + timedelta(milliseconds=1500), span.kinds | {sale.n % 5}
        )
        known = extremes.get(user) or Extremes(sale.n, sale.n)
        known = extremes[user] = Extremes(min(known.least, sale.n), max(known.most, sale.n))
        waited[user] += timedelta(microseconds=sale.n)
        await out["typed"].send(
            key=user,
            value=[
                sale.n,
                str(total.amount),
                total.count,
                span.first.timestamp(),
                span.length.total_seconds(),
                sorted(span.kinds),
                known.least,
                known.most,
                waited[user] // timedelta(microseconds=1),
            ],
        )
        minute[user] += sale.n
        stored[user] += sale.n
        visits[user] += 1
        many[user] += 1
        timers.set(f"{user}-{sale.n}", at=sale.at + timedelta(seconds=200), value=sale.n)
        if sale.n % 5 == 0:
            timers.cancel(f"{user}-{sale.n - 12}")


@app.agent(minutes, name="sum_up")
async def sum_up(stream):
    async for user, _, value in stream:
        ten[user] += value


@app.agent(
    app.join(orders, payments, within=(0, 60), grace=10, how="outer", late=out["late"]),
    name="match",
)
async def match(stream):
    async for key, (order, payment) in stream.items():
        await out["pairs"].send(key=key, value=[order, payment])


@app.agent(notes, name="later", on_error="dead_letter")
async def later(stream):
    async for event in stream.events():
        if event.value % 40 == 7 and "onceflow-replay-of" not in dict(event.headers or {}):
            raise ValueError("only once it is sent back")
        noted[event.key] += event.value
        await out["noted"].send(key=event.key, value=event.value)
