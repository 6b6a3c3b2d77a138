"""Pauses while workers with standby replicas are added, replaced and lost, and what replicas cost.

``README.md`` describes the method.
"""

from __future__ import annotations

import random
import re
import shutil
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from typing import NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

from bench.load import SEED, fill
from bench.places import RunFailed
from bench.restore import fetch, is_ready, row
from bench.topics import WARNINGS, make_topics
from bench.watch import ProcessTree
from onceflow.localkafka.cluster_config import find_free_ports

WORKERS = 3
EVENTS_PER_S = 2_000
HOT_KEYS, HOT_EVERY = 1_000, 10
"""Every tenth event has one of a few keys, so that a store without the latest writes is noticed."""
STRIDE = 2_654_435_761
"""A prime that scatters the changelog's keys. Sorted keys would spare RocksDB its compactions."""
WARM_LAG = 10_000
STEP_S, LOOK_S, CALM_S, TIMEOUT_S = 0.01, 1.0, 5.0, 600.0


class Ledger:
    """Generates events, and checks and times their results.

    Attributes:
        pending: The key and value that each event without a result must produce.
        pause_s: The longest time between two results of a partition.
    """

    def __init__(self, entries):
        self.sent = self.wrong = 0
        self.pending = {}
        self.pause_s = 0.0
        self.increments = Counter()
        self._entries = entries
        self._chance = random.Random(SEED)
        self._seen_s = {}

    def create_event(self):
        keys = self._entries if self.sent % HOT_EVERY else min(HOT_KEYS, self._entries)
        number = self._chance.randrange(keys)
        self.increments[number] += 1
        entry, event = row(number), self.sent
        self.pending[event] = entry["key"], int(entry["value"][1:-1]) + self.increments[number]
        self.sent += 1
        return {"key": entry["key"], "value": b"%d" % event}

    def record_result(self, partition, key, result, at_s):
        event, value = map(int, result.split())
        self.wrong += self.pending.pop(event, None) != (key, value)
        self.pause_s = max(self.pause_s, at_s - self._seen_s.get(partition, at_s))
        self._seen_s[partition] = at_s

    def has_results_up_to(self, event):
        return min(self.pending.copy(), default=event) >= event


class Status(NamedTuple):
    """A worker's numbers of running tasks, and of warm and cold standby replicas."""

    running: int
    warm: int
    cold: int


class StreamsWorker:
    """An instance of ``Failover.java``, which prints its status."""

    def __init__(self, start, job):
        self.process, self.directory = start(job, {}), job.directory

    def read_status(self):
        found = re.findall(r"^status (\d+) (\d+) (\d+)", self.process.log(), re.MULTILINE)
        running, warm, stores = map(int, found[-1] if found else (0, 0, 0))
        return Status(running, warm - running, stores - warm)

    def is_ready(self):
        status = self.read_status()
        return status.running and not status.cold

    @staticmethod
    def summarize(_):
        return {}


class OnceflowWorker:
    """A worker in a failure domain of its own, which is observed through its metrics."""

    def __init__(self, start, job):
        address = f"127.0.0.1:{find_free_ports(1)[0]}"
        environ = {"ONCEFLOW_HTTP": address, "ONCEFLOW_FAILURE_DOMAIN": job.directory.name}
        self.process, self.directory = start(job, environ), job.directory
        self.rocksdb_bytes = self.diagnostics = 0
        self._url = f"http://{address}"

    def read_status(self):
        text = fetch(f"{self._url}/metrics") or ""

        def values(name):
            return [*map(float, re.findall(rf"^onceflow_{name}\S* (\S+)$", text, re.MULTILINE))]

        self.rocksdb_bytes = max([self.rocksdb_bytes, *values("rocksdb_block_cache_bytes")])
        self.diagnostics = max(self.diagnostics, sum(values("diagnostics_total")))
        lags = values("standby_lag_records")
        warm = sum(lag <= WARM_LAG for lag in lags)
        return Status(len(values("store_bytes")), warm, len(lags) - warm)

    def is_ready(self):
        return is_ready(self._url)

    @staticmethod
    def summarize(workers):
        logs = "".join(each.process.log() for each in workers)
        return {
            "rocksdb_mb": round(max(each.rocksdb_bytes for each in workers) / 2**20, 1),
            "diagnostics": sum(each.diagnostics for each in workers),
            "warnings": Counter(re.findall(r'"level":"(?:warning|error)".*?"event":"(\w+)"', logs)),
        }


class Deployment:
    """The workers of one application under a steady load. ``start`` creates a worker's process."""

    REPLICAS = 1

    def __init__(self, job, start, worker_type, partitions, entries):
        self._job, self._start, self._worker_type = job, start, worker_type
        self._partitions, self._entries = partitions, entries
        self._ledger = Ledger(entries)
        self._started, self._live = [], []
        self._exits = ExitStack()
        self._load = None
        self._is_sending = self._is_reading = True
        self._peak_rss_mb = 0

    def measure_pauses(self):
        """Return the longest pause and the duration of each scenario."""
        scenarios = {
            "steady": lambda: self._wait_for(CALM_S),
            "add": self._add,
            "remove": self._stop_oldest,
            "replace": self._replace_all,
            "lose": self._lose_oldest,
        }
        found = {}
        with self._run_workers(WORKERS), self._apply_load():
            for name, act in scenarios.items():
                self._ledger.pause_s, started_s = 0.0, time.monotonic()
                act()
                self._settle()
                found[f"{name}_pause_s"] = round(self._ledger.pause_s, 2)
                found[f"{name}_s"] = round(time.monotonic() - started_s)
        return found | self._summarize()

    def measure_following(self, seconds):
        """Return the CPU time of the worker that runs the only task, and of its follower."""
        with self._run_workers(2):
            by_role = sorted(self._live, key=lambda each: each.read_status().running)
            with self._apply_load():
                following_s, processing_s = _measure_cpu_s(by_role, seconds)
                if [each.read_status() for each in by_role] != [(0, 1, 0), (1, 0, 0)]:
                    raise RunFailed("the task has moved, or its replica has not kept up")
            idle_following_s, idle_processing_s = _measure_cpu_s(by_role, seconds)
        return self._summarize() | {
            "following_cpu_s": following_s,
            "processing_cpu_s": processing_s,
            "idle_following_cpu_s": idle_following_s,
            "idle_processing_cpu_s": idle_processing_s,
            "following_share": round(following_s / processing_s, 3),
        }

    def _summarize(self):
        ledger, found = self._ledger, self._worker_type.summarize(self._started)
        return found | {
            "entries": self._entries,
            "entries_checked": len(ledger.increments),
            "events": ledger.sent,
            "wrong": ledger.wrong,
            "peak_rss_mb": self._peak_rss_mb,
            "verified": not (ledger.wrong or ledger.pending or found.get("diagnostics")),
        }

    def _fill_table(self):
        job, changelog = self._job, f"{self._job.group}-rows-changelog"
        make_topics(job.bootstrap, [job.source, job.output], self._partitions)
        make_topics(job.bootstrap, [changelog], self._partitions, cleanup="compact")
        fill(job.bootstrap, changelog, self._entries, lambda n: row(n * STRIDE % self._entries))
        # onceflow rejects a changelog with records if the group has no offsets.
        offsets = [TopicPartition(job.source, number, 0) for number in range(self._partitions)]
        group = {"bootstrap.servers": job.bootstrap, "group.id": job.group}
        with closing(Consumer(group)) as consumer:
            consumer.committed(offsets, TIMEOUT_S)  # This waits for the group's coordinator.
            consumer.commit(offsets=offsets, asynchronous=False)

    @contextmanager
    def _run_workers(self, count):
        self._fill_table()
        with self._exits:
            for _ in range(count):
                self._start_worker()
            self._settle()
            yield

    @contextmanager
    def _apply_load(self):
        with ThreadPoolExecutor(1) as thread:
            self._load = thread.submit(self._send_and_read)
            try:
                self._settle()
                yield
                self._is_sending = False
                self._settle()
            finally:
                self._is_reading = False

    def _send_and_read(self):
        job, ledger = self._job, self._ledger
        client = {"bootstrap.servers": job.bootstrap, "log_level": WARNINGS}
        producer = Producer(client | {"partitioner": "murmur2_random", "enable.idempotence": True})
        reading = {"group.id": f"{job.group}-reader", "isolation.level": "read_committed"}
        with closing(Consumer(client | reading | {"enable.auto.commit": False})) as consumer:
            numbers = range(self._partitions)
            consumer.assign([TopicPartition(job.output, n, OFFSET_BEGINNING) for n in numbers])
            started_s = time.monotonic()
            while self._is_reading:
                due = (time.monotonic() - started_s) * EVENTS_PER_S
                while self._is_sending and ledger.sent < due:
                    producer.produce(job.source, **ledger.create_event())
                producer.poll(0)
                results, at_s = consumer.consume(EVENTS_PER_S, STEP_S), time.monotonic()
                for each in results:
                    if each.error():
                        raise RunFailed(f"the output cannot be read: {each.error()}")
                    ledger.record_result(each.partition(), each.key(), each.value(), at_s)

    def _start_worker(self):
        directory = self._job.directory / f"worker-{len(self._started)}"
        directory.mkdir()
        self._exits.callback(shutil.rmtree, directory / "state", ignore_errors=True)
        worker = self._worker_type(self._start, replace(self._job, directory=directory))
        self._exits.enter_context(worker.process)
        self._started.append(worker)
        self._live.append(worker)
        return worker

    def _add(self):
        worker = self._start_worker()
        self._wait("a ready worker", lambda _: worker.is_ready())

    def _stop_oldest(self):
        self._live.pop(0).process.stop()

    def _replace_all(self):
        for _ in range(WORKERS):
            self._add()
            self._stop_oldest()

    def _lose_oldest(self):
        worker = self._live.pop(0)
        worker.process.kill()
        shutil.rmtree(worker.directory / "state")

    def _settle(self):
        """Wait until the tasks are balanced and have warm replicas, and no result is overdue."""

        def is_settled(statuses):
            running, warm, cold = zip(*statuses, strict=True)
            is_balanced = sum(running) == self._partitions and max(running) - min(running) <= 1
            return is_balanced and sum(warm) >= self.REPLICAS * self._partitions and not any(cold)

        self._wait("warm replicas", is_settled)
        self._wait_for(CALM_S)
        sent = self._ledger.sent
        self._wait("all results", lambda _: self._ledger.has_results_up_to(sent))

    def _wait_for(self, seconds):
        until_s = time.monotonic() + seconds
        self._wait("the clock", lambda _: time.monotonic() > until_s)

    def _wait(self, subject, is_done, look_s=LOOK_S):
        deadline_s = time.monotonic() + TIMEOUT_S
        while not is_done(statuses := [each.read_status() for each in self._live]):
            if self._load and self._load.done():
                self._load.result()
            for process in (each.process for each in self._live):
                if not process.alive() or time.monotonic() > deadline_s:
                    raise RunFailed(f"waiting for {subject}: {statuses}\n{process.log_tail()}")
                self._peak_rss_mb = max(self._peak_rss_mb, ProcessTree(process.pid).peak_rss_mb())
            time.sleep(look_s)


def _measure_cpu_s(workers, seconds):
    trees = [ProcessTree(each.process.pid) for each in workers]
    before_s = {tree: tree.cpu_s() for tree in trees}
    time.sleep(seconds)
    return [round(tree.cpu_s() - before_s[tree], 2) for tree in trees]
