"""Sliding window: raise an alert when a card spends more than 1,000 euros in ten minutes.

A sliding window ends at the current record, so its value is available immediately.
"""

from __future__ import annotations

import operator

import onceflow

app = onceflow.App("sliding-window", broker="onceflow://localhost:9092", strict=True)
payments = app.topic("payments", key_type=str, value_serializer="json")  # keyed by card
alerts = app.topic("alerts", key_type=str, value_type=int)
spent = app.Table("spent", default=int).sliding(600, merge=operator.add, grace=10)


@app.agent(payments)
async def check_limit(stream: onceflow.Stream) -> None:
    """Compare the sum of the last ten minutes with the limit."""
    async for card, payment in stream.items():
        spent[card] += payment["cents"]
        total = spent[card].value()
        if total > 100_000:
            await alerts.send(key=card, value=total)
