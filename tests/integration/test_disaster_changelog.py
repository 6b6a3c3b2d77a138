"""The procedures of the disaster recovery guide for a changelog that has lost records."""

from __future__ import annotations

import json
import os
import re
import shutil

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from harness.releases.checkouts import REPOSITORY
from harness.waiting import until
from harness.workers.app_workers import Program, Worker
from harness.workers.fork_server import script
from onceflow.localkafka import LocalKafka

pytestmark = [pytest.mark.kafka, pytest.mark.long]

GUIDE = (REPOSITORY / "app/docs/disaster-recovery.md").read_text("utf-8")

KEEP_TABLES = "reset shop:app --keep-tables --to kept --execute"

SOURCE = """
    import os
    import faust

    app = faust.App(
        os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=1,
        consumer_auto_offset_reset="earliest",
    )
    payments = app.topic(app.conf.id + "-in", key_type=str, value_serializer="json")
    totals = app.topic(app.conf.id + "-out", value_serializer="json")
    spent = app.Table("spent", default=int)

    @app.agent(payments)
    async def add(stream):
        async for card, cents in stream.items():
            spent[card] += cents
            await totals.send(value=spent[card])
"""


def read_commands(heading):
    section = GUIDE.split(f"### {heading}\n")[1].split("\n#")[0]
    return re.findall(r"^\$ onceflow (.*)", section, re.MULTILINE)


class GuideCommand(Worker):
    def command(self, program, environ):
        return [script("onceflow"), *environ["WORDS"].replace("shop:", f"{program}:").split()]


class Shop(Program):
    def __init__(self, directory, broker, app_id):
        super().__init__(directory, SOURCE, bootstrap=broker.bootstrap, app_id=app_id)
        self.broker, self.changelog, self.payments = broker, f"{app_id}-spent-changelog", 0
        self.environ = {"BROKER": f"onceflow://{broker.bootstrap}", "APP": app_id}
        self.admin = AdminClient({"bootstrap.servers": broker.bootstrap})

    def create_changelog(self, config):
        topic = NewTopic(self.changelog, 1, config=config)
        self.admin.create_topics([topic])[self.changelog].result()

    def pay(self, card, cents):
        self.payments += 1
        self.send(f"{self.app_id}-in", [(card.encode(), b"%d" % cents, 0, None)])
        return json.loads(self.wait_values(f"{self.app_id}-out", self.payments)[-1][2])

    def boot(self, machine):
        worker = self.start(machine)
        worker.wait_ready()
        return worker

    def expect_refusal(self, worker):
        assert worker.wait() == 4, worker.tail()
        assert "onceflow state repair" in worker.log(), worker.tail()

    def run_on(self, machine, words):
        """Run a command once the workers have left the group; return its exit code and output."""
        group = self.app_id
        until(lambda: not self.admin.describe_consumer_groups([group])[group].result().members)
        command = self._started(GuideCommand, machine, {**self.environ, "WORDS": words})
        return command.wait(), command.log()

    def rewrite_changelog(self, machine):
        dry_run, repair = read_commands("Rewrite the changelog from a store")
        for words in (dry_run, repair):
            code, output = self.run_on(machine, words)
            assert (code, "complete" in output) == (0, True), output

    def find_segment(self):
        (segment,) = self.broker.directory.rglob(f"{self.changelog}-0/*.log")
        return segment

    def truncate(self, size_bytes):
        segment = self.find_segment()
        self.broker.stop_broker()
        os.truncate(segment, size_bytes)
        for each in [*segment.parent.glob("*index"), *segment.parent.glob("*.snapshot")]:
            each.unlink()
        self.broker.start_broker()


@pytest.fixture(scope="module")
def broker():
    with LocalKafka(settings={"log.cleaner.backoff.ms": "200"}) as server:
        yield server


@pytest.fixture
def shop(broker, unique, tmp_path):
    made = Shop(tmp_path, broker, unique("shop"))
    yield made
    made.stop_all()


def test_a_tail_lost_under_a_running_worker_is_rewritten_from_its_store(shop):
    worker = shop.boot("a")
    shop.pay("ann", 10)
    shop.wait_values(shop.changelog, 1)
    size_bytes = shop.find_segment().stat().st_size
    assert shop.pay("ann", 90) == 100
    shop.truncate(size_bytes)
    shop.expect_refusal(worker)
    shop.expect_refusal(shop.start("b"))
    for words, expected in {
        "state get shop:app spent ann": 4,
        "state get shop:app spent ann --accept incomplete_state": 0,
        "state set shop:app spent ann 1 --execute": 4,
        f"rescale shop:app {shop.app_id}-in=2": 4,
        "handback shop:app": 4,
        "state repair shop:app --execute": 4,
    }.items():
        code, output = shop.run_on("b", words)
        assert (code, "has lost committed records" in output) == (expected, True), output
    shop.rewrite_changelog("a")
    shop.boot("b")
    assert shop.pay("ann", 1) == 101


def test_a_deleted_topic_is_rewritten_from_a_store(shop):
    worker = shop.boot("a")
    shop.pay("ann", 100)
    worker.stop()
    shop.admin.delete_topics([shop.changelog])[shop.changelog].result()
    for _topic in ("missing", "recreated by the worker"):
        code, output = shop.run_on("a", KEEP_TABLES)
        assert (code, "Its table cannot be kept" in output) == (4, True), output
        shop.expect_refusal(shop.start("a"))
    shop.rewrite_changelog("a")
    shop.boot("a")
    assert shop.pay("ann", 1) == 101


def test_a_table_can_be_emptied_on_purpose_by_deleting_its_changelog(shop):
    worker = shop.boot("a")
    shop.pay("ann", 100)
    worker.stop()
    shop.admin.delete_topics([shop.changelog])[shop.changelog].result()
    shop.expect_refusal(shop.start("a"))
    for words in (*read_commands("If no store is complete"), KEEP_TABLES):
        code, output = shop.run_on("b", words)
        assert code == 0, output
    shop.boot("b")
    assert shop.pay("ann", 1) == 1


@pytest.mark.parametrize("way", ["accept", "reset"])
def test_an_application_without_a_complete_copy_continues_only_on_request(shop, way):
    shop.create_changelog({"cleanup.policy": "compact,delete", "retention.ms": "-1"})
    worker = shop.boot("a")
    shop.pay("ann", 1000), shop.pay("bob", 5)
    worker.stop()
    shutil.rmtree(worker.directory)
    for deleted in shop.admin.delete_records([TopicPartition(shop.changelog, 0, 1)]).values():
        deleted.result()
    shop.expect_refusal(shop.start("a"))
    (accept,) = read_commands("If no store is complete")
    code, output = shop.run_on("a", accept if way == "accept" else "reset shop:app --execute")
    assert code == 0, output
    shop.payments *= 1 if way == "accept" else 2
    shop.boot("a")
    assert (shop.pay("ann", 1), shop.pay("bob", 1)) == (1 if way == "accept" else 1001, 6)
