"""Rejected outbox messages that leave no room for the headers of a dead letter."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from harness.commands.operated_app import AppWithWorkers, apps_in_folder
from harness.kafka.topics import committed_values
from harness.waiting import until

pytestmark = [pytest.mark.kafka, pytest.mark.long]

BODY = """
from onceflow.sinks import SQLite

files = SQLite({path!r}, table="files")

@app.agent(app.topic(app.conf.id + "-in", value_serializer="json"), sink=[files], name="store")
async def store(stream):
    async for size in stream:
        yield dict(content=os.urandom(size))
"""
SIZES = [995_000, 999_600, 10]


def test_large_rejected_rows_are_dead_lettered_and_replayed(kafka, unique, tmp_path):
    path = str(tmp_path / "files.db")
    with closing(sqlite3.connect(path)) as database, apps_in_folder(tmp_path) as apps:
        database.executescript(
            "CREATE TABLE files (content BLOB);"
            "CREATE TRIGGER closed BEFORE INSERT ON files "
            f"BEGIN SELECT RAISE(ABORT, '{'no ' * 200}'); END"
        )
        app = AppWithWorkers(tmp_path, kafka, unique("files"), BODY.format(path=path), 1)
        apps.append(app)
        app.send(app.topic(f"{app.app_id}-in"), [(None, b"%d" % each, 0, None) for each in SIZES])
        worker = app.program.start("one")
        worker.wait_log("outbox_refused")

        def select(query):
            return [value for (value,) in database.execute(query)]

        told = "SELECT count(*) FROM onceflow_refused WHERE is_told"
        until(lambda: select(told) == [len(SIZES)], worker.tail)
        letters = committed_values(app.bootstrap, f"{app.app_id}-dead-letter")
        assert [each is not None for each in letters] == [True] * len(SIZES)

        database.execute("DROP TRIGGER closed")
        code, _, err = app.run("dlq", "replay", "APP", "--all", "--execute")
        assert code == 0, err
        until(
            lambda: select("SELECT length(content) FROM files ORDER BY 1") == sorted(SIZES),
            worker.tail,
        )
