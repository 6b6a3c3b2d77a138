"""A run under continuous load, with onceflow's default settings, in which no worker may exit."""

from __future__ import annotations

import threading
import time
from collections import Counter
from http import HTTPStatus
from http.client import HTTPConnection

from confluent_kafka import Producer

from harness.kafka.topics import read_committed_records
from harness.sinks.fault_run import PARTITIONS
from harness.sinks.proxied_run import ProxiedRun
from harness.sinks.sink_contents import PostgresOutbox, PostgresStore
from harness.sinks.topic_contents import RunStateChecker, TopicStore
from harness.waiting import until
from onceflow.localkafka.cluster_config import find_free_ports

WORKERS = ("a", "b")
FEED_RECORDS = 5
FEED_INTERVAL_S = 0.05
"""Shorter than the commit interval, so that every worker nearly always has an open transaction."""
INPUT_AGE_MS = 12 * 3_600_000
"""Age of the first record. A broker forgets a producer whose last timestamp is a day old
(producer.id.expiration.ms), and would then duplicate the input that is retried after a crash."""
POLL_INTERVAL_S = 0.25
"""Pause between two queries for the progress."""


class Load:
    """A thread that produces the input of a run until it is stopped, also through an outage."""

    def __init__(self, run):
        self._run = run
        self._errors = []
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._produce, name="load")
        self._producer = Producer(
            {
                "bootstrap.servers": run.bootstrap,
                "enable.idempotence": True,
                "max.in.flight": 1,
                "message.timeout.ms": 0,
                "queue.buffering.max.messages": 0,
                "metadata.recovery.strategy": "none",
                "reconnect.backoff.max.ms": 1_000,
                "delivery.report.only.error": True,
                "on_delivery": lambda error, _: self._errors.append(error),
                "log_level": 0,
            }
        )

    def start(self):
        self._thread.start()

    def stop(self):
        """Produce no further records."""
        self._stopping.set()
        self._thread.join()

    def is_delivered(self):
        """Whether Kafka has acknowledged every record."""
        unacknowledged = self._producer.flush(0)
        assert not self._errors, f"input was not delivered: {self._errors[0]}"
        return not unacknowledged

    def _produce(self):
        while not self._stopping.wait(FEED_INTERVAL_S):
            for record in self._run.next_inputs(FEED_RECORDS):
                self._producer.produce(f"{self._run.app_id}-in", **record)


class LoadedRun(ProxiedRun):
    """Two workers with tables, output topics, and two-phase and outbox sinks in PostgreSQL.

    Entering the context starts the load. Every wait fails as soon as a worker has exited.
    """

    def __init__(self, kafka, directory, place):
        self._databases = PostgresStore(place), PostgresOutbox(place)
        topics = TopicStore(kafka.bootstrap)
        super().__init__(kafka, directory, topics, *self._databases, members=1, static=False)
        self._http_ports = dict(zip(WORKERS, find_free_ports(len(WORKERS)), strict=True))
        self._load = Load(self)
        self.begun_ms = time.time_ns() // 1_000_000 - INPUT_AGE_MS

    def tuning(self):
        """Leave every timeout and limit at its default."""
        return {}

    def environ_of(self, name):
        """Connect directly, without proxies, and serve the health checks."""
        return {"ONCEFLOW_HTTP": f"127.0.0.1:{self._http_ports[name]}"}

    def __enter__(self):
        super().__enter__()
        self._stack.callback(self.store.close)
        self._load.start()
        self._stack.callback(self._load.stop)
        return self

    def start_workers(self):
        """Start the workers, and wait until they share the partitions and commit."""
        for name in WORKERS:
            self.worker(name)
        self.until(lambda: self.is_settled)
        self.wait_caught_up()

    def until(self, event):
        """Wait for an event, and fail if a worker exits first."""

        def has_come():
            for worker in self.started:
                assert worker.running, (
                    f"worker {worker.name} exited with {worker.wait()}; see {worker.log_path}"
                )
            if event():
                return True
            time.sleep(POLL_INTERVAL_S)
            return False

        until(has_come, self.tails)

    def tails(self):
        """Return the end of each worker's log, without row counts, because Kafka may be down."""
        return "\n".join(f"--- {name}\n{worker.tail()}" for name, worker in self.workers.items())

    def wait_caught_up(self):
        """Wait until both kinds of sink have the rows of all input so far, and of some more."""
        count = len(self.sent)
        self.until(lambda: len(self.sent) > count + 10 * FEED_RECORDS)
        wanted = Counter(sent.key for sent in self.sent.copy())
        self.until(lambda: all(Counter(each.latest()) >= wanted for each in self._databases))

    def assert_live(self):
        """Assert that a liveness probe would restart no worker."""
        for name, port in self._http_ports.items():
            connection = HTTPConnection("127.0.0.1", port)
            try:
                connection.request("GET", "/health/live")
                response = connection.getresponse()
                assert response.status == HTTPStatus.OK, f"worker {name}: {response.read()}"
            finally:
                connection.close()

    def finish(self):
        """End the load, wait for all results, stop the workers and verify."""
        self._load.stop()
        self.until(self._load.is_delivered)
        super().finish()

    def problems(self):
        inputs = read_committed_records(self.bootstrap, f"{self.app_id}-in", PARTITIONS)
        if len(inputs) != len(self.sent):
            return [f"the test produced {len(self.sent)} inputs, but Kafka has {len(inputs)}"]
        return super().problems() + RunStateChecker(self).problems()
