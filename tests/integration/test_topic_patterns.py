"""A Faust program with ``pattern=`` on a real broker, with only its URL changed."""

from __future__ import annotations

import re

import pytest

from harness.commands.operated_app import OperatedApp, apps_in_folder
from harness.workers.app_workers import Program
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import commit_as_non_member
from onceflow.kafka.configuration import ClientConfig

pytestmark = pytest.mark.kafka

SOURCE = r"""
    import os
    import faust

    name = os.environ["APP"]
    app = faust.App(
        name, broker=os.environ["BROKER"], topic_partitions=2, topic_replication_factor=1,
        consumer_auto_offset_reset="latest",
    )
    orders = app.topic(pattern=name + r"\.", key_type=str, value_type=int)
    sums = app.topic(name + ".sums", key_type=str, value_type=int, partitions=1)
    totals = app.Table("totals", default=int)

    @app.agent(orders)
    async def add(stream):
        async for key, value in stream.items():
            totals[key] += value
            await sums.send(key=key, value=totals[key])
"""


class Orders:
    """Sends orders of one cent to the topics of the pattern, and checks the running sums."""

    def __init__(self, folder, kafka, app_id):
        self.admin = OperatedApp(folder, kafka, app_id, "")
        self.program = Program(
            folder, SOURCE, bootstrap=kafka.bootstrap, app_id=app_id, static=True
        )
        self.app_id, self.sent = app_id, 0

    def create(self, country):
        return self.admin.topic(f"{self.app_id}.{country}", 2)

    def send(self, topic, count):
        self.program.send(topic, [(b"%d" % n, b"1", n, None) for n in (0, 1)] * count)
        self.sent += count

    def expect_exact(self):
        rows = self.program.wait_values(f"{self.app_id}.sums", 2 * self.sent)
        for key in (b"0", b"1"):
            assert [int(v) for _, k, v in rows if k == key] == [*range(1, self.sent + 1)]


@pytest.fixture
def orders(tmp_path, kafka, unique):
    with apps_in_folder(tmp_path):
        made = Orders(tmp_path, kafka, unique("orders"))
        yield made
        made.program.stop_all()


def test_a_faust_program_picks_up_a_topic_under_a_kill(orders):
    program, german = orders.program, orders.create("de")
    orders.send(german, 5)
    of_faust = {Partition(german, n): (2, "") for n in (0, 1)}
    commit_as_non_member(ClientConfig(program.bootstrap), orders.app_id, of_faust)
    orders.sent -= 2
    worker = program.start("w0")
    orders.expect_exact()
    orders.send(french := orders.create("fr"), 2000)
    worker.wait_log(f"pattern_topic_joined.*{re.escape(french)}")
    orders.send(german, 2000)
    worker.kill()
    orders.send(orders.create("it"), 10)
    worker = program.start("w0")
    orders.expect_exact()
    assert worker.stop() == 0, worker.tail()
    orders.send(orders.create("es"), 10)
    assert program.run("w0").wait() == 0, program.tails()
    orders.expect_exact()


@pytest.mark.long
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_two_workers_outlast_deleted_and_recreated_topics(orders, protocol):
    program = orders.program
    program.static = False
    workers = [program.start(f"w{n}", ONCEFLOW_GROUP_PROTOCOL=protocol) for n in range(2)]
    for worker in workers:
        worker.wait_ready()
    for topic in (german := orders.create("de"), french := orders.create("fr")):
        orders.send(topic, 10)
    orders.expect_exact()
    orders.admin.make_again(french, 2)
    for topic in (french, german):
        orders.send(topic, 20)
    orders.expect_exact()
    orders.admin.delete(german)
    orders.send(french, 5)
    orders.expect_exact()
    orders.admin.delete(french)
    orders.send(orders.create("it"), 5)
    orders.expect_exact()
    assert [each.stop() for each in workers] == [0, 0], program.tails()
    assert all("pattern_topic_deleted" in each.log() for each in workers)
    logs = "".join(each.log() for each in workers)
    assert not re.findall(r'.*(?:pattern_records_lost|"critical"|Create the topic).*', logs)


@pytest.mark.long
def test_an_audit_begins_when_a_topic_last_joined(orders):
    program, history = orders.program, {"ONCEFLOW_STATE_HISTORY": "1h"}
    german = orders.create("de")
    for country in ("fr", "it"):
        worker = program.start("w0", **history)
        worker.wait_ready()
        orders.send(german, 5)
        orders.send(topic := orders.create(country), 5)
        orders.expect_exact()
        orders.send(topic, 5)
        orders.expect_exact()
        assert worker.stop() == 0, worker.tail()
    report = program.command("audit", APP=orders.app_id, **history)
    assert "changed entries compared: 2\nentries that differ: 0" in report
