"""``dlq replay`` does not let an old row replace a newer one in a sink with a key."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing

import pytest

from harness.commands.operated_app import AppWithWorkers, apps_in_folder
from harness.kafka.topics import committed_values
from harness.waiting import until

pytestmark = pytest.mark.kafka

BODY = """
from onceflow.sinks import SQLite

rows = SQLite({path!r}, table="addresses", key="name")

@app.agent(app.topic(app.conf.id + "-in", key_type=str, value_serializer="json"), sink=[rows])
async def store(stream):
    async for name, city in stream.items():
        yield dict(name=name, city=city.strip())
"""


def test_old_rows_are_left_out_whether_the_agent_or_the_database_failed(kafka, unique, tmp_path):
    path = str(tmp_path / "addresses.db")
    with closing(sqlite3.connect(path)) as database, apps_in_folder(tmp_path) as apps:
        database.executescript(
            "CREATE TABLE addresses (name TEXT PRIMARY KEY, city TEXT);"
            "CREATE TRIGGER closed BEFORE INSERT ON addresses WHEN new.city = 'Bonn' "
            "BEGIN SELECT RAISE(ABORT, 'no'); END"
        )
        app = AppWithWorkers(tmp_path, kafka, unique("moves"), BODY.format(path=path), 1)
        apps.append(app)
        moves = [("ann", 1), ("ann", "Paris"), ("bob", "Bonn"), ("bob", "Rom"), ("eve", "Bonn")]
        records = [(name.encode(), json.dumps(city).encode(), 0, None) for name, city in moves]
        app.send(app.topic(f"{app.app_id}-in"), records)
        worker = app.program.start("one")
        queue = f"{app.app_id}-dead-letter"
        worker.wait_log("outbox_refused")
        until(lambda: len(committed_values(app.bootstrap, queue)) == 3, worker.tail)
        database.execute("DROP TRIGGER closed")

        done = app.build_document("dlq", "replay", "APP", "--all", "--execute", code=1)

        found = sorted((bool(each["sink"]), each["standing"]) for each in done["letters"])
        assert found == [(False, "superseded"), (True, "ready"), (True, "superseded")]
        expected = {"ann": "Paris", "bob": "Rom", "eve": "Bonn"}
        until(lambda: dict(database.execute("SELECT * FROM addresses")) == expected, worker.tail)
