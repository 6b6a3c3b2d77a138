"""Query 11 (session window): the bids of each bidder, in sessions with a gap of 10 seconds.

The bids are repartitioned by bidder, and then counted by a windowed aggregate.
"""

from __future__ import annotations

from typing import Any

import polars as pl

import onceflow
from nexmark.events import app, bids, lines_of

counted = app.topic("nexmark-q11", key_type=bytes, value_serializer="raw")
by_bidder = app.group_by(bids, lambda bid: str(bid.bidder), name="q11")


def rows_of(ended: Any) -> list[bytes]:
    """Serialize each closed session with its bidder."""
    bidder = pl.col("key").cast(pl.String).cast(pl.Int64)
    frame = pl.DataFrame(ended.to_arrow())
    return lines_of(frame.select(bidder=bidder, bids="count", opens="start_ms", closes="end_ms"))


sessions = app.windowed_aggregate(
    "q11-sessions",
    onceflow.Sessions(gap=10, grace=10, late="nexmark-q11-late"),
    output=onceflow.Output(counted, values=rows_of, emit="final"),
)


@app.agent(by_bidder)
async def count(stream: onceflow.Stream) -> None:
    """Count the bids per record key, which is the bidder after repartitioning."""
    async for batch in stream.batches():
        sessions.update(batch)
