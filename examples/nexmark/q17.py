"""Query 17 (aggregation): the number of bids and price statistics per auction and day."""

from __future__ import annotations

from collections.abc import Callable
from operator import add

import polars as pl

import onceflow
from nexmark.events import DAY, PRICE, app, bids, frame_of

NUMBERS: dict[str, tuple[pl.Expr, Callable[[int, int], int]]] = {
    "total_bids": (pl.len(), add),
    "rank1_bids": ((PRICE < 10_000).sum(), add),
    "rank2_bids": (((PRICE >= 10_000) & (PRICE < 1_000_000)).sum(), add),
    "rank3_bids": ((PRICE >= 1_000_000).sum(), add),
    "min_price": (PRICE.min(), min),
    "max_price": (PRICE.max(), max),
    "sum_price": (PRICE.sum(), add),
}
"""For each statistic: its expression over a batch, and the function that merges two results."""

offered = app.topic("nexmark-q17", key_type=str, value_serializer="json")
prices = app.Table("prices", default=dict)


@app.agent(bids)
async def summarise(stream: onceflow.Stream) -> None:
    """Aggregate each batch, and merge the result into the table."""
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
