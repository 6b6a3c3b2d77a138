"""Topics are changed while no worker runs, and the next worker has a new data directory."""

from __future__ import annotations

import json
import shutil
from collections import Counter

import pytest

from harness.commands.operated_app import AppWithWorkers, apps_in_folder
from harness.waiting import until
from onceflow.kafka.partitioner import partition_for

pytestmark = pytest.mark.kafka

COUNTS = """
    out = app.topic(app.conf.id + "-out", value_serializer="json", partitions=1)
    counts = app.Table("counts", default=int)

    @app.agent(app.topic(app.conf.id + "-in", key_type=str, value_type=bytes))
    async def count(stream):
        async for key, _ in stream.items():
            counts[key] += 1
            await out.send(value=[key, counts[key]])
"""
KEYS = [f"key-{number}" for number in range(30)]


class Counted(AppWithWorkers):
    """An application whose workers have a new data directory at each start."""

    def __init__(self, folder, kafka, app_id):
        super().__init__(folder, kafka, app_id, COUNTS, 2)
        self.source = self.topic(f"{app_id}-in", 2)
        self.changelog = f"{app_id}-counts-changelog"

    def send_all(self, count):
        """Send a record for each key, as a producer does that knows so many partitions."""
        keys = [key.encode() for key in KEYS]
        self.program.send(
            self.source, [(key, b"1", partition_for(key, count), None) for key in keys]
        )

    def work(self):
        """Process all that is there; the exit code, and what the log says."""
        shutil.rmtree(self.program.directory / "data", ignore_errors=True)
        run = self.program.run("w", DATADIR=str(self.program.directory / "data"))
        return run.wait(), run.log()

    def refuse(self, topic):
        """Make a topic anew; the next worker leaves before it reads a record."""
        self.make_again(topic, 2)
        self.send_all(2)
        code, said = self.work()
        assert (code, "was deleted and recreated" in said) == (4, True), said

    def advised(self, *words):
        """Do what a worker has advised, once the group has forgotten it."""
        until(lambda: self.run(*words, "--execute")[0] == 0, lambda: self.run(*words)[2])

    def told(self):
        """How often each number was told."""
        rows = self.program.read(f"{self.app_id}-out")
        return Counter(json.loads(value)[1] for _, _, value in rows)


@pytest.fixture
def counted(tmp_path, kafka, unique):
    with apps_in_folder(tmp_path) as made:
        made.append(Counted(tmp_path, kafka, unique("counted")))
        made[0].send_all(2)
        assert made[0].work()[0] == 0, made[0].program.tails()
        yield made[0]


def test_rows_follow_their_keys_when_topics_and_changelogs_got_partitions(counted):
    for topic in (counted.source, counted.changelog):
        counted.add_partitions(topic, 4)
    counted.send_all(4)
    code, said = counted.work()
    assert (code, f"{counted.changelog}=4 --execute" in said) == (4, True), said
    counted.advised("rescale", "APP", f"{counted.changelog}=4", "--producers-stopped")
    code, said = counted.work()
    assert code == 0, said
    assert counted.told() == {1: 30, 2: 30}


@pytest.mark.long
def test_a_worker_does_not_resume_on_a_recreated_topic(counted):
    counted.refuse(counted.source)
    code, _, said = counted.run("reset", "APP", "--keep-tables", "--to", "kept")
    assert (code, "Specify the start with --offset" in said) == (2, True), said
    places = [word for number in (0, 1) for word in ("--offset", f"{counted.source}:{number}=0")]
    counted.advised("reset", "APP", "--keep-tables", "--to", "kept", *places)
    assert counted.work()[0] == 0, counted.program.tails()
    assert counted.told() == {1: 30, 2: 30}


@pytest.mark.long
def test_a_recreated_changelog_is_detected_and_a_reset_rebuilds_the_counts(counted):
    counted.refuse(counted.changelog)
    counted.advised("reset", "APP")
    assert counted.work()[0] == 0, counted.program.tails()
    assert counted.told() == {1: 60, 2: 30}
