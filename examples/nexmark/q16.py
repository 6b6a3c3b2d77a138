"""Query 16 (distinct counts): bids, bidders and auctions per channel, day and price band.

Each batch is pre-aggregated, so that the tables are read once per distinct channel, bidder and
auction instead of once per bid.
"""

from __future__ import annotations

from typing import Any

import polars as pl

import onceflow
from nexmark.events import DAY, NOBODY, RANK, app, bids, frame_of

MINUTE = pl.from_epoch("date_time", "ms").dt.strftime("%H:%M").alias("minute")

counted = app.topic("nexmark-q16", key_type=str, value_serializer="json")
by_channel = app.group_by(bids, lambda bid: bid.channel, name="q16")
channels = app.Table("q16-channels", default=dict)
seen = app.Table("q16-seen", default=int)
"""For each bidder and auction of a channel and day: a bit mask of the price bands seen."""


@app.agent(by_channel)
async def count(stream: onceflow.Stream) -> None:
    """Update the bid counts and the distinct counts of each channel and day."""
    async for batch in stream.batches():
        frame = frame_of(batch, "channel", "auction", "bidder", "price", "date_time")
        frame = frame.select("channel", "auction", "bidder", DAY, MINUTE, RANK)
        rows: dict[str, dict[str, Any]] = {}
        numbers = frame.group_by("channel", "day", "rank").agg(pl.max("minute"), pl.len())
        for channel, day, rank, minute, number in numbers.rows():
            key = f"{channel} {day}"
            if key not in rows:
                known = channels[key] or {"channel": channel, "day": day, "minute": "", **NOBODY}
                rows[key] = known
            row = rows[key]
            row["minute"] = max(row["minute"], minute)
            row["total_bids"] += number
            row[f"rank{rank}_bids"] += number
        for kind in ("bidder", "auction"):
            members = frame.select("channel", "day", kind, "rank").unique()
            for channel, day, number, rank in members.rows():
                key = f"{channel} {day}"
                ranks = seen[f"{key} {kind} {number}"]
                if not ranks >> rank & 1:
                    seen[f"{key} {kind} {number}"] = ranks | 1 << rank
                    rows[key][f"rank{rank}_{kind}s"] += 1
                    rows[key][f"total_{kind}s"] += not ranks
        for key, row in rows.items():
            channels[key] = row
        await counted.send_batch(rows.values(), keys=rows)
