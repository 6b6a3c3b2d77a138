"""Deploys an application as worker processes, with a real broker and PostgreSQL.

A busy machine must not decide a test, so results have no commit time here: one is never late, but
is missing if it takes `PATIENCE_S` more than in the simulation.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic

from acceptance.applications import APPLICATIONS
from acceptance.model import DATABASE, DEAD_LETTERS, Observations, Record, Result
from acceptance.run import METADATA_AGE_S
from acceptance.service import CALL_S
from harness.kafka.topics import read_committed_records
from harness.workers.app_workers import Command
from harness.workers.fork_server import script

SCHEMA = """
CREATE TABLE devices (key text PRIMARY KEY, status text, heartbeat bigint);
CREATE TABLE versions (number bigserial, version jsonb);
CREATE FUNCTION keep_version() RETURNS trigger LANGUAGE plpgsql AS
    'BEGIN INSERT INTO versions (version) VALUES (to_jsonb(NEW)); RETURN NULL; END';
CREATE TRIGGER keep_versions AFTER INSERT OR UPDATE ON devices
    FOR EACH ROW EXECUTE FUNCTION keep_version();
"""


class RealDeployment:
    PATIENCE_S = 90
    call_s = CALL_S

    def __init__(self, name: str, bootstrap: str, database, directory: Path) -> None:
        self.workers: list[str] = []
        self._application = APPLICATIONS[name]
        self._bootstrap = bootstrap
        self._database = database
        self._directory = directory
        self._processes: dict[str, Command] = {}
        self._operator = ThreadPoolExecutor(1)
        self._admin = AdminClient({"bootstrap.servers": bootstrap})
        self._producer = Producer(
            {
                "bootstrap.servers": bootstrap,
                "partitioner": "murmur2_random",
                "enable.idempotence": True,
                "topic.metadata.refresh.interval.ms": METADATA_AGE_S * 1000 // 2,
                "max.in.flight": 1,
                "queue.buffering.max.messages": 0,
            }
        )
        self._environ = {
            "WORDS": "worker",
            "APPLICATION": name,
            "DSN": database.dsn(),
            "ONCEFLOW_BROKER": bootstrap,
            "ONCEFLOW_HTTP": "off",
            "ONCEFLOW_LOG_FORMAT": "json",
            "PYTHONPATH": os.pathsep.join([str(Path(__file__).parents[1]), *sys.path]),
        }

    def create_topic(self, name: str, partitions: int, config: dict[str, str]) -> None:
        self._admin.create_topics([NewTopic(name, partitions, config=config)])[name].result()
        self._producer.list_topics(name)

    def install(self, partitions: int, workers: int) -> None:
        self._database.sql(SCHEMA)
        (self._directory / "calls").touch()
        self.set_partitions_in_code(partitions)
        self.workers = [f"worker{number}" for number in range(workers)]

    def set_partitions_in_code(self, partitions: int) -> None:
        self._environ["PARTITIONS"] = str(partitions)

    def add_partitions(self, topic: str, partitions: int) -> None:
        self._admin.create_partitions([NewPartitions(topic, partitions)])[topic].result()
        while len(self._producer.list_topics(topic).topics[topic].partitions) < partitions:
            time.sleep(0.05)

    @contextmanager
    def collect_data_at_risk_errors(self):
        errors = []
        yield errors
        ended = [each for each in self._processes.values() if not each.running]
        errors += [each.log_path.read_text() for each in ended if each.wait() == 4]

    def start_rescale(self, topic: str, count: int, settle_s: int, same_keys: list[str]) -> Future:
        words = [script("onceflow"), "rescale", "acceptance.real_app:app", f"{topic}={count}"]
        words += ["--execute", f"--settle={settle_s}", "--output=json"]
        words += [f"--record-key={each}=same" for each in same_keys]

        def run() -> str:
            place = {"cwd": self._directory, "env": os.environ | self._environ}
            ended = subprocess.run(words, capture_output=True, text=True, check=False, **place)
            return ended.stderr if ended.returncode else json.loads(ended.stdout)["stage"]

        return self._operator.submit(run)

    def close(self) -> None:
        for process in self._processes.values():
            process.kill()
        self._operator.shutdown()
        del self._admin, self._producer  # They would go on reconnecting to the stopped broker.

    def start(self, worker: str) -> None:
        self._processes[worker] = Command(
            worker,
            self._directory,
            self._environ,
            program="acceptance.real_app",
            place=self._directory,
        )

    def stop(self, worker: str) -> None:
        self._processes[worker].terminate()

    def is_running(self, worker: str) -> bool:
        return self._processes[worker].running

    def write(self, record: Record, partition: int | None) -> None:
        value, timestamp_ms = json.dumps(record.value), round(record.time_s * 1000)
        number = -1 if partition is None else partition
        self._producer.produce(record.topic, value, record.key, number, timestamp=timestamp_ms)

    def flush(self) -> None:
        self._producer.flush()

    def sleep_until(self, time_s: float) -> None:
        if (left_s := time_s - time.time()) > 0:
            time.sleep(left_s)

    def prepare_long_load(self) -> int:
        return 100_000

    @contextmanager
    def take_down_dependency(self):
        assert self._application.DEPENDENCY == "service", "tests/faults takes real servers down"
        (flag := self._directory / "service-down").touch()
        yield
        flag.unlink()

    def observe(self) -> Observations:
        versions = self._database.sql("SELECT version FROM versions ORDER BY number")
        results = [Result(DATABASE, row["key"], row, 0) for (row,) in versions]
        for topic in self._application.OUTPUTS:
            records = self._read(topic)
            results += (Result(topic, e.key.decode(), json.loads(e.value), 0) for e in records)
        return Observations(
            results,
            [dict(each.headers)["onceflow-error"].decode() for each in self._read(DEAD_LETTERS)],
            Counter(map(int, (self._directory / "calls").read_text().split())),
            self._read_warnings(),
            [each.tail() for each in self._processes.values() if not each.running],
        )

    def _read(self, topic: str) -> list:
        found = self._admin.list_topics().topics.get(topic)
        return read_committed_records(self._bootstrap, topic, len(found.partitions) if found else 0)

    def _read_warnings(self) -> dict[str, str]:
        warnings = {}
        for log in self._directory.glob("*.log"):
            *lines, _unfinished = log.read_text().split("\n")
            for line in lines:
                if line.startswith("{") and (entry := json.loads(line))["level"] != "info":
                    warnings.setdefault(entry["event"], line)
        return warnings
