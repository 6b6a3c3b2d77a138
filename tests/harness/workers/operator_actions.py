"""Actions that operators take on a running application, and their acceptable outcomes.

Either the results are correct, or a worker exits and names the cause. The application never exits
with 0 and wrong counts, and never stalls without a message.
"""

from __future__ import annotations

import random
import re
import shutil
import threading
import time
from collections import Counter, defaultdict

from confluent_kafka import ConsumerGroupTopicPartitions, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    NewTopic,
    ResourceType,
)

from harness.kafka.topics import read_committed_records
from harness.waiting import until
from harness.workers.app_workers import Program

SOURCE = """
    import os
    import time

    back_s, now = float(os.environ.get("BACK_S", "0")), time.time
    time.time = lambda: now() - back_s

    import onceflow

    app = onceflow.App(os.environ["APP"], broker=os.environ["BROKER"], topic_partitions=2)
    counts = app.Table("counts", default=int)

    def topic(name):
        return app.topic(f"{app.conf.id}-{name}", key_type=str, value_serializer="json")

    out = topic("out")

    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1
            await out.send(key=event.key, value=counts[event.key])

    for name in ("in",) if "LESS" in os.environ else ("in", "more"):
        app.agent(topic(name), name=name)(count)
"""
STALL_TIMEOUT_S = 30
"""After this long without a new result, the worker is stopped and its exit is evaluated."""


class AppUnderLoad:
    """An application under load, whose expected results the test counts independently."""

    def __init__(self, folder, bootstrap, app_id, seed):
        self.random = random.Random(seed)
        self.folder, self.bootstrap, self.app_id = folder, bootstrap, app_id
        self.admin = AdminClient({"bootstrap.servers": bootstrap})
        self.program = Program(folder, SOURCE, bootstrap=bootstrap, app_id=app_id)
        self.sent = Counter()
        for name in ("in", "more"):
            self.make(name)
        self._is_over = threading.Event()
        self._load = threading.Thread(target=self._send, daemon=True)
        self.worker = self.program.start("one")
        self._load.start()
        self.wait_for(50)

    def name(self, topic):
        return f"{self.app_id}-{topic}"

    def make(self, topic):
        name = self.name(topic)
        self.admin.create_topics([NewTopic(name, 2, 1)])[name].result()

    def _send(self):
        """Send until the end; count what Kafka has confirmed."""
        options = {
            "bootstrap.servers": self.bootstrap,
            "enable.idempotence": True,
            "max.in.flight": 1,
            "linger.ms": 5,
        }
        producer = Producer({**options, "partitioner": "murmur2_random", "log_level": 0})

        def sent(error, message):
            if error is None:
                self.sent[message.key().decode()] += 1

        while not self._is_over.wait(0.02):
            for topic in ("in", "more"):
                key = self.random.choice("abcdefgh")
                producer.produce(self.name(topic), b"1", key, on_delivery=sent)
            producer.poll(0)
        producer.flush()

    def results(self):
        """Return the emitted counts, by key."""
        found = defaultdict(list)
        for record in read_committed_records(self.bootstrap, self.name("out"), 2):
            found[record.key.decode()].append(int(record.value))
        return found

    def count(self):
        is_made = self.name("out") in self.admin.list_topics().topics
        return sum(map(len, self.results().values())) if is_made else 0

    def wait_for(self, more):
        """Wait for ``more`` additional results."""
        self.wait_until(self.count() + more)

    def wait_until(self, wanted):
        """Wait for ``wanted`` results in total, or until the worker exits or stalls."""
        seen, since_s = -1, time.monotonic()

        def is_over():
            nonlocal seen, since_s
            found = self.count()
            if found != seen:
                seen, since_s = found, time.monotonic()
            return found >= wanted or not self.worker.running or self._stands(since_s)

        until(is_over, self.program.tails)

    @staticmethod
    def _stands(since_s):
        return time.monotonic() - since_s > STALL_TIMEOUT_S

    def restart(self, **environ):
        self.worker = self.program.start("one", **environ)

    def verdict(self):
        """Stop the load and the application; return a description of the problem, or ""."""
        self._is_over.set()
        self._load.join()
        self.wait_until(sum(self.sent.values()))
        codes = [worker.stop() if worker.running else worker.wait() for worker in self._living()]
        if not any(codes):
            run = self.program.run("one")
            self.worker, codes = run, [run.wait()]
        if any(codes):
            told = re.search(r'worker_failed.*?"error":"(.{40,})', self.program.tails())
            return "" if told else f"exit codes {codes} without a cause:\n{self.program.tails()}"
        wrong = {
            key: (count, sorted(self.results()[key])[-3:])
            for key, count in self.sent.items()
            if sorted(self.results()[key]) != [*range(1, count + 1)]
        }
        return f"exit code 0, wrong counts: {wrong}, of {self.there()} records" if wrong else ""

    def there(self):
        """Count the input records by key; there are fewer than were sent if Kafka lost some."""
        names = map(self.name, ("in", "more"))
        records = [
            each for name in names for each in read_committed_records(self.bootstrap, name, 2)
        ]
        return Counter(record.key.decode() for record in records)

    def _living(self):
        """The workers that were not killed."""
        return [each for each in self.program.workers if each.running or each.wait() != 9]


def make_again(app, topic="in"):
    """Delete a topic and recreate it."""
    name = app.name(topic)
    app.admin.delete_topics([name])[name].result()

    def is_made():
        try:
            app.make(topic)
        except KafkaException:  # it is still being deleted
            return False
        return True

    until(is_made)


def add_partitions(app):
    """Add partitions with Kafka's own tool."""
    name = app.name("in")
    app.admin.create_partitions([NewPartitions(name, 4)])[name].result()


def shorten_changelog(app):
    """Let Kafka delete rows by age."""
    entries = [
        ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
        for name, value in {"cleanup.policy": "delete", "retention.ms": "1000"}.items()
    ]
    name = app.name("counts-changelog")
    resource = ConfigResource(ResourceType.TOPIC, name, incremental_configs=entries)
    app.admin.incremental_alter_configs([resource])[resource].result()


def start_other_version(app):
    """Start a version that reads one topic less beside the present one."""
    other = app.program.start("two", LESS="1")
    until(lambda: not other.running or not app.worker.running or app.count() % 400 > 300)


def add_worker(app):
    """Start a second worker, and kill it while it works."""
    other = app.program.start("two")
    other.wait_log("task_running")
    app.wait_for(50)
    other.kill()


def set_clock_back(app):
    """Start the worker again on a machine whose clock is an hour behind."""
    app.worker.stop()
    app.restart(BACK_S="3600")


def lose_disk(app):
    """Kill the worker, and start it with an empty data directory."""
    app.worker.kill()
    shutil.rmtree(app.worker.directory)
    app.restart()


def restore_disk(app):
    """Start the worker with an older backup of its data directory."""
    app.worker.stop()
    backup = app.folder / "backup"
    shutil.copytree(app.worker.directory, backup)
    app.restart()
    app.wait_for(100)
    app.worker.kill()
    shutil.rmtree(app.worker.directory)
    backup.rename(app.worker.directory)
    app.restart()


def set_offsets_back(app):
    """Reset the group's offsets to the beginning with Kafka's own tool."""
    app.worker.stop()
    offsets = [TopicPartition(app.name("in"), number, 0) for number in (0, 1)]
    wish = ConsumerGroupTopicPartitions(app.app_id, offsets)
    for future in app.admin.alter_consumer_group_offsets([wish]).values():
        future.result()
    app.restart()


def change_while_nobody_looks(change):
    """Return an action that changes topics while the worker is stopped, and deletes its data."""

    def act(app):
        app.worker.stop()
        change(app)
        shutil.rmtree(app.worker.directory)
        app.restart()

    act.__name__ = f"{change.__name__}_while_nobody_looks"
    return act


def add_partitions_everywhere(app):
    """Add partitions to all co-partitioned topics."""
    for name in map(app.name, ("in", "more", "counts-changelog")):
        app.admin.create_partitions([NewPartitions(name, 4)])[name].result()


OPERATOR_ACTIONS = (
    make_again,
    add_partitions,
    shorten_changelog,
    start_other_version,
    add_worker,
    set_clock_back,
    lose_disk,
    restore_disk,
    set_offsets_back,
    *map(change_while_nobody_looks, (make_again, add_partitions, add_partitions_everywhere)),
)


def check_operator_action(folder, bootstrap, app_id, seed, act):
    """Apply an action to an application under load; return a description of the problem, or ""."""
    folder.mkdir()
    app = AppUnderLoad(folder, bootstrap, app_id, seed)
    try:
        app.wait_for(app.random.randrange(100))
        act(app)
        app.wait_for(100)
        return app.verdict()
    finally:
        app.program.stop_all()
