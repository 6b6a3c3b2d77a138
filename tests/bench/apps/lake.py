"""Copies a topic to an Iceberg table in the working directory; BENCH_LAYOUT selects the agent."""

from __future__ import annotations

import os
import time
from pathlib import Path

import onceflow
from bench.peers.bare_iceberg_program import SCHEMA, TABLE, catalog_in
from onceflow.sinks import Iceberg

app = onceflow.App(
    os.environ["BENCH_GROUP"],
    broker=os.environ["BENCH_BROKER"],
    topic_partitions=int(os.environ["BENCH_PARTITIONS"]),
    topic_replication_factor=1,
    web_enabled=False,
)
source = app.topic(os.environ["BENCH_IN"], value_serializer="json")
lake = Iceberg(
    TABLE, catalog=catalog_in(Path.cwd()), commit_interval=float(os.environ["BENCH_INTERVAL_S"])
)


async def arrow(stream):
    async for batch in stream.batches():
        yield batch.to_arrow(SCHEMA).select(SCHEMA.names)


async def dicts(stream):
    async for row in stream:
        yield row


async def misfits(stream):
    """Yield 1% of the rows with a value that does not fit, spread over all partitions."""
    async for row in stream:
        yield row if row["id"] % 500 >= 5 else row | {"a": "text"}


async def timed(stream):
    """Also send the time at which each record is processed."""
    output = app.topic(os.environ["BENCH_OUT"], value_serializer="json")
    async for row in stream:
        await output.send(value=time.monotonic())
        yield row


AGENTS = {"arrow": arrow, "dicts": dicts, "misfits": misfits, "timed": timed}
app.agent(source, sink=[lake])(AGENTS[os.environ["BENCH_LAYOUT"]])
