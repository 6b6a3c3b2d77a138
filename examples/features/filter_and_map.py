"""Stateless processing: filter records and transform the remaining ones.

The agent keeps orders of at least 100 euros and converts their amount from cents to euros.
"""

from __future__ import annotations

import onceflow

app = onceflow.App("filter-and-map", broker="onceflow://localhost:9092", strict=True)
orders = app.topic("orders", key_type=str, value_serializer="json")
large_orders = app.topic("large-orders", key_type=str, value_serializer="json")


@app.agent(orders)
async def select_large(stream: onceflow.Stream) -> None:
    """Forward large orders with their amount in euros."""
    async for customer, order in stream.items():
        if order["cents"] >= 10_000:
            await large_orders.send(key=customer, value={"euros": order["cents"] / 100})
