"""Topics as sinks, and everything else that an application leaves in Kafka and on its disks.

Nothing here knows about the faults of a run: exactly-once has one answer, computed from the input.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections import Counter, defaultdict

from harness.kafka.topics import read_committed_records
from harness.sinks.fault_run import PARTITIONS, STEP_MS, SinkRun
from harness.sinks.sink_contents import Store
from onceflow.decisions.commit.offset_metadata_codec import PartitionReleaseState, parse_marker
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.changelog_reader import LOG_START, ChangelogReader
from onceflow.kafka.committed_offsets import CommittedOffsetReader, OffsetReadConsistency
from onceflow.kafka.configuration import ClientConfig
from onceflow.state.rocksdb_database import StoreMemoryBudget
from onceflow.state.task_store import StoreIdentity, TaskStore
from onceflow.state.window_key_codec import from_changelog_key

TABLES = ("totals", "windows", "seen", "groups")
WINDOW_S = 2.0


class TopicStore(Store):
    """The sinks are two topics, written in the epoch's own transaction."""

    def __init__(self, bootstrap):
        self.environ = {"SINK_TOPICS": "yes"}
        self.app_id = ""
        self._config = ClientConfig(bootstrap)
        self._reader = None
        self._next = {}
        self._rows = {name: defaultdict(list) for name in ("log", "latest", "grouped")}

    def _follow(self):
        """Read the records that were committed since the last call."""
        if not self._next:
            self._next = {
                Partition(f"{self.app_id}-{name}", number): LOG_START
                for name in self._rows
                for number in range(PARTITIONS)
            }
        try:
            if self._reader is None:
                self._reader = ChangelogReader(self._config, self._next)
            while runs := self._reader.poll(2_000, 0.02):
                for run in runs:
                    kept = self._rows[run.topic.removeprefix(f"{self.app_id}-")][run.number]
                    kept += map(json.loads, run.values)
                    self._next[run.partition] = run.offsets[-1] + 1
        except OnceflowError:
            # A broker may be down. The next call resumes from the same offsets.
            self.close()

    def close(self):
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def log(self):
        """Rows of the appending sink: (partition, offset, key, count, total), in their order."""
        self._follow()
        return [
            (row["p"], row["o"], row["k"], row["c"], row["t"])
            for _, rows in sorted(self._rows["log"].items())
            for row in rows
        ]

    def latest(self):
        """Return the count in the last row of each key."""
        self._follow()
        return {row["k"]: row["c"] for rows in self._rows["latest"].values() for row in rows}

    def grouped(self):
        """Return the outputs of the repartitioned records, in order."""
        self._follow()
        return [row for _, rows in sorted(self._rows["grouped"].items()) for row in rows]

    def shown(self):
        """Also count the outputs of repartitioned records, which take one more epoch."""
        return min(super().shown(), len(self.grouped()))


class TopicRun(SinkRun):
    """A run whose sinks are topics; its tables, offsets and stores are verified as well."""

    def __init__(self, kafka, directory, **options):
        super().__init__(kafka, directory, TopicStore(kafka.bootstrap), **options)

    def __exit__(self, *exception):
        super().__exit__(*exception)
        self.store.close()

    def wait_idle(self):
        """Wait until everything sent so far is processed, and no transaction is open."""
        traces, topic = RunStateChecker(self), f"{self.app_id}-in"
        sources = frozenset(
            Partition(name, number)
            for name in (topic, f"grouping-{topic}-g-repartition")
            for number in range(PARTITIONS)
        )
        self.wait_rows()
        for table in TABLES:
            traces.read(f"{table}-changelog")
        self._offsets.read_blocking(self.app_id, sources, OffsetReadConsistency.STABLE)

    def problems(self):
        return super().problems() + RunStateChecker(self).problems()


class RunStateChecker:
    """Checks the output order, changelogs, offsets and state stores of a finished run."""

    def __init__(self, run):
        self.run = run
        self.sent = [sent for sent in run.sent if sent.word != "poison"]
        self.found = []

    def problems(self):
        """Run all checks and return descriptions of the problems."""
        self._order()
        self._grouped()
        asyncio.run(self.describe())
        self.changelogs = {table: self.read(f"{table}-changelog") for table in TABLES}
        self._tables()
        asyncio.run(self._offsets())
        self._stores()
        return self.found[:20]

    def read(self, name):
        """All records of a topic; its end is not reached while a transaction is open."""
        return read_committed_records(self.run.bootstrap, f"{self.run.app_id}-{name}", PARTITIONS)

    def _order(self):
        places = [row[:2] for row in self.run.store.log()]
        if places != sorted(places):
            self.found.append("rows stand in another order than their inputs")

    def _grouped(self):
        """Each input once; per group a running fold; per source partition in input order."""
        inputs = {sent.number: sent for sent in self.sent}
        times, last, self.groups = Counter(), {}, {}
        for value in self.run.store.grouped():
            sent = inputs[value["n"]]
            times[sent.number] += 1
            count, total = self.groups.get(sent.group, (0, 0))
            self.groups[sent.group] = [count + 1, total + sent.number]
            if self.groups[sent.group] != [value["c"], value["t"]]:
                self.found.append(f"{value} saw another state than {self.groups[sent.group]}")
            lane = sent.partition, sent.group
            if sent.number < last.get(lane, 0):
                self.found.append(f"{value} is out of order")
            last[lane] = sent.number
        if times != Counter(inputs.keys()):
            wrong = [number for number in inputs if times[number] != 1]
            self.found.append(f"regrouped not once: {wrong[:10]}")

    def _tables(self):
        totals, seen, windows, passed = {}, Counter(), Counter(), defaultdict(set)
        for sent in self.sent:
            count, total = totals.get(sent.key, (0, 0))
            totals[sent.key] = [count + 1, total + sent.number]
            passed[sent.key].add((count + 1, total + sent.number))
            seen[sent.key] += 1
            start = (self.run.begun_ms + sent.number * STEP_MS) / 1000 // WINDOW_S * WINDOW_S
            windows[sent.key, start] += 1
        expected = {"totals": totals, "seen": seen, "windows": windows, "groups": self.groups}
        for table, rows in expected.items():
            latest = {}
            for record in self.changelogs[table]:
                key, value = json.loads(record.key), json.loads(record.value)
                if isinstance(key, list):
                    key = key[0], key[1][0]
                grown, before = (
                    each if isinstance(each, int) else each[0]
                    for each in (value, latest.get(key, 0))
                )
                if grown <= before:
                    self.found.append(f"{table} went back at {key}: {value}")
                if table == "totals" and tuple(value) not in passed[key]:
                    self.found.append(f"{value} is no state of {key}: half a commit")
                latest[key] = value
            if latest != rows:
                wrong = [key for key in latest.keys() | rows if latest.get(key) != rows.get(key)]
                self.found.append(f"{table} differs for {wrong[:5]}")

    async def describe(self):
        """Learn the identity of the application's stores."""
        admin = KafkaAdmin(ClientConfig(self.run.bootstrap))
        try:
            names = {table: f"{self.run.app_id}-{table}-changelog" for table in TABLES}
            topics = await admin.describe_topics(names.values())
            ids = {table: topics[name].topic_id for table, name in names.items()}
            self.identity = StoreIdentity(self.run.app_id, await admin.fetch_cluster_id(), ids)
        finally:
            admin.close()

    async def _offsets(self):
        """Check that each input partition is committed to its end and was released cleanly."""
        ends = Counter(sent.partition for sent in self.run.sent)
        wanted = {Partition(f"{self.run.app_id}-in", number): n for number, n in ends.items()}
        reader = CommittedOffsetReader(ClientConfig(self.run.bootstrap))
        found = await reader.fetch_committed(self.run.app_id, wanted, OffsetReadConsistency.STABLE)
        await asyncio.to_thread(reader.close)
        for partition, offset in wanted.items():
            marker = parse_marker(found[partition].metadata)
            if found[partition].offset != offset:
                self.found.append(f"{partition} is committed at {found[partition].offset}")
            if marker is None or marker.released is not PartitionReleaseState.RELEASED:
                self.found.append(f"{partition} was not released: {found[partition].metadata}")

    def _stores(self):
        """Each store is the fold of its changelog; every task's last owner has all of it."""
        whole = set()
        roots = {worker.directory for worker in self.run.started}
        for marker in (found for root in roots for found in root.rglob("onceflow-store.json")):
            number = int(marker.parent.name.rpartition("-")[2])
            store = TaskStore.open(
                marker.parent,
                self.identity,
                TABLES,
                StoreMemoryBudget(64 << 20),
                now_ms=time.time_ns() // 1_000_000,
                trusted_for_ms=3_600_000,
            )
            try:
                if store.rebuild_reasons:
                    self.found.append(f"{marker.parent} is not trusted: {store.rebuild_reasons}")
                    continue
                has_all = [self._is_whole(marker.parent, number, store, each) for each in TABLES]
                if all(has_all):
                    whole.add(number)
            finally:
                store.close()
        if missing := {*range(PARTITIONS)} - whole:
            self.found.append(f"no worker has the whole state of tasks {missing}")

    def _is_whole(self, path, number, store, table):
        """Check a table against its changelog; return whether it has applied all of it."""
        records = [each for each in self.changelogs[table] if each.number == number]
        position = store.changelog_position(table) or 0
        rows = {
            from_changelog_key(each.key) if table == "windows" else each.key: each.value
            for each in records
            if each.offset < position
        }
        if dict(store.scan(table)) != rows:
            self.found.append(f"{path} {table}: not the fold of its changelog up to {position}")
        return not records or position > records[-1].offset
