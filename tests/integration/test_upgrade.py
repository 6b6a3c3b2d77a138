"""Blue/green upgrades with ``onceflow upgrade``: carried and rebuilt tables, chains, releases."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from contextlib import closing

import pytest

from harness.releases.checkouts import python_path, unpack_release
from harness.waiting import until
from harness.workers.app_workers import Program
from harness.workers.fork_server import script
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.configuration import ClientConfig

pytestmark = pytest.mark.kafka

SOURCE = """
    import os, onceflow

    name, version = os.environ["APP"], int(os.environ["VERSION"])
    app = onceflow.App(
        name, version=version, broker=os.environ["BROKER"], topic_partitions=1, web_enabled=False
    )
    payments, visits, out = (
        app.topic(f"{name}-{each}", key_type=str, value_serializer="json")
        for each in ("payments", "visits", "out")
    )
    balance, points = app.Table("balance", default=int), app.Table("points", default=int)

    @app.agent(payments, name="book")
    async def book(stream):
        async for card, cents in stream.items():
            balance[card] += cents
            await out.send(key="balance", value=[version, balance[card]])

    @app.agent(visits, name="reward")
    async def reward(stream):
        async for card, _ in stream.items():
            points[card] += version
            await out.send(key="points", value=[version, points[card]])
"""


class Bank:
    """The versions of one application, whose second table depends on the version."""

    def __init__(self, directory, bootstrap, name):
        self.name = name
        self.program = Program(directory, SOURCE, bootstrap=bootstrap, app_id=name)
        self.processes = []
        self._results = 0

    def id_of(self, version):
        return self.name if version == 1 else f"{self.name}-v{version}"

    def start(self, version, *options, release=None):
        with (self.program.directory / f"v{version}.log").open("a") as log:
            words = ["worker", "program:app", *options]
            self.processes.append(self._spawn(version, words, release, stdout=log, stderr=log))
        return self.processes[-1]

    def _spawn(self, version, words, release, *, environ=(), **streams):
        environ = {
            **os.environ,
            **dict(environ),
            "APP": self.name,
            "VERSION": str(version),
            "BROKER": f"onceflow://{self.program.bootstrap}",
            "ONCEFLOW_HTTP": "off",
        }
        command = [script("onceflow")]
        if release is not None:
            environ["PYTHONPATH"] = python_path(release)
            command = [sys.executable, "-c", "from onceflow.cli import main; main()"]
        return subprocess.Popen(
            [*command, *words], env=environ, cwd=self.program.directory, text=True, **streams
        )

    def upgrade(self, version, step, *options, code=0):
        """Run a command; return its document, or its message if it is to fail."""
        words = ["upgrade", step, "program:app", *options, "-o", "json"]
        environ = {"ONCEFLOW_UPGRADE_FROM": self.id_of(version - 1)} if version > 1 else {}
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process = self._spawn(version, words, None, environ=environ, **pipes)
        self.processes.append(process)
        document, messages = process.communicate()
        assert process.returncode == code, messages
        return messages if code else json.loads(document)

    def results(self, cents):
        """Send a payment and a visit; return the version and value of each table's output."""
        for topic in ("payments", "visits"):
            self.program.send(f"{self.name}-{topic}", [(b"ann", b"%d" % cents, 0, None)])
        self._results += 2
        rows = self.program.wait_values(f"{self.name}-out", self._results)
        assert len(rows) == self._results
        return [json.loads(value) for _, _, value in sorted(rows[-2:])]

    def delete_payments(self, before):
        with closing(KafkaAdmin(ClientConfig(self.program.bootstrap, {}))) as admin:
            asyncio.run(admin.delete_records({Partition(f"{self.name}-payments", 0): before}))


@pytest.fixture
def bank(tmp_path, kafka, unique):
    made = Bank(tmp_path, kafka.bootstrap, unique("bank"))
    yield made
    for process in made.processes:
        process.kill()
        process.wait()


def test_state_is_carried_forth_and_back_although_its_input_was_deleted(bank):
    bank.start(1)
    assert bank.results(1000) == [[1, 1000], [1, 1]]
    bank.delete_payments(before=1)
    bank.start(2, "--upgrade-from", bank.name, "--rebuild", "points")
    dry_run = bank.upgrade(2, "cutover")
    assert (dry_run["active"], dry_run["is_executed"]) == (bank.name, False)
    tables = {each["name"]: each["treatment"] for each in dry_run["status"]["tables"]}
    assert tables == {"balance": "carried", "points": "rebuilt"}
    assert bank.upgrade(2, "cutover", "--execute")["active"] == bank.id_of(2)
    assert bank.results(1) == [[2, 1001], [2, 4]]
    assert bank.upgrade(1, "rollback", "--execute")["paused_s"] > 0
    assert bank.upgrade(2, "rollback", "--execute")["paused_s"] is None
    assert bank.results(10) == [[1, 1011], [1, 3]]
    bank.upgrade(1, "cutover", "--execute")
    assert bank.results(100) == [[2, 1111], [2, 8]]


@pytest.mark.long
def test_a_chain_of_versions_rolls_back_one_step_at_a_time(bank):
    bank.start(1)
    bank.results(1)
    for version in (2, 3):
        bank.start(version, "--upgrade-from", bank.id_of(version - 1))
        bank.upgrade(version, "cutover", "--execute")
        assert bank.results(1)[0] == [version, version]
    assert f"{bank.id_of(3)} is" in bank.upgrade(1, "rollback", "--execute", code=2)
    assert bank.upgrade(3, "rollback", "--execute")["active"] == bank.id_of(2)
    assert bank.upgrade(1, "rollback", "--execute")["active"] == bank.id_of(1)
    assert bank.results(1) == [[1, 4], [1, 7]]


@pytest.mark.long
def test_an_upgrade_that_release_0_1_3_began_is_completed(bank, tmp_path):
    release = tmp_path / "release"
    release.mkdir()
    unpack_release("0.1.3", release)
    bank.start(1, release=release)
    assert bank.results(1000) == [[1, 1000], [1, 1]]
    bank.start(2, "--after", bank.name, release=release)
    until(lambda: bank.upgrade(2, "status")["versions"][1]["workers"])
    for worker in bank.processes[:2]:
        worker.terminate()
        assert worker.wait() == 0
    first = bank.start(1)
    bank.start(2)
    bank.upgrade(2, "cutover", "--execute")
    assert bank.results(1) == [[2, 1001], [2, 4]]
    bank.upgrade(2, "rollback", "--execute")
    assert bank.results(10) == [[1, 1011], [1, 3]]
    bank.upgrade(2, "cutover", "--execute")
    first.terminate()
    assert first.wait() == 0
    bank.upgrade(2, "finish", "--execute")
    assert bank.results(100) == [[2, 1111], [2, 8]]
