"""Iceberg sink: append orders to an Apache Iceberg table, exactly once, and query the table.

It needs the extra `onceflow[iceberg]`. The catalog is a SQLite file, and the table's files are in
the directory `lake`. `python iceberg_sink.py` creates the table if it is missing, and prints each
customer's total. Run it before and after the worker.
"""

# pyarrow has no type annotations.
# pyright: reportUnknownArgumentType=false, reportUnknownMemberType=false
# pyright: reportUnknownVariableType=false

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

from pyiceberg.catalog import load_catalog
from pyiceberg.partitioning import PartitionField, PartitionSpec
from pyiceberg.schema import Schema
from pyiceberg.transforms import DayTransform
from pyiceberg.types import LongType, NestedField, StringType, TimestamptzType

import onceflow
from onceflow.sinks import Iceberg

CATALOG = {"uri": "sqlite:///catalog.db", "warehouse": f"file://{Path.cwd()}/lake"}

app = onceflow.App("iceberg-sink", broker="onceflow://localhost:9092", strict=True)
orders = app.topic("orders", key_type=str, value_serializer="json")
lake = Iceberg("shop.orders", catalog=CATALOG, commit_interval=60)


@app.agent(orders, sink=[lake])
async def store(stream: onceflow.Stream) -> AsyncIterator[dict[str, object]]:
    """Yield one row per order. The sink parses the ISO 8601 text in `at`."""
    async for order in stream:
        yield {"at": order["at"], "customer": order["customer"], "cents": order["cents"]}


def create_table() -> None:
    """Create the table, partitioned by day. The sink never creates or alters it."""
    schema = Schema(
        NestedField(1, "at", TimestamptzType(), required=True),
        NestedField(2, "customer", StringType(), required=True),
        NestedField(3, "cents", LongType(), required=True),
    )
    by_day = PartitionSpec(PartitionField(1, 1000, DayTransform(), "day"))
    with load_catalog(**CATALOG) as catalog:
        catalog.create_namespace_if_not_exists("shop")
        catalog.create_table_if_not_exists("shop.orders", schema, partition_spec=by_day)


def query_totals() -> dict[str, int]:
    """Return the sum of each customer's orders in the table."""
    with load_catalog(**CATALOG) as catalog:
        rows = catalog.load_table("shop.orders").scan().to_arrow()
    sums = rows.group_by("customer").aggregate([("cents", "sum")]).sort_by("customer")
    return {row["customer"]: row["cents_sum"] for row in sums.to_pylist()}


if __name__ == "__main__":
    create_table()
    print(query_totals())  # noqa: T201
