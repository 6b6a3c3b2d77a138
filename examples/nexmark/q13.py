"""Query 13 (side input): bids joined with a static lookup table by auction id."""

from __future__ import annotations

import polars as pl

import onceflow
from nexmark.events import app, bids, frame_of, lines_of

VALUES = pl.DataFrame({"key": range(10_000), "value": range(10_000)})

joined = app.topic("nexmark-q13", value_serializer="raw")


@app.agent(bids)
async def join(stream: onceflow.Stream) -> None:
    """Join each batch with the lookup table."""
    async for batch in stream.batches():
        frame = frame_of(batch, "auction", "bidder", "price", "date_time")
        found = frame.join(VALUES, left_on=pl.col("auction") % 10_000, right_on="key")
        await joined.send_batch(lines_of(found))
