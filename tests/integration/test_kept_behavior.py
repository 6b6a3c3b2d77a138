"""Real workers of earlier releases are recognized, and their applications keep their behaviour."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from itertools import count
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.releases.checkouts import REPOSITORY, python_path, unpack_release
from harness.releases.versions import COMMITS
from harness.workers.app_workers import Program
from onceflow.decisions.compatibility import CURRENT_RELEASE

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(900)]

SOURCE = """
import asyncio, dataclasses, os, uuid
import onceflow, pydantic

name = os.environ["NAME"]
app = onceflow.App(name, broker=os.environ["BROKER"], topic_partitions=1, web_enabled=False)
results = app.topic(name.upper(), key_type=uuid.UUID)

@dataclasses.dataclass
class Account:
    orders: int = 0
    derived: int = 0

    def __post_init__(self):
        self.derived = self.orders

class Result(pydantic.BaseModel):
    mean: float | None = float("nan")
    derived: int = 0

accounts = app.Table("accounts", value_type=Account) if os.environ["HAS_STATE"] else {}

@app.agent(app.topic(name + "-in"))
async def count(stream):
    async for _ in stream:
        account = Account()
        account.orders += 1
        accounts["ann"] = account
        await results.send(key=uuid.UUID(int=7), value=Result(derived=accounts["ann"].derived))

async def send():
    await (await results.send(key=uuid.UUID(int=7), value=Result()))
"""


class Shop:
    """An application whose processes run any release, each with an empty data directory."""

    def __init__(self, directory, bootstrap, name):
        self._directory, self._name, self._numbers = directory, name, count()
        self._result_count, self.log = 0, ""
        self._topics = Program(directory, "", bootstrap=bootstrap, app_id=name)
        (directory / "shop.py").write_text(SOURCE)
        self.environ = {"NAME": name, "BROKER": f"onceflow://{bootstrap}", "HAS_STATE": "1"}
        admin = AdminClient({"bootstrap.servers": bootstrap})
        admin.create_topics([NewTopic(f"{name}-in", 1, 1)])[f"{name}-in"].result()

    def python(self, *arguments, release=None):
        place = self._directory / release if release else REPOSITORY
        if not place.exists():
            unpack_release(release, place)
        data = self._directory / f"data-{next(self._numbers)}"
        own = {"PYTHONPATH": python_path(place), "APP_DATADIR": str(data), "ONCEFLOW_HTTP": "off"}
        ended = subprocess.run(
            [sys.executable, *arguments],
            cwd=self._directory,
            env=os.environ | self.environ | own,
            capture_output=True,
            text=True,
            check=False,
        )
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended

    def command(self, name, *arguments, release=None):
        script = Path(sys.executable).with_name("onceflow")
        return self.python(script, *name.split(), "shop:app", *arguments, release=release)

    def run_worker(self, release):
        """Let a worker process one more record."""
        self._topics.send(f"{self._name}-in", [(b"ann", b"1", 0, None)])
        ended = self.command("worker", "--until-end", release=release)
        self.log = ended.stdout + ended.stderr

    def process(self, release=None):
        """Run a worker, and return the key and value of its last result."""
        self.run_worker(release)
        results = self.results()
        assert len(results) > self._result_count, self.log
        self._result_count = len(results)
        return results[-1]

    def results(self, suffix=""):
        return [each[1:] for each in self._topics.read(self._name.upper() + suffix)]

    def check(self, release=None):
        """Return the release and the kept behaviours that ``onceflow check`` shows."""
        ended = self.command("check", "--no-probe", "-o", "json", release=release)
        findings = json.loads(ended.stdout)["findings"]
        own = [each for each in findings if each["check"] == "compatibility"]
        assert own[0]["level"] == "ok"
        self.warnings = {each["subject"]: each for each in own if each["level"] != "ok"}
        return [each["subject"] for each in own]


@pytest.fixture
def shop(tmp_path, kafka, unique):
    return Shop(tmp_path, kafka.bootstrap, unique("kept"))


@pytest.mark.parametrize(
    "releases",
    [
        ["0.1.3"],
        ["0.2.0"],
        ["0.3.0"],
        ["0.5.0"],
        ["0.6.0"],
        ["0.1.3", "0.2.0"],
        ["0.1.3", "0.2.0", "0.1.3"],
    ],
    ids=",".join,
)
def test_results_stay_those_of_the_last_release_through_upgrade_and_rollback(shop, releases):
    *_, expected = map(shop.process, releases)
    assert json.loads(expected[1])["derived"] == (releases[-1] == "0.1.3")
    shown = shop.check()
    assert (shown[0], "quoted_keys" in shown) == (releases[-1], "0.1.3" in releases)
    for release in (None, releases[-1], None):
        assert shop.process(release) == expected
        assert "ONCEFLOW_COMPATIBILITY" not in shop.log


def test_an_application_that_began_on_this_version_can_go_back_to_the_last_release(shop):
    """The last release finds a stored release that it does not know, and must leave it there."""
    *_, last = COMMITS
    expected = shop.process()
    for release in (last, None):
        assert shop.process(release) == expected
        assert "ONCEFLOW_COMPATIBILITY" not in shop.log
        assert shop.check(release) == [CURRENT_RELEASE]


@pytest.mark.parametrize("release", [*COMMITS][1:])
def test_a_stateless_application_is_recognized(shop, release):
    shop.environ["HAS_STATE"] = ""
    shop.run_worker(release)
    assert shop.check()[0] == release


def test_producers_and_copies_behave_as_the_workers(shop):
    shop.environ["HAS_STATE"] = ""
    expected = shop.process("0.1.3")
    shop.python("-c", "import asyncio, shop; asyncio.run(shop.send())")
    assert shop.results() == [expected] * 2
    shop.command("worker", "--until-end", "--into", "_copy")
    assert [value for _, value in shop.results("_copy")] == [expected[1]]


def test_the_stored_release_survives_commands_and_a_worker_of_another_release(shop):
    expected = shop.process("0.1.3")
    assert shop.process() == expected
    assert shop.process("0.2.0") != expected
    shop.command("state set", "accounts", "ann", '{"orders": 5}', "--execute")
    shop.command("reset", "--execute")
    assert shop.process() == expected
    assert "compatibility_differs" in shop.log
    options = "--record-key", "accounts=same", "--producers-stopped", "--execute"
    shop.command("rescale", f"{shop.environ['NAME']}-in=2", *options)
    assert shop.check()[0] == "0.1.3"


KEYED_SOURCE = """
import asyncio, os
import onceflow

name = os.environ["NAME"]
app = onceflow.App(name, broker=os.environ["BROKER"], topic_partitions=1, web_enabled=False)
source = app.topic(name + "-in", key_type=str)

def declare(agent):
    counts, results = app.Table(agent, default=int), app.topic(f"{name.upper()}-{agent}")

    @app.agent(source, name=agent, concurrency=20, in_order="key")
    async def count(stream):
        async for event in stream.events():
            number = counts[event.key] + 1
            await asyncio.sleep(0.01)
            counts[event.key] = number
            await results.send(key=event.key, value=[number, event.message.topic])

for agent in os.environ["AGENTS"].split():
    declare(agent)
"""


def test_only_an_added_agent_gets_key_order_through_upgrade_and_rollback(shop, tmp_path):
    (tmp_path / "shop.py").write_text(KEYED_SOURCE)
    source = f"{shop.environ['NAME']}-in"

    def run(release, agents):
        """Return whether the agents have read their input directly, and the last one's counts."""
        shop.environ["AGENTS"] = agents
        shop._topics.send(source, [(b"ann", b"1", 0, None)] * 49)
        shop.run_worker(release)
        results = [[json.loads(e[1]) for e in shop.results(f"-{a}")[-50:]] for a in agents.split()]
        first = results[-1][0][0]
        is_right = [count for count, _ in results[-1]] == [*range(first, first + 50)]
        return [each[-1][1] == source for each in results], is_right

    assert run("0.3.0", "old")[0] == [True]
    assert run("0.5.0", "old kept")[0] == [True, True]
    assert run(None, "old kept new") == ([True, True, False], True)
    shop.environ["ONCEFLOW_STRICT"] = "1"
    shop.check()
    assert shop.warnings.keys() == {"key_order_ignored", "tests"}
    assert shop.warnings["key_order_ignored"]["message"].endswith("agent old, agent kept")
    assert "0.3.0. Test the added agents (new) without it" in shop.warnings["tests"]["action"]
    del shop.environ["ONCEFLOW_STRICT"]
    assert run("0.5.0", "old kept new")[0] == [True, True, True]
    assert run(None, "old kept new") == ([True, True, False], True)
