"""Query 2 (filter): the bids on selected auctions."""

from __future__ import annotations

import polars as pl

import onceflow
from nexmark.events import app, bids, frame_of, lines_of

chosen = app.topic("nexmark-q2", value_serializer="raw")


@app.agent(bids)
async def choose(stream: onceflow.Stream) -> None:
    """Forward the bids on every 123rd auction."""
    async for batch in stream.batches():
        frame = frame_of(batch, "auction", "price")
        await chosen.send_batch(lines_of(frame.filter(pl.col("auction") % 123 == 0)))
