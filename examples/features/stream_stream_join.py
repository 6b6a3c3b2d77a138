"""Stream-stream join (interval join): match orders with payments that follow within 15 minutes.

Both topics are keyed by order id and must be co-partitioned. The left join also emits each
unmatched order, once its join interval and the grace period have passed.
"""

from __future__ import annotations

import onceflow

app = onceflow.App("stream-stream-join", broker="onceflow://localhost:9092", strict=True)
orders = app.topic("orders", key_type=str, value_serializer="json")
payments = app.topic("payments", key_type=str, value_serializer="json")
paid = app.topic("paid", key_type=str, value_serializer="json")
unpaid = app.topic("unpaid", key_type=str, value_serializer="json")


@app.agent(app.join(orders, payments, within=(0, 900), grace=30, how="left"))
async def match(stream: onceflow.Stream) -> None:
    """Route each order by whether a payment matched it."""
    async for order_id, (order, payment) in stream.items():
        if payment is None:
            await unpaid.send(key=order_id, value=order)
        else:
            await paid.send(key=order_id, value={**order, **payment})
