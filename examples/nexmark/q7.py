"""Query 7 (tumbling window): the bids with the highest price in each 10 seconds.

The bids are repartitioned by window. To reduce that traffic, a bid is dropped if its input
partition has already had a higher bid in the same window.
"""

from __future__ import annotations

from typing import Any

from faust.exceptions import Skip

import onceflow
from nexmark.events import Bid, app, bids

highest = app.topic("nexmark-q7", value_serializer="json")


async def tell(_: object, best: list[dict[str, Any]]) -> None:
    """Emit the final result of a window."""
    for bid in best:
        await highest.send(value=bid)


prices = app.Table(
    "q7-prices", default=list, on_window_close=tell, late="nexmark-q7-late", per_partition=True
).tumbling(10, grace=4)

here = app.Table("q7-here", default=int, per_partition=True).tumbling(10, grace=4)
"""The highest price per window in each input partition."""


def window_of(bid: Bid) -> str:
    """Return the window as the repartitioning key, or skip a bid that cannot be the highest."""
    if bid.price < here["price"].value():
        raise Skip
    here["price"] = bid.price
    return str(bid.date_time // 10_000)


@app.agent(bids)
async def compare(stream: onceflow.Stream[Bid]) -> None:
    """Repartition by window, and keep the highest bids."""
    async for bid in stream.group_by(window_of, name="window"):
        best = prices["all"].value()
        if not best or bid.price > best[0]["price"]:
            prices["all"] = [bid.asdict()]
        elif bid.price == best[0]["price"]:
            prices["all"] = [*best, bid.asdict()]
