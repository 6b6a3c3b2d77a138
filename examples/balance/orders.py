"""A web application that embeds the stream processor in its own process: uvicorn orders:api."""

from __future__ import annotations

import asyncio
import os

from faust.contrib.asgi import faust_lifespan
from pydantic import BaseModel
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

import onceflow
from onceflow.errors import Unanswered


class Order(BaseModel):
    """An order, both as the request body and as the record value."""

    id: str
    customer: str
    cents: int


app = onceflow.App(
    "web-orders",
    broker=os.environ.get("SHOP_BROKER", "onceflow://localhost:9092"),
    topic_partitions=4,
    strict=True,
)
orders = app.topic("web-orders", key_type=str, value_type=Order)
spent = app.Table("web-spent", default=int)


@app.agent(orders)
async def add(stream: onceflow.Stream) -> None:
    """Sum the orders of each customer."""
    async for order in stream:
        spent[order.customer] += order.cents


async def take_order(request: Request) -> JSONResponse:
    """Accept an order. Status 200 means that the record is committed in Kafka."""
    order = Order.model_validate_json(await request.body())
    try:
        async with asyncio.timeout(5):
            await orders.send(key=order.customer, value=order)
    except TimeoutError:
        return JSONResponse({"state": "Kafka does not answer"}, 503, {"Retry-After": "5"})
    return JSONResponse({"state": "accepted"})


async def show(request: Request) -> JSONResponse:
    """Return a customer's total by an interactive query, whichever process owns the key."""
    try:
        found = await spent.lookup(request.path_params["customer"])
    except Unanswered as error:  # for example 503 during a rebalance or a broker outage
        return JSONResponse({"state": str(error)}, error.status)
    return JSONResponse({"cents": found.value})


api = Starlette(
    routes=[Route("/orders", take_order, methods=["POST"]), Route("/customers/{customer}", show)],
    lifespan=faust_lifespan(app),
)
