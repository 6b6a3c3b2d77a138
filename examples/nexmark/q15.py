"""Query 15 (distinct counts): bids, bidders and auctions per day and price band.

The day is a hot key: all of its bids belong to one partition. Each batch is therefore
pre-aggregated into one record per day, and only these records are repartitioned.
"""

from __future__ import annotations

import faust

import onceflow
from nexmark.events import DAY, NOBODY, RANK, app, bids, frame_of


class Part(faust.Record):
    """A batch's bids of one day: counts, distinct bidders and distinct auctions per price band."""

    day: str
    bids: list[list[int]]
    bidders: list[list[int]]
    auctions: list[list[int]]


parts = app.topic("nexmark-q15-parts", key_type=str, value_type=Part)
counted = app.topic("nexmark-q15", key_type=str, value_serializer="json")
days = app.Table("days", default=dict)
seen = app.Table("seen", default=list)


@app.agent(bids)
async def divide(stream: onceflow.Stream) -> None:
    """Pre-aggregate each batch into one record per day."""
    async for batch in stream.batches():
        frame = frame_of(batch, "auction", "bidder", "price", "date_time").with_columns(DAY, RANK)
        for (day,), rows in frame.group_by("day"):
            part = Part(
                day=day,
                bids=[*map(list, rows.group_by("rank").len().select("len", "rank").rows())],
                bidders=[*map(list, rows.select("bidder", "rank").unique().rows())],
                auctions=[*map(list, rows.select("auction", "rank").unique().rows())],
            )
            await parts.send(key=day, value=part)


@app.agent(parts)
async def join(stream: onceflow.Stream[Part]) -> None:
    """Merge the partial results, counting each bidder and auction once per day and price band."""
    async for part in stream:
        counts = {**NOBODY, **days[part.day]}
        for number, rank in part.bids:
            counts["total_bids"] += number
            counts[f"rank{rank}_bids"] += number
        for kind, members in (("bidders", part.bidders), ("auctions", part.auctions)):
            for number, rank in members:
                key = f"{part.day} {kind} {number}"
                ranks = seen[key]
                if rank not in ranks:
                    seen[key] = [*ranks, rank]
                    counts[f"rank{rank}_{kind}"] += 1
                    counts[f"total_{kind}"] += not ranks
        days[part.day] = counts
        await counted.send(key=part.day, value={"day": part.day, **counts})
