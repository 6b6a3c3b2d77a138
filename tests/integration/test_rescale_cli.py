"""``onceflow rescale`` on a real Kafka: an application with state gets more partitions."""

from __future__ import annotations

import json
import time
from collections import Counter, defaultdict

import pytest
from confluent_kafka.admin import NewPartitions

from harness.commands.operated_app import TOTALS, AppWithWorkers, apps_in_folder
from harness.kafka.topics import read_committed_records
from onceflow import limits
from onceflow.engine.context.worker_context import wall_ms
from onceflow.errors import Unreachable
from onceflow.kafka.cli_transaction_writer import CliTransactionWriter
from onceflow.kafka.partitioner import partition_for
from onceflow.operate.state import changelog_rows, scratch_store

pytestmark = pytest.mark.kafka

GROUPED = """
    tens = app.Table("tens", default=int)

    @app.agent(source)
    async def regroup(stream):
        async for value in stream.group_by(lambda value: str(value % 10), name="tens"):
            tens[str(value % 10)] += 1
"""
KEYS = [*(f"key-{number}" for number in range(58)), 'a "quoted" name', "b'0'"]


class Growing(AppWithWorkers):
    """An application that is to grow, as commands see it and as workers run it."""

    def __init__(self, folder, kafka, app_id):
        super().__init__(folder, kafka, app_id, TOTALS + GROUPED, 2)
        self.source = self.topic(f"{app_id}-in", 2)
        self.sent = []

    def publish(self, values, count, at_ms=5_000):
        """Send values for all keys, by a producer that knows so many partitions."""
        rows = [(key, value, at_ms) for value in values for key in KEYS]
        self.program.send(
            self.source,
            [
                (key.encode(), str(value).encode(), partition_for(key.encode(), count), at_ms)
                for key, value, _ in rows
            ],
        )
        self.sent += rows

    def expected(self):
        """What the agent sends, per key in its order."""
        totals, tags, counts, found = Counter(), defaultdict(set), Counter(), defaultdict(list)
        for key, value, at_ms in self.sent:
            totals[key] += value
            tags[key].add(value)
            counts[key, at_ms] += 1
            found[key].append([totals[key], sorted(tags[key]), counts[key, at_ms]])
        return found

    def work(self, *names):
        """Let workers process all that was sent, and stop them; what was sent per key."""
        workers = [self.program.start(name) for name in names]
        rows = self.program.wait_values(f"{self.app_id}-out", len(self.sent))
        for worker in workers:
            worker.stop()
        found = defaultdict(list)
        for _, _, value in rows:
            key, *rest = json.loads(value)
            found[key].append(rest)
        return found

    def tens(self):
        """The table behind ``group_by``, after what was left to read there."""
        assert self.program.run("rest").wait() == 0, self.program.tails()
        rows = self.build_document("state", "scan", "APP", "tens")["rows"]
        return {row["key"]: row["value"] for row in rows}

    def run(self, *words):
        """Run a command, again if a worker that was stopped while it joined is still a member."""
        while "members are in the group" in (answer := super().run(*words))[2]:
            time.sleep(1)
        return answer

    def rescale(self, *options, code=0):
        options = ("--record-key", "tens=same", *options)
        return self.build_document("rescale", "APP", f"{self.source}=6", *options, code=code)

    def killed_anywhere(self, monkeypatch, *options):
        """Run the command until one comes to the end; each dies a step later than the last one."""
        write, kills = CliTransactionWriter.write, 0
        words = ("rescale", "APP", f"{self.source}=6", "--record-key", "tens=same", "--execute")
        while True:
            left = iter(range(kills + 1))

            def dying(writer, records, left=left, kills=kills):
                is_last = next(left, None) is None
                if not is_last or kills % 2:
                    write(writer, records)
                if is_last:
                    message = "killed before the transaction, or behind it"
                    raise Unreachable(message)

            monkeypatch.setattr(CliTransactionWriter, "write", dying)
            code, _, err = self.run(*words, *options)
            monkeypatch.setattr(CliTransactionWriter, "write", write)
            if code == 0:
                return kills
            assert code == 3, err
            kills += 1


@pytest.fixture
def shop(tmp_path, kafka, unique):
    with apps_in_folder(tmp_path) as made:
        made.append(Growing(tmp_path, kafka, unique("rescale")))
        yield made[0]


def test_a_rescale_can_be_undone_until_a_worker_starts(shop, monkeypatch):
    shop.publish([1, 2], 2)
    assert shop.work("a") == shop.expected()
    code, _, err = shop.run("rescale", "APP", f"{shop.source}=6", "--undo", "--execute")
    assert (code, "nothing to undo" in err) == (2, True)
    shop.rescale("--producers-stopped", "--execute")
    assert shop.rescale("--undo")["refusals"] == []

    assert shop.killed_anywhere(monkeypatch, "--undo") > 5
    shop.publish([3], 2)
    assert shop.work("a", "b") == shop.expected()

    shop.rescale("--settle=0", "--execute")
    shop.publish([4, 1], 6)
    assert shop.work("a", "b") == shop.expected()
    assert sum(shop.tens().values()) == len(shop.sent)
    assert "a worker has started" in str(shop.rescale("--undo", code=4)["refusals"])


def test_keys_keep_their_order_after_producers_have_used_two_counts(shop):
    shop.publish([1], 2)
    assert shop.work("a") == shop.expected()
    shop.admin.create_partitions([NewPartitions(shop.source, 3)])[shop.source].result()
    for value, count in enumerate([2, 3, 2, 3, 3], 2):
        shop.publish([value], count, at_ms=value * 60_000)

    def rescale(count, *options):
        options = "--record-key", "tens=same", "--producers-stopped", *options
        return shop.build_document("rescale", "APP", f"{shop.source}={count}", *options)

    def survey():
        [found] = [each for each in rescale(3)["backlogs"] if each["topic"] == shop.source]
        return found["records"], found["undetermined_keys"]

    assert survey() == (5 * len(KEYS), 0)
    shop.publish([7], 2, at_ms=420_000)
    shop.publish([8], 3, at_ms=420_000)
    moving = [
        key for key in map(str.encode, KEYS) if partition_for(key, 2) != partition_for(key, 3)
    ]
    assert survey() == (7 * len(KEYS), len(moving))

    assert rescale(3, "--execute")["stage"] == "done"
    assert shop.build_document("lag", "APP")["lag"] >= 7 * len(KEYS)
    shop.publish([9], 3, at_ms=480_000)
    assert rescale(5, "--execute")["stage"] == "done"  # The first backlog is still unread.
    shop.publish([10], 5, at_ms=540_000)
    assert shop.work("a", "b") == shop.expected()
    assert sum(shop.tens().values()) == len(shop.sent)
    assert len(read_committed_records(shop.bootstrap, shop.source, 5)) == len(shop.sent)
    assert shop.build_document("lag", "APP")["lag"] == 0


def test_partitions_that_others_added_get_their_state(shop):
    shop.publish([1, 2], 2)
    worker = shop.program.start("a")
    shop.program.wait_values(f"{shop.app_id}-out", len(shop.sent))
    shop.admin.create_partitions([NewPartitions(shop.source, 4)])[shop.source].result()
    assert (worker.stop(), f"{shop.source}=4 --execute" in worker.log()) == (4, True)

    # The worker has released its partitions, so one run is enough.
    shop.publish([3], 2)
    assert shop.rescale("--producers-stopped", "--execute")["stage"] == "done"
    shop.publish([4, 1], 6)
    assert shop.work("a", "b") == shop.expected()
    assert sum(shop.tens().values()) == len(shop.sent)


def test_state_moves_with_its_keys_while_no_producer_runs(shop, monkeypatch):
    # Each transaction moves a few rows, and their keys are spilled to disk.
    monkeypatch.setattr(limits, "RUN_RECORDS_MAX", 20)
    monkeypatch.setattr(changelog_rows, "RESCALE_PIECE_RECORDS", 20)
    monkeypatch.setattr(scratch_store, "_MEMORY_BYTES", 1_000)
    shop.publish([1, 2], 2)
    assert shop.work("a") == shop.expected()
    planned = shop.rescale("--producers-stopped")
    assert (planned["is_executed"], planned["stage"]) == (False, "done")
    done = shop.rescale("--producers-stopped", "--execute")
    assert done["is_executed"] is True
    rows = shop.build_document("state", "scan", "APP", "totals")["rows"]
    assert sorted(row["key"] for row in rows) == sorted(KEYS)
    shop.publish([3, 2], 6)
    assert shop.work("a", "b") == shop.expected()


def test_a_rescale_with_live_producers_survives_interruption_at_any_step(shop, monkeypatch):
    shop.publish([1, 2], 2)
    assert shop.work("a") == shop.expected()
    begun = shop.rescale("--execute")
    assert (begun["stage"], begun["is_executed"]) == ("settling", True)

    # One producer does not know the new partitions yet. Records in these wait.
    shop.publish([3], 2)
    shop.publish([4], 6)
    held = {key for key in KEYS if (partition_for(key.encode(), 6) or 0) > 1}
    waiting = [(key, value, at) for key, value, at in shop.sent if value == 4 and key in held]
    everything, shop.sent = shop.sent, [each for each in shop.sent if each not in waiting]
    assert shop.work("a", "b") == shop.expected()
    shop.sent = everything
    code, _, err = shop.run("rescale", "APP", f"{shop.source}=6", "--execute")
    assert (code, "producers may use the old partition count" in err) == (4, True)

    # What a producer sends to old partitions later than that does not hold the rescale up.
    now_ms = wall_ms()
    shop.publish([6], 2, now_ms)
    assert shop.killed_anywhere(monkeypatch, "--settle=0") > 5
    assert shop.work("a", "b") == shop.expected()

    # A producer that slept all the time: its records are passed on to where the state is.
    shop.publish([5], 2, now_ms)
    assert shop.work("a", "b") == shop.expected()
    assert sum(shop.tens().values()) == len(shop.sent)
    # Another application that reads the topic passes on what it needs itself.
    passed_on = [
        each for each in read_committed_records(shop.bootstrap, shop.source, 6) if each.headers
    ]
    to_itself = json.dumps([shop.source, {"app": shop.app_id}], separators=(",", ":")).encode()
    assert len(passed_on) > 5
    assert all(each.headers == [("onceflow-readers", to_itself)] for each in passed_on)
