"""Hopping window: the requests of each client in one minute, computed every 30 seconds.

The windows overlap, so each request counts in two of them.
"""

from __future__ import annotations

import onceflow

app = onceflow.App("hopping-window", broker="onceflow://localhost:9092", strict=True)
requests = app.topic("requests", key_type=str, value_serializer="json")  # keyed by client
rates = app.topic("request-rates", key_type=str, value_serializer="json")


async def emit(window: tuple[str, tuple[float, float]], total: int) -> None:
    """Emit the final result of a window."""
    client, (start, _) = window
    await rates.send(key=client, value={"start": start, "requests": total})


counts = app.Table("counts", default=int, on_window_close=emit).hopping(60, 30, grace=10)


@app.agent(requests)
async def count(stream: onceflow.Stream) -> None:
    """Count each request in all windows that contain its timestamp."""
    async for client, _ in stream.items():
        counts[client] += 1
