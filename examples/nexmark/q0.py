"""Query 0 (pass-through): every bid, without its channel and URL."""

from __future__ import annotations

import onceflow
from nexmark.events import app, bids, frame_of, lines_of

copies = app.topic("nexmark-q0", value_serializer="raw")


@app.agent(bids)
async def copy(stream: onceflow.Stream) -> None:
    """Forward each bid."""
    async for batch in stream.batches():
        frame = frame_of(batch, "auction", "bidder", "price", "date_time", "extra")
        await copies.send_batch(lines_of(frame))
