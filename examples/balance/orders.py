"""A web application whose process also runs the Faust application: uvicorn orders:api."""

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
    """An order, as the browser sends it and as it stands in the topic."""

    id: str
    customer: str
    cents: int


app = onceflow.App(
    "web-orders",
    broker=os.environ.get("SHOP_BROKER", "onceflow://localhost:9092"),
    topic_partitions=4,
    web_enabled=False,
)
orders = app.topic("web-orders", key_type=str, value_type=Order)
spent = app.Table("web-spent", default=int)


@app.agent(orders)
async def add(stream: onceflow.Stream) -> None:
    """Add up the cents of each customer."""
    async for order in stream:
        spent[order.customer] += order.cents


async def take_order(request: Request) -> JSONResponse:
    """Take an order; the answer 200 means that Kafka has committed it."""
    order = Order.model_validate_json(await request.body())
    try:
        async with asyncio.timeout(5):
            await (await orders.send(key=order.customer, value=order))
    except TimeoutError:
        return JSONResponse({"state": "Kafka does not answer"}, 503, {"Retry-After": "5"})
    return JSONResponse({"state": "accepted"})


async def show(request: Request) -> JSONResponse:
    """Show what a customer has spent, whichever process has the row."""
    try:
        found = await spent.lookup(request.path_params["customer"])
    except Unanswered as error:  # such as 503 while a partition moves, or Kafka is away
        return JSONResponse({"state": str(error)}, error.status)
    return JSONResponse({"cents": found.value})


api = Starlette(
    routes=[Route("/orders", take_order, methods=["POST"]), Route("/customers/{customer}", show)],
    lifespan=faust_lifespan(app),
)
