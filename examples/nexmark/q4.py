"""Query 4 (join and aggregation): the average winning price in each category."""

from __future__ import annotations

import faust
import polars as pl

import onceflow
from nexmark.events import DAY_S, app, auctions, bids, pairs_of

IS_VALID = pl.col("date_time") <= pl.col("expires")


class Rise(faust.Record):
    """The increase in a category's sum of highest prices, and its number of new auctions."""

    category: int
    cents: int
    auctions: int


rises = app.topic("nexmark-q4-rises", key_type=str, value_type=Rise)
averages = app.topic("nexmark-q4", key_type=str, value_serializer="json")
highest = app.Table("q4-highest", default=int)
sums = app.Table("q4-sums", default=int)
numbers = app.Table("q4-numbers", default=int)


@app.agent(app.join(auctions, bids, within=(0, DAY_S), grace=10, name="q4").at_once())
async def compare(stream: onceflow.Stream) -> None:
    """Track the highest bid of each auction, and emit the increases per category."""
    async for batch in stream.batches():
        pairs = pairs_of(batch.sides(), "id category expires", "price date_time").filter(IS_VALID)
        found: dict[int, Rise] = {}
        for auction, category, price in (
            pairs.group_by("id", "category").agg(pl.max("price")).rows()
        ):
            before = highest[auction]
            if price > before:
                highest[auction] = price
                rise = found.setdefault(category, Rise(category=category, cents=0, auctions=0))
                rise.cents += price - before
                rise.auctions += before == 0
        await rises.send_batch(found.values(), keys=map(str, found))


@app.agent(rises)
async def average(stream: onceflow.Stream[Rise]) -> None:
    """Sum the increases. Exactly-once processing keeps these incremental sums correct."""
    async for rise in stream:
        category = rise.category
        sums[category] += rise.cents
        numbers[category] += rise.auctions
        value = {"category": category, "price": sums[category] // numbers[category]}
        await averages.send(key=str(category), value=value)
