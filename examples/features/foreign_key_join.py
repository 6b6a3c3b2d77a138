"""Foreign-key join: keep each order up to date with the name of its customer.

`by=` is the field of an order that holds the key of the customers table. When a customer changes,
the join emits all orders of that customer again.
"""

from __future__ import annotations

import onceflow

app = onceflow.App("foreign-key-join", broker="onceflow://localhost:9092", strict=True)
order_changes = app.topic("order-changes", key_type=str, value_serializer="json")
customer_changes = app.topic("customer-changes", key_type=str, value_serializer="json")
enriched = app.topic("enriched-orders", key_type=str, value_serializer="json")
orders = app.Table("orders").follow(order_changes)
customers = app.Table("customers").follow(customer_changes)


@app.agent(orders.join(customers, by="customer_id"))
async def enrich(stream: onceflow.Stream) -> None:
    """Emit the order with the customer's name, or a tombstone if one side was deleted."""
    async for order_id, pair in stream.items():
        if pair is None:
            await enriched.send(key=order_id, value=None)
        else:
            order, customer = pair
            await enriched.send(key=order_id, value={**order, "name": customer["name"]})
