"""An ordinary agent with one row per customer: how many events it had, and the last one's text.

With BENCH_LAYOUT the row is of a window of a day, or of a session.

faust -A bench.apps.rows worker
"""

from __future__ import annotations

import os

import faust

from bench.apps.phases import write_phases

app = faust.App(
    os.environ["BENCH_GROUP"],
    broker=os.environ["BENCH_BROKER"],
    datadir=os.environ["BENCH_DATA"],
    topic_partitions=4,
    topic_replication_factor=1,
    consumer_auto_offset_reset="earliest",
    web_enabled=False,
)
write_phases(app)


class Visit(faust.Record, serializer="json"):
    """One event of the input."""

    customer: str
    text: str


DAY_S = 86_400.0
LAYOUT = os.environ["BENCH_LAYOUT"]
rows = app.Table("rows", default=lambda: (0, ""), partitions=4)
if LAYOUT == "window":
    rows = rows.tumbling(DAY_S)
elif LAYOUT == "session":
    rows = rows.session(DAY_S, merge=lambda former, latter: [former[0] + latter[0], latter[1]])


async def keep(stream):
    """Keep the row of each customer."""
    async for visit in stream:
        count, _ = rows.get(visit.customer) or (0, "")
        rows[visit.customer] = [count + 1, visit.text]


async def keep_by_time(stream):
    """Keep the row of each customer in the window or session of the event."""
    async for visit in stream:
        count, _ = rows[visit.customer].value()
        rows[visit.customer] = [count + 1, visit.text]


app.agent(app.topic(os.environ["BENCH_IN"], key_type=bytes, value_type=Visit))(
    keep_by_time if LAYOUT else keep
)
