"""Workers that append one row per input record to an Iceberg table, and the check of the result."""

from __future__ import annotations

import json
import os
import time
import uuid
from collections import Counter

import pyarrow as pa
from confluent_kafka.admin import AdminClient, NewTopic

from harness.kafka.topics import produce
from harness.sinks.fault_run import FORBIDDEN_LOG_TEXTS
from harness.waiting import until
from harness.workers.app_workers import Program
from harness.workers.fork_server import run_script, script
from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import CommittedOffsetReader, OffsetReadConsistency
from onceflow.kafka.configuration import ClientConfig

SOURCE = """
    import json, os, onceflow
    from onceflow.sinks import Iceberg

    name, version = os.environ["APP"], int(os.environ.get("VERSION", 1))
    app = onceflow.App(name, version=version, broker=os.environ["BROKER"], web_enabled=False)
    lake = Iceberg(
        os.environ["TABLE"],
        catalog=json.loads(os.environ["CATALOG"]) | {"header.X-Worker": os.getenv("WORKER", "")},
        commit_interval=float(os.environ["INTERVAL_S"]),
        batch_bytes=8 << 20,
    )

    @app.agent(app.topic(f"{name}-in", value_serializer="json"), name="store", sink=[lake])
    async def store(stream):
        async for number, padding_bytes in stream:
            yield {"id": number, "version": version, "padding": os.urandom(padding_bytes)}
"""
SCHEMA = pa.schema({"id": pa.int64(), "version": pa.int32(), "padding": pa.binary()})
WORKERS = ("a", "b", "c")
POLL_INTERVAL_S = 0.5


class LakeRun:
    """An application with a new topic and table, whose catalog is behind ``proxy``.

    The table is not created if its name is given as ``table``.

    Fields:
        workers: the workers that must be running, by name. Every wait fails if one has exited.
        sent: the number of input records. Their rows have the ids from 0.
        group: the consumer group of the active version.
    """

    def __init__(self, kafka, directory, lake, proxy, source=SOURCE, table=None):
        self.lake, self.proxy = lake, proxy
        self.group = f"lake{uuid.uuid4().hex[:8]}"
        self.topic, self.partitions = f"{self.group}-in", 3
        self.table = table or lake.create_table(SCHEMA, [("version", "identity")])
        self.program = Program(directory, source, bootstrap=kafka.bootstrap, app_id=self.group)
        self.environ = {
            "APP": self.group,
            "BROKER": f"onceflow://{kafka.bootstrap}",
            "TABLE": self.table,
            "CATALOG": json.dumps(proxy.properties),
            "INTERVAL_S": "1",
            "ONCEFLOW_HTTP": "off",
            "ONCEFLOW_LOG_FORMAT": "json",
            "ONCEFLOW_SESSION_TIMEOUT_MS": "10000",
        }
        self.workers = {}
        self.sent = 0
        admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
        admin.create_topics([NewTopic(self.topic, self.partitions, 1)])[self.topic].result()
        self._offsets = CommittedOffsetReader(ClientConfig(kafka.bootstrap))

    def close(self):
        self.program.stop_all()
        self._offsets.close()

    def start(self, name, **environ):
        self.workers[name] = self.program.start(name, WORKER=name, **self.environ | environ)
        return self.workers[name]

    def start_all(self, **environ):
        """Start three workers, and wait until each has committed input."""
        for name in WORKERS:
            self.start(name, **environ)
        self.wait_shared()
        self.feed()
        self.wait_processed()

    def stop(self, *names):
        """Stop workers with SIGTERM, by default all."""
        stopping = [self.workers.pop(name) for name in names or [*self.workers]]
        for worker in stopping:
            worker.terminate()
        for worker in stopping:
            assert worker.wait() == 0, worker.tail()

    def execute(self, *words, **environ):
        """Run a command of ``onceflow`` with ``--execute``, and assert that it succeeds."""
        done = run_script(
            [script("onceflow"), *words, "--execute"],
            env=os.environ | self.environ | environ,
            cwd=self.program.directory,
        )
        assert done.returncode == 0, done.stdout + done.stderr + self.program.tails()

    def build_value(self, number, padding_bytes):
        return [number, padding_bytes]

    def feed(self, records=12, padding_bytes=0):
        """Produce records to all partitions."""
        numbers = range(self.sent, self.sent + records)
        rows = [
            {
                "value": json.dumps(self.build_value(n, padding_bytes)),
                "partition": n % self.partitions,
            }
            for n in numbers
        ]
        produce(self.program.bootstrap, self.topic, rows)
        self.sent += records

    def until(self, event, *, feeding=False):
        """Wait for an event, optionally while input arrives."""

        def has_come():
            for worker in self.workers.values():
                assert worker.running, f"{worker.name} exited with {worker.wait()}"
            if event():
                return True
            if feeding:
                self.feed()
            time.sleep(POLL_INTERVAL_S)
            return False

        until(has_come, self.program.tails)

    def _read_offsets(self):
        wanted = frozenset(Partition(self.topic, number) for number in range(self.partitions))
        found = self._offsets.read_blocking(self.group, wanted, OffsetReadConsistency.LATEST)
        return found.values()

    def wait_shared(self):
        """Wait until the workers own all partitions, and each owns some."""

        def is_shared():
            markers = [parse_marker(at.metadata) for at in self._read_offsets()]
            owners = {marker and marker.incarnation for marker in markers}
            return owners == {worker.incarnation() for worker in self.workers.values()}

        self.until(is_shared)

    def wait_processed(self):
        """Wait until all input is committed, which puts its rows into the outbox."""
        self.until(lambda: sum(at.offset or 0 for at in self._read_offsets()) == self.sent)

    def count_delivered(self):
        """Return the row count in the table's metadata, which is cheaper than reading the rows."""
        snapshot = self.lake.load_table(self.table).current_snapshot()
        return int(snapshot.summary["total-records"] or 0) if snapshot else 0

    def wait_delivered(self):
        self.until(lambda: self.count_delivered() >= self.sent)

    def count_logged(self, event):
        """Return how often all workers so far have logged an event."""
        return sum(worker.log().count(f'"{event}"') for worker in self.program.workers)

    def finish(self):
        """Show that the workers still deliver, then stop them and verify."""
        self.feed()
        self.wait_processed()
        self.wait_delivered()
        self.stop()
        self.verify()

    def verify(self):
        """Assert that Java reads each row exactly once, and that no worker logged a bug."""
        found = Counter(row["id"] for row in self.lake.read(self.table, "id"))
        expected = Counter(range(self.sent))
        duplicated, missing = [*found - expected], [*expected - found]
        assert found == expected, f"{duplicated=}, {missing=}\n{self.program.tails()}"
        self.verify_logs()

    def verify_logs(self, *expected):
        """Assert that no worker logged a bug, apart from lines with an ``expected`` text."""
        for worker in self.program.workers:
            for line in worker.log().splitlines():
                if not any(text in line for text in expected):
                    assert not any(text in line for text in FORBIDDEN_LOG_TEXTS), line
