"""Batch (columnar) processing: aggregate many records per call with Apache Arrow.

A batch holds consecutive records of one partition. The agent aggregates the batch first, so it
updates the table once per customer instead of once per order.
"""

# pyarrow has no type annotations.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

import pyarrow as pa

import onceflow

app = onceflow.App("arrow-batches", broker="onceflow://localhost:9092", strict=True)
orders = app.topic("orders", key_type=str, value_serializer="json")  # keyed by customer
spent = app.Table("spent", default=int)
SCHEMA = pa.schema({"customer": pa.string(), "cents": pa.int64()})


@app.agent(orders)
async def add(stream: onceflow.Stream) -> None:
    """Sum each batch by customer, and add the sums to the table."""
    async for batch in stream.batches():
        columns = pa.Table.from_batches([batch.to_arrow(SCHEMA)])
        for row in columns.group_by("customer").aggregate([("cents", "sum")]).to_pylist():
            spent[row["customer"]] += row["cents_sum"]
