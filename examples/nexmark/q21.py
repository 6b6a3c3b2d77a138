"""Query 21 (string parsing): bids with their channel id, which usually comes from the URL."""

from __future__ import annotations

import polars as pl

import onceflow
from nexmark.events import app, bids, frame_of, lines_of

KNOWN = {"apple": "0", "google": "1", "facebook": "2", "baidu": "3"}
IN_URL = pl.col("url").str.extract("(?:&|^)channel_id=([^&]+)")
CHANNEL_ID = pl.col("channel").str.to_lowercase().replace_strict(KNOWN, default=IN_URL)

named = app.topic("nexmark-q21", value_serializer="raw")


@app.agent(bids)
async def name(stream: onceflow.Stream) -> None:
    """Forward the bids that have a channel id."""
    async for batch in stream.batches():
        frame = frame_of(batch, "auction", "bidder", "price", "channel", "url")
        rows = frame.with_columns(channel_id=CHANNEL_ID).drop("url").drop_nulls("channel_id")
        await named.send_batch(lines_of(rows))
