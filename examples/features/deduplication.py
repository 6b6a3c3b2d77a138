"""Deduplication with state expiry (TTL): drop events whose id was seen within the last hour.

Exactly-once processing does not remove duplicates that a producer wrote to the input topic. Here a
table remembers the ids, and a timer deletes each entry so that the state stays bounded.
"""

from __future__ import annotations

from typing import Any

import onceflow

app = onceflow.App("deduplication", broker="onceflow://localhost:9092")
events = app.topic("events", key_type=str, value_serializer="json")  # keyed by event id
unique_events = app.topic("unique-events", key_type=str, value_serializer="json")
seen = app.Table("seen")


async def forget(event_id: str, _: object) -> None:
    """Delete an expired id."""
    del seen[event_id]


expiry = app.Timers("expiry", on_due=forget)


@app.agent(events)
async def deduplicate(stream: Any) -> None:
    """Forward the first event with each id."""
    async for event in stream.events():
        if event.key not in seen:
            seen[event.key] = True
            expiry.set(event.key, at=event.timestamp + 3600)
            await unique_events.send(key=event.key, value=event.value)
