"""An application with one mistake per agent. Comments name the lines for the tests."""

# ruff: noqa: PERF102 - it takes stream.items() for the method of a dict

import itertools
import random
import time
import urllib.request
import uuid
from datetime import UTC, datetime

import faust
import httpx2
import requests

import onceflow
from onceflow.sinks import SQLite

app = onceflow.App("mistakes", broker="onceflow://localhost:9092")
orders = app.topic("orders", key_type=str, value_serializer="json")
topics = {
    name: app.topic(name, key_type=str, value_serializer="json")
    for name in ("invoices", "totals", "unique", "tickets", "stamped", "samples")
}
last_seen = app.Table("last-seen")
audit = SQLite("audit.db", table="audit", create_table={"id": "TEXT"})

number = 0
tickets = itertools.count(1)


@app.agent(orders)
async def bill(stream):
    global number  # noqa: PLW0603
    async for customer, _ in stream.items():
        number += 1  # counter
        await topics["invoices"].send(key=customer, value=number)


@app.agent(orders)
async def add(stream):
    total = 0
    async for customer, order in stream.items():
        total += order["cents"]  # local
        await topics["totals"].send(key=customer, value=total)


def deduplicator():
    seen = set()

    def is_new(key):
        known = key in seen
        seen.add(key)  # closure
        return not known

    return is_new


is_new = deduplicator()


@app.agent(orders)
async def deduplicate(stream):
    async for customer, order in stream.items():
        if is_new(customer):
            await topics["unique"].send(key=customer, value=order)


@app.agent(orders)
async def issue(stream):
    async for customer, _ in stream.items():
        ticket = next(tickets)  # iterator
        await topics["tickets"].send(key=customer, value=ticket)


@app.agent(orders)
async def stamp(stream):
    async for customer, _ in stream.items():
        await topics["stamped"].send(key=customer, value=time.time())  # time
        last_seen[customer] = datetime.now(UTC).isoformat()  # datetime


@app.agent(orders, sink=[audit])
async def identify(stream):
    async for customer, _ in stream.items():
        await topics["samples"].send(key=customer, value=random.random())  # random
        yield {"id": str(uuid.uuid4())}  # uuid


@app.agent(orders)
async def charge(stream):
    async for order in stream:
        await app.http_client.post("https://pay.test/charges", json=order)  # aiohttp


@app.agent(orders)
async def notify(stream):
    async for order in stream:
        headers = {"Idempotency-Key": uuid.uuid4().hex}
        requests.post("https://mail.test/send", json=order, headers=headers)  # requests  # noqa: ASYNC210


def ship(key):
    urllib.request.urlopen("http://ship.test:8080/parcels", key.encode())  # urllib
    httpx2.patch("https://stock.test/items", json={"key": key})  # httpx


@app.agent(orders)
async def dispatch(stream):
    async for _ in stream:
        ship(faust.current_event().key)
