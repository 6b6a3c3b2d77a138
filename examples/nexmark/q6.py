"""Query 6 (join and timers): each seller's average price over the last ten closed auctions."""

from __future__ import annotations

import onceflow
from nexmark.events import DAY_S, Auction, Bid, app, auctions, bids

averages = app.topic("nexmark-q6", value_serializer="json")
highest = app.Table("q6-highest", default=int, per_partition=True)
"""Keyed by auction, like the timers, but partitioned by seller. An auction has one seller."""
last_ten = app.Table("q6-last-ten", default=list)


async def close(key: str, seller: int) -> None:
    """Update the average when an auction ends. The timers fire in event-time order."""
    prices = last_ten[seller] = [*last_ten[seller][-9:], highest.pop(key)]
    average = sum(prices) // len(prices)
    await averages.send(value={"seller": seller, "auction": int(key), "price": average})


closing = app.Timers("q6-closing", on_due=close, grace=10, per_partition=True)


@app.agent(app.join(auctions, bids, within=(0, DAY_S), grace=10, name="q6"))
async def compare(stream: onceflow.Stream[tuple[Auction, Bid]]) -> None:
    """Repartition by seller, and track the highest valid bid of each auction."""
    async for auction, bid in stream.group_by(lambda pair: str(pair[0].seller), name="seller"):
        if bid.date_time <= auction.expires:
            key = f"{auction.id:012}"  # timers with the same time fire in key order
            highest[key] = max(highest[key], bid.price)
            closing.set(key, at=auction.expires / 1000, value=auction.seller)
