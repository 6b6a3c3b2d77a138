"""Async I/O: call a slow service concurrently, and process the results in order.

`ahead=` is the function to call for each record, and `at_once=` is the concurrency limit. The call
is at-least-once; the agent's output and state remain exactly-once.
"""

from __future__ import annotations

import asyncio
from typing import Any

import onceflow

app = onceflow.App("async-io", broker="onceflow://localhost:9092", strict=True)
orders = app.topic("orders", key_type=str, value_serializer="json")
scored = app.topic("scored-orders", key_type=str, value_serializer="json")


async def fetch_risk(order: dict[str, Any]) -> float:
    """Simulate a request to a risk service. A real function would use an HTTP client here."""
    await asyncio.sleep(0.05)
    return min(1.0, order["cents"] / 100_000)


@app.agent(orders, ahead=fetch_risk, at_once=50)
async def score(stream: onceflow.Stream) -> None:
    """Receive each order together with the result of its call."""
    async for order, risk in stream:
        await scored.send(key=order["customer"], value={**order, "risk": risk})
