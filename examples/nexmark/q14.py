"""Query 14 (computed columns): bids in a price range, with the time of day and a letter count."""

from __future__ import annotations

import polars as pl

import onceflow
from nexmark.events import app, bids, frame_of, lines_of

THOUSANDTHS = pl.col("price") * 908
"""The price in thousandths of a euro, as an integer so that it is exact."""

HOUR = pl.from_epoch("date_time", "ms").dt.hour()
TIME = (
    pl.when(HOUR.is_between(8, 18))
    .then(pl.lit("dayTime"))
    .when((HOUR <= 6) | (HOUR >= 20))
    .then(pl.lit("nightTime"))
    .otherwise(pl.lit("otherTime"))
)

computed = app.topic("nexmark-q14", value_serializer="raw")


@app.agent(bids)
async def compute(stream: onceflow.Stream) -> None:
    """Filter the bids and compute the new columns."""
    async for batch in stream.batches():
        frame = frame_of(batch, "auction", "bidder", "price", "date_time", "extra")
        wanted = frame.filter((THOUSANDTHS > 1_000_000_000) & (THOUSANDTHS < 50_000_000_000))
        rows = wanted.with_columns(
            price_thousandths=THOUSANDTHS,
            bid_time=TIME,
            letters_c=pl.col("extra").str.count_matches("c"),
        )
        await computed.send_batch(lines_of(rows.drop("price")))
