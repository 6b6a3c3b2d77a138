"""Standby replicas on a real broker: a failover, and a group with a worker of 0.6.0."""

from __future__ import annotations

import json
import re
import shutil
from urllib.request import urlopen

import pytest

from harness.releases.checkouts import python_path, unpack_release
from harness.waiting import until
from harness.workers.app_workers import Program
from onceflow.localkafka.cluster_config import find_free_ports

pytestmark = pytest.mark.kafka

KEYS, PARTITIONS = 3_000, 6
SOURCE = f"""
    import os
    import sys

    if os.environ.pop("NEW_INTERPRETER", ""):  # A forked worker has already imported onceflow.
        os.execv(sys.executable, [sys.executable, *sys.argv])

    import faust
    import onceflow

    print("IMPORTED", onceflow.__file__, flush=True)
    app = faust.App(
        os.environ["APP"], broker=os.environ["BROKER"], topic_partitions={PARTITIONS},
        consumer_auto_offset_reset="earliest", table_standby_replicas=1, web_enabled=False,
    )
    inputs = app.topic(app.conf.id + "-in", key_type=str, value_serializer="json")
    reports = app.topic(app.conf.id + "-out", value_serializer="json", partitions=1)
    totals = app.Table("totals", default=int)

    @app.agent(inputs)
    async def count(stream):
        async for key, value in stream.items():
            totals[key] += 1
            await reports.send(value=[value, totals[key]])
"""


class CountingGroup(Program):
    """Workers that count the records of each key."""

    sent = 0

    def join(self, name, **environ):
        """Start a worker, and wait until it runs a task."""
        address = f"127.0.0.1:{find_free_ports(1)[0]}"
        environ |= {"ONCEFLOW_WORKER_ID": name, "ONCEFLOW_SESSION_TIMEOUT_MS": "6000"}
        worker = self.start(name, ONCEFLOW_HTTP=address, **environ)
        worker.address = address
        worker.wait_log("task_running")
        return worker

    def check(self):
        return self.command("check", "--output", "json", APP=self.app_id)

    def send_every_key(self):
        numbers = range(self.sent, self.sent + KEYS)
        rows = [(b"k%d" % (n % KEYS), b"%d" % n, None, None) for n in numbers]
        self.send(f"{self.app_id}-in", rows)
        self.sent += KEYS

    def assert_exact(self):
        found = self.wait_values(f"{self.app_id}-out", self.sent)
        expected = [[n, n // KEYS + 1] for n in range(self.sent)]
        assert sorted(json.loads(value) for *_, value in found) == expected


@pytest.fixture
def group(kafka, unique, tmp_path):
    made = CountingGroup(tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=unique("standby"))
    yield made
    made.stop_all()


def wait_for_metric(worker, name, values):
    def read():
        with urlopen(f"http://{worker.address}/metrics") as response:
            text = response.read().decode()
        return [*map(float, re.findall(rf"^onceflow_{name}\b\S* (\S+)$", text, re.MULTILINE))]

    until(lambda: read() == values, lambda: f"{name}: {read()}\n{worker.tail()}")


def lose_with_disk(worker):
    worker.kill()
    shutil.rmtree(worker.directory)


def test_a_lost_workers_tasks_continue_from_their_standby_replicas(group):
    lost = group.join("a")
    group.send_every_key()
    group.assert_exact()
    assert "the only worker has no replicas" in group.check()
    survivor = group.join("b")
    group.send_every_key()
    group.assert_exact()
    assert "each task gets one replica" in group.check()
    wait_for_metric(survivor, "standby_lag_records", [0] * (PARTITIONS // 2))
    wait_for_metric(lost, "tasks_without_standby", [0])

    lose_with_disk(lost)
    group.send_every_key()
    group.assert_exact()
    wait_for_metric(survivor, "tasks_without_standby", [PARTITIONS])
    restored = re.findall(r'task_restored.*?"records":\s*(\d+)', survivor.log())
    assert len(restored) >= 2, survivor.tail()
    assert sum(map(int, restored)) < KEYS // 100, survivor.tail()
    assert not re.search("task_deferred|store_rebuilt|standby_(unav|mispl)", survivor.log())


@pytest.mark.long
def test_a_worker_of_the_last_release_shares_the_group(group, tmp_path):
    release = tmp_path / "release"
    unpack_release("0.6.0", release)
    earlier = group.join("b", PYTHONPATH=python_path(release), NEW_INTERPRETER="1")
    assert f"IMPORTED {release}" in earlier.log()
    group.send_every_key()
    lost = group.join("a")
    group.send_every_key()
    survivor = group.join("c")
    group.send_every_key()
    group.assert_exact()
    wait_for_metric(survivor, "standby_lag_records", [0])

    # The worker of 0.6.0 first takes tasks over, and then loses all of them.
    for worker in (lost, earlier):
        group.send_every_key()
        assert worker.running, worker.tail()
        lose_with_disk(worker)
        group.send_every_key()
        group.assert_exact()
    assert not re.search("warm_up_timed_out|standby_(unav|mispl)", lost.log() + survivor.log())
