"""The stream processing application: the total that each customer has spent."""

from __future__ import annotations

import os

import onceflow

app = onceflow.App(
    "spent",
    broker=os.environ.get("SHOP_BROKER", "onceflow://localhost:9092"),
    strict=True,
)
orders = app.topic("spent-orders", key_type=str, value_serializer="json")
spent = app.Table("spent", default=int)


@app.agent(orders)
async def add(stream: onceflow.Stream) -> None:
    """Sum the orders of each customer."""
    async for customer, order in stream.items():
        spent[customer] += order["cents"]
