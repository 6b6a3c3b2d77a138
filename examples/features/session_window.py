"""Session window: count the clicks of each visit to a website.

A session ends after 30 minutes without a click. If an out-of-order click connects two sessions,
`merge` combines their counts.
"""

from __future__ import annotations

import operator

import onceflow

app = onceflow.App("session-window", broker="onceflow://localhost:9092", strict=True)
clicks = app.topic("clicks", key_type=str, value_serializer="json")  # keyed by user
visits = app.topic("visits", key_type=str, value_serializer="json")


async def emit(window: tuple[str, tuple[float, float]], total: int) -> None:
    """Emit a session when it closes."""
    user, (start, _) = window
    await visits.send(key=user, value={"start": start, "clicks": total})


sessions = app.Table("sessions", default=int, on_window_close=emit).session(
    gap=1800, grace=60, merge=operator.add
)


@app.agent(clicks)
async def count(stream: onceflow.Stream) -> None:
    """Count each click in the user's session."""
    async for user, _ in stream.items():
        sessions[user] += 1
