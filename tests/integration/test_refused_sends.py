"""A send that a real broker rejects asynchronously is attributed to the record that caused it."""

from __future__ import annotations

import uuid

import pytest
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
)

from harness.kafka.topics import read_committed_records
from harness.workers.app_workers import Program

pytestmark = pytest.mark.kafka

SOURCE = """
    import os

    import faust
    from onceflow.errors import SerializationError

    app = faust.App(
        os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=1,
        consumer_auto_offset_reset="earliest",
    )
    numbers = app.topic(f"{app.conf.id}-in", key_type=str, value_type=int)
    small = app.topic(
        f"{app.conf.id}-out", key_type=str, value_type=bytes, value_serializer="raw",
        config={"max.message.bytes": "20000"},
    )
    told = app.topic(f"{app.conf.id}-told", value_type=str)
    kept = app.Table("kept", key_type=int, default=str)

    @app.agent(numbers)
    async def copying(stream):
        async for key, number in stream.items():
            # What is sent for a record that fails later must not be seen.
            await small.send(key=key, value=b"%d" % number)
            if number == 17:
                await small.send(key=key, value=os.urandom(30_000))
            kept[number] = os.urandom(30_000).hex() if number == 42 else ""

    @app.agent(numbers)
    async def innocent(stream):
        async for number in stream:
            if number in {17, 42}:
                await told.send(value=f"{number} was seen")

    @app.task
    async def timer():
        try:
            await (await small.send(key="timer", value=os.urandom(30_000)))
        except SerializationError as error:
            await told.send(value=f"refused: {error}")
"""
COUNT = 60


@pytest.fixture(scope="module")
def program(kafka, tmp_path_factory):
    """A worker that has processed everything, and was stopped."""
    app_id = f"refused-{uuid.uuid4().hex[:8]}"
    place = tmp_path_factory.mktemp("refused")
    made = Program(place, SOURCE, bootstrap=kafka.bootstrap, app_id=app_id, static=True)
    changelog = NewTopic(
        f"{app_id}-kept-changelog",
        1,
        1,
        config={"cleanup.policy": "compact", "max.message.bytes": "20000"},
    )
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    inputs = NewTopic(f"{app_id}-in", 1, 1)
    for topic in admin.create_topics([changelog, inputs]).values():
        topic.result()
    made.send(f"{app_id}-in", [(b"k%d" % (n % 7), b"%d" % n, 0, None) for n in range(COUNT)])
    hasty = {
        "ONCEFLOW_RETRIES_MAX": "0",
        "ONCEFLOW_RETRY_BACKOFF_MS": "10",
        # Few records to an epoch: where the row is looked for in all of them.
        "ONCEFLOW_COMMIT_RECORDS": "8",
        "ONCEFLOW_RUN_RECORDS": "4",
    }
    try:
        worker = made.start("one", **hasty)
        made.wait_values(f"{app_id}-out", COUNT - 2)
        made.wait_values(f"{app_id}-dead-letter", 2)
        made.wait_values(f"{app_id}-told", 3)
        assert worker.stop() == 0, worker.tail()
        yield made
    finally:
        made.stop_all()


def test_only_the_record_that_sent_or_stored_too_much_is_dead_lettered(program):
    values = [
        int(each.value)
        for each in read_committed_records(program.bootstrap, f"{program.app_id}-out")
    ]
    assert values == [n for n in range(COUNT) if n not in {17, 42}]
    letters = read_committed_records(program.bootstrap, f"{program.app_id}-dead-letter")
    assert [letter.value for letter in letters] == [b"17", b"42"]
    for letter in letters:
        assert b"MSG_SIZE_TOO_LARGE" in dict(letter.headers)["onceflow-error"]


def test_a_rejected_send_outside_a_record_raises_in_the_sender(program):
    told = [
        each.value for each in read_committed_records(program.bootstrap, f"{program.app_id}-told")
    ]
    assert sum(b"refused: send to " in value for value in told) == 1, told


def test_another_agent_still_receives_the_failing_records(program):
    told = [
        each.value for each in read_committed_records(program.bootstrap, f"{program.app_id}-told")
    ]
    assert [value for value in told if b"seen" in value] == [b'"17 was seen"', b'"42 was seen"']


@pytest.mark.long
def test_records_rejected_after_a_topic_config_change_are_also_identified(kafka, tmp_path, unique):
    """The broker fails the whole batch that contains a keyless record, so the worker cannot see
    which one.
    """
    app_id = unique("changed")
    made = Program(tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=app_id, static=True)
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    admin.create_topics([NewTopic(f"{app_id}-in", 1, 1)])[f"{app_id}-in"].result()
    try:
        worker = made.start("one", ONCEFLOW_RETRIES_MAX="0", ONCEFLOW_RETRY_BACKOFF_MS="10")
        made.wait_values(f"{app_id}-told", 1)
        compact = ConfigEntry(
            "cleanup.policy", "compact", incremental_operation=AlterConfigOpType.SET
        )
        changed = ConfigResource(
            ConfigResource.Type.TOPIC, f"{app_id}-out", incremental_configs=[compact]
        )
        admin.incremental_alter_configs([changed])[changed].result()
        rows = [(None if n == 5 else b"k%d" % n, b"%d" % n, 0, None) for n in range(16)]
        made.send(f"{app_id}-in", rows)
        [(_, _, letter)] = made.wait_values(f"{app_id}-dead-letter", 1)
        assert letter == b"5"
        values = [int(value) for _, _, value in made.wait_values(f"{app_id}-out", len(rows) - 1)]
        assert values == [n for n in range(len(rows)) if n != 5]
        assert worker.stop() == 0, worker.tail()
    finally:
        made.stop_all()
