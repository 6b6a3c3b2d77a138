"""Query 10 (file sink): all bids in Parquet files, with one directory per minute."""

# pyarrow has no type annotations.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false
# pyright: reportUnknownParameterType=false

from __future__ import annotations

from collections.abc import AsyncIterator

import polars as pl
import pyarrow as pa

import onceflow
from nexmark.events import app, bids, frame_of
from onceflow.sinks import Files

MINUTE = pl.from_epoch("date_time", "ms").dt.strftime("%Y-%m-%d %H.%M").alias("minute")

files = Files(
    "nexmark-q10",
    format="parquet",
    schema={
        "auction": int,
        "bidder": int,
        "price": int,
        "date_time": int,
        "extra": str,
        "minute": str,
    },
    partition_by="minute",
)


@app.agent(bids, sink=[files])
async def store(stream: onceflow.Stream) -> AsyncIterator[pa.Table]:
    """Yield each batch to the sink as Arrow data."""
    async for batch in stream.batches():
        frame = frame_of(batch, "auction", "bidder", "price", "date_time", "extra")
        yield frame.with_columns(MINUTE).to_arrow()
