"""A blue/green cutover under load, followed by a rollback.

Both versions count the same orders in tables, in windows of different sizes and under new keys, and
write rows to files, SQLite and PostgreSQL. Whichever process is killed, each order has one result
and each timestamp is in one window.
"""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
import threading
import time
from collections import Counter
from contextlib import closing
from itertools import pairwise

import pytest

from harness.waiting import until
from harness.workers.app_workers import READ_S, Program
from harness.workers.fork_server import script

pytestmark = pytest.mark.kafka

SOURCE = """
    import os, onceflow
    from onceflow.sinks import Files, PostgreSQL, SQLite

    version, place, size_s = os.environ["VERSION"], os.environ["PLACE"], os.environ["SIZE_S"]
    app = onceflow.App(os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=2)
    orders = app.topic(place + "-orders", key_type=str, value_type=int)
    results = {
        name: app.topic(f"{place}-{name}", value_serializer="json")
        for name in ("counted", "closed", "grouped")
    }
    total, by_tens = app.Table("total", default=int), app.Table("by_tens", default=int)

    async def close(key, count):
        await results["closed"].send(value=[version, key[0], *key[1], count])

    window = app.Table("window", default=int, on_window_close=close)
    window = window.tumbling(float(size_s), grace=0)
    table = {"table": "orders", "create_table": {"number": "integer"}}
    rows = [
        Files(place + "-files"),
        SQLite(place + ".db", **table),
        PostgreSQL(os.environ["DATABASE"], **table),
    ]

    @app.agent(orders, sink=rows)
    async def count(stream):
        async for key, number in stream.items():
            total[key] += 1
            window[key] += 1
            await results["counted"].send(value=[version, number, key, total[key]])
            yield {"number": number}

    @app.agent(orders)
    async def group(stream):
        async for number in stream.group_by(lambda number: str(number % 10), name="tens"):
            by_tens[str(number % 10)] += 1
            await results["grouped"].send(value=[version, number, by_tens[str(number % 10)]])
"""


class Versions:
    """The two versions, and what is sent to them."""

    def __init__(self, directory, bootstrap, place, database):
        self.place, self.sent, self.is_over = place, 0, threading.Event()
        self.database = database
        self.program = Program(directory, SOURCE, bootstrap=bootstrap, app_id=place)
        self.workers, self.times_s = {}, []
        self._load = threading.Thread(target=self._send)

    def environment(self, version):
        """What tells the versions apart."""
        common = {
            "PLACE": self.place,
            "DATABASE": self.database.dsn(),
            "ONCEFLOW_COORDINATOR": "127.0.0.1:9",  # not needed here
        }
        if version == "old":
            return {"VERSION": "old", "SIZE_S": "2", **common}
        follows = {"APP": f"{self.place}-v2", "ONCEFLOW_AFTER": self.place}
        return {"VERSION": "new", "SIZE_S": "4", **common, **follows}

    def begin(self):
        """Start the old version, and send orders from then on."""
        self.start("old").wait_ready()
        self._load.start()
        self.wait_speaks("old")

    def _send(self):
        while not self.is_over.is_set():
            now_ms = int(time.time() * 1000)
            numbers = range(self.sent, self.sent + 20)
            rows = [(b"k%d" % (n % 5), b"%d" % n, None, now_ms) for n in numbers]
            self.program.send(f"{self.place}-orders", rows)
            self.sent += len(numbers)
            self.times_s.append(now_ms / 1000)
            time.sleep(0.05)

    def start(self, version):
        """Start the worker of a version, again perhaps."""
        worker = self.program.start(version, **self.environment(version))
        self.workers[version] = worker
        return worker

    def command(self, *options):
        """Start ``onceflow upgrade`` of the new version."""
        environ = {"BROKER": f"onceflow://{self.program.bootstrap}", **self.environment("new")}
        return subprocess.Popen(
            [script("onceflow"), "upgrade", *options, "program:app", "-o", "json"],
            env={**os.environ, **environ},
            cwd=self.program.directory,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def done(self, *options):
        """Run the command to its end; its document."""
        return ended(self.command(*options))

    def values(self, name):
        """Read a whole topic, after a pause: callers poll, and each read creates consumers."""
        time.sleep(READ_S)
        return [json.loads(v) for _, _, v in self.program.read(f"{self.place}-{name}", 2)]

    def wait_speaks(self, version):
        """Wait until a version sends results."""
        known = len(self.values("counted"))
        until(lambda: any(row[0] == version for row in self.values("counted")[known:]))

    def verify(self):
        """Stop the load, and compare everything with what was sent."""
        until(lambda: {row[0] for row in self.values("closed")} == {"old", "new"})
        self.is_over.set()
        self._load.join()
        until(lambda: len(self.values("grouped")) >= self.sent, self.program.tails)
        until(lambda: len(self.values("counted")) >= self.sent, self.program.tails)
        assert {worker.stop() for worker in self.workers.values()} == {0}
        every = [*range(self.sent)]
        counted = self.values("counted")
        assert sorted(row[1] for row in counted) == every
        assert sorted(row[1] for row in self.values("grouped")) == every
        for key, count in Counter(row[2] for row in counted).items():
            totals = [row[3] for row in counted if row[2] == key]
            assert sorted(totals) == [*range(1, count + 1)]
        self._verify_sinks(every)
        self._verify_windows()

    def _verify_sinks(self, every):
        folder = self.program.directory / f"{self.place}-files"
        lines = [
            line
            for path in folder.rglob("*.jsonl")
            if "prepared" not in path.parts
            for line in path.read_text().splitlines()
        ]
        assert sorted(json.loads(line)["number"] for line in lines) == every
        with closing(sqlite3.connect(self.program.directory / f"{self.place}.db")) as rows:
            found = [number for (number,) in rows.execute("select number from orders")]
        assert sorted(found) == every
        assert sorted(n for (n,) in self.database.sql("select number from orders")) == every

    def _verify_windows(self):
        rows = self.values("closed")
        assert {row[0] for row in rows} == {"old", "new"}
        for key in {row[1] for row in rows}:
            spans = sorted((row[2], round(row[3] + 0.1)) for row in rows if row[1] == key)
            for (_, end_s), (start_s, _) in pairwise(spans):
                assert end_s <= start_s, f"windows overlap: {spans}"
                # On a busy machine, the producer can pause for a whole window.
                missed = [at_s for at_s in self.times_s if end_s <= at_s < start_s]
                assert not missed, f"a window is missing: {spans}"


def ended(command):
    """Wait for the command; its document."""
    told, errors = command.communicate()
    assert command.returncode == 0, errors
    return json.loads(told)


@pytest.fixture
def versions(tmp_path, kafka, unique, postgres_place):
    made = Versions(tmp_path, kafka.bootstrap, unique("versions"), postgres_place)
    yield made
    made.is_over.set()
    made.program.stop_all()


def test_a_new_version_takes_over_and_the_old_one_comes_back(versions):
    versions.begin()
    versions.start("new").wait_ready()
    assert versions.done("cutover", "--execute")["active"] == f"{versions.place}-v2"
    assert [each["role"] for each in versions.done("status")["versions"]] == ["active", "inactive"]
    versions.wait_speaks("new")
    versions.done("rollback", "--execute")
    versions.wait_speaks("old")
    assert versions.done("rollback", "--execute")["paused_s"] is None
    versions.verify()


@pytest.mark.long
@pytest.mark.parametrize("role", ["finishes", "ready"])
@pytest.mark.parametrize("victim", ["old", "new", "command"])
def test_a_cutover_survives_the_kill_of_any_process(versions, victim, role):
    versions.begin()
    versions.start("new").wait_ready()
    command = versions.command("cutover", "--execute")
    changing = versions.workers["old" if role == "finishes" else "new"]
    changing.wait_log(f'"role":"{role}"')
    if victim == "command":
        command.kill()
        command.communicate()
        command = versions.command("cutover", "--execute")
    else:
        versions.workers[victim].kill()
        versions.start(victim)
    ended(command)
    versions.wait_speaks("new")
    versions.verify()


@pytest.mark.long
def test_the_old_version_is_reactivated_if_the_command_dies(versions):
    versions.begin()
    versions.start("new").wait_ready()
    command = versions.command("cutover", "--execute")
    versions.workers["old"].wait_log('"role":"finishes"')
    command.kill()
    command.communicate()
    versions.wait_speaks("old")
    versions.done("cutover", "--execute")
    versions.wait_speaks("new")
    versions.verify()


@pytest.mark.long
def test_a_cutover_waits_for_an_unresponsive_sink(versions):
    versions.begin()
    versions.start("new").wait_ready()
    rows = versions.program.directory / f"{versions.place}.db"
    with closing(sqlite3.connect(rows, isolation_level=None)) as other:
        other.execute("begin exclusive")
        command = versions.command("cutover", "--execute")
        versions.workers["old"].wait_log('"role":"finishes"')
        with pytest.raises(subprocess.TimeoutExpired):
            command.wait(3)
        other.execute("rollback")
    ended(command)
    versions.wait_speaks("new")
    versions.verify()
