"""Records that are sent without a transaction arrive, or their loss is reported."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from textwrap import dedent

import pytest
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from harness.kafka.proxy import KafkaProxy
from harness.kafka.topics import committed_values
from harness.waiting import until
from harness.workers.app_workers import Program

pytestmark = pytest.mark.kafka

SCRIPT = """
    import asyncio, multiprocessing, os, sys

    import faust

    # With this linger, every record is still queued when the script ends.
    app = faust.App("loader", broker=os.environ["BROKER"], producer_linger=20)
    payments = app.topic(os.environ["TOPIC"], partitions=1, config={"max.message.bytes": "2000"})

    async def load():
        for number in range(100):
            await payments.send(value=number)

    def run():
        asyncio.run(load())

    def leave_the_loop_open():
        asyncio.new_event_loop().run_until_complete(load())

    def fork():
        child = multiprocessing.get_context("fork").Process(target=run)
        child.start()
        child.join()

    def exit_early():
        run()
        sys.exit()

    globals()[sys.argv[1]]()
"""

PROGRAM = """
    import os

    import faust
    from onceflow.errors import SerializationError

    app = faust.App(
        os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=1,
        consumer_auto_offset_reset="earliest",
    )
    remote = faust.App("remote", broker=os.environ["REMOTE"], topic_partitions=1)
    limit = {"max.message.bytes": "2000"}
    copies = remote.topic(f"{app.conf.id}-copies", value_type=int, config=limit)
    errors = app.topic(f"{app.conf.id}-errors", value_type=int)

    @app.agent(app.topic(f"{app.conf.id}-in", value_type=int))
    async def copy(stream):
        async for number in stream:
            value = os.urandom(-number) if number < -1 else number
            sent = await copies.send(value=value, delivery="at_least_once", callback=id)
            if number < 0:
                try:
                    await sent
                except SerializationError:
                    await errors.send(value=number)
"""


def run_script(directory, bootstrap, topic, ending, source=SCRIPT):
    (directory / "load.py").write_text(dedent(source))
    environ = {**os.environ, "BROKER": f"onceflow://{bootstrap}", "TOPIC": topic}
    command = [sys.executable, "load.py", ending]
    done = subprocess.run(
        command, cwd=directory, env=environ, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stderr


@pytest.mark.parametrize("ending", ["run", "leave_the_loop_open", "fork", "exit_early"])
def test_a_script_delivers_its_records_before_it_exits(kafka, tmp_path, unique, ending):
    topic = unique("payments")
    log = run_script(tmp_path, kafka.bootstrap, topic, ending)
    assert committed_values(kafka.bootstrap, topic) == [b"%d" % n for n in range(100)]
    assert "sends_undelivered" not in log


def test_a_script_reports_the_records_that_kafka_rejects_at_its_exit(kafka, tmp_path, unique):
    source = SCRIPT.replace("value=number", "value=os.urandom(3000).hex()")
    topic = unique("payments")
    log = run_script(tmp_path, kafka.bootstrap, topic, "run", source)
    assert committed_values(kafka.bootstrap, topic) == []
    [line] = [each for each in log.splitlines() if "sends_undelivered" in each]
    assert re.search(r"records\W+100\b", line)
    assert "MSG_SIZE_TOO_LARGE" in line


@pytest.fixture
def remote(kafka):
    """Another address of the broker, which stands for a second cluster."""
    with KafkaProxy(kafka.bootstrap) as proxy:
        yield proxy


@pytest.fixture
def program(kafka, remote, tmp_path, unique):
    """A worker that has copied the number 0."""
    made = Program(tmp_path, PROGRAM, bootstrap=kafka.bootstrap, app_id=unique("copy"), static=True)
    environ = {"REMOTE": f"onceflow://{remote.bootstrap}", "ONCEFLOW_RECORD_TIMEOUT_S": "10"}
    made.restart = lambda: made.start("one", **environ)
    made.add = lambda number: made.send(f"{made.app_id}-in", [(None, b"%d" % number, 0, None)])
    try:
        made.restart().wait_ready()
        made.add(0)
        made.wait_values(f"{made.app_id}-copies", 1)
        yield made
    finally:
        made.stop_all()


def test_a_record_for_an_unavailable_cluster_survives_a_kill(program, remote):
    remote.block()
    program.add(1)
    program.workers[0].wait_log(r"epoch_aborted.*-copies with delivery='at_least_once'")
    program.workers[0].kill()
    remote.unblock()
    program.restart()
    program.add(2)
    values = []
    while b"2" not in values:
        values = [each[2] for each in program.wait_values(f"{program.app_id}-copies", 3)]
    assert set(values) == {b"0", b"1", b"2"}


def test_a_rejected_record_stops_the_worker_unless_the_agent_gets_the_error(kafka, program):
    compact = ConfigEntry("cleanup.policy", "compact", incremental_operation=AlterConfigOpType.SET)
    copies = f"{program.app_id}-copies"
    changed = ConfigResource(ConfigResource.Type.TOPIC, copies, incremental_configs=[compact])
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    admin.incremental_alter_configs([changed])[changed].result()
    while not program.read(f"{program.app_id}-errors"):  # The broker applies it a moment later.
        before = len(program.read(copies))
        program.add(-1)
        until(lambda n=before: program.read(f"{program.app_id}-errors") or program.read(copies)[n:])
    program.add(1)
    assert program.workers[0].wait() != 0
    assert f"A send to {copies} with delivery='at_least_once' was rejected" in program.tails()


def test_the_result_of_a_send_reports_a_record_that_is_too_large_for_its_topic(program):
    program.add(-3000)
    program.add(1)
    assert [each[2] for each in program.wait_values(f"{program.app_id}-errors", 1)] == [b"-3000"]
    assert [each[2] for each in program.wait_values(f"{program.app_id}-copies", 2)] == [b"0", b"1"]
