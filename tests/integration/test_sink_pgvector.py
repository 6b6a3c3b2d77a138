"""Vectors from agents and callbacks, in both deliveries of the PostgreSQL sink, on pgvector."""

from __future__ import annotations

import math

import numpy as np
import pyarrow as pa
import pytest

import onceflow
from onceflow.sinks import PostgreSQL
from onceflow.testing import TopologyDriver

pytestmark = pytest.mark.long

VECTOR = [0.5, 0.25, 1.0]
ACCEPTED = [
    {"id": 0, "v": VECTOR},
    {"id": 1, "v": np.array(VECTOR, "float32")},
    pa.table({"id": [2], "v": [VECTOR]}),
    pa.table({"id": [3], "v": pa.array([VECTOR], pa.list_(pa.float32(), 3))}),
    {"id": 4, "v": str(VECTOR)},
]
REJECTED = {
    "column 'v' has 2 dimensions instead of 3": {"id": 5, "v": np.zeros(2)},
    "column 'v' has nan at index 0": {"id": 6, "v": np.full(3, math.nan)},
    "out of range": {"id": 7, "v": [1e39, 0, 0]},
}
ROWS = [*ACCEPTED, *REJECTED.values(), {"id": 8, "v": None}]


def build_app(name, sink, source):
    app = onceflow.App(name, web_enabled=False, topic_partitions=1)

    async def on_due(_key, number):
        yield ROWS[number]

    timers = app.Timers("due", on_due=on_due, sink=sink)

    @app.agent(app.topic("in", value_type=int), sink=[sink])
    async def index(stream):
        async for event in stream.events():
            if source == "agent":
                yield ROWS[event.value]
            else:
                timers.set(str(event.value), at=event.timestamp, value=event.value)

    return app


@pytest.mark.parametrize("source", ["agent", "callback"])
@pytest.mark.parametrize("delivery", ["two_phase", "outbox"])
@pytest.mark.parametrize("key", [None, "id"])
@pytest.mark.parametrize("kind", ["vector", "halfvec"])
async def test_vectors_are_stored_or_rejected(pgvector, tmp_path, source, delivery, key, kind):
    pgvector.sql("CREATE EXTENSION IF NOT EXISTS vector")
    name = f"{source}_{delivery}_{key}_{kind}".lower()
    columns = {"id": "bigint", "v": f"{kind}(3)"}
    sink = PostgreSQL(pgvector.dsn(), table=name, key=key, delivery=delivery, create_table=columns)
    app = build_app(name, sink, source)
    async with TopologyDriver(app, tmp_path, sinks="real", settle_s=600) as driver:
        await driver.feed_many("in", [(None, number) for number in range(len(ROWS))])
        await driver.finish()
        errors = str([each.headers for each in driver.outputs(f"{name}-dead-letter")])
    if delivery == "outbox":
        errors += str(pgvector.sql("DELETE FROM onceflow_refused RETURNING *"))
    stored = pgvector.sql(f"SELECT v::text FROM {name} ORDER BY id")
    assert stored == [("[0.5,0.25,1]",)] * len(ACCEPTED) + [(None,)]
    assert [why for why in REJECTED if why not in errors] == []
