"""Increments the entry of each event's key, and emits the event with the new value.

faust -A bench.apps.failover worker
"""

from __future__ import annotations

import os

import onceflow

app = onceflow.App(
    os.environ["BENCH_GROUP"],
    broker=os.environ["BENCH_BROKER"],
    datadir=os.environ["BENCH_DATA"],
    table_standby_replicas=int(os.environ.get("BENCH_REPLICAS", "1")),
    topic_partitions=int(os.environ["BENCH_PARTITIONS"]),
    topic_replication_factor=1,
    web_enabled=False,
)
source = app.topic(os.environ["BENCH_IN"], key_serializer="json", value_serializer="raw")
output = app.topic(os.environ["BENCH_OUT"], key_serializer="json", value_serializer="raw")
rows = app.Table("rows")


@app.agent(source)
async def increment(stream):
    async for key, event in stream.items():
        value = int(rows.get(key, -1)) + 1
        rows[key] = f"{value:036}"
        await output.send(key=key, value=b"%b %d" % (event, value))
