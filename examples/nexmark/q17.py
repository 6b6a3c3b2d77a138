"""Query 17: per auction and day the number of bids, and what prices they offered."""

from __future__ import annotations

from operator import add

import polars as pl

import onceflow
from nexmark.events import DAY, PRICE, app, bids, frame_of

NUMBERS = {
    "total_bids": (pl.len(), add),
    "rank1_bids": ((PRICE < 10_000).sum(), add),
    "rank2_bids": (((PRICE >= 10_000) & (PRICE < 1_000_000)).sum(), add),
    "rank3_bids": ((PRICE >= 1_000_000).sum(), add),
    "min_price": (PRICE.min(), min),
    "max_price": (PRICE.max(), max),
    "sum_price": (PRICE.sum(), add),
}
"""How each is computed from the bids of a batch, and how two results become one."""

offered = app.topic("nexmark-q17", key_type=str, value_serializer="json")
prices = app.Table("prices", default=dict)


@app.agent(bids)
async def summarise(stream: onceflow.Stream) -> None:
    """Sum up each batch by itself, and add that to what is known."""
    numbers = {name: number for name, (number, _) in NUMBERS.items()}
    async for batch in stream.batches():
        frame = frame_of(batch, "auction", "price", "date_time")
        for row in frame.group_by("auction", DAY).agg(**numbers).iter_rows(named=True):
            key = f"{row['auction']} {row['day']}"
            if known := prices[key]:
                row |= {name: join(known[name], row[name]) for name, (_, join) in NUMBERS.items()}
            prices[key] = row
            average = row["sum_price"] // row["total_bids"]
            await offered.send(key=key, value={**row, "avg_price": average})
