"""Query 18 (deduplication): the latest bid of each bidder on each auction."""

from __future__ import annotations

import onceflow
from nexmark.events import app, bids, frame_of

last_bids = app.topic("nexmark-q18", key_type=str, value_serializer="raw")
times = app.Table("times", default=int)


@app.agent(bids)
async def keep_last(stream: onceflow.Stream) -> None:
    """Emit each bid that is not older than the stored one. Consumers keep the last per key."""
    async for batch in stream.batches():
        frame = frame_of(batch, "auction", "bidder", "date_time").with_row_index("row")
        last = frame.sort("date_time", "row").unique(["auction", "bidder"], keep="last")
        newer: dict[str, int] = {}
        for row, auction, bidder, at_ms in last.rows():
            key = f"{bidder} {auction}"
            if at_ms >= times[key]:
                times[key] = at_ms
                newer[key] = row
        await last_bids.send_batch([batch.values[row] for row in newer.values()], keys=newer)
