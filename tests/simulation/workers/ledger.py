"""Collects what has been committed to Kafka, in the form in which the oracle needs it."""

from __future__ import annotations

import json
import logging
import math
import re
from collections import defaultdict
from typing import Any, NamedTuple

from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.decisions.order.sort_state import SORT_HEADER, SortState
from onceflow.engine.failures import dead_letters
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import StructuredLogMessage
from onceflow.simulation.kafka import CommittedTransaction, StoredRecord
from onceflow.simulation.simulation import Simulation
from onceflow.sinks.sql_outbox import decode_outbox_message
from simulation.workers.inputs import ID, partition_of
from simulation.workers.library import SENTINEL
from simulation.workers.model import DIRECT_SOURCES, PLAIN_TABLES, Agent, Plan, Source, Version
from simulation.workers.sorted_order import Releases, choose_order, is_callback_key, number_sections
from simulation.workers.versions import app_id, common_name, owner_of

_IDS = re.compile(rb'"id": ?"(\w+)"')


class Position(NamedTuple):
    topic: str
    partition: int
    offset: int


class Delivery(NamedTuple):
    """A record that an agent or a join reads. ``id`` is that of `library.Item`."""

    id: str
    key: str
    time_ms: int
    position: Position | None = None


class Output(NamedTuple):
    """A record of the topic "out".

    Attributes:
        fields: the elements of its value after the kind.
        wall_s: when it was committed.
        stream_times_ms: the `Ledger.stream_times_ms` at that moment.
        version: the version that sent it.
    """

    key: str
    fields: list[Any]
    wall_s: float
    stream_times_ms: dict[Partition, int]
    version: Version
    timestamp_ms: int


class DeadLetter(NamedTuple):
    agent: str
    position: Position
    error: str


def ids_in(value: bytes | None) -> str:
    """Return the id of the record or the pair in a serialized value, even a malformed one."""
    return "+".join(each.decode() for each in _IDS.findall(value or b""))


def delivery_of(record: StoredRecord) -> Delivery:
    position = Position(record.topic, record.partition, record.offset)
    key = (record.key or b"").decode()
    name = ids_in(record.value) or dict(record.headers or ()).get(ID, b"").decode()
    return Delivery(name, key, record.timestamp_ms, position)


def _get_sort_state(committed: OffsetAndMetadata) -> SortState | None:
    state = parse_marker(committed.metadata).sort if committed.metadata.startswith("of2") else None
    return state if state and state.position == committed.offset else None


class Ledger:
    """The committed input and output of a program, as if one application had made them.

    In an upgrade, only what a version does while it is active counts. Topics and tables have their
    `common_name`; only a `Position` has the topic's real name.

    Attributes:
        active: the version whose transactions count.
        consumed: per topic the records below the committed offsets, without sentinels.
        outputs: per kind the records of the topic "out", in commit order.
        skipped: the errors with which each agent has logged that it skips a record.
        edits: per table and key what ``state set`` has added to the value.
        offsets_without_ttl: the offsets that a version without a TTL has last committed.
        stream_times_ms: the largest event time below each committed offset, or the time just
            before the next record.
    """

    def __init__(self, plan: Plan, simulation: Simulation, releases: Releases) -> None:
        self.plan = plan
        self._releases = releases
        self._simulation = simulation
        self.start_over()

    def start_over(self) -> None:
        """Forget everything, and count from the offsets that are committed now."""
        plan = self.plan
        self.rejected_rows: list[str] = []
        self.records = {each.id: each for each in plan.records}
        self.commits = 0
        self.last_commit_s = 0.0
        self.consumed: defaultdict[str, list[Delivery]] = defaultdict(list)
        self.outputs: defaultdict[str, list[Output]] = defaultdict(list)
        self.dead_lettered_timers: list[str] = []
        self.dead_letters: list[DeadLetter] = []
        self.active = plan.first_version
        self.skipped: defaultdict[tuple[str, Position], list[str]] = defaultdict(list)
        self.edits: dict[tuple[str, str], int] = {}
        self.offsets: dict[Partition, int] = {}
        self.offsets_without_ttl: dict[Partition, int] = {}
        self.stream_times_ms: dict[Partition, int] = {}
        self._sorts: dict[Partition, SortState | None] = {}
        self._topics: defaultdict[str, list[StoredRecord]] = defaultdict(list)
        tables = [table for step in PLAIN_TABLES for table in plan.tables_of(step)]
        tables += plan.ttl_tables
        self._changelog_tables = {f"{name}-changelog": name for name in tables}
        self._changelogs: dict[int, dict[str, dict[str, Any]]] = {
            version.number: {name: {} for name in tables} for version in plan.versions
        }
        self.activate(self.active)

    @property
    def changelogs(self) -> dict[str, dict[str, Any]]:
        """Per plain table the entries of the active version's changelog. A tombstone is None."""
        return self._changelogs[self.active.number]

    @property
    def wall_s(self) -> float:
        return self._simulation.scheduler.wall_s

    def add(self, transaction: CommittedTransaction) -> bool:
        """Take in a committed transaction, and return whether it has changed anything."""
        for record in transaction.records:
            if table := self._changelog_tables.get(common_name(record.topic)):
                entries = self._changelogs[owner_of(record.topic)][table]
                entries[json.loads(record.key)] = json.loads(record.value or "null")
        if owner_of(transaction.transactional_id) != self.active.number:
            return False
        self.commits += 1
        self.last_commit_s = self._simulation.scheduler.now
        has_advanced = self._advance_offsets()
        for record in transaction.records:
            self._add_record(record)
        return has_advanced or bool(transaction.records)

    def activate(self, version: Version) -> None:
        """Continue with the transactions of another version."""
        self.active = version
        committed = self._simulation.kafka.committed(app_id(version.number))
        self.offsets |= {partition: at.offset or 0 for partition, at in committed.items()}
        self._sorts |= {partition: _get_sort_state(at) for partition, at in committed.items()}

    def add_log(self, record: logging.LogRecord) -> None:
        if (
            isinstance(record.msg, StructuredLogMessage)
            and record.msg.event is LogEvent.RECORD_SKIPPED
        ):
            keys: Any = record.msg.keys
            position = Position(keys["topic"], keys["partition"], keys["offset"])
            self.skipped[keys["agent"], position].append(keys["error"])

    def topic(self, name: str) -> list[StoredRecord]:
        """Return the records that the application has committed to a topic."""
        return self._topics[name]

    def deliveries(self, name: str) -> list[Delivery]:
        """Return the committed records of a topic, without sentinels."""
        found = map(delivery_of, self.topic(name))
        return [each for each in found if SENTINEL not in each.id]

    def stream_time_before_ms(
        self, record_id: str, first_offsets: dict[Partition, int] | None = None
    ) -> int:
        """Return the largest event time that precedes a consumed input record in its partition.

        Records below ``first_offsets`` do not count.
        """
        consumed = self.consumed[self.records[record_id].topic]
        own = next(each.position for each in consumed if each.id == record_id)
        first = (*own[:2], (first_offsets or {}).get(Partition(*own[:2]), 0))
        earlier = [each.time_ms for each in consumed if first <= each.position < own]
        return max(earlier, default=0)

    def repartition_topics(self) -> list[str]:
        """Return the topics of all ``group_by`` calls."""
        names = dict.fromkeys(map(common_name, self._simulation.kafka.topics()))
        return [name for name in names if name.endswith("-repartition") and "-dedup" not in name]

    def source_topic(self, agent: Agent) -> str | None:
        """Return the topic whose records an agent's steps receive, if there is one."""
        if agent.source in DIRECT_SOURCES:
            return str(agent.source)
        if agent.source is Source.JOIN:
            return "joined-pairs"
        name = "shared" if agent.source is Source.REPARTITIONED else agent.name
        return next((each for each in self.repartition_topics() if f"-{name}-" in each), None)

    def _advance_offsets(self) -> bool:
        has_advanced, kafka = False, self._simulation.kafka
        for partition, committed in kafka.committed(app_id(self.active.number)).items():
            start, end = self.offsets.get(partition, 0), committed.offset or 0
            if "onceflow" in partition.topic or partition.topic.startswith("__"):
                continue
            if end < start:
                self._simulation.report_problem(
                    "committed offset moved back", f"{partition}: {end}"
                )
                continue
            has_advanced, self.offsets[partition] = has_advanced or end > start, end
            if end > start and self.active.ttl_s is None:
                self.offsets_without_ttl[partition] = end
            if end > start or partition.topic in DIRECT_SOURCES:
                self._consume_range(partition, range(start, end), _get_sort_state(committed))
        return has_advanced

    def _consume_range(self, partition: Partition, offsets: range, sort: SortState | None) -> None:
        """Take the records that a commit has processed. Sorted ones get their positions."""
        before = self._sorts.get(partition) or SortState(offsets.start, offsets.start, ())
        after, self._sorts[partition] = sort or SortState(offsets.stop, offsets.stop, ()), sort
        # Transactions that share a partition can commit in another order than their offsets.
        records = sorted(self._simulation.kafka.records(partition.topic), key=lambda e: e.offset)
        records = [each for each in records if each.partition == partition.number]
        keyed = [(dict(e.headers or ()).get(SORT_HEADER, b""), e.offset, e) for e in records]
        done = [e for e in keyed if after.is_done(*e[:2]) and not before.is_done(*e[:2])]
        sections = number_sections(records)
        done.sort(key=lambda each: (each[1] != before.next_offset, sections[each[1]], each[:2]))
        positions = [each.offset for each in records if each.offset in offsets]
        deliveries = {offset: delivery_of(record) for _, offset, record in done}
        order = choose_order(
            [*deliveries],
            [self._releases.get((partition, each), each) for each in positions],
            lambda offset: self._get_input_s(deliveries[offset].id),
            {offset for key, offset, _ in done if is_callback_key(key)},
        )
        for offset, position in zip(order, positions, strict=True):
            delivery = deliveries[offset]._replace(position=Position(*partition, position))
            self._consume(partition, delivery)
        for record in [each for each in records if each.offset >= offsets.stop][:1]:
            self._advance_stream_time(partition, delivery_of(record).time_ms - 1)

    def _get_input_s(self, record_id: str) -> float:
        """Return when the plan appends a record. Sentinels follow all others."""
        return self.records[record_id].at_s if record_id in self.records else math.inf

    def _advance_stream_time(self, partition: Partition, time_ms: int) -> None:
        if time_ms > self.stream_times_ms.get(partition, 0):
            self.stream_times_ms = self.stream_times_ms | {partition: time_ms}

    def _consume(self, partition: Partition, delivery: Delivery) -> None:
        self._advance_stream_time(partition, delivery.time_ms)
        record = self.records.get(delivery.id)
        # A misrouted record counts when its forwarded copy is read.
        is_forwarded = record and record.is_misrouted
        is_forwarded = is_forwarded and partition_of(self.plan, delivery.key) != partition.number
        if SENTINEL not in delivery.id and not is_forwarded:
            self.consumed[common_name(partition.topic)].append(delivery)

    def _add_record(self, record: StoredRecord) -> None:
        name = common_name(record.topic)
        self._topics[name].append(record)
        if name == "out":
            kind, *fields = json.loads(record.value)
            output = Output(
                record.key.decode(),
                fields,
                self.wall_s,
                self.stream_times_ms,
                self.active,
                record.timestamp_ms,
            )
            self.outputs[kind].append(output)
        elif name == "dead-letter" and "onceflow-table" in dict(record.headers):
            self.dead_lettered_timers.append(json.loads(record.key))
        elif name == "dead-letter" and dead_letters.SINK in dict(record.headers):
            self.rejected_rows += [
                row[0] for e in decode_outbox_message(record.value) for row in e.rows
            ]
        elif name == "dead-letter":
            headers = {name: value.decode() for name, value in record.headers}
            position = Position(
                headers[dead_letters.TOPIC],
                int(headers[dead_letters.PARTITION]),
                int(headers[dead_letters.OFFSET]),
            )
            for agent in json.loads(headers.get(dead_letters.READERS, '["", "a sink"]'))[1:]:
                self.dead_letters.append(DeadLetter(agent, position, headers[dead_letters.ERROR]))
