"""A counter like that of `bench.apps.record`, and an agent that makes slow calls in key order.

``BENCH_HANGS`` adds a third agent, whose calls hang, on its ``own`` topic or on the ``same`` topic
as the counter.
"""

from __future__ import annotations

import asyncio
import os
import random

import faust

import onceflow

CLICKS_PER_S = 200
GROUP, HANGS = os.environ["BENCH_GROUP"], os.environ["BENCH_HANGS"]


class Sale(faust.Record, serializer="json"):
    """One event of the counter's input."""

    k: str
    v: float
    ts: int


app = onceflow.App(
    GROUP, broker=os.environ["BENCH_BROKER"], datadir=os.environ["BENCH_DATA"], topic_partitions=4
)
sales = app.topic(os.environ["BENCH_IN"], key_type=bytes, value_type=Sale)
count = app.Table("count", default=int)
tickets = app.topic(f"{GROUP}-tickets", key_type=str, value_serializer="json")
answers = app.topic(os.environ["BENCH_OUT"], key_type=str, value_serializer="json")
history = app.Table("history", default=list)


@app.agent(sales)
async def tally(stream):
    """Count the events of each key."""
    async for sale in stream:
        count[sale.k] += 1


async def llm(earlier, ticket):
    """Return an answer that shows how much history the call has seen."""
    await asyncio.sleep(random.uniform(1, 3))
    return [len(earlier), ticket["ts"]]


@app.agent(tickets, concurrency=200, in_order="key")
async def classify(stream):
    """Answer each ticket."""
    async for customer, ticket in stream.items():
        answer = await llm(history[customer], ticket)
        history[customer] = [*history[customer], answer]
        await answers.send(key=customer, value=answer)


clicks = sales
if HANGS == "own":
    clicks = app.topic(f"{GROUP}-clicks", key_type=str, value_serializer="json")

    @app.timer(0.1)
    async def send_clicks():
        """Keep the third agent supplied."""
        for number in range(CLICKS_PER_S // 10):
            await clicks.send(key=str(random.randrange(5_000)), value=number)


if HANGS:

    @app.agent(clicks, concurrency=200, in_order="key", call_timeout_s=15)
    async def stuck(stream):
        """Time out as often as a plain agent does."""
        async for _ in stream:
            await asyncio.sleep(3_600)
