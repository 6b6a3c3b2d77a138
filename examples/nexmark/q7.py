"""Query 7: the bids with the highest price in each 10 seconds.

All bids of a window have to meet in one partition. Only those are sent there that no earlier one of
their own partition has beaten.
"""

from __future__ import annotations

import faust
from faust.exceptions import Skip

from nexmark.events import Bid, app, bids

highest = app.topic("nexmark-q7", value_serializer="json")


async def tell(_: object, best: list[dict[str, object]]) -> None:
    """Send the result of a window, once."""
    for bid in best:
        await highest.send(value=bid)


prices = app.Table(
    "q7-prices", default=list, on_window_close=tell, late="nexmark-q7-late"
).tumbling(10, grace=4)

here = app.Table("q7-here", default=int).tumbling(10, grace=4)
"""The highest price in each partition."""


def window_of(bid: Bid) -> str:
    """Return what the bids of a window meet by, or leave a bid out."""
    if bid.price < here["price"].value():
        raise Skip
    here["price"] = bid.price
    return str(bid.date_time // 10_000)


@app.agent(bids)
async def compare(stream: faust.StreamT[Bid]) -> None:
    """Bring the bids of a window together, and keep the highest ones."""
    async for bid in stream.group_by(window_of, name="window"):
        best = prices["all"].value()
        if not best or bid.price > best[0]["price"]:
            prices["all"] = [bid.asdict()]
        elif bid.price == best[0]["price"]:
            prices["all"] = [*best, bid.asdict()]
