"""Repartitioning with `app.group_by`: aggregate by a field that is not the record key.

Orders are keyed by order id. `app.group_by` writes them to a repartition topic that is keyed by
country, so that one partition holds the whole total of a country.
"""

from __future__ import annotations

from typing import Any

import onceflow

app = onceflow.App("repartitioning", broker="onceflow://localhost:9092", strict=True)
orders = app.topic("orders", key_type=str, value_serializer="json")
revenue = app.Table("revenue", default=int)


def country_of(order: dict[str, Any]) -> str:
    """Return the new key of an order."""
    return str(order["country"])


@app.agent(app.group_by(orders, country_of, name="country"))
async def add(stream: onceflow.Stream) -> None:
    """Sum the orders of each country."""
    async for order in stream:
        revenue[order["country"]] += order["cents"]
