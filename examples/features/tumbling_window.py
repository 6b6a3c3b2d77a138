"""Tumbling window: the revenue of each store per minute of event time.

Each window emits one final result when stream time reaches the end of the window plus the grace
period. A record that arrives after that is late and goes to `tumbling-window-late`.
"""

from __future__ import annotations

import onceflow

app = onceflow.App("tumbling-window", broker="onceflow://localhost:9092", strict=True)
sales = app.topic("sales", key_type=str, value_serializer="json", time="at")  # keyed by store
per_minute = app.topic("revenue-per-minute", key_type=str, value_serializer="json")


async def emit(window: tuple[str, tuple[float, float]], cents: int) -> None:
    """Emit the final result of a window."""
    store, (start, _) = window
    await per_minute.send(key=store, value={"start": start, "cents": cents})


revenue = app.Table("revenue", default=int, on_window_close=emit).tumbling(60, grace=10)


@app.agent(sales)
async def add(stream: onceflow.Stream) -> None:
    """Add each sale to the window that contains its event time."""
    async for store, sale in stream.items():
        revenue[store] += sale["cents"]
