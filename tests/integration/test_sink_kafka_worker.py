"""The Kafka sink in workers and commands. One broker serves as both clusters."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing

import pytest

from harness.commands.operated_app import AppWithWorkers, apps_in_folder
from harness.kafka.proxy import KafkaProxy
from harness.kafka.topics import committed_values, read_committed_records
from harness.waiting import until
from onceflow.sinks import Kafka
from onceflow.sinks.gid import Scope

pytestmark = [pytest.mark.kafka, pytest.mark.long]

BODY = """
from onceflow.sinks import Kafka, KafkaRecord

first_id = app.conf.id.removesuffix("-v2")
far = Kafka({bootstrap!r}, topic=first_id + "-far", name="far")
near = app.topic(first_id + "-near")

@app.agent(app.topic(first_id + "-in", value_serializer="json"), sink=[far], name="copy")
async def copy(stream):
    async for fields in stream:
        await near.send(value=1)
        if "size" in fields:
            fields = dict(value=os.urandom(fields["size"]))
        yield KafkaRecord(**fields)
"""


class Copier(AppWithWorkers):
    def __init__(self, folder, kafka, app_id, proxy):
        super().__init__(folder, kafka, app_id, BODY.format(bootstrap=proxy.bootstrap), 1)
        limits = {"message.timestamp.before.max.ms": "3600000", "max.message.bytes": "100000"}
        self.proxy, self.source = proxy, self.topic(f"{app_id}-in")
        self.far, self.near = self.topic(f"{app_id}-far", **limits), self.topic(f"{app_id}-near")

    def feed(self, *records):
        self.send(self.source, [(None, json.dumps(each).encode(), 0, None) for each in records])

    def wait_for(self, worker, topic, count):
        def are_there():
            assert worker.running, worker.tail()
            return len(read_committed_records(self.bootstrap, topic)) >= count

        until(are_there, worker.tail)

    def deliver(self, name, value):
        """Run a worker until the target has the values from 1 to ``value``."""
        self.feed({"value": value})
        worker = self.program.start(name)
        self.wait_for(worker, self.far, value)
        worker.stop()
        assert committed_values(self.bootstrap, self.far) == [b"%d" % (n + 1) for n in range(value)]

    def operate(self, *words):
        def is_group_empty():
            [group] = self.admin.describe_consumer_groups([self.app_id]).values()
            return not group.result().members

        until(is_group_empty)
        code, _, err = self.run(*words)
        assert code == 0, err

    def assert_stops(self, name, reason):
        worker = self.program.start(name)
        until(lambda: not worker.running, worker.tail)
        assert reason in worker.tail()


@pytest.fixture
def copier(kafka, unique, tmp_path):
    with KafkaProxy(kafka.bootstrap) as proxy, apps_in_folder(tmp_path) as apps:
        apps.append(Copier(tmp_path, kafka, unique("copier"), proxy))
        yield apps[0]


def test_rejected_records_are_dead_lettered(copier):
    old = {"value": 0, "timestamp": 1}
    copier.feed({"value": 1}, old, {"size": 983_900}, {"size": 999_900}, {"value": 2})
    worker = copier.program.start("one")
    copier.wait_for(worker, copier.far, 2)
    copier.wait_for(worker, f"{copier.app_id}-dead-letter", 3)
    worker.stop()
    assert committed_values(copier.bootstrap, copier.far) == [b"1", b"2"]


def test_worker_starts_during_an_outage_of_the_target(copier):
    copier.deliver("one", 1)
    copier.proxy.block()
    copier.feed({"value": 2})
    worker = copier.program.start("two")
    copier.wait_for(worker, copier.near, 2)
    copier.proxy.unblock()
    copier.wait_for(worker, copier.far, 2)
    assert committed_values(copier.bootstrap, copier.far) == [b"1", b"2"]


def test_worker_that_started_during_an_outage_outlives_a_missing_topic(copier):
    copier.deliver("one", 1)
    copier.proxy.block()
    copier.feed({"value": 2})
    worker = copier.program.start("two")
    copier.wait_for(worker, copier.near, 2)
    copier.delete(copier.far)
    copier.proxy.unblock()
    worker.wait_log("participant_unavailable.*does not exist")
    copier.feed({"value": 3})
    copier.wait_for(worker, copier.near, 3)


def test_lost_progress_stops_workers_until_delivery_is_resumed(copier, admin):
    copier.deliver("one", 1)
    copier.delete(f"onceflow-progress-{copier.far}")
    copier.assert_stops("two", "the target has no progress for its topic")
    copier.operate("outbox", "resume", "APP", "--to", "latest", "--execute")
    copier.deliver("three", 2)

    with closing(Kafka(copier.bootstrap, topic=copier.far, name="far")) as sink:
        sink.open(Scope.of(asyncio.run(admin.fetch_cluster_id()), copier.app_id))
        row = sink.progress()[0]
        sink.replace_progress(0, row, row._replace(offset=0))
    copier.assert_stops("four", "progress went back")


def test_delivery_continues_after_a_savepoint_a_rescale_and_a_reset(copier, tmp_path):
    copier.deliver("one", 1)
    copier.operate("savepoint", "create", "APP", str(tmp_path / "savepoint"))
    copier.operate("reset", "APP", "--to", "latest", "--execute")
    copier.deliver("two", 2)
    for _ in ("add the partitions", "finish"):
        copier.operate("rescale", "APP", f"{copier.source}=2", "--settle", "0", "--execute")
    copier.send(copier.source, [(None, b'{"value": 3}', 1, None)])
    copier.wait_for(copier.program.start("three"), copier.far, 3)
    assert committed_values(copier.bootstrap, copier.far) == [b"1", b"2", b"3"]


def test_new_version_continues_at_the_cutover(copier, tmp_path):
    new_version = {"APP": f"{copier.app_id}-v2", "ONCEFLOW_UPGRADE_FROM": copier.app_id}
    copier.feed({"value": 1})
    copier.wait_for(copier.program.start("old"), copier.far, 1)
    new = copier.program.start("new", **new_version)
    new.wait_log("task_running")
    copier.feed({"value": 2})
    module = tmp_path / f"{copier.module}.py"
    module.write_text(
        module.read_text().replace("App(APP,", "App(APP, version=2, upgrade_from=APP,")
    )
    until(lambda: copier.run("upgrade", "cutover", "APP", "--execute")[0] == 0, new.tail)
    copier.feed({"value": 3})
    copier.wait_for(new, copier.far, 3)
    assert committed_values(copier.bootstrap, copier.far) == [b"1", b"2", b"3"]


def test_check_fails_for_a_recreated_topic_until_delivery_is_resumed(copier):
    check = "check", "APP", "--sinks", "--no-probe", "--timeout", "600", "-o", "json"
    copier.deliver("one", 1)
    copier.delete(copier.far)
    copier.topic(copier.far)
    code, out, _ = copier.run(*check)
    assert (code, "sinks-kafka#deleted-topics" in str(out)) == (1, True)
    copier.assert_stops("two", "the target has no progress for its topic")
    copier.operate("outbox", "resume", "APP", "--to", "earliest", "--execute")
    copier.operate(*check)
    copier.deliver("three", 2)
