"""An aborted call keeps its idempotency key between workers of 0.6.0 and of this release."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import uuid
from collections import defaultdict

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.kafka.topics import produce
from harness.releases.checkouts import python_path, unpack_release
from harness.waiting import until

pytestmark = [pytest.mark.kafka, pytest.mark.long]

PARTITIONS = 2
MAIN = "from onceflow.cli import main; main()"
PROGRAM = """
import os
import faust
import onceflow

NAME = os.environ["APP"]
app = onceflow.App(NAME, broker=os.environ["BROKER"], web_enabled=False, http="off")
orders = app.topic(NAME + "-orders", value_serializer="json")


def call(agent, order):
    key = faust.current_event().idempotency_key()
    with open("calls", "a") as file:
        print(os.environ["WORKER"], agent, order, key, file=file)
    if agent == "charge" and order.startswith(os.environ["WORKER"] + "-dies"):
        os._exit(9)


async def call_ahead(order):
    call("pay", order)


@app.agent(orders, name="charge")
async def charge(stream):
    async for order in stream:
        call("charge", order)


@app.agent(orders, name="pay", ahead=call_ahead)
async def pay(stream):
    async for _ in stream:
        pass
"""


class Shop:
    """Runs commands and workers. Those whose name begins with "old" run 0.6.0."""

    def __init__(self, bootstrap, directory):
        self.bootstrap = bootstrap
        self.directory = directory
        self.name = f"keys{uuid.uuid4().hex[:8]}"
        self.workers = {}
        self.environ = {"ONCEFLOW_SESSION_TIMEOUT_MS": "6000"}
        self._orders = 0
        unpack_release("0.6.0", directory / "former")
        (directory / "shop.py").write_text(PROGRAM)
        (directory / "calls").touch()
        admin = AdminClient({"bootstrap.servers": bootstrap})
        for created in admin.create_topics([NewTopic(f"{self.name}-orders", PARTITIONS)]).values():
            created.result()

    def start(self, name, words="worker shop:app"):
        environ = os.environ | {
            "APP": self.name,
            "BROKER": f"onceflow://{self.bootstrap}",
            "WORKER": name,
            "APP_DATADIR": str(self.directory / name),
            **self.environ,
        }
        if name.startswith("old"):
            environ["PYTHONPATH"] = python_path(self.directory / "former")
        with (self.directory / f"{name}.log").open("a") as log:
            command = [sys.executable, "-c", MAIN, *words.split()]
            self.workers[name] = subprocess.Popen(
                command, cwd=self.directory, env=environ, stdout=log, stderr=log
            )

    def run(self, name, words="worker shop:app --until-end"):
        self.start(name, words)
        assert self.workers.pop(name).wait() == 0, self.read_logs()

    def stop(self, name):
        self.workers[name].send_signal(signal.SIGTERM)
        assert self.workers.pop(name).wait() in (0, signal.SIGTERM), self.read_logs()

    def read_logs(self):
        return "\n".join(f"{e.name}: {e.read_text()[-3000:]}" for e in self.directory.glob("*.log"))

    def list_calls(self):
        return [each.split() for each in (self.directory / "calls").read_text().splitlines()]

    def send(self, label="order"):
        """Send an order to each partition, and return these orders."""
        self._orders += 1
        orders = [f"{label}-{self._orders}-{number}" for number in range(PARTITIONS)]
        records = ({"value": f'"{each}"', "partition": n} for n, each in enumerate(orders))
        produce(self.bootstrap, f"{self.name}-orders", records)
        return orders

    def process(self, dying=""):
        """Return the workers that process new orders, and whether the agents' keys differ."""
        orders = self.send(f"{dying}-dies" if dying else "order")

        def list_own():
            return [e for e in self.list_calls() if e[2] in orders and e[0] != dying]

        def is_done():
            for name, worker in self.workers.items():
                assert name == dying or worker.poll() is None, name
            return len({(agent, order) for _, agent, order, _ in list_own()}) == 2 * PARTITIONS

        until(is_done, self.read_logs)
        prefixes = {key.removeprefix(self.name).split("-")[1] for *_, key in list_own()}
        kind = "shared" if prefixes == {"orders"} else "mixed" if "orders" in prefixes else "scoped"
        return {each[0] for each in list_own()}, kind

    def wait_for(self, workers, kind):
        until(lambda: self.process() == (workers, kind), self.read_logs)

    def abort_call(self, worker):
        """Kill a worker in a call, which another one repeats. Return the kind of its key."""
        _, kind = self.process(dying=worker)
        assert self.workers.pop(worker).wait() == 9
        return kind

    def check_keys(self):
        keys = defaultdict(set)
        for _, agent, order, key in self.list_calls():
            keys[agent, order].add(key)
        assert {call: each for call, each in keys.items() if len(each) > 1} == {}


@pytest.fixture
def shop(kafka, tmp_path):
    made = Shop(kafka.bootstrap, tmp_path)
    yield made
    for worker in made.workers.values():
        worker.kill()
        worker.wait()


def test_an_aborted_call_keeps_its_key_in_a_rolling_upgrade_and_a_rollback(shop):
    shop.start("old1")
    shop.wait_for({"old1"}, "shared")
    shop.start("new1")
    shop.wait_for({"old1", "new1"}, "shared")
    assert shop.abort_call("new1") == "shared"

    shop.start("new2")
    shop.wait_for({"old1", "new2"}, "shared")
    assert shop.abort_call("old1") == "shared"
    shop.wait_for({"new2"}, "scoped")

    shop.start("old2")  # The rollback begins.
    shop.wait_for({"old2", "new2"}, "shared")
    assert shop.abort_call("new2") == "shared"

    shop.start("new3")  # The second upgrade begins.
    shop.wait_for({"old2", "new3"}, "shared")
    assert shop.abort_call("old2") == "shared"
    shop.wait_for({"new3"}, "scoped")
    shop.check_keys()


@pytest.mark.parametrize(
    ("has_ids", "protocol"), [(False, "classic"), (True, "classic"), (True, "consumer")]
)
def test_keys_switch_after_static_members_are_replaced(shop, has_ids, protocol):
    """Kafka keeps the client id of the replaced process. The third worker has no partition."""
    shop.environ = {"ONCEFLOW_SESSION_TIMEOUT_MS": "120000"} if protocol == "classic" else {}
    shop.environ["ONCEFLOW_GROUP_PROTOCOL"] = protocol
    slots = "abc" if has_ids else "a"

    def start(release, slot):
        shop.environ["APP_DATADIR"] = str(shop.directory / slot)
        if has_ids:
            shop.environ["ONCEFLOW_WORKER_ID"] = slot
        shop.start(release + slot)

    def list_members():
        group = admin.describe_consumer_groups([shop.name])[shop.name].result()
        return {each.member_id: each.client_id for each in group.members}

    admin = AdminClient({"bootstrap.servers": shop.bootstrap})
    for slot in slots:
        start("old", slot)
    until(lambda: shop.process() and len(list_members()) == len(slots), shop.read_logs)
    for slot in slots:
        assert shop.process()[1] == "shared"
        before = list_members()
        if has_ids:
            shop.stop(f"old{slot}")
        else:
            shop.workers[f"old{slot}"].kill()
            shop.workers.pop(f"old{slot}").wait()
        start("new", slot)
        until(lambda before=before: list_members().keys() - before.keys(), shop.read_logs)
    until(lambda: shop.process()[1] == "scoped", shop.read_logs)

    assert protocol == "consumer" or {*list_members().values()} == {"onceflow-0.6.0"}
    shop.check_keys()


def test_a_savepoint_of_the_last_release_repeats_the_keys_of_both(shop):
    shop.send()
    shop.run("old")
    shop.run("old", "savepoint create shop:app saved")
    (shop.directory / "calls").write_text("")
    for worker in ("old", "new", "new", "old", "new", "new"):
        shop.send()
        shop.run(worker)
    before = shop.list_calls()
    is_scoped = ["." in key for _, agent, _, key in before if agent == "charge"][::PARTITIONS]
    # A record that waited at an upgrade may have had a call.
    assert is_scoped == [False, False, True, False, False, True]

    shop.run("new", "savepoint restore shop:app saved --execute")
    shop.run("new")

    assert len(shop.list_calls()) == 2 * len(before)
    shop.check_keys()
