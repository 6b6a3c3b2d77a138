"""Windows whose callback writes rows, and a table behind a sorted ``send()``, for a rescale."""

import os

import onceflow
from onceflow.sinks import SQLite

app = onceflow.App(
    "keep-grown",
    broker=os.environ["BROKER"],
    datadir=os.environ["DATA"],
    outbox_retention="9999d",
)
sales, relayed, chained = (
    app.topic(name, key_type=str, value_serializer="json", idle_after=10**9)
    for name in ("sales", "relayed", "chained")
)
columns = {"shop": "TEXT", "start": "INTEGER", "total": "INTEGER"}
report = SQLite("report.db", table="minutes", create_table=columns, name="report")


async def close(key, total):
    yield {"shop": key[0], "start": int(key[1][0]), "total": total}


minutes = app.Table("minutes", default=int, on_window_close=close, sink=[report]).tumbling(
    60, grace=10
)
previous = app.Table("previous")


@app.agent(sales, name="sell")
async def sell(stream):
    async for shop, n in stream.items():
        minutes[shop] += n
        await relayed.send(key="all", value=n)


@app.agent(relayed, name="chain", order="time")
async def chain(stream):
    async for key, n in stream.items():
        await chained.send(key=key, value=[n, previous.get(key)])
        previous[key] = n
