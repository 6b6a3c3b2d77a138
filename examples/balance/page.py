"""A web application that produces an order and reads its own write by an interactive query."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from aiohttp import ClientSession
from confluent_kafka import Producer
from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

WORKER = os.environ.get("SHOP_WORKER", "http://127.0.0.1:9464")
TOKEN = Path(os.environ.get("SHOP_TOKEN_FILE", "state-token")).read_text().strip()
BROKER = os.environ.get("SHOP_BROKER", "localhost:9092").removeprefix("onceflow://")

# librdkafka's default partitioner differs from that of onceflow and the Java client.
producer = Producer({"bootstrap.servers": BROKER, "partitioner": "murmur2_random"})


def send(customer: str, order: dict[str, Any]) -> str:
    """Produce an order, and return its position as ``topic:partition:offset``."""
    sent: list[Any] = []

    def on_delivery(error: object, message: object) -> None:
        sent.append((error, message))

    producer.produce("spent-orders", json.dumps(order), customer, on_delivery=on_delivery)
    producer.flush()
    [(error, record)] = sent
    if error is not None:
        raise ConnectionError(str(error))
    return f"{record.topic()}:{record.partition()}:{record.offset()}"


async def order(request: Request) -> JSONResponse:
    """Accept an order, and respond with a balance that includes it."""
    customer = request.path_params["customer"]
    position = await run_in_threadpool(send, customer, await request.json())
    return await balance(request, position)


async def balance(request: Request, after: str = "") -> JSONResponse:
    """Query a balance. Any worker can answer, because it forwards the query to the key's owner."""
    url = f"{WORKER}/state/spent/{request.path_params['customer']}"
    headers = {"Authorization": f"Bearer {TOKEN}"}
    async with (
        ClientSession(headers=headers) as session,
        session.get(url, params={"after": after} if after else {}) as answer,
    ):
        found = await answer.json()
    if answer.status not in (200, 404):  # for example 503 during a rebalance: retry
        return JSONResponse(found, answer.status, {"Retry-After": "1"})
    return JSONResponse({"cents": found["value"] or 0})


async def show(request: Request) -> JSONResponse:
    """Return the current balance."""
    return await balance(request)


app = Starlette(
    routes=[
        Route("/customers/{customer}/orders", order, methods=["POST"]),
        Route("/customers/{customer}", show),
    ]
)
