"""Timers: report devices that have sent no heartbeat for five minutes.

Each key has at most one timer, so every heartbeat replaces the previous deadline. Timers are part
of the state and fire exactly once.
"""

from __future__ import annotations

import onceflow

app = onceflow.App("keyed-timers", broker="onceflow://localhost:9092", strict=True)
heartbeats = app.topic("heartbeats", key_type=str, value_serializer="json")  # keyed by device
offline = app.topic("offline", key_type=str, value_serializer="json")


async def report(device: str, last_seen: float) -> None:
    """Emit an alert when the device's timer fires."""
    await offline.send(key=device, value={"last_seen": last_seen})


deadlines = app.Timers("deadlines", on_due=report, grace=10)


@app.agent(heartbeats)
async def watch(stream: onceflow.Stream) -> None:
    """Move the device's deadline to five minutes after this heartbeat."""
    async for event in stream.events():
        deadlines.set(event.key, at=event.timestamp + 300, value=event.timestamp)
