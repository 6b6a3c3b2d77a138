"""State restoration at startup: resume, restore the missing changelog records, or rebuild."""

from __future__ import annotations

import json
import re
import shutil

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    ResourceType,
)

from harness.waiting import until
from harness.workers.app_workers import Program

pytestmark = pytest.mark.kafka

SOURCE = """
    import os
    import faust

    app = faust.App(
        os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=2,
        consumer_auto_offset_reset="earliest",
    )
    inputs = app.topic(app.conf.id + "-in", key_type=str, value_serializer="json")
    reports = app.topic(app.conf.id + "-out", value_serializer="json", partitions=1)
    totals = app.Table("totals", default=int)

    @totals.on_recover
    async def recovered():
        print("RECOVERED " + str(sorted(totals.items())))

    @app.agent(inputs)
    async def count(stream):
        async for key, value in stream.items():
            totals[key] += 1
            await reports.send(value=[value, totals[key]])

    if "MORE" in os.environ:
        @app.agent(app.topic(app.conf.id + "-more", value_serializer="json"))
        async def pass_on(stream):
            async for value in stream:
                await reports.send(value=value)
"""


@pytest.fixture
def program(kafka, unique, tmp_path):
    made = Program(
        tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=unique("restoring"), static=True
    )
    yield made
    made.stop_all()


def feed(program, first, number_of):
    """Send records over ten keys, and wait for their reports; returns all reports so far."""
    rows = [(b"k%d" % (n % 10), b"%d" % n, None, None) for n in range(first, first + number_of)]
    program.send(f"{program.app_id}-in", rows)
    found = program.wait_values(f"{program.app_id}-out", first + number_of)
    return sorted(json.loads(value) for _, _, value in found)


def counted(number_of):
    return [[n, n // 10 + 1] for n in range(number_of)]


def restored_records(worker):
    """Changelog records that the worker's last start replayed."""
    return int(re.findall(r"task_restored.*?\"records\":\s*(\d+)", worker.log())[-1])


@pytest.mark.long
def test_a_warm_start_replays_the_difference_and_a_killed_one_loses_nothing(program):
    worker = program.start("w")
    worker.wait_log("task_restored")
    assert feed(program, 0, 200) == counted(200)
    worker.stop()
    worker = program.start("w")
    assert feed(program, 200, 100) == counted(300)
    assert restored_records(worker) == 0, worker.tail()
    worker.kill()
    worker = program.start("w")
    assert feed(program, 300, 100) == counted(400)
    assert "store_rebuilt" not in worker.log()
    assert "RECOVERED [('k0', 30)" in worker.log()


def test_a_recreated_changelog_is_rejected_and_its_store_rebuilt_on_demand(program):
    worker = program.start("w")
    worker.wait_log("task_restored")
    assert feed(program, 0, 100) == counted(100)
    worker.stop()
    admin = AdminClient({"bootstrap.servers": program.bootstrap})
    names = "totals-changelog", "onceflow-positions"
    for gone in admin.delete_topics([f"{program.app_id}-{name}" for name in names]).values():
        gone.result(30)
    worker = program.start("w")
    assert worker.wait() == 4, worker.tail()
    assert "was deleted and recreated" in worker.log()
    (program.directory / "w" / "v1" / "onceflow" / "topics.json").unlink()
    worker = program.start("w")
    worker.wait_log("store_rebuilt")
    assert "deleted and recreated: its topic id" in worker.log()
    found = feed(program, 100, 10)
    assert found == [*counted(100), *([n, 1] for n in range(100, 110))]


def test_a_static_worker_without_its_directory_rejoins_and_reads_a_new_topic(program):
    """The group still holds the member of the previous process, which did not read that topic."""
    worker = program.start("w")
    worker.wait_log("task_restored")
    worker.stop()
    shutil.rmtree(worker.directory)
    program.start("w", MORE="yes").wait_ready()
    program.send(f"{program.app_id}-more", [(None, b"7", number, None) for number in (0, 1)])
    assert [value for _, _, value in program.wait_values(f"{program.app_id}-out", 2)] == [b"7"] * 2


def test_a_table_with_a_truncated_changelog_does_not_start_from_scratch(program):
    worker = program.start("w")
    feed(program, 0, 40)
    worker.stop()
    topic = f"{program.app_id}-totals-changelog"
    admin = AdminClient({"bootstrap.servers": program.bootstrap})
    settings = {"cleanup.policy": "delete", "retention.ms": "3600000"}
    changes = [
        ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
        for name, value in settings.items()
    ]
    resource = ConfigResource(ResourceType.TOPIC, topic, incremental_configs=changes)
    admin.incremental_alter_configs([resource])[resource].result()
    heads = [TopicPartition(topic, n, 1) for n in range(2)]
    # The broker refuses this until the partitions have the new policy.
    until(lambda: not any(each.exception() for each in admin.delete_records(heads).values()))
    shutil.rmtree(worker.directory)
    worker = program.start("w")
    assert worker.wait() == 4, worker.tail()
    assert "their values would be lost" in worker.log()
