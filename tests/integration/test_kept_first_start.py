"""The first start after real workers of earlier releases keeps their data, or refuses."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from datetime import datetime, timedelta, timezone
from itertools import count

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.releases.checkouts import REPOSITORY, python_path, unpack_release
from harness.releases.versions import COMMITS
from harness.waiting import until
from harness.workers.app_workers import Program

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(900)]

MAIN = ("-c", "from onceflow.cli import main; main()")
"""The command line, as every release can start it."""
PLAIN_ID = b"00000000-0000-0000-0000-000000000007"
QUOTED_ID = b'"%b"' % PLAIN_ID

SOURCE = """
import asyncio, dataclasses, os, uuid
import onceflow

name = os.environ["NAME"]
app = onceflow.App(name, broker=os.environ["BROKER"], topic_partitions=1, web_enabled=False)
results = app.topic(name.upper(), key_type=uuid.UUID)

@dataclasses.dataclass
class Account:
    orders: int = 0

accounts = app.Table("accounts", value_type=Account, default=Account)

@app.agent(app.topic(name + "-in"))
async def count(stream):
    async for _ in stream:
        account = accounts["ann"] = Account(accounts["ann"].orders + 1)
        await results.send(key=uuid.UUID(int=7), value=account.orders)

async def send():
    await (await results.send(key=uuid.UUID(int=7), value=0))
"""


class Shop:
    """An application whose processes run any release, each with an empty data directory."""

    def __init__(self, directory, bootstrap, name):
        self._directory, self._name, self._numbers = directory, name, count()
        self._result_count, self.log = 0, ""
        self._topics = Program(directory, "", bootstrap=bootstrap, app_id=name)
        (directory / "shop.py").write_text(SOURCE)
        self.environ = {"NAME": name, "BROKER": f"onceflow://{bootstrap}"}
        self._admin = AdminClient({"bootstrap.servers": bootstrap})
        self.create(f"{name}-in")
        self.create(name.upper())

    def create(self, topic):
        self._admin.create_topics([NewTopic(topic, 1, 1)])[topic].result()

    def start(self, *arguments, release=None):
        place = self._directory / release if release else REPOSITORY
        if not place.exists():
            unpack_release(release, place)
        data = self._directory / f"data-{next(self._numbers)}"
        own = {"PYTHONPATH": python_path(place), "APP_DATADIR": str(data), "ONCEFLOW_HTTP": "off"}
        return subprocess.Popen(
            [sys.executable, *arguments],
            cwd=self._directory,
            env=os.environ | self.environ | own,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def python(self, *arguments, release=None, code=0):
        """Run a process to its end, and return its standard output."""
        with self.start(*arguments, release=release) as process:
            output, errors = process.communicate()
        self.log = output + errors
        assert process.returncode == code, self.log
        return output

    def command(self, name, *arguments, **options):
        return self.python(*MAIN, *name.split(), "shop:app", *arguments, **options)

    def send(self, value=b"1"):
        self._topics.send(f"{self._name}-in", [(b"ann", value, 0, None)])

    def run_worker(self, release):
        """Let a worker process one more record."""
        self.send()
        self.command("worker", "--until-end", release=release)

    def run_until_results(self, result_count, release):
        """Run a worker without closing windows or joins."""
        with self.start(*MAIN, "worker", "shop:app", release=release) as worker:
            try:
                until(lambda: len(self.results()) == result_count)
            finally:
                worker.terminate()
                worker.communicate()

    def process(self, release=None):
        """Run a worker, and return the key and value of its last result."""
        self.run_worker(release)
        results = self.results()
        assert len(results) > self._result_count, self.log
        self._result_count = len(results)
        return results[-1]

    def results(self, suffix=""):
        return [each[1:] for each in self._topics.read(self._name.upper() + suffix)]

    def check(self, code=0):
        """Return the level and the message of each finding about the upgrade."""
        output = self.command("check", "--no-probe", "-o", "json", code=code)
        findings = json.loads(output)["findings"]
        return [(e["level"], e["message"]) for e in findings if e["check"] == "compatibility"]


@pytest.fixture
def shop(tmp_path, kafka, unique):
    return Shop(tmp_path, kafka.bootstrap, unique("kept"))


@pytest.mark.parametrize(
    "releases", [["0.1.3"], ["0.1.3", "0.6.0"], ["0.2.0"], ["0.5.0"], ["0.6.0"]], ids=",".join
)
def test_state_and_keys_continue_through_an_upgrade_and_a_rollback(shop, releases):
    for release in releases:
        shop.process(release)
    has_changed = releases[0] < "0.4.0"
    [(level, message)] = shop.check()
    assert (level == "warning") == (f"rules of onceflow {releases[0]}" in message) == has_changed
    key = QUOTED_ID if releases[0] == "0.1.3" else PLAIN_ID
    *_, last = COMMITS
    for number, release in enumerate((None, last, None), len(releases) + 1):
        assert shop.process(release) == (key, b"%d" % number)
        assert ("rules_changed" in shop.log) == has_changed
        has_changed = False


def test_producers_and_commands_keep_the_facts(shop):
    shop.process("0.1.3")
    shop.python("-c", "import asyncio, shop; asyncio.run(shop.send())")
    assert shop.results()[-1] == (QUOTED_ID, b"0")
    shop.process()
    shop.command("state set", "accounts", "ann", '{"orders": 5}', "--execute")
    assert shop.process() == (QUOTED_ID, b"6")
    shop.command("reset", "--execute", "--accept", "lost_input")
    assert shop.process() == (QUOTED_ID, b"4")


def test_a_worker_stores_the_facts_again_if_their_topic_is_recreated(shop, kafka):
    shop.process("0.1.3")
    backup = f"{shop.environ['NAME']}-onceflow-positions"
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    shop.send()
    with shop.start(*MAIN, "worker", "shop:app") as worker:
        until(lambda: len(shop.results()) == 2)
        worker.send_signal(signal.SIGSTOP)
        admin.delete_topics([backup])[backup].result()
        until(lambda: backup not in admin.list_topics(timeout=60).topics)
        topic = NewTopic(backup, 1, 1, config={"cleanup.policy": "compact"})
        admin.create_topics([topic])[backup].result()
        worker.send_signal(signal.SIGCONT)
        assert "was deleted and recreated" in "".join(worker.communicate())
    assert shop.process() == (QUOTED_ID, b"3")


def test_a_worker_does_not_join_those_of_a_release_before_the_last(shop):
    shop.process("0.5.0")
    shop.send()
    with shop.start(*MAIN, "worker", "shop:app", release="0.5.0") as old:
        try:
            until(lambda: len(shop.results()) == 2)
            assert "run a release before 0.6.0" in shop.check()[0][1]
            shop.command("worker", code=2)
            assert "Stop them first" in shop.log
        finally:
            old.terminate()
            old.communicate()
    assert shop.process() == (PLAIN_ID, b"3")


SIGNED_SOURCE = """
import dataclasses, os
import onceflow, pydantic

name = os.environ["NAME"]
app = onceflow.App(name, broker=os.environ["BROKER"], topic_partitions=1, web_enabled=False)
results = app.topic(name.upper())

@(dataclasses if "IS_PLAIN" in os.environ else pydantic.dataclasses).dataclass
class Signed:
    signature: bytes

source = app.topic(name + "-in", key_type=str, value_type=Signed)
replies = app.topic(name + "-replies", key_type=str, value_serializer="json")

if "HAS_JOIN" in os.environ:
    @app.agent(app.join(source, replies, within=(0, 600), name="replied"))
    async def pair(stream):
        async for each, _ in stream:
            await results.send(value=each.signature + b" again")

@app.agent(source)
async def verify(stream):
    async for each in stream:
        await results.send(value=each.signature)

async def send():
    await (await source.send(key="ann", value=Signed(b"hello")))
"""


def test_records_of_dataclasses_are_refused_until_the_last_release_has_finished_them(
    shop, tmp_path
):
    (tmp_path / "shop.py").write_text(SIGNED_SOURCE)
    shop.send(b'{"signature":"aGVsbG8="}')
    shop.create(f"{shop.environ['NAME']}-replies")
    shop.run_until_results(1, "0.1.3")
    shop.send(b'{"signature":"aGVsbG8="}')
    level, message = shop.check(code=1)[-1]
    assert (level, "with bytes in base64" in message) == ("failure", True)
    shop.command("worker", "--until-end", code=4)
    shop.run_until_results(2, "0.6.0")
    shop.command("savepoint create", "before", release="0.6.0")
    produce = "import asyncio, shop; asyncio.run(shop.send())"
    shop.python("-c", produce, code=1)
    assert "Upgrade and start the workers first" in shop.log
    shop.command("worker", "--until-end")
    shop.python("-c", produce)
    shop.command("savepoint restore", "before", "--execute", code=4)
    assert "another form" in shop.log
    shop.command("worker", "--until-end")
    assert [value for _, value in shop.results()] == [b"hello"] * 3


def test_dataclasses_in_a_join_are_refused_until_they_are_plain(shop, tmp_path):
    (tmp_path / "shop.py").write_text(SIGNED_SOURCE)
    replies = f"{shop.environ['NAME']}-replies"
    shop.create(replies)
    shop.environ["HAS_JOIN"] = "1"
    shop.send(b'{"signature":"aGVsbG8="}')
    shop.run_until_results(1, "0.1.3")
    shop._topics.send(replies, [(b"ann", b"1", 0, None)])
    shop.command("worker", code=4)
    assert "The join replied can hold" in shop.log
    shop.environ["IS_PLAIN"] = "1"
    shop.command("worker", "--until-end")
    assert [value for _, value in shop.results()] == [b"hello", b"hello again"]


HOURLY_SOURCE = """
import os
import onceflow

name = os.environ["NAME"]
app = onceflow.App(name, broker=os.environ["BROKER"], topic_partitions=1, web_enabled=False)
results = app.topic(name.upper())

def find_time(event):
    return event.value + os.environ["OFFSET"]

hours = app.Table("hours", default=int).tumbling(3600, expires=86400).relative_to(find_time)

@app.agent(app.topic(name + "-in"))
async def count(stream):
    async for _ in stream:
        hours["ann"] += 1
        await results.send(value=hours["ann"].value())
"""


def test_local_windows_are_refused_and_continue_once_their_times_have_a_zone(shop, tmp_path):
    (tmp_path / "shop.py").write_text(HOURLY_SOURCE)
    shop.environ |= {"TZ": "JST-9", "OFFSET": "", "ONCEFLOW_COMPATIBILITY": "0.1.0"}
    now = datetime.now(timezone(timedelta(hours=9)))
    local_time = now.strftime('"%Y-%m-%dT%H:%M:%S"').encode()
    shop.send(local_time)
    shop.run_until_results(1, "0.6.0")
    del shop.environ["ONCEFLOW_COMPATIBILITY"]
    shop.command("worker", code=4)
    assert "bounds in local time" in shop.log
    for zone in ("UTC", "JST-9"):
        shop.environ |= {"TZ": zone, "OFFSET": "+09:00"}
        shop.send(local_time)
        shop.command("worker", "--until-end")
    assert [value for _, value in shop.results()] == [b"1", b"2", b"3"]


REGROUPED_SOURCE = """
import os
import onceflow

name = os.environ["NAME"]
app = onceflow.App(name, broker=os.environ["BROKER"], topic_partitions=1, web_enabled=False)
results = app.topic(name.upper())
counts = app.Table("counts", default=int)

@app.agent(app.topic(name + "-in", key_type=int, key_serializer="json"), name="count")
async def count(stream):
    async for key, _ in stream.group_by(lambda _: "1067", name="shop").items():
        counts[key] += 1
        await results.send(value=counts[key])
"""


def test_converted_keys_of_the_first_release_are_refused_until_they_are_recorded(shop, tmp_path):
    (tmp_path / "shop.py").write_text(REGROUPED_SOURCE)
    source = f"{shop.environ['NAME']}-in"
    shop._topics.send(source, [(b"7", b"1", 0, None)])
    shop.run_until_results(1, "0.1.0")
    shop._topics.send(source, [(b"7", b"1", 0, None)])
    shop.command("worker", code=4)
    assert "in which type the agent count got its keys" in shop.log
    shop.environ["ONCEFLOW_COMPATIBILITY"] = "0.1.0"
    shop.command("worker", "--until-end", release="0.6.0")
    del shop.environ["ONCEFLOW_COMPATIBILITY"]
    shop._topics.send(source, [(b"7", b"1", 0, None)])
    shop.command("worker", "--until-end")
    assert [value for _, value in shop.results()] == [b"1", b"2", b"3"]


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
            await results.send(key=event.key, value=[number, event.message.tp.topic])

for agent in os.environ["AGENTS"].split():
    declare(agent)
"""


def test_an_agent_whose_key_order_was_ignored_has_it_after_an_upgrade_and_a_rollback(
    shop, tmp_path
):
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
    assert run("0.6.0", "old")[0] == [True]
    for release in (None, "0.6.0", None):
        assert run(release, "old") == ([False], True)
