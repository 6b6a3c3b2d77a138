"""Query 12 (processing-time window): the number of bids of each bidder per 10 seconds."""

from __future__ import annotations

import onceflow
from nexmark.events import Bid, app, bids

arrived = app.topic("nexmark-q12-arrived", key_type=str, value_type=Bid)
counted = app.topic("nexmark-q12", value_serializer="json")


async def tell(key: tuple[int, tuple[float, float]], number: int) -> None:
    """Emit the final result of a window."""
    bidder, (start, _) = key
    await counted.send(value={"bidder": bidder, "opens": int(start) * 1000, "bids": number})


numbers = app.Table(
    "q12-numbers", default=int, on_window_close=tell, late="nexmark-q12-late"
).tumbling(10, grace=10)


@app.agent(bids)
async def arrive(stream: onceflow.Stream[Bid]) -> None:
    """Repartition by bidder. The new record's timestamp is the current processing time."""
    async for bid in stream:
        await arrived.send(key=str(bid.bidder), value=bid)


@app.agent(arrived)
async def count(stream: onceflow.Stream[Bid]) -> None:
    """Count the bids of each bidder."""
    async for bid in stream:
        numbers[bid.bidder] += 1
