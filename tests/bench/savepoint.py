"""The pause, duration and memory of creating and restoring a savepoint of a large table.

``README.md`` describes the method.
"""

from __future__ import annotations

import sys
import time
from array import array
from collections import Counter
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from confluent_kafka import Consumer

from bench.contestants import SAVEPOINT
from bench.failover import TIMEOUT_S, Deployment, OnceflowWorker
from bench.places import RunFailed
from bench.process import ContestantProcess
from bench.table import SAVEPOINT_STEPS
from bench.topics import make_topics, partitions_of, read_columns
from bench.watch import ProcessTree

APP = "bench.apps.failover:app"
ENVIRON = {"BENCH_REPLICAS": "0"}
LOOK_S = 0.1
DIGITS = slice(len('"account-'), -1)
"""The part of a key that has the number of its entry."""


class SavepointRun(Deployment):
    """Creates a savepoint under load, and restores it under the same and another id."""

    REPLICAS = 0

    def __init__(self, job, start, entries):
        def start_worker(job, environ):
            return start(job, environ | ENVIRON)

        super().__init__(job, start_worker, OnceflowWorker, SAVEPOINT.source.partitions, entries)
        self._location = job.directory / "savepoint"

    def measure(self):
        """Return the figures of all steps."""
        job, found = self._job, self._measure_create()
        clone = replace(job, group=f"{job.group}-clone", output=f"{job.group}-clone-out")
        make_topics(job.bootstrap, [clone.output], self._partitions)
        for step, target in {"rollback": job, "clone": clone}.items():
            found |= _run_command(
                step, target, "savepoint", "restore", APP, self._location, "--execute"
            )
            unread = _read_unread_events(target)
            increments = self._ledger.increments - Counter(unread.values())
            changelog = read_columns(job.bootstrap, f"{target.group}-rows-changelog")
            self._ledger.wrong += count_wrong_entries(changelog, self._entries, increments)
        _run_command("resume", clone, "worker", APP, "--until-end")
        # The ledger has verified the original results.
        expected = [each for each in _read_results(job) if each.split()[0] in unread]
        self._ledger.wrong += not expected or _read_results(clone) != expected
        for step in SAVEPOINT_STEPS:
            found[f"{step}_ratio"] = round(found[f"{step}_s"] / found["worker_restore_s"], 2)
        size = sum(each.stat().st_size for each in self._location.rglob("*.parquet"))
        return found | self._summarize() | {"files_mb": size >> 20, "reprocessed": len(unread)}

    def _measure_create(self):
        self._fill_table()
        with self._exits:
            started_s = time.monotonic()
            worker = self._start_worker()
            self._wait(
                "the restore",
                lambda statuses: statuses[0].running == self._partitions and worker.is_ready(),
                LOOK_S,
            )
            found = {
                "worker_restore_s": round(time.monotonic() - started_s, 2),
                "worker_restore_cpu_s": ProcessTree(worker.process.pid).cpu_s(),
            }
            self._add()
            self._settle()
            with self._apply_load():
                self._ledger.pause_s = 0.0
                self._settle()
                found["steady_pause_s"], self._ledger.pause_s = round(self._ledger.pause_s, 2), 0.0
                found |= _run_command(
                    "create", self._job, "savepoint", "create", APP, self._location
                )
                self._settle()
                found["create_pause_s"] = round(self._ledger.pause_s, 2)
        return found


def count_wrong_entries(changelog, entries, increments):
    """Return how many entries of a changelog are not their initial value plus their increments."""
    table = array("q", [-1]) * entries
    for keys, values in changelog:
        for key, value in zip(keys, values, strict=True):
            table[int(key[DIGITS])] = -1 if value is None else int(value[1:-1])
    for number, count in increments.items():
        table[number] -= count
    return sum(value != number * 7 for number, value in enumerate(table))


def _run_command(step, job, *words):
    job = replace(job, directory=job.directory / step)
    job.directory.mkdir()
    command = [*map(str, (Path(sys.executable).with_name("onceflow"), *words))]
    environ = SAVEPOINT.environ(job) | ENVIRON | {"ONCEFLOW_HTTP": "off"}
    started_s, rss_mb, cpu_s = time.monotonic(), 0, 0
    with ContestantProcess(command, environ, job.directory) as process:
        tree = ProcessTree(process.pid)
        while process.alive() and time.monotonic() < started_s + TIMEOUT_S:
            rss_mb, cpu_s = max(rss_mb, tree.peak_rss_mb()), max(cpu_s, tree.cpu_s())
            time.sleep(LOOK_S)
        if process.exit_code() != 0:
            raise RunFailed(f"{step} has failed or timed out:\n{process.log_tail()}")
    seconds = round(time.monotonic() - started_s, 2)
    figures = {"s": seconds, "cpu_s": cpu_s, "rss_mb": rss_mb}
    if holds := process.log().count("pausing the workers"):
        figures["holds"] = holds
    return {f"{step}_{name}": value for name, value in figures.items()}


def _read_unread_events(job):
    """Return the number of the entry that each event after the committed offsets increments."""
    with closing(Consumer({"bootstrap.servers": job.bootstrap, "group.id": job.group})) as group:
        committed = group.committed(partitions_of(group, job.source), TIMEOUT_S)
    begin = {each.partition: each.offset for each in committed}
    return {
        event: int(key[DIGITS])
        for keys, events in read_columns(job.bootstrap, job.source, begin)
        for key, event in zip(keys, events, strict=True)
    }


def _read_results(job):
    return sorted(each for _, values in read_columns(job.bootstrap, job.output) for each in values)
