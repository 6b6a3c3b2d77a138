"""The Iceberg sink: its throughput next to a plain loop, and the pauses that its commits cause.

The section "Iceberg" of tests/bench/README.md describes the method.
"""

from __future__ import annotations

import copy
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import orjson
import pyarrow as pa
import pyarrow.parquet as pq
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from pyiceberg.catalog import load_catalog
from pyiceberg.manifest import write_manifest_list

from bench.contestants import SMALL, Contestant
from bench.load import fill
from bench.peers.bare_iceberg_program import INTERVAL_S, SCHEMA, TABLE, catalog_in
from bench.places import PEERS, RunFailed
from bench.process import ContestantProcess
from bench.ten_columns import rows_of
from bench.topics import PARTITIONS, make_topics
from bench.watch import LOOK_S, SAYS, ProcessTree, Usage

CHUNK_ROWS = 10_000
RECORDS_PER_S = 200
WARM_UP_S = 3.0
COMMITS_MIN = 3
"""A measurement of pauses continues until it has seen this many commits to the table."""


def create_table(directory):
    directory.mkdir(exist_ok=True)
    with load_catalog(**catalog_in(directory)) as catalog:
        catalog.create_namespace(TABLE.partition(".")[0])
        return catalog.create_table(TABLE, SCHEMA)


def add_history(table, count):
    """Give a new table ``count`` snapshots and manifests, as copies of those of one append.

    Real appends would take too long. The copies share one data file and one manifest list.
    """
    offsets = {f"onceflow.{'0' * 16}.lake.{n}": f"{'A' * 22}:1000000" for n in range(PARTITIONS)}
    table.append(pa.Table.from_pylist(rows_of(1, -1), SCHEMA), offsets)
    last = table.current_snapshot()
    [manifest] = last.manifests(table.io)
    listed = table.io.new_output(f"{last.manifest_list}.all.avro")
    with write_manifest_list(2, listed, last.snapshot_id, None, count, "deflate") as writer:
        for number in range(count):
            duplicate = copy.deepcopy(manifest)
            duplicate[0] = f"{manifest.manifest_path}.{number}.avro"
            shutil.copy(_to_path(manifest.manifest_path), _to_path(duplicate.manifest_path))
            writer.add_manifests([duplicate])
    file = _to_path(table.metadata_location)
    metadata = orjson.loads(file.read_bytes())
    ids = range(last.snapshot_id - count + 1, last.snapshot_id + 1)
    snapshot = metadata["snapshots"][0] | {"manifest-list": listed.location}
    metadata["snapshots"] = [
        snapshot | {"snapshot-id": each, "parent-snapshot-id": each - 1, "sequence-number": number}
        for number, each in enumerate(ids, 1)
    ]
    metadata["snapshot-log"] = [metadata["snapshot-log"][0] | {"snapshot-id": e} for e in ids]
    file.write_bytes(orjson.dumps(metadata | {"last-sequence-number": count}))


def _to_path(location):
    return Path(location.removeprefix("file://"))


def has_exactly(table, expected, history=0):
    """Return whether the snapshots after the first ``history`` added exactly these rows."""
    parts = [
        pq.read_table(_to_path(entry.data_file.file_path)).cast(SCHEMA)
        for manifest in table.refresh().current_snapshot().manifests(table.io)
        if manifest.sequence_number > history
        for entry in manifest.fetch_manifest_entry(table.io)
    ]
    return bool(parts) and pa.concat_tables(parts).sort_by("id").equals(expected)


def _create_worker(job, directory, agent, interval_s, *options):
    command = [str(Path(sys.executable).with_name("onceflow")), "worker", "bench.apps.lake:app"]
    command += options
    environ = Contestant("", "", SMALL, None, layout=agent).environ(job)
    return ContestantProcess(command, environ | {"BENCH_INTERVAL_S": str(interval_s)}, directory)


def _fill_input(job, count):
    """Write ``count`` rows to the input topic, and return them as a table."""
    batches = []

    def generate():
        for first in range(0, count, CHUNK_ROWS):
            rows = rows_of(min(CHUNK_ROWS, count - first), first)
            batches.append(pa.RecordBatch.from_pylist(rows, SCHEMA))
            yield from map(orjson.dumps, rows)

    values = generate()
    make_topics(job.bootstrap, [job.source])
    fill(
        job.bootstrap,
        job.source,
        count,
        lambda number: {"value": next(values), "partition": number % PARTITIONS},
    )
    return pa.Table.from_batches(batches)


def _watch(process, count, bound_s):
    """Return a program's figures from its assignment until the table has all rows."""
    tree, deadline_s = ProcessTree(process.pid), time.monotonic() + bound_s
    (began, over), log = SAYS, ""
    cpu_s = peak_mb = start_cpu_s = start_s = 0
    while over not in log:
        time.sleep(LOOK_S)
        cpu_s, peak_mb = max(cpu_s, tree.cpu_s()), max(peak_mb, tree.peak_rss_mb())
        is_alive, log = process.alive(), process.log()
        if began not in log:
            start_cpu_s, start_s = cpu_s, time.monotonic()
        if over not in log and (not is_alive or time.monotonic() > deadline_s):
            raise RunFailed(f"it did not finish; its log: {process.log_tail()}")
    wall_s = time.monotonic() - start_s
    usage = Usage(count, count, wall_s, cpu_s - start_cpu_s, peak_mb, complete=True)
    return usage.figures() | {"start_cpu_s": start_cpu_s}


def measure_throughput(job, form, count, bound_s):
    """Run a worker and the plain loop at the same time, each with its own table."""
    expected, places = _fill_input(job, count), [job.directory / "ours", job.directory / "plain"]
    tables = [*map(create_table, places)]
    command = [
        sys.executable,
        str(PEERS / "bare_iceberg_program.py"),
        form if form == "arrow" else "dicts",
    ]
    command += [job.bootstrap, job.source, f"{job.group}-plain", str(count)]
    with (
        _create_worker(job, places[0], form, INTERVAL_S, "--until-end") as worker,
        ContestantProcess(command, {}, places[1]) as loop,
        ThreadPoolExecutor() as pool,
    ):
        ours, plain = pool.map(lambda each: _watch(each, count, bound_s), [worker, loop])
    valid = expected.filter([n % 500 >= 5 for n in range(count)]) if form == "misfits" else expected
    total_s, plain_total_s = (each["cpu_s"] + each["start_cpu_s"] for each in (ours, plain))
    return {
        **ours,
        **{f"plain_{name}": value for name, value in plain.items()},
        "plain_ratio": round(plain["cpu_s"] / ours["cpu_s"], 3),
        "plain_ratio_with_start": round(plain_total_s / total_s, 3),
        "verified": all(map(has_exactly, tables, [valid, expected])),
        "snapshots": [len(each.snapshots()) for each in tables],
    }


class SteadyLoad:
    """Sends rows at a fixed rate, and records when their results are processed and committed."""

    def __init__(self, job, worker, bound_s):
        self.rows, self.processed_s, self.committed_s = [], [], []
        self._source, self._worker = job.source, worker
        self._producer = Producer({"bootstrap.servers": job.bootstrap, "enable.idempotence": True})
        self._consumer = Consumer(
            {"bootstrap.servers": job.bootstrap, "group.id": f"{job.group}-reader"}
            | {"isolation.level": "read_committed", "fetch.wait.max.ms": 20}
        )
        self._consumer.assign([TopicPartition(job.output, 0, OFFSET_BEGINNING)])
        self._started_s, self._bound_s = time.monotonic(), bound_s

    def run_until(self, is_done, rate=RECORDS_PER_S):
        while not is_done():
            elapsed_s = time.monotonic() - self._started_s
            if elapsed_s > self._bound_s or not self._worker.alive():
                raise RunFailed(f"it did not finish; its log: {self._worker.log_tail()}")
            for row in rows_of(int(elapsed_s * rate) - len(self.rows), len(self.rows)):
                partition = row["id"] % PARTITIONS
                self._producer.produce(self._source, orjson.dumps(row), partition=partition)
                self.rows.append(row)
            self._producer.poll(0)
            for message in self._consumer.consume(CHUNK_ROWS, 1 / RECORDS_PER_S):
                self.processed_s.append(float(message.value()))
                self.committed_s.append(time.monotonic())

    def run_for(self, duration_s):
        end_s = time.monotonic() + duration_s
        self.run_until(lambda: time.monotonic() > end_s)

    def close(self):
        self._consumer.close()


def measure_pauses(job, interval_s, size):
    """Return the longest gaps in processing, with a commit to the table every ``interval_s``."""
    table, has_commits = create_table(job.directory), interval_s < size.bound_s
    add_history(table, size.snapshots)
    make_topics(job.bootstrap, [job.source])
    make_topics(job.bootstrap, [job.output], 1)

    def count_versions():
        """Read the number in the name of the metadata file; loading it would delay the sender."""
        with table.catalog.engine.connect() as database:
            found = database.exec_driver_sql("SELECT metadata_location FROM iceberg_tables")
            return int(_to_path(found.scalar()).name.partition("-")[0])

    with (
        _create_worker(job, job.directory, "timed", interval_s) as worker,
        closing(SteadyLoad(job, worker, size.bound_s)) as load,
    ):
        load.run_until(lambda: load.committed_s)
        load.run_for(WARM_UP_S)
        first, before = len(load.committed_s) - 1, count_versions()
        load.run_for(size.latency_s * 0.4)
        while has_commits and count_versions() < before + COMMITS_MIN:
            load.run_for(1)
        commits = count_versions() - before
        load.run_until(lambda: len(load.committed_s) >= len(load.rows), rate=0)
        peak_mb = ProcessTree(worker.pid).peak_rss_mb()
    is_exact = has_exactly(table, pa.Table.from_pylist(load.rows, SCHEMA), size.snapshots)
    return {
        "agent_pause_s": _find_longest_gap(load.processed_s[first:]),
        "output_pause_s": _find_longest_gap(load.committed_s[first:]),
        "table_commits": commits,
        "peak_rss_mb": peak_mb,
        "verified": is_exact and bool(commits) == has_commits,
    }


def _find_longest_gap(times_s):
    return round(max(later - earlier for earlier, later in pairwise(times_s)), 3)


def list_turns(size):
    """Return each turn's name, title, function, and the function's arguments after the job."""
    history = f"ours, a table of {size.snapshots:,} snapshots"
    arrow, dicts = ("arrow", size.events, size.bound_s), ("dicts", size.events // 40, size.bound_s)
    return [
        ("iceberg-arrow", "ours, Arrow batches into Iceberg", measure_throughput, arrow),
        ("iceberg-dicts", "ours, one dict per row", measure_throughput, dicts),
        ("iceberg-misfits", "ours, 1% bad rows", measure_throughput, ("misfits", *dicts[1:])),
        ("iceberg-pause-commits", f"{history}, commits every 3 s", measure_pauses, (3, size)),
        ("iceberg-pause-baseline", f"{history}, no commits", measure_pauses, (3600, size)),
    ]
