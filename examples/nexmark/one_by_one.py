"""Query 1 with per-record processing: the agent receives each bid as an object.

Most applications are written this way. It takes several times as long as the batch API.
"""

from __future__ import annotations

from decimal import Decimal

import onceflow
from nexmark.events import Bid, app, bids

DOLLAR = Decimal("0.908")

singly = app.topic("nexmark-one-by-one", value_serializer="json")


@app.agent(bids)
async def convert_singly(stream: onceflow.Stream[Bid]) -> None:
    """Convert each price. Decimals are serialized as JSON strings to keep their precision."""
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
