"""File sink: archive events as Parquet files, exactly once, in one directory per day.

`roll_interval_s=0` writes files at every commit, which suits a demonstration. Keep the default of
60 seconds in production to get fewer and larger files.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

import onceflow
from onceflow.sinks import Files

app = onceflow.App("file-sink", broker="onceflow://localhost:9092", strict=True)
events = app.topic("events", value_serializer="json")
archive = Files(
    "archive",
    format="parquet",
    schema={"day": str, "user": str, "page": str},
    partition_by="day",
    roll_interval_s=0,
)


@app.agent(events, sink=[archive])
async def store(stream: onceflow.Stream) -> AsyncIterator[dict[str, object]]:
    """Yield one row per event."""
    async for event in stream:
        yield {"day": event["at"][:10], "user": event["user"], "page": event["page"]}
