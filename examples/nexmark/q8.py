"""Query 8 (windowed join): people who registered and opened an auction in the same 10 seconds."""

from __future__ import annotations

import polars as pl

import onceflow
from nexmark.events import app, auctions, frame_of, lines_of, people

OPENS = pl.col("date_time") // 10_000 * 10_000

newcomers = app.topic("nexmark-q8", value_serializer="raw")
by_seller = app.group_by(auctions, lambda each: str(each.seller), name="q8")
told = app.Table("q8-told", default=bool)


@app.agent(app.join(people, by_seller, within=(-10, 10), grace=10, name="q8").at_once())
async def tell(stream: onceflow.Stream) -> None:
    """Emit each matching person once, regardless of the number of auctions."""
    async for batch in stream.batches():
        person, auction = batch.sides()
        opens = frame_of(auction, "date_time").select(OPENS).to_series()
        both = frame_of(person, "id", "name", "date_time").select("id", "name", opens=OPENS)
        found = both.filter(pl.col("opens") == opens).unique("id")
        new = found.filter([not told[number] for number in found["id"]])
        for number in new["id"]:
            told[number] = True
        await newcomers.send_batch(lines_of(new))
