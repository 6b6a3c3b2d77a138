"""Two versions of a program with a two-phase sink, an outbox that rejects rows, and Iceberg."""

import os
from datetime import UTC, datetime
from decimal import Decimal

import pyarrow as pa

import onceflow
from onceflow.sinks import Files, Iceberg, SQLite

VERSION = int(os.environ["VERSION"])
app = onceflow.App(
    "keep-sinks",
    version=VERSION,
    broker=os.environ["BROKER"],
    datadir=os.environ["DATA"],
    topic_partitions=2,
    ignore_diagnostics=["record_key_elsewhere"],  # The archive's producer chose the partitions.
    outbox_retention="9999d",
    **({"upgrade_from": "keep-sinks"} if VERSION == 2 else {}),
)
payments = app.topic("payments", key_type=str, value_serializer="json")
totals = app.Table("totals", default=int)
lake = Iceberg(
    "keep.payments",
    catalog={"uri": "sqlite:///catalog.db", "warehouse": "lake"},
    commit_interval=3600,
)


@app.agent(
    payments,
    name="book",
    on_error="stop",
    sink=[Files("files", name="files"), SQLite("sqlite/keep.db", table="payments", name="db")],
)
async def book(stream):
    async for user, n in stream.items():
        if "FAIL" in os.environ:
            raise ValueError("leaves an exit record")
        totals[user] += n
        yield {"n": n, "total": Decimal(totals[user]).scaleb(-2)}


@app.agent(payments, name="archive", sink=[lake])
async def archive(stream):
    async for n in stream:
        row = {
            "n": n,
            "euros": Decimal(n).scaleb(-2),
            "at": datetime.fromtimestamp(n, UTC),
            "tags": [f"t{n % 3}"],
        }
        yield row if n % 25 else pa.Table.from_pylist([row])  # both forms of an outbox message
