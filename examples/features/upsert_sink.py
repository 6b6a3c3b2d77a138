"""Upsert sink: keep the total of each customer in a SQLite table, exactly once.

Each dict that the agent yields is a row. With `key=`, a row replaces the row with the same key.
`PostgreSQL` and `MySQL` are used in the same way.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

import onceflow
from onceflow.sinks import SQLite

app = onceflow.App("upsert-sink", broker="onceflow://localhost:9092", strict=True)
orders = app.topic("orders", key_type=str, value_serializer="json")  # keyed by customer
spent = app.Table("spent", default=int)
totals = SQLite(
    "totals.db",
    table="totals",
    key=["customer"],
    create_table={"customer": "TEXT", "cents": "INTEGER"},
)


@app.agent(orders, sink=[totals])
async def store(stream: onceflow.Stream) -> AsyncIterator[dict[str, object]]:
    """Yield the customer's new total."""
    async for customer, order in stream.items():
        spent[customer] += order["cents"]
        yield {"customer": customer, "cents": spent[customer]}
