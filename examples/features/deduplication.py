"""Deduplication: drop events whose id has occurred within the last hour.

Exactly-once processing does not remove duplicates that a producer wrote to the input topic.
`deduplicate` finds them in all partitions, and deletes old ids so that its state stays bounded.
"""

from __future__ import annotations

from datetime import timedelta

import faust

import onceflow


class PageView(faust.Record):
    """An event. A producer that retries sends the same id again."""

    id: int
    page: str


app = onceflow.App("deduplication", broker="onceflow://localhost:9092", strict=True)
events = app.topic("events", key_type=str, value_type=PageView)  # keyed by user
unique_events = app.topic("unique-events", key_type=str, value_type=PageView)


@app.agent(events)
async def forward(stream: onceflow.Stream[PageView]) -> None:
    """Forward the first event with each id."""
    unique = stream.deduplicate(PageView.id, within=timedelta(hours=1))
    async for user, view in unique.items():
        await unique_events.send(key=user, value=view)
