"""Query 3 (stream-stream join): sellers in Oregon, Idaho or California with items of category 10.

Auctions of other categories are filtered out before the join, which keeps its state small.
"""

from __future__ import annotations

import polars as pl
from faust.exceptions import Skip

import onceflow
from nexmark.events import DAY_S, Auction, app, auctions, lines_of, pairs_of, people

IS_THERE = pl.col("state").is_in(["OR", "ID", "CA"])


def seller_of(auction: Auction) -> str:
    """Return the join key of an auction, or skip an auction of another category."""
    if auction.category != 10:
        raise Skip
    return str(auction.seller)


sellers = app.topic("nexmark-q3", value_serializer="raw")
by_seller = app.group_by(auctions, seller_of, name="q3")


@app.agent(app.join(people, by_seller, within=(-DAY_S, DAY_S), grace=10, name="q3").at_once())
async def tell(stream: onceflow.Stream) -> None:
    """Emit the seller's location. The auction may arrive before the seller's record."""
    async for batch in stream.batches():
        pairs = pairs_of(batch.sides(), "name city state", "id").filter(IS_THERE)
        await sellers.send_batch(lines_of(pairs.select("name", "city", "state", "id")))
