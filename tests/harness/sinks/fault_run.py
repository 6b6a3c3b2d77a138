"""One run of the fault test application: its input, its workers and its expected results."""

from __future__ import annotations

import json
import re
import signal
import socket
import uuid
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from confluent_kafka import murmur2
from confluent_kafka.admin import AdminClient, NewTopic

from harness.kafka.topics import UNLIMITED_RETENTION, produce
from harness.waiting import until
from harness.workers.app_workers import LONG_TIMEOUTS, Worker
from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import CommittedOffsetReader, OffsetReadConsistency
from onceflow.kafka.configuration import ClientConfig
from onceflow.sinks.gid import Scope

TESTS = Path(__file__).resolve().parents[2]
PARTITIONS = 4
KEYS = 24
GROUPS = 7
BEGUN_MS = 1_700_000_000_000
STEP_MS = 50
"""Event time from one input to the next."""
SHORT_TIMEOUTS = {
    "ONCEFLOW_SESSION_TIMEOUT_MS": "6000",
    # The transaction timeout is twice this: an interrupted claim times out in 10 s.
    "ONCEFLOW_RECORD_TIMEOUT_S": "5",
    "ONCEFLOW_REVOKE_TIMEOUT_S": "3",
}
"""Short timeouts, for tests in which other workers must notice that a worker is gone."""
FORBIDDEN_LOG_TEXTS = (
    "store_rebuilt",
    "INV-",
    "Traceback",
    "never retrieved",
    "worker_failed",
    "heuristic_outcome",
    "coordinator_refused",
)
"""Strings that no log may contain, unless a test allows them."""
TAKEOVER_EXIT_CODES = {1, 3, 4}
"""Exit codes of a worker that lost its partitions while it, or its sink, was stopped."""
STOPPED_EXIT_CODES = {0, 9, 15}
"""Exit codes after a clean shutdown or a kill."""


class InputRecord(NamedTuple):
    """One input record."""

    number: int
    partition: int
    key: str
    group: str
    word: str | None
    """A command that makes the agent kill or stall the process."""


class SinkRun:
    """The application with its sinks in all of ``stores``; a context manager.

    Args:
        allowed: entries of ``FORBIDDEN_LOG_TEXTS`` that this test expects.
        static: whether workers are static members, which rejoin without waiting for a session
            timeout. Other workers get short timeouts.
        supervised: whether workers that exit are restarted.
    """

    def __init__(
        self, kafka, directory, *stores, allowed=(), static=True, supervised=False, **environ
    ):
        self.kafka = kafka
        self.bootstrap = kafka.bootstrap
        self.directory = directory
        self.stores = stores
        self.store = stores[0]
        self.allowed = set(allowed)
        self.static = static
        self.supervised = supervised
        self.app_id = f"s{uuid.uuid4().hex[:8]}"
        # Exactly-once must not depend on the coordinator, so its port refuses connections.
        self._closed_port = socket.socket()
        self._closed_port.bind(("127.0.0.1", 0))
        self.environ = {
            **self.tuning(),
            "ONCEFLOW_HTTP": "off",
            "ONCEFLOW_LOG_FORMAT": "json",
            "ONCEFLOW_COORDINATOR": f"127.0.0.1:{self._closed_port.getsockname()[1]}",
            "FAULT_APP": self.app_id,
            "FAULT_BROKER": format_broker_url(self.bootstrap),
            "FAULT_PARTITIONS": str(PARTITIONS),
            **environ,
        }
        for store in stores:
            self.environ |= store.environ
        self.workers = {}
        self.started = []
        self.sent = []
        self.begun_ms = BEGUN_MS
        self._offsets = CommittedOffsetReader(ClientConfig(self.bootstrap))

    def tuning(self):
        """The timeouts and limits of the workers that differ from the defaults."""
        return {
            **(LONG_TIMEOUTS if self.static else SHORT_TIMEOUTS),
            "ONCEFLOW_STATE_MEMORY_BYTES": str(32 << 20),
            # Small epochs: a backlog takes many of them, on a machine of any speed.
            "ONCEFLOW_RUN_RECORDS": "10",
            "ONCEFLOW_COMMIT_RECORDS": "30",
        }

    def __enter__(self):
        admin = AdminClient({"bootstrap.servers": self.bootstrap})
        names = [f"{self.app_id}-{name}" for name in ("in", "log", "latest", "grouped")]
        copies = len(self.kafka.brokers)
        made = admin.create_topics(
            [NewTopic(name, PARTITIONS, copies, config=UNLIMITED_RETENTION) for name in names]
        )
        for each in made.values():
            each.result()
        self.scope = Scope.of(admin.list_topics().cluster_id, self.app_id)
        for store in self.stores:
            store.scope = self.scope
            store.app_id = self.app_id
        return self

    def __exit__(self, *_):
        for worker in self.started:
            worker.kill()
        self._offsets.close()
        self._closed_port.close()

    def feed(self, records=600, special=None):
        """Produce the input, at once; the epochs are small, so that it takes many of them.

        Args:
            records: how many.
            special: commands for the application, by input number (``poison``, ``stall``).
        """
        produce(self.bootstrap, f"{self.app_id}-in", self.next_inputs(records, special))

    def next_inputs(self, records, special=None):
        """Add records to ``sent``, and return them as arguments of ``Producer.produce``."""
        rows = []
        for number in range(len(self.sent), len(self.sent) + records):
            key, group = f"k{number % KEYS}", f"g{number % GROUPS}"
            partition = murmur2(json.dumps(key).encode(), PARTITIONS)
            sent = InputRecord(number, partition, key, group, (special or {}).get(number))
            self.sent.append(sent)
            value = {"k": key, "v": number, "g": group, "word": sent.word}
            rows.append(
                {
                    "key": json.dumps(key),
                    "value": json.dumps(value),
                    "partition": sent.partition,
                    "timestamp": self.begun_ms + number * STEP_MS,
                }
            )
        return rows

    def worker(self, name="a", *, program="harness.sinks.fault_app", **environ):
        """Start worker ``name``; a name used before restarts that worker on its data."""
        if self.static:
            environ.setdefault("ONCEFLOW_WORKER_ID", name)
        environ = self.environ | self.environ_of(name) | environ
        worker = Worker(name, self.directory, environ, program=program, place=TESTS)
        self.workers[name] = worker
        self.started.append(worker)
        return worker

    def environ_of(self, _):
        """Return the environment variables specific to one worker; to be overridden."""
        return {}

    @property
    def shown(self):
        """The number of inputs whose rows are visible in all sinks that publish immediately."""
        return min(store.shown() for store in self.stores if store.shows_at_once)

    @property
    def due(self):
        """The number of inputs that must eventually have rows."""
        return sum(sent.word != "poison" for sent in self.sent)

    def wait_rows(self, count=None):
        """Wait until the sinks have the rows of ``count`` inputs (default: all)."""
        count = self.due if count is None else count
        self.until(lambda: self.shown >= count)

    def wait_more(self, rows):
        """Wait for ``rows`` more rows, or for all remaining ones."""
        self.wait_rows(min(self.shown + rows, self.due))

    def until(self, event):
        """Wait until ``event()`` is true; fail if no worker is left running."""

        def has_come():
            if self.supervised:
                self._revive()
            # Check this first, so that the last worker's final output still counts.
            has_ended = not any(worker.running for worker in self.workers.values())
            done = event()
            assert done or not has_ended, "no worker runs"
            return done

        until(has_come, self.tails)

    def _revive(self):
        """Restart every worker that has exited; fail on an unexpected exit code."""
        for name, worker in list(self.workers.items()):
            if not worker.running:
                code = worker.wait()
                assert code in TAKEOVER_EXIT_CODES | STOPPED_EXIT_CODES, (
                    f"{name} left with {code}:\n{worker.tail()}"
                )
                self.worker(name)

    def tails(self):
        """Return the end of each worker's log."""
        told = [f"--- {name}\n{worker.tail()}" for name, worker in self.workers.items()]
        return "\n".join([f"{self.shown} of {self.due} rows", *told])

    def owners(self):
        """Return the incarnation that last claimed each input partition."""
        wanted = frozenset(Partition(f"{self.app_id}-in", number) for number in range(PARTITIONS))
        found = self._offsets.read_blocking(self.app_id, wanted, OffsetReadConsistency.LATEST)
        markers = {partition.number: parse_marker(at.metadata) for partition, at in found.items()}
        return {number: marker and marker.incarnation for number, marker in markers.items()}

    @property
    def is_settled(self):
        """Whether all workers are running and together own all partitions."""
        living = {worker.incarnation() for worker in self.workers.values() if worker.running}
        return len(living) == len(self.workers) and set(self.owners().values()) == living

    def finish(self):
        """Wait for all rows, stop the workers cleanly, and verify the results."""
        self.wait_rows()
        self.wait_resolved()
        # The newest worker may not have claimed its partitions yet, and would not release them.
        self.until(self._is_owned)
        living = [worker for worker in self.workers.values() if worker.running]
        for worker in living:
            worker.terminate()
        for worker in living:
            code = worker.wait()
            assert code in (0, signal.SIGTERM), f"{worker.name} stopped with {code}"
        problems = self.problems()
        assert not problems, "\n".join([f"app {self.app_id}:", *problems])

    def _is_owned(self):
        living = {worker.incarnation() for worker in self.workers.values() if worker.running}
        return set(self.owners().values()) <= living

    def wait_resolved(self):
        """Wait for work that remains after all rows are visible; to be overridden."""

    def problems(self):
        """Return the exactly-once violations in the sinks, and the forbidden log lines."""
        expected, counts = self.expected()
        problems = []
        for store in self.stores:
            found = find_differences(store, expected, counts)
            problems += [f"{type(store).__name__}: {each}" for each in found[:10]]
        problems += [
            f"log of {worker.name}: {line[:600]}"
            for worker in self.started
            for line in worker.log().splitlines()
            if self._is_problem(line)
        ]
        return problems[:20]

    def _is_problem(self, line):
        found = {word for word in FORBIDDEN_LOG_TEXTS if word in line}
        # An allowed error may come with a traceback.
        return bool(found - self.allowed - ({"Traceback"} if found & self.allowed else set()))

    def expected(self):
        """Compute the expected rows of the appending sink and counts of the upserting sink."""
        counts, totals, offsets, rows = Counter(), Counter(), Counter(), []
        for sent in self.sent:
            offset = offsets[sent.partition]
            offsets[sent.partition] += 1
            if sent.word != "poison":
                counts[sent.key] += 1
                totals[sent.key] += sent.number
                rows.append((sent.partition, offset, sent.key, counts[sent.key], totals[sent.key]))
        return Counter(rows), counts

    def resolved(self):
        """Return how many branches of other workers were (committed, rolled back)."""
        lines = [
            json.loads(line)
            for worker in self.started
            for line in worker.log().splitlines()
            if re.search(r'"event": ?"branches_resolved"', line) and line.startswith("{")
        ]
        return (
            sum(len(line.get("committed", ())) for line in lines),
            sum(len(line.get("rolled_back", ())) for line in lines),
        )


def format_broker_url(bootstrap):
    """The broker URL of a worker that reaches Kafka at these addresses."""
    return ";".join(f"onceflow://{each}" for each in bootstrap.split(","))


def find_differences(store, expected, counts):
    """Return a store's differences from expected results, and its leftover prepared branches."""
    found, latest = Counter(store.log()), store.latest()
    problems = [f"row {row} is there {n} times" for row, n in found.items() if n > 1]
    problems += [f"row {row} is missing" for row in expected - found]
    problems += [f"row {row} should not be" for row in found - expected]
    if latest not in (None, counts):
        problems.append(f"latest is {latest} and not {dict(counts)}")
    return problems + [f"branch {branch} is left prepared" for branch in store.prepared()]
