"""Windowed aggregation with the batch API: count, sum and maximum per customer and minute.

The key of a result is `<customer>@<window start in ms>`, and its field `n` is the count.
"""

from __future__ import annotations

import onceflow

app = onceflow.App("batch-window", broker="onceflow://localhost:9092", strict=True)
orders = app.topic("orders", key_type=bytes, value_type=bytes)  # JSON, keyed by customer
per_minute = app.topic("revenue-per-minute", key_type=bytes, value_serializer="raw")
revenue = app.windowed_aggregate(
    "revenue",
    onceflow.Windows(size=60, grace=10),
    key="customer",
    value="cents",
    aggregates=("count", "sum", "max"),
    output=[onceflow.Output(per_minute, emit="final")],
)


@app.agent(orders)
async def add(stream: onceflow.Stream) -> None:
    """Update the windows with a whole batch."""
    async for batch in stream.batches():
        revenue.update(batch)
