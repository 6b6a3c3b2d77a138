"""Query 3: who sells something of category 10 in Oregon, Idaho or California.

Auctions of other categories are left out before the join, so that none of them waits in it.
"""

from __future__ import annotations

import polars as pl
from faust.exceptions import Skip

import onceflow
from nexmark.events import DAY_S, Auction, app, auctions, lines_of, pairs_of, people

IS_THERE = pl.col("state").is_in(["OR", "ID", "CA"])


def seller_of(auction: Auction) -> str:
    """Return the key under which an auction meets its seller, or leave it out."""
    if auction.category != 10:
        raise Skip
    return str(auction.seller)


sellers = app.topic("nexmark-q3", value_serializer="raw")
by_seller = app.group_by(auctions, seller_of, name="q3")


@app.agent(app.join(people, by_seller, within=(-DAY_S, DAY_S), grace=10, name="q3").at_once())
async def tell(stream: onceflow.Stream) -> None:
    """Send where the seller is; the auction may have come before."""
    async for batch in stream.batches():
        pairs = pairs_of(batch.sides(), "name city state", "id").filter(IS_THERE)
        await sellers.send_batch(lines_of(pairs.select("name", "city", "state", "id")))
