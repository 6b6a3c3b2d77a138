"""``sink=`` of tables and timers, on the engine over a log in memory."""

from __future__ import annotations

import json
import operator
import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pyarrow as pa
import pytest

import onceflow
from harness.awaiting import until
from onceflow.errors import ConfigError
from onceflow.sinks import Delete, PostgreSQL, SQLite
from onceflow.testing import TopologyDriver, WorkerFailed

NOON_S = 1_766_232_000


def table(name):
    return PostgreSQL("host=localhost", table=name, create_table={"who": "text"})


def new_app():
    """An app with windows, sessions and timers that write into sinks."""
    app = onceflow.App("rows", topic_partitions=2)
    clicks = app.topic("clicks", key_type=str, value_type=int)

    async def minute_over(key, clicks):
        yield {"who": key[0], "from": key[1][0], "clicks": clicks}

    def visit_over(key, clicks):
        yield {"who": key[0], "clicks": clicks}
        yield {"who": f"{key[0]} again", "clicks": clicks}

    async def remind(who, clicks):
        for _ in range(clicks):
            yield {"who": who}

    minutes = app.Table("minutes", default=int, on_window_close=minute_over, sink=table("minutes"))
    minutes = minutes.tumbling(60, grace=10)
    visits = app.Table("visits", default=int, on_window_close=visit_over, sink=[table("visits")])
    visits = visits.session(gap=100, grace=10, merge=operator.add)
    reminders = SQLite("letters.db", table="letters", create_table={"who": "TEXT"})
    timers = app.Timers("timers", on_due=remind, sink=reminders, grace=10)

    @app.agent(clicks)
    async def count(stream):
        async for event in stream.events():
            minutes[event.key] += event.value
            visits[event.key] += event.value
            timers.set(event.key, at=event.timestamp + 500, value=event.value)

    return app


async def test_rows_of_windows_sessions_and_timers_reach_their_sinks(tmp_path):
    async with TopologyDriver(new_app(), tmp_path) as driver:
        for who, at_s in (("ann", 0), ("ann", 50), ("ann", 70), ("ben", 0)):
            await driver.feed("clicks", 2, key=who, timestamp=NOON_S + at_s)
        await driver.advance(1_000)
        rows = {
            name: sorted(
                list(json.loads(each.value).values()) for each in driver.outputs(f"sink-{name}")
            )
            for name in ("minutes", "visits", "letters")
        }
    assert rows == {
        "minutes": [["ann", NOON_S, 4], ["ann", NOON_S + 60, 2], ["ben", NOON_S, 2]],
        "visits": [["ann", 6], ["ann again", 6], ["ben", 2], ["ben again", 2]],
        "letters": [["ann"], ["ann"], ["ben"], ["ben"]],
    }


async def test_a_row_and_a_deletion_reach_the_sink_as_they_were_yielded(tmp_path):
    app = onceflow.App("rows", topic_partitions=1)
    clicks = app.topic("clicks", key_type=str, value_type=int)
    columns = {"who": "TEXT", "at": "TEXT", "euros": "TEXT", "seconds": "REAL"}
    sink = SQLite(tmp_path / "x.db", table="t", key=["who"], create_table=columns)
    noon = datetime.fromtimestamp(NOON_S, UTC)

    def remind(who, step):
        if step == 1:
            yield pa.table({"who": [who], "at": [noon], "euros": [Decimal("7.50")]})
            yield {"who": "ben", "seconds": timedelta(seconds=90)}
        else:
            yield [Delete("ben")]

    timers = app.Timers("timers", on_due=remind, sink=sink, grace=10)

    @app.agent(clicks)
    async def count(stream):
        async for event in stream.events():
            timers.set(event.key, at=event.timestamp + 500, value=event.value)

    def stored():
        with closing(sqlite3.connect(tmp_path / "x.db")) as client:
            return client.execute("SELECT * FROM t ORDER BY who").fetchall()

    ann = ("ann", str(noon), "7.50", None)
    async with TopologyDriver(app, tmp_path / "state", sinks="real") as driver:
        for step, expected in ((1, [ann, ("ben", None, None, 90.0)]), (2, [ann])):
            await driver.feed("clicks", step, key="ann", timestamp=NOON_S + step * 1_000)
            await driver.advance(1_000)
            await until(lambda expected=expected: stored() == expected)


async def yields_nothing(key, value):
    pass


@pytest.mark.parametrize("callback", [None, yields_nothing])
def test_a_sink_without_rows_is_rejected(callback):
    app = onceflow.App("rows")
    with pytest.raises(ConfigError, match="Yield the rows from the callback"):
        app.Table("minutes", default=int, on_window_close=callback, sink=table("minutes"))


async def test_rows_without_a_sink_are_rejected_at_the_start(tmp_path):
    app = onceflow.App("rows", topic_partitions=1)

    async def yields(key, value):
        yield {"who": key}

    app.Table("minutes", default=int, on_window_close=yields).tumbling(60, grace=10)
    with pytest.raises(WorkerFailed, match=r"exit code 2.*sink="):
        async with TopologyDriver(app, tmp_path):
            pass
