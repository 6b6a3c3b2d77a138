"""The Kafka sink between two real clusters, with the default timeouts of Kafka and onceflow."""

from __future__ import annotations

import json
import random
import signal
import time
from collections import defaultdict
from contextlib import ExitStack, closing

import pytest
from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from harness.kafka.health import KAFKA_DEFAULTS
from harness.programs.prerequisites import skip_or_fail
from harness.sinks.fault_run import FORBIDDEN_LOG_TEXTS
from harness.waiting import until
from harness.workers.app_workers import Program
from onceflow.errors import ConfigError
from onceflow.localkafka import LocalKafka

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long, pytest.mark.timeout(1_800)]

SOURCE = """
    import os, pathlib, signal, threading, onceflow
    from onceflow.sinks import Kafka, KafkaRecord

    class FreezingKafka(Kafka):
        '''On request, the process freezes just before it commits in the target.'''

        def commit(self):
            request = pathlib.Path(f"freeze-{os.getpid()}")
            if not request.exists():
                return super().commit()
            request.unlink()
            signal.pthread_kill(threading.get_ident(), signal.SIGSTOP)
            outcome = "rejected"
            try:
                super().commit()
                outcome = "accepted"
            finally:
                pathlib.Path(f"zombie-{outcome}").touch()

    app = onceflow.App("shop", broker=os.environ["BROKER"], web_enabled=False)
    payments = app.topic("payments", key_type=bytes, value_serializer="json")
    receipts = app.topic("receipts", key_type=bytes, value_serializer="json")

    @app.agent(payments, sink=[FreezingKafka(os.environ["TARGET"], topic="ledger")])
    async def export(stream):
        async for key, number in stream.items():
            await receipts.send(key=key, value=number)
            yield KafkaRecord(number, key=key, headers={"pid": b"%d" % os.getpid()})
"""
WORKERS = ("a", "b", "c")
PARTITIONS = {"payments": 6, "receipts": 1, "ledger": 4}
CRASH_POINTS = ("before_outbox_apply", "during_outbox_apply", "after_outbox_apply")
KEYS = 18
FEED_INTERVAL_S = 1.0
OUTAGE_S = 120


class Reader:
    """A plain consumer of a whole topic, which shares no code with onceflow."""

    def __init__(self, kafka, topic, isolation="read_committed"):
        settings = {"bootstrap.servers": kafka.bootstrap, "group.id": "reader", "log_level": 0}
        settings |= {"enable.auto.commit": False, "enable.partition.eof": True}
        self._consumer = Consumer(settings | {"isolation.level": isolation})
        self._consumer.assign([TopicPartition(topic, n, 0) for n in range(PARTITIONS[topic])])
        self.close, self.records, self.ends = self._consumer.close, [], {}

    def read(self):
        """Return all records so far."""
        for record in self._consumer.consume(10_000, 0):
            if record.error() is None:
                self.records.append(record)
            elif record.error().code() == KafkaError._PARTITION_EOF:
                self.ends[record.partition()] = record.offset()
        return self.records


class TwoClusterRun:
    """Workers that copy numbered payments to both clusters. A wait fails if a worker has exited."""

    def __init__(self, source, target, directory):
        self.target, self.directory, self.workers, self.sent = target, directory, {}, 0
        for topic, count in PARTITIONS.items():
            kafka = target if topic == "ledger" else source
            admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
            admin.create_topics([NewTopic(topic, count, 1)])[topic].result()
        self.program = Program(directory, SOURCE, bootstrap=source.bootstrap, app_id="shop")
        self.receipts, self.ledger = Reader(source, "receipts"), Reader(target, "ledger")
        settings = {"enable.idempotence": True, "max.in.flight": 1}
        self._producer = Producer({"bootstrap.servers": source.bootstrap, **settings})

    def close(self):
        self.program.stop_all()
        self.receipts.close()
        self.ledger.close()

    def start(self, name, **environ):
        environ |= {"ONCEFLOW_HTTP": "off", "ONCEFLOW_LOG_FORMAT": "json"}
        return self.program.start(name, TARGET=f"kafka://{self.target.bootstrap}", **environ)

    def feed(self):
        for n in range(self.sent, self.sent + KEYS):
            partition = n % PARTITIONS["payments"]
            self._producer.produce("payments", b"%d" % n, b"k%d" % (n % KEYS), partition)
        self.sent += KEYS
        assert self._producer.flush() == 0

    def until(self, event, *, feeding=True):
        def step():
            for worker in self.workers.values():
                assert worker.running, f"{worker.name} exited with {worker.wait()}"
            if feeding:
                self.feed()
            time.sleep(FEED_INTERVAL_S)

        until(lambda: event() or step(), self.program.tails)

    def wait_caught_up(self, reader, **options):
        """Wait until a topic has all payments that have been sent by now."""
        wanted = {b"%d" % n for n in range(self.sent)}
        self.until(lambda: wanted <= {each.value() for each in reader.read()}, **options)

    def wait_delivering(self, *names):
        """Wait until the target has results of new payments from each of these workers."""
        first, pids = self.sent, {self.workers[name].pid for name in names}

        def find_pids():
            new = [each for each in self.ledger.read() if int(each.value()) >= first]
            return {int(dict(each.headers())["pid"]) for each in new}

        self.until(lambda: pids <= find_pids())


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.delenv("ONCEFLOW_BROKER", raising=False)
    with ExitStack() as stack:
        try:
            clusters = [stack.enter_context(LocalKafka(settings=KAFKA_DEFAULTS)) for _ in range(2)]
        except ConfigError as error:
            skip_or_fail(str(error))
        yield stack.enter_context(closing(TwoClusterRun(*clusters, tmp_path)))


def kill_twice(run, turn, chance):
    """Kill a worker at a random time, and its successor at a crash point."""
    name, point = chance.choice(WORKERS), CRASH_POINTS[turn % len(CRASH_POINTS)]
    run.feed()
    time.sleep(chance.uniform(0, 0.5))
    run.workers.pop(name).kill()
    crashing = run.start(name, ONCEFLOW_CRASH_POINT=f"{point}:{chance.choice((1, 2))}")
    run.until(lambda: not crashing.running)
    crashing.wait_killed()
    if turn % 4 == 0:  # Once per crash point, the others take over before the restart.
        run.feed()
        run.wait_caught_up(run.ledger)
    run.workers[name] = run.start(name)
    run.wait_delivering(*WORKERS)


def freeze_until_replaced(run):
    zombie = run.workers["a"]
    request = run.directory / f"freeze-{zombie.pid}"
    request.touch()
    run.until(lambda: not request.exists())
    zombie.wait_frozen()
    run.feed()
    run.wait_caught_up(run.ledger)
    zombie.thaw()
    run.until(lambda: [*run.directory.glob("zombie-*")])
    assert (run.directory / "zombie-rejected").exists()
    run.wait_delivering(*WORKERS)


def take_target_down(run):
    logged = {worker: len(worker.log()) for worker in run.workers.values()}
    run.feed()
    run.target.kill()
    before, end_s = run.sent, time.monotonic() + OUTAGE_S
    while time.monotonic() < end_s:
        run.feed()
        run.wait_caught_up(run.receipts, feeding=False)
    assert len(run.ledger.read()) <= before < len(run.receipts.read())
    for worker, start in logged.items():
        assert '"participant_unavailable"' in worker.log()[start:]
    run.target.start_broker()
    run.wait_delivering(*WORKERS)


def assert_once_and_in_order(records, count):
    numbers = [json.loads(each.value()) for each in records]
    assert sorted(numbers) == [*range(count)]
    assert [each.key() for each in records] == [b"k%d" % (n % KEYS) for n in numbers]
    assert len({(each.key(), each.partition()) for each in records}) == KEYS
    routes = defaultdict(list)
    for record, number in zip(records, numbers, strict=True):
        routes[number % PARTITIONS["payments"], record.partition()].append(number)
    assert routes == {route: sorted(found) for route, found in routes.items()}


def test_records_arrive_once_and_in_order_through_kills_a_freeze_and_an_outage(run, request):
    chance = random.Random(request.config.getoption("fault_seed"))
    run.workers = {name: run.start(name) for name in WORKERS}
    run.wait_delivering(*WORKERS)
    freeze_until_replaced(run)
    for turn in range(10):
        kill_twice(run, turn, chance)
        if turn == 1:
            take_target_down(run)
    for reader in (run.ledger, run.receipts):
        run.wait_caught_up(reader, feeding=False)
    for worker in run.workers.values():
        worker.terminate()
    codes = [worker.wait() for worker in run.program.workers]
    assert sorted(codes) == [0] * 3 + [signal.SIGKILL] * 20

    with closing(Reader(run.target, "ledger", "read_uncommitted")) as written:
        until(lambda: written.read() and len(written.ends) == PARTITIONS["ledger"])
        # No open transaction may hide a duplicate.
        until(lambda: written.read() and run.ledger.read() and run.ledger.ends == written.ends)
    assert_once_and_in_order(run.ledger.read(), run.sent)
    assert_once_and_in_order(run.receipts.read(), run.sent)
    aborted = len(written.records) - run.sent
    print(f"{run.sent} records were delivered, and {aborted} were aborted in the target.")
    assert aborted > 0
    lines = [line for worker in run.program.workers for line in worker.log().splitlines()]
    assert [line for line in lines if any(text in line for text in FORBIDDEN_LOG_TEXTS)] == []
