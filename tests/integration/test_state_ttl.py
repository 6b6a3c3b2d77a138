"""A table with a TTL on a real Kafka: a crash, a restore, queries, an audit and a rescale.

INV-TTL-1: the restore and the rescale must index every entry, or some would never expire.
INV-TTL-2: every deleted entry has exactly one row in the sink.
"""

from __future__ import annotations

import json
import sqlite3
import time
import urllib.error
import urllib.request
from contextlib import closing, suppress
from datetime import UTC, datetime

import pytest

from harness.commands.operated_app import AppWithWorkers, apps_in_folder
from harness.state.query_clients import HEADERS, TOKEN, free_ports
from harness.waiting import until
from harness.workers.fork_server import run_script, script
from onceflow.kafka.partitioner import partition_for

pytestmark = pytest.mark.kafka

SOURCE = """
    from onceflow.sinks import SQLite

    orders = app.topic(app.conf.id + "-in", key_type=str, value_type=int, idle_after=1e9)
    seen = app.topic(app.conf.id + "-seen", value_serializer="json", partitions=1)
    rows = SQLite(DATABASE, table="abandoned", create_table={"key": "TEXT", "cents": "INTEGER"})

    async def abandon(key, cents):
        yield {"key": key, "cents": cents}

    carts = app.Table("carts", default=int, ttl=100, on_expire=abandon, sink=rows)

    @app.agent(orders)
    async def add(stream):
        async for key, cents in stream.items():
            carts[key] += cents
            await seen.send(value=key)
"""
START_S = 1_700_000_000


class Shop(AppWithWorkers):
    def __init__(self, folder, kafka, app_id):
        self.database, token = folder / "carts.db", folder / "token"
        super().__init__(
            folder, kafka, app_id, SOURCE.replace("DATABASE", repr(str(self.database))), 1
        )
        token.write_text(TOKEN)
        [self.port] = free_ports(1)
        self.source, self.sent = self.topic(f"{app_id}-in"), 0
        self.environ = {
            "ONCEFLOW_HTTP": f"127.0.0.1:{self.port}",
            "ONCEFLOW_HTTP_STATE_TOKEN_FILE": str(token),
            "ONCEFLOW_STATE_HISTORY": "1h",
        }

    def order(self, keys, seconds, count=1):
        at_ms = (START_S + seconds) * 1000
        rows = [(key.encode(), b"1", partition_for(key.encode(), count), at_ms) for key in keys]
        self.program.send(self.source, rows)
        self.sent += len(rows)
        self.program.wait_values(f"{self.app_id}-seen", self.sent)

    def wait_for_rows(self, count):
        def read():
            with suppress(sqlite3.OperationalError), closing(sqlite3.connect(self.database)) as db:
                return sorted(db.execute("SELECT key, cents FROM abandoned"))
            return []

        until(lambda: len(read()) >= count, self.program.tails)
        return read()

    def query(self, key):
        url = f"http://127.0.0.1:{self.port}/state/carts/{key}"
        try:
            with urllib.request.urlopen(urllib.request.Request(url, headers=HEADERS)) as response:
                return json.load(response)["value"]
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    def get(self, key, *options, code=0):
        found = self.build_document("state", "get", "APP", "carts", key, *options, code=code)
        return [row["value"] for row in found["rows"]]


def test_entries_expire_once_and_on_time(tmp_path, kafka, unique):
    old, new = [f"old-{n}" for n in range(20)], [f"new-{n}" for n in range(20)]
    with apps_in_folder(tmp_path) as apps:
        apps.append(shop := Shop(tmp_path, kafka, unique("ttl")))
        worker = shop.program.start("first", **shop.environ)
        shop.order([*old, *new], 0)
        shop.order(new, 50)
        worker.kill()

        worker = shop.program.start("empty", **shop.environ)
        shop.order(new[:1], 50)
        assert shop.query("old-0") == 1
        time.sleep(1.1)
        before = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        shop.order(["clock"], 100)
        assert shop.wait_for_rows(20) == sorted((key, 1) for key in old)
        assert (shop.query("old-0"), shop.query("new-0")) == (404, 3)
        assert worker.stop() == 0

        assert (shop.get("old-0", code=1), shop.get("new-0")) == ([], [3])
        assert shop.get("old-0", "--at", before) == [1]
        audit = run_script([script("onceflow"), "audit", f"{shop.module}:app", "-o", "json"])
        assert audit.returncode == 0, audit.stdout + audit.stderr
        found = json.loads(audit.stdout)
        assert (found["differences"], found["unsteady"]) == ([], [])
        assert found["rows"]["carts"] >= len(old)

        shop.build_document(
            "rescale",
            "APP",
            f"{shop.source}=2",
            "--producers-stopped",
            "--record-key=carts=same",
            "--execute",
        )
        shop.program.start("empty", **shop.environ)
        assert {partition_for(key.encode(), 2) for key in new} == {0, 1}
        shop.order([f"tick-{n}" for n in range(8)], 149, 2)
        assert [shop.query(key) for key in new[1:]] == [2] * 19
        shop.order([f"tick-{n}" for n in range(8)], 150, 2)
        expected = [*((key, 1) for key in old), (new[0], 3), *((key, 2) for key in new[1:])]
        assert shop.wait_for_rows(40) == sorted(expected)
