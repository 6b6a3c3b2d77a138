"""Query 1 once more, by an ordinary agent: it gets each bid as an object.

So do most programs. It takes several times as long as columns do.
"""

from __future__ import annotations

from decimal import Decimal

import faust

from nexmark.events import Bid, app, bids

DOLLAR = Decimal("0.908")

singly = app.topic("nexmark-one-by-one", value_serializer="json")


@app.agent(bids)
async def convert_singly(stream: faust.StreamT[Bid]) -> None:
    """Convert each price. A decimal number becomes text in JSON, so that no digit is lost."""
    async for bid in stream:
        await singly.send(
            value={
                "auction": bid.auction,
                "bidder": bid.bidder,
                "price": bid.price * DOLLAR,
                "date_time": bid.date_time,
                "extra": bid.extra,
            }
        )
