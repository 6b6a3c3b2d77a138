"""An ordinary agent that counts the events of each id. BENCH_TTL_MS gives its table a TTL.

onceflow worker bench.apps.expiring:app
"""

from __future__ import annotations

import os
from datetime import timedelta

import onceflow

TTL_MS = int(os.environ["BENCH_TTL_MS"])

app = onceflow.App(
    os.environ["BENCH_GROUP"],
    broker=os.environ["BENCH_BROKER"],
    datadir="state",
    topic_partitions=4,
    web_enabled=False,
    http="off",
)
counts = app.Table("counts", default=int, ttl=timedelta(milliseconds=TTL_MS) if TTL_MS else None)


@app.agent(app.topic(os.environ["BENCH_IN"], key_type=bytes))
async def count(stream):
    """Read the entry of each id, and then write it."""
    async for event in stream:
        counts[event["id"]] += 1
