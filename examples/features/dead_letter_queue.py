"""Error handling: retry a failing record, then move it to the dead-letter queue (DLQ).

The state changes of a failed attempt are rolled back. The DLQ is the topic `<app id>-dead-letter`;
`onceflow dlq list` shows its records.
"""

from __future__ import annotations

import onceflow

app = onceflow.App(
    "dead-letter-queue",
    broker="onceflow://localhost:9092",
    retries_max=2,
    strict=True,
)
transfers = app.topic("transfers", key_type=str, value_serializer="json")  # keyed by account
balances = app.Table("balances", default=int)


@app.agent(transfers, on_error="retry")
async def book(stream: onceflow.Stream) -> None:
    """Book a transfer, and fail if it overdraws the account."""
    async for account, transfer in stream.items():
        balances[account] += transfer["cents"]
        if balances[account] < 0:
            raise ValueError(f"account {account} would be overdrawn")
