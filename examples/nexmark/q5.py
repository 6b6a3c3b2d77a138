"""Query 5 (hopping window): the auctions with the most bids in 10 seconds, every 2 seconds.

A windowed aggregate counts the bids. Its final results are keyed by window, so that one partition
can compare all auctions of a window.
"""

from __future__ import annotations

from typing import Any

import polars as pl

import onceflow
from nexmark.events import app, bids, frame_of, lines_of

counts = app.topic("nexmark-q5-counts")
leading = app.topic("nexmark-q5", key_type=str, value_serializer="json")


def windows_of(counted: Any) -> list[bytes]:
    """Return the key of each count: the start of its window in milliseconds since 1970."""
    return [b"%d" % opens for opens in counted.starts_ms.to_pylist()]


def rows_of(counted: Any) -> list[bytes]:
    """Return each count with its auction and window."""
    auction = pl.col("key").cast(pl.String).cast(pl.Int64)
    frame = pl.DataFrame(counted.to_arrow())
    return lines_of(frame.select(opens="start_ms", auction=auction, bids="count"))


numbers = app.windowed_aggregate(
    "q5-numbers",
    onceflow.Windows(10, 2, grace=4, late="nexmark-q5-late"),
    key="auction",
    output=onceflow.Output(counts, windows_of, rows_of, emit="final"),
)
leaders = app.Table("q5-leaders", default=list)


@app.agent(bids)
async def count(stream: onceflow.Stream) -> None:
    """Count the bids of each auction."""
    async for batch in stream.batches():
        numbers.update(batch)


@app.agent(counts)
async def choose(stream: onceflow.Stream) -> None:
    """Emit the top auctions of a window whenever they change."""
    async for batch in stream.batches():
        for rows in frame_of(batch, "opens", "auction", "bids").partition_by("opens"):
            opens = str(rows["opens"][0])
            found = pl.concat([pl.DataFrame(leaders[opens], rows.schema), rows])
            best = found.filter(pl.col("bids") == pl.col("bids").max()).to_dicts()
            if best != leaders[opens]:
                leaders[opens] = best
                await leading.send(key=opens, value=best)
