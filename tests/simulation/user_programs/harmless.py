"""An application that uses variables, the clock, random numbers and HTTP without a mistake."""

import asyncio
import logging
import random
import time
from datetime import UTC, datetime

import faust
import prometheus_client
import requests

import onceflow
from onceflow.sinks import Files, PostgreSQL

app = onceflow.App("harmless", broker="onceflow://localhost:9092")
orders = app.topic("orders", key_type=str, value_serializer="json")
priced = app.topic("priced", key_type=str, value_serializer="json")
sizes = app.topic("sizes", value_serializer="json")
spent = app.Table("spent", default=int)
sinks = [PostgreSQL("host=127.0.0.1 port=1", table="totals"), Files("archive")]

log = logging.getLogger(__name__)
processed = prometheus_client.Counter("processed", "Processed orders.")
rates = {}
is_loaded = False
handled = 0


async def rate_of(currency):
    global is_loaded  # noqa: PLW0603
    if not is_loaded:
        async with app.http_client.get("https://rates.test/latest?base=EUR") as response:
            rates.update(await response.json())
        is_loaded = True
    return rates[currency]


async def risk_of(order):
    headers = {"Idempotency-Key": faust.current_event().idempotency_key()}
    response = await app.http_client.post("https://risk.test/checks", json=order, headers=headers)
    return (await response.json())["risk"]


@app.agent(orders, ahead=risk_of, sink=sinks)
async def price(stream):
    global handled  # noqa: PLW0603
    async for order, risk in stream:
        import harmless  # noqa: PLC0415 - must be the copy of this process

        assert harmless.app is app
        started = time.monotonic()
        await asyncio.sleep(random.random() / 100)
        customer = order["customer"]
        spent[customer] += round(order["cents"] * await rate_of("USD"))
        random.seed(order["order"])
        value = {"spent": spent[customer], "risk": risk, "group": random.randrange(1000)}
        await priced.send(key=customer, value=value, timestamp=time.time())
        await asyncio.to_thread(requests.put, f"https://crm.test/{customer}", json=value)
        await app.http_client.post("https://model.test/predict", json=order)
        handled += 1
        processed.inc()
        log.warning(
            "%s: order %d took %f s", datetime.now(UTC), handled, time.monotonic() - started
        )
        yield {"customer": customer, "cents": spent[customer]}


@app.agent(orders)
async def measure(stream):
    async for some in stream.take(5, within=0.05):
        await sizes.send(value=len(some))
