"""Query 19 (top N): the ten highest bids on each auction."""

from __future__ import annotations

import onceflow
from nexmark.events import Bid, app, bids

PLACES = 10

ranking = app.topic("nexmark-q19", key_type=str, value_serializer="json")
highest = app.Table("highest", default=list)


@app.agent(bids)
async def rank(stream: onceflow.Stream[Bid]) -> None:
    """Emit an auction's list whenever it changes. Among equal prices, earlier bids rank first."""
    async for bid in stream:
        known = highest[bid.auction]
        if len(known) == PLACES and bid.price <= known[-1]["price"]:
            continue
        row = {"auction": bid.auction, "bidder": bid.bidder, "price": bid.price}
        best = sorted([*known, row], key=lambda each: -each["price"])[:PLACES]
        highest[bid.auction] = best
        places = [{**each, "place": place} for place, each in enumerate(best, 1)]
        await ranking.send(key=str(bid.auction), value=places)
