"""Query 9 (join and top 1): the winning bid of each auction."""

from __future__ import annotations

import polars as pl

import onceflow
from nexmark.events import DAY_S, app, auctions, bids, described, pairs_of

IS_VALID = pl.col("date_time") <= pl.col("expires")
RANK = (-pl.col("price"), pl.col("date_time"), pl.col("row"))
"""The highest price wins. Among equal prices, the earliest bid wins."""

winning = app.topic("nexmark-q9", key_type=str, value_serializer="json")
best = app.Table("q9-best", default=tuple)


@app.agent(app.join(auctions, bids, within=(0, DAY_S), grace=10, name="q9").at_once())
async def compare(stream: onceflow.Stream) -> None:
    """Emit an update whenever an auction has a new winning bid."""
    async for batch in stream.batches():
        sides = batch.sides()
        pairs = pairs_of(sides, "id expires", "price date_time").filter(IS_VALID)
        winners: dict[str, int] = {}
        for row in pairs.sort(RANK).unique("id", keep="first").iter_rows(named=True):
            rank = (row["price"], -row["date_time"])
            if rank > best[row["id"]]:
                best[row["id"]] = rank
                winners[str(row["id"])] = row["row"]
        await winning.send_batch(described(sides, winners.values()), keys=winners)
