"""Stateful aggregation: count the views of each page.

The table update, the output record and the input offset commit in one Kafka transaction, so a crash
never counts a view twice.
"""

from __future__ import annotations

import onceflow

app = onceflow.App("count-by-key", broker="onceflow://localhost:9092", strict=True)
views = app.topic("views", key_type=str, value_serializer="json")  # keyed by page
view_counts = app.topic("view-counts", key_type=str, value_type=int)
counts = app.Table("counts", default=int)


@app.agent(views)
async def count(stream: onceflow.Stream) -> None:
    """Increment the page's counter and emit the new count."""
    async for page, _ in stream.items():
        counts[page] += 1
        await view_counts.send(key=page, value=counts[page])
