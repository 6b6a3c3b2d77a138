"""Open sessions whose index entries are early survive a rollback, and the copying of state."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from harness.releases.checkouts import python_path, unpack_release
from harness.workers.app_workers import Program, Worker

pytestmark = [pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(900)]

SOURCE = """
import operator, os
import onceflow

assert onceflow.__file__.startswith(os.environ.get("RELEASE", "")), onceflow.__file__
name = os.environ["APP"]
app = onceflow.App(
    name, broker=os.environ["BROKER"], topic_partitions=1, web_enabled=False,
    idle_after_ms=3_600_000, state_history="1h",
)
ended = app.topic(name + "-ended", key_type=str, value_serializer="json")

async def emit(key, times):
    await ended.send(key=key[0], value=[key[0], *key[1], times])

visits = app.Table("visits", default=list, on_window_close=emit)
visits = visits.session(10, grace=5, merge=operator.add)

@app.agent(app.topic(name + "-clicks", key_type=str, value_serializer="json"))
async def follow(stream):
    async for user, at in stream.items():
        visits[user] += [at]
"""

# Workers of tests are forks of a process that has imported the present version.
RESTART = """
import os, sys
os.execv(sys.executable, [sys.executable, "-m", "faust", "-A", "program", *sys.argv[1:]])
"""

START_S, STEPS = 1_700_000_000, 18
VISITS = {
    f"{first}-{last}": [START_S + 10 * step for step in range(first, last + 1)]
    for first in range(STEPS)
    for last in range(first, STEPS)
}
"""The click times of each user. Sessions begin and end at every combination of steps."""


def list_expected(watermark_s=float("inf")):
    visits = VISITS.items()
    return sorted([user, t[0], t[-1] + 10, t] for user, t in visits if t[-1] + 15 < watermark_s)


class Site(Program):
    def click(self, steps):
        """Send the clicks of each step, and check that exactly the ended sessions have closed."""
        for at in [START_S + 10 * step for step in steps]:
            users = [user.encode() for user, times in VISITS.items() if at in times]
            self.send(f"{self.app_id}-clicks", [(e, b"%d" % at, 0, at * 1000) for e in users])
            if expected := list_expected(at):
                self.wait_values(f"{self.app_id}-ended", len(expected))
                assert self.read_results() == expected

    def read_results(self, suffix=""):
        return sorted(json.loads(row[2]) for row in self.read(f"{self.app_id}-ended{suffix}"))

    def count_early_entries(self, step):
        rows = {key: value for _, key, value in self.read(f"{self.app_id}-visits-changelog")}
        times_s = [json.loads(key)[1][0] for key, value in rows.items() if value == b"session"]
        return sum(each < START_S + 10 * step for each in times_s)

    @property
    def environ(self):
        return {"APP": self.app_id, "BROKER": f"onceflow://{self.bootstrap}"}

    def start_release(self, release, name):
        place = self.directory / release
        unpack_release(release, place)
        (program := place / "restart.py").write_text(RESTART)
        environ = self.environ | {"PYTHONPATH": python_path(place), "RELEASE": str(place)}
        self.workers.append(
            Worker(name, self.directory, environ, program=str(program), place=self.directory)
        )
        return self.workers[-1]

    def run_command(self, line):
        ended = subprocess.run(
            [sys.executable, Path(sys.executable).with_name("onceflow"), *line.split()],
            cwd=self.directory,
            env=os.environ | self.environ | {"ONCEFLOW_HTTP": "off"},
            capture_output=True,
            text=True,
            check=False,
        )
        assert ended.returncode == 0, ended.stdout + ended.stderr


@pytest.fixture
def site(tmp_path, kafka, unique):
    site = Site(tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=unique("site"))
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    topics = [NewTopic(f"{site.app_id}-{each}", 1, 1) for each in ("clicks", "ended")]
    for created in admin.create_topics(topics).values():
        created.result()
    yield site
    site.stop_all()


@pytest.mark.parametrize("names", ["aaa", "abc"], ids=["same-store", "restored"])
def test_a_rollback_and_a_second_upgrade_keep_all_sessions(site, names):
    for phase, name in enumerate(names):
        worker = site.start_release("0.6.0", name) if phase == 1 else site.start(name)
        site.click(range(6 * phase, 6 * phase + 6))
        worker.stop()
        assert site.count_early_entries(6 * phase + 5)
    site.run_command("audit program:app")
    assert site.run("last").wait() == 0, site.tails()
    assert site.read_results() == list_expected()
    assert site.count_early_entries(2 * STEPS) == 0


def test_a_savepoint_and_a_rescale_keep_all_sessions(site):
    worker = site.start("a")
    site.click(range(STEPS))
    worker.stop()
    assert site.count_early_entries(STEPS - 1)
    site.run_command("savepoint create program:app saved")
    site.run_command("savepoint restore program:app saved --into _copy --execute")
    site.run_command("worker program:app --into _copy --until-end")
    assert sorted(site.read_results() + site.read_results("_copy")) == list_expected()
    options = f"{site.app_id}-clicks=2 --producers-stopped"
    site.run_command(f"rescale program:app {options} --record-key visits=same --execute")
    assert site.run("last").wait() == 0, site.tails()
    assert site.read_results() == list_expected()
