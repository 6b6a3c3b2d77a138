"""Query 22 (string parsing): bids with the three directories of their URL."""

from __future__ import annotations

import polars as pl

import onceflow
from nexmark.events import app, bids, frame_of, lines_of

PARTS = pl.col("url").str.split("/")

split = app.topic("nexmark-q22", value_serializer="raw")


@app.agent(bids)
async def split_urls(stream: onceflow.Stream) -> None:
    """Split the URL into its directories."""
    async for batch in stream.batches():
        frame = frame_of(batch, "auction", "bidder", "price", "channel", "url")
        directories = {f"dir{place}": PARTS.list.get(place + 2) for place in (1, 2, 3)}
        await split.send_batch(lines_of(frame.with_columns(**directories).drop("url")))
