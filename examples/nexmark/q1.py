"""Query 1 (currency conversion): every bid with its price in euros, as an exact decimal."""

from __future__ import annotations

from decimal import Decimal

import polars as pl

import onceflow
from nexmark.events import app, bids, frame_of, lines_of

DOLLAR = Decimal("0.908")
PRICE = pl.col("price").cast(pl.Decimal(18, 3)) * DOLLAR

converted = app.topic("nexmark-q1", value_serializer="raw")


@app.agent(bids)
async def convert(stream: onceflow.Stream) -> None:
    """Convert the prices. Decimals are serialized as JSON strings to keep their precision."""
    async for batch in stream.batches():
        frame = frame_of(batch, "auction", "bidder", "price", "date_time", "extra")
        await converted.send_batch(lines_of(frame.with_columns(PRICE)))
