"""Dead letters count once in a chain of versions, and ``upgrade finish`` removes old versions."""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
from contextlib import closing

import pytest
from confluent_kafka.admin import AdminClient

from harness.waiting import until
from harness.workers.app_workers import Program
from harness.workers.fork_server import script
from onceflow.state.coordinator_token import ensure_token_file
from onceflow.supervisor.embedded_coordinator import (
    build_coordinator_directory_args,
    run_embedded_coordinator,
)

pytestmark = pytest.mark.kafka

SOURCE = """
    import os, pathlib, onceflow
    from onceflow.sinks import Files, PostgreSQL, SQLite

    name, version = os.environ["APP"], int(os.environ["VERSION"])
    rebuild = os.environ.get("REBUILD", "").split()
    app = onceflow.App(
        name, version=version, broker=os.environ["BROKER"], topic_partitions=1, rebuild=rebuild
    )
    payments = app.topic(f"{name}-payments", key_type=str, value_serializer="json")
    balances = app.topic(f"{name}-balances", value_serializer="json")
    totals = app.topic(f"{name}-totals", value_serializer="json")
    balance, total = app.Table("balance", default=int), app.Table("total", default=int)
    table = {"table": "payments", "create_table": {"cents": "integer"}}
    sinks = [
        Files("files"), SQLite("rows.db", **table), PostgreSQL(os.environ["DATABASE"], **table)
    ]

    def check(cents):
        if pathlib.Path(f"{version}-fails-on-{cents}").exists():
            raise ValueError(cents)

    @app.agent(payments, name="book", on_error="dead_letter", retries_max=0, sink=sinks)
    async def book(stream):
        async for card, cents in stream.items():
            check(cents)
            balance[card] += cents
            await balances.send(value=balance[card])
            yield {"cents": cents}

    everyone = app.group_by(payments, lambda _: "all", name="all")

    @app.agent(everyone, name="add", on_error="dead_letter", retries_max=0)
    async def add(stream):
        async for cents in stream:
            check(cents)
            total["all"] += cents
            await totals.send(value=total["all"])
"""


class Bank:
    """The versions of one application."""

    def __init__(self, directory, bootstrap, name, database, coordinator):
        self.name, self.database, self.directory = name, database, directory
        self.program = Program(directory, SOURCE, bootstrap=bootstrap, app_id=name)
        self.admin = AdminClient({"bootstrap.servers": bootstrap})
        self.workers = {}
        self._settings = {}
        self._coordinator = coordinator

    def id(self, version):
        return self.name if version == 1 else f"{self.name}-v{version}"

    def _environment(self, version):
        return {
            "APP": self.name,
            "BROKER": f"onceflow://{self.program.bootstrap}",
            "DATABASE": self.database.dsn(),
            "ONCEFLOW_COORDINATOR": self._coordinator,
            "ONCEFLOW_COORDINATOR_TOKEN_FILE": str(
                ensure_token_file(self.directory / "coordinator")
            ),
            "VERSION": str(version),
            **self._settings.get(version, {}),
        }

    def launch(self, version, upgrade_from=None, rebuild=""):
        if upgrade_from is not None:
            flags = {"ONCEFLOW_UPGRADE_FROM": self.id(upgrade_from), "REBUILD": rebuild}
            self._settings[version] = flags
        self.workers[version] = self.program.start(f"v{version}", **self._environment(version))
        return self.workers[version]

    def start(self, version, upgrade_from=None, rebuild=""):
        self.launch(version, upgrade_from, rebuild).wait_log("task_running")

    def stop(self, version):
        assert self.workers[version].stop() == 0

    def bug(self, version, cents):
        """Return the file whose existence makes a version fail on an amount."""
        return self.directory / f"{version}-fails-on-{cents}"

    def run(self, version, line, code=0):
        """Run a command with the code of a version; return what it printed."""
        done = subprocess.run(
            [script("onceflow"), *line.replace("APP", "program:app").split()],
            env={**os.environ, **self._environment(version)},
            cwd=self.directory,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout if "-o json" in line else " ".join((done.stdout + done.stderr).split())

    def pay(self, *amounts):
        rows = [(b"ann", b"%d" % cents, 0, None) for cents in amounts]
        self.program.send(f"{self.name}-payments", rows)

    def expect(self, balances, totals=None):
        for topic, wanted in (("balances", balances), ("totals", totals or balances)):
            rows = self.program.wait_values(f"{self.name}-{topic}", len(wanted))
            assert [json.loads(value) for _, _, value in rows] == wanted

    def wait_dead_letters(self, version, count):
        self.program.wait_values(f"{self.id(version)}-dead-letter", count)

    def topics(self):
        return {each for each in self.admin.list_topics().topics if self.name in each}

    def groups(self):
        listed = self.admin.list_consumer_groups().result().valid
        return {each.group_id for each in listed if self.name in each.group_id}

    def scopes(self):
        """Return how many versions have bookkeeping in PostgreSQL, SQLite and the files sink."""
        with closing(sqlite3.connect(self.directory / "rows.db")) as rows:
            progress = rows.execute("select distinct scope from onceflow_progress").fetchall()
        markers = self.database.sql("select distinct scope from onceflow_markers")
        folders = [each for each in (self.directory / "files/.onceflow").iterdir() if each.is_dir()]
        return len(markers), len(progress), len(folders)


@pytest.fixture
def bank(kafka, unique, tmp_path, postgres_place):
    with run_embedded_coordinator(
        build_coordinator_directory_args(tmp_path / "coordinator")
    ) as coordinator:
        bank = Bank(tmp_path, kafka.bootstrap, unique("bank"), postgres_place, coordinator)
        yield bank
        bank.program.stop_all()


@pytest.mark.long
def test_a_dead_letter_counts_once_after_its_version_was_removed(bank):
    bank.bug(1, -10).touch()
    bank.start(1)
    bank.pay(100, -10, 5)
    bank.expect([100, 105])
    bank.start(2, upgrade_from=1)
    assert "--abandon" in bank.run(2, "upgrade finish APP", 2)
    bank.run(2, "upgrade cutover APP --execute")
    refusal = bank.run(2, "upgrade finish APP --execute", 4)
    assert "active members are" in refusal
    assert "2 records not yet replayed" in refusal

    bank.run(2, f"dlq replay APP --of {bank.name} --all --execute --accept superseded")
    bank.expect([100, 105, 95])
    bank.stop(1)
    before = bank.topics()
    plan = json.loads(bank.run(2, "upgrade finish APP -o json"))
    assert (bank.topics(), bank.scopes()) == (before, (2, 2, 2))
    bank.run(2, "upgrade finish APP --execute")
    declared = {f"{bank.name}-{each}" for each in ("payments", "balances", "totals")}
    until(lambda: {each for each in bank.topics() if bank.id(2) not in each} == declared)
    assert before - bank.topics() == {*plan["versions"][0]["topics"]}
    assert (bank.groups(), bank.scopes()) == ({bank.id(2)}, (1, 1, 1))
    assert "already finished" in bank.run(2, "upgrade finish APP --execute")
    assert bank.launch(1).wait() == 2
    assert "cannot be used again" in bank.workers[1].log()

    bank.start(3, upgrade_from=2, rebuild="balance total")
    bank.run(3, "upgrade cutover APP --execute")
    bank.pay(1)
    bank.expect([100, 105, 95, 96])


@pytest.mark.long
def test_a_failure_in_shadow_mode_is_repaired_without_output(bank):
    bank.start(1)
    bank.pay(100, 7, 8)
    bank.expect([100, 107, 115])
    for cents in (7, 8):
        bank.bug(2, cents).touch()
    bank.start(2, upgrade_from=1, rebuild="balance")
    bank.wait_dead_letters(2, 2)
    assert "given up" in bank.run(2, "upgrade cutover APP --execute", 4)
    bank.stop(1)
    for line in ("reset APP", f"rescale APP {bank.name}-payments=2"):
        assert "upgrade finish MODULE:APP --execute --abandon" in bank.run(1, line, 4)
    bank.start(1)

    bank.bug(2, 7).unlink()
    bank.run(2, "dlq replay APP 0:0 --execute --accept superseded")
    bank.stop(2)
    assert "1 dead-letter record can no longer" in bank.run(
        2, "reset APP --execute --accept repeated_rows"
    )
    assert "reprocessed" in bank.run(2, "dlq replay APP 0:1 --execute", 1)
    bank.start(2)
    bank.wait_dead_letters(2, 3)
    bank.bug(2, 8).unlink()
    bank.run(2, "dlq replay APP --all --execute --accept superseded")
    bank.run(2, "upgrade cutover APP --execute")
    bank.pay(1)
    bank.expect([100, 107, 115, 116])


@pytest.mark.long
def test_the_dead_letters_of_a_version_that_was_rolled_back_are_not_lost(bank):
    bank.start(1)
    bank.pay(100)
    bank.expect([100])
    bank.bug(2, 7).touch()
    bank.start(2, upgrade_from=1)
    bank.run(2, "upgrade cutover APP --execute")
    bank.pay(7)
    bank.wait_dead_letters(2, 2)
    bank.run(2, "upgrade rollback APP --execute")
    bank.run(2, "dlq replay APP --all --execute")
    bank.expect([100, 107])
    bank.stop(2)
    bank.run(2, "upgrade finish APP --execute")

    bank.start(3, upgrade_from=1)
    bank.stop(3)
    bank.run(1, "upgrade finish APP --abandon --execute")
    until(lambda: not any("-v" in each for each in bank.topics()))
    bank.start(4, upgrade_from=1, rebuild="balance total")
    bank.run(4, "upgrade cutover APP --execute")
    bank.pay(1)
    bank.expect([100, 107, 108])
