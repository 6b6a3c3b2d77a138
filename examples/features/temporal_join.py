"""Temporal (as-of) join: convert each payment with the exchange rate at its event time.

`history=` makes the table versioned. A payment waits until the table has read the rates up to the
payment's timestamp.
"""

from __future__ import annotations

import onceflow

app = onceflow.App("temporal-join", broker="onceflow://localhost:9092", strict=True)
rate_changes = app.topic("rate-changes", key_type=str, value_serializer="json")  # keyed by currency
payments = app.topic("payments", key_type=str, value_serializer="json")  # keyed by currency
converted = app.topic("converted", key_type=str, value_serializer="json")
rates = app.Table("rates", history=86_400).follow(rate_changes)


@app.agent(payments)
async def convert(stream: onceflow.Stream) -> None:
    """Look up the version of the rate that was valid at the payment's timestamp."""
    async for currency, payment in stream.items():
        rate = rates[currency].value()
        await converted.send(key=currency, value={"euros": payment["amount"] * rate["euros"]})
