"""Query 20 (stream-stream join): the bids on auctions of category 10, enriched with the auction."""

from __future__ import annotations

import onceflow
from nexmark.events import DAY_S, app, auctions, bids, described, frame_of

chosen = app.topic("nexmark-q20", value_serializer="json")


@app.agent(app.join(auctions, bids, within=(-DAY_S, DAY_S), grace=10, name="q20").at_once())
async def choose(stream: onceflow.Stream) -> None:
    """Emit each pair as one record. A bid may arrive before its auction."""
    async for batch in stream.batches():
        sides = batch.sides()
        rows = (frame_of(sides[0], "category")["category"] == 10).arg_true()
        await chosen.send_batch(described(sides, rows))
