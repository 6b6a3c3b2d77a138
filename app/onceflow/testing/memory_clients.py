"""The in-memory log and Kafka clients that `TopologyDriver` uses in place of Kafka.

``MemoryLog`` holds topics, committed records and committed offsets. The records have consecutive
offsets, because there are no transaction markers. The event loop and the engine's threads share the
log, so creating a topic or appending records takes a lock. The log does not model a broker: there
are no failures, no fencing and no delays.

Each client has only the methods that the engine calls on the real client. ``MemoryConsumer`` keeps
the guarantees that the engine relies on:

- An assigned partition delivers nothing until ``start_at`` is called.
- Each call of ``start_at`` makes the earlier fetched records of its partitions stale.
- When the limits on unprocessed (in-flight) records are reached, only partitions without such
  records are read.

One worker owns all partitions. So partitions are assigned once, and again only if a further topic
is subscribed later.

This module must not import confluent_kafka.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from functools import partial
from itertools import count
from math import inf
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec import Struct

from onceflow.decisions.event_time.window_closing_rules import has_late_headers
from onceflow.engine.clients.client_factories import ClientFactories
from onceflow.errors import NameRefused, OnceflowError, TopologyError, TransactionAborted
from onceflow.ids import Partition
from onceflow.kafka.admin import ABSENT, ConsumerGroupInfo, LogStartAndEndOffsets, TopicDescription
from onceflow.kafka.backpressure import BackpressureState, InFlightRecordTracker
from onceflow.kafka.blocking_call_thread import call_reporting_errors
from onceflow.kafka.changelog_reader import LOG_END, LOG_START
from onceflow.kafka.client_protocols import DeliveryCallback, TxnProducerProtocol
from onceflow.kafka.cluster_inspection import ClusterInspectionResult
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.kafka.configuration import ClientConfig, ClientHooks
from onceflow.kafka.group_membership import PartitionAssignment
from onceflow.kafka.hanging_transactions import BlockedPartitionsReport
from onceflow.kafka.idempotent_producer import DeliveryReport
from onceflow.kafka.partitioner import partition_for
from onceflow.kafka.poll_timing import Gathering
from onceflow.kafka.producer import TxnEndOutcome, TxnEndResult
from onceflow.kafka.records import Headers, RecordRun
from onceflow.testing.manual_clock import ManualClock

if TYPE_CHECKING:
    from onceflow.engine.commit.group_membership import GroupMembership
    from onceflow.engine.intake.record_intake import RecordIntake


class Record(NamedTuple):
    """A committed record, as `TopologyDriver.outputs` returns it.

    Args:
        key: The encoded key, or None.
        value: The encoded value, or None for a tombstone.
        timestamp: Seconds since the Unix epoch.
        headers: A list of `(name, value)` pairs, which may be empty.
        partition: The partition number.
        offset: The offset in the partition.
    """

    key: bytes | None
    value: bytes | None
    timestamp: float
    headers: list[tuple[str, bytes | None]]
    partition: int
    offset: int


class PendingRecord(Struct, frozen=True, gc=False):
    """A record that is about to be appended to the in-memory log.

    If ``partition`` is None, the record's key selects the partition.
    """

    topic: str
    key: bytes | None
    value: bytes | None
    partition: int | None = None
    timestamp_ms: int | None = None
    headers: Headers | None = None


class _StoredRecord(Struct, frozen=True, gc=False):
    """A record in the log. Unlike a `Record`, it costs the garbage collector nothing."""

    topic: str
    key: bytes | None
    value: bytes | None
    timestamp_ms: int
    headers: Headers | None
    partition: int
    offset: int

    def to_record(self) -> Record:
        timestamp, headers = self.timestamp_ms / 1000, [*(self.headers or ())]
        return Record(self.key, self.value, timestamp, headers, self.partition, self.offset)


class MemoryLog:
    """In-memory topics, and the committed offsets of one consumer group.

    Attributes:
        on_change: called after records were added, on whichever thread added them.
        clock: gives records their timestamps.
    """

    def __init__(self) -> None:
        self.on_change: Callable[[], None] = _ignore_log_change
        self.clock = ManualClock()
        self._arrived: list[_StoredRecord] = []
        self._lock = threading.Lock()
        self._topics: dict[str, TopicDescription] = {}
        self._configs: dict[str, dict[str, str]] = {}
        self._records: dict[Partition, list[_StoredRecord]] = {}
        self._starts: dict[Partition, int] = {}
        """Maps a partition to its start offset. A partition that is missing starts at 0."""
        self._offsets: dict[Partition, OffsetAndMetadata] = {}
        self._keyless = 0
        self._added_ms = 0

    def create(self, name: str, count: int, config: Mapping[str, str]) -> TopicDescription:
        """Create a topic, unless it exists."""
        with self._lock:
            if name not in self._topics:
                self._topics[name] = TopicDescription(name, f"id-{name}", count, 1)
                self._configs[name] = dict(config)
                self._records.update({Partition(name, number): [] for number in range(count)})
            return self._topics[name]

    def topic(self, name: str) -> TopicDescription | None:
        """Return a topic's description, or None if the topic does not exist."""
        return self._topics.get(name)

    def set_start_offsets(self, starts: Mapping[Partition, int]) -> None:
        """Set the start offsets of partitions that are still empty."""
        self._starts.update(starts)

    def all_partitions(self) -> frozenset[Partition]:
        """Return every partition of every topic."""
        return frozenset(self._records)

    def config(self, name: str) -> dict[str, str]:
        """Return the settings that a topic has been given."""
        return self._configs[name]

    def partitions(self, topic: str) -> list[Partition]:
        """Return a topic's partitions, or an empty list if the topic does not exist."""
        description = self._topics.get(topic)
        count = 0 if description is None else description.partition_count
        return [Partition(topic, number) for number in range(count)]

    def add(
        self, entries: Iterable[PendingRecord], offsets: Mapping[Partition, OffsetAndMetadata]
    ) -> list[tuple[int, int]]:
        """Append records and commit consumer offsets in one atomic step.

        Return the partition number and the offset of each appended record.
        """
        with self._lock:
            self._added_ms = self.clock.wall_ms()
            locations = [*map(self._append_entry, entries)]
            self._offsets.update(offsets)
        self.on_change()
        return locations

    def _append_entry(self, entry: PendingRecord) -> tuple[int, int]:
        topic, number, at_ms = entry.topic, entry.partition, entry.timestamp_ms
        if number is None or number < 0:  # -1 is any, as for Kafka's clients
            number = self._choose_partition(entry)
        where: Any = topic, number  # It equals the `Partition`, and is much cheaper to create.
        records = self._records[where]
        offset = self._starts.get(where, 0) + len(records)
        at_ms = self._added_ms if at_ms is None else at_ms
        headers = [*entry.headers] if entry.headers else None
        record = _StoredRecord(topic, entry.key, entry.value, at_ms, headers, number, offset)
        records.append(record)
        self._arrived.append(record)
        return number, offset

    def _choose_partition(self, entry: PendingRecord) -> int:
        count = self._topics[entry.topic].partition_count
        number = partition_for(entry.key, count)
        if number is None:
            number = self._keyless % count
            self._keyless += 1
        return number

    def records(self, topic: str) -> list[Record]:
        """Return the records of a topic, partition by partition."""
        return [e.to_record() for each in self.partitions(topic) for e in self._records[each]]

    def arrived(self, start: int) -> list[tuple[str, Record]]:
        """Return the records of all topics in order of arrival, skipping the first ``start``."""
        return [(each.topic, each.to_record()) for each in self._arrived[start:]]

    def end(self, partition: Partition) -> int:
        """Return the offset that the next record gets."""
        return self._starts.get(partition, 0) + len(self._records[partition])

    def read(
        self, partition: Partition, offset: int, records_max: int, fetch: int
    ) -> RecordRun | None:
        """Return up to ``records_max`` records from ``offset`` on, or None if there are none.

        ``fetch`` is a number that changes each time the consumer restarts the partition. The result
        carries this number, so that the consumer can recognize records from before a restart.
        """
        first = max(0, offset - self._starts.get(partition, 0))
        records = self._records[partition][first : first + records_max]
        if not records:
            return None
        headers: list[Headers | None] = [record.headers for record in records]
        return RecordRun(
            partition,
            [record.offset for record in records],
            [record.key for record in records],
            [record.value for record in records],
            [record.timestamp_ms for record in records],
            headers if any(headers) else None,
            sum(len(record.key or b"") + len(record.value or b"") for record in records),
            fetch,
        )

    def open_reader(self, positions: Mapping[Partition, int]) -> MemoryReader:
        """Return a reader that starts at the given offset of each partition."""
        return MemoryReader(self, positions)

    def committed(self, partition: Partition) -> OffsetAndMetadata:
        """Return a partition's committed offset, together with the offset's metadata."""
        return self._offsets.get(partition, OffsetAndMetadata(None, ""))


def _ignore_log_change() -> None:
    """Do nothing. This is the log's ``on_change`` callback until a consumer exists."""


_COMMITTED = TxnEndResult(TxnEndOutcome.COMMITTED, is_producer_unusable=False, elapsed_s=0.0)
_ABORTED = TxnEndResult(TxnEndOutcome.ABORTED, is_producer_unusable=False, elapsed_s=0.0)
_READ_WAIT_S = 0.01


def create_client_factories(log: MemoryLog) -> ClientFactories:
    """Return factories that create in-memory Kafka clients for ``log``.

    The in-memory clients imitate the real clients, but do not inherit from them.
    """

    def create_admin(config: ClientConfig) -> Any:
        del config
        return MemoryAdmin(log)

    def create_plain_producer(config: ClientConfig) -> Any:
        del config
        return MemoryProducer(log, asyncio.get_running_loop())

    def create_transactional_producer(
        config: ClientConfig, transactional_id: str, timeout_ms: int, hooks: ClientHooks
    ) -> TxnProducerProtocol:
        del config, transactional_id, timeout_ms, hooks
        return MemoryTransactionalProducer(log)

    def create_offset_reader(config: ClientConfig) -> Any:
        del config
        return MemoryOffsetReader(log)

    def create_reader_factory(config: ClientConfig, create_admin: object) -> Any:
        del config, create_admin
        return MemoryReaderFactory(log)

    async def prefetch_cluster_id(create_admin: Any, _names: object) -> None:
        await create_admin.fetch_cluster_id()

    def read_next_record_timestamps(
        config: ClientConfig, positions: Mapping[Partition, int], timeout_s: float
    ) -> dict[Partition, int | None]:
        del config, timeout_s
        runs = {partition: log.read(partition, at, 1, 0) for partition, at in positions.items()}
        return {
            each: None if run is None else run.kafka_timestamps[0] for each, run in runs.items()
        }

    async def describe_consumer_group(create_admin: Any, name: str) -> ConsumerGroupInfo:
        del create_admin, name
        return ConsumerGroupInfo(ABSENT, (), None)

    async def find_blocked_partitions(*_: object) -> BlockedPartitionsReport:
        return BlockedPartitionsReport()

    return ClientFactories(
        create_admin,
        create_plain_producer,
        create_transactional_producer,
        create_offset_reader,
        create_reader_factory,
        read_next_record_timestamps,
        describe_consumer_group,
        find_blocked_partitions,
        prefetch_cluster_id,
        partial(_set_topic_configs, log),
        _examine_cluster,
        _discard_record,
    )


async def _set_topic_configs(
    log: MemoryLog, _: object, wanted: Mapping[str, Mapping[str, str]]
) -> None:
    for name, config in wanted.items():
        log.config(name).update(config)


async def _examine_cluster(_: object) -> ClusterInspectionResult:
    return ClusterInspectionResult("memory", (), None)


def _discard_record(*_: object) -> None:
    """Discard the record of an exit, which only a later worker would read."""


def _to_bytes(data: Any) -> bytes | None:
    """Convert a key or value to bytes as the Kafka client does, or raise TypeError."""
    if data is None or data.__class__ is bytes:
        return data
    return data.encode() if isinstance(data, str) else bytes(memoryview(data))


class MemoryAdmin:
    """A stand-in for the Kafka admin client that manages the topics of a `MemoryLog`."""

    timeout_s = unresponsive_s = 0.0
    client = None

    def __init__(self, log: MemoryLog) -> None:
        self.counts: Mapping[str, int] = {}
        self._log = log

    async def fetch_cluster_id(self) -> str:
        """Return the fixed id of the in-memory cluster."""
        return "memory"

    async def describe_topics(self, names: Iterable[str]) -> dict[str, TopicDescription]:
        """Describe the named topics, omitting any that do not exist."""
        found = {name: self._log.topic(name) for name in names}
        return {name: topic for name, topic in found.items() if topic is not None}

    fetch_current_topics = describe_topics

    async def list_partitions(self) -> frozenset[Partition]:
        """Return every partition of every topic."""
        return self._log.all_partitions()

    async def fetch_topic_configs(self, names: Iterable[str]) -> dict[str, dict[str, str]]:
        """Return the settings of existing topics."""
        return {name: self._log.config(name) for name in names}

    async def create_topic(
        self,
        name: str,
        partition_count: int,
        *,
        replication_factor: int = -1,
        config: Mapping[str, str] | None = None,
    ) -> TopicDescription:
        """Create a topic.

        Raises:
            NameRefused: the name collides with that of another topic.
            TopologyError: it exists with another number of partitions.
        """
        del replication_factor
        for other in {each.topic for each in self._log.all_partitions()} - {name}:
            if other.replace(".", "_") == name.replace(".", "_"):
                raise NameRefused(
                    f"Kafka cannot create the topic {name} because its name collides with {other}. "
                    "Rename one of them."
                )
        topic = self._log.create(name, partition_count, config or {})
        if topic.partition_count != partition_count:
            raise TopologyError(
                f"Topic {name} has a partition count of {topic.partition_count}, but the app needs "
                f"{partition_count}. Nothing was changed. The worker would not start on a real "
                "Kafka cluster either: use the same partition count for both, or use another topic."
            )
        return topic

    async def fetch_watermarks(
        self, partitions: Iterable[Partition]
    ) -> dict[Partition, LogStartAndEndOffsets]:
        """Return the start and end offsets of each partition."""
        return {each: LogStartAndEndOffsets(0, self._log.end(each)) for each in partitions}

    async def fetch_start_offsets(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        """Return 0 for each partition, since the log deletes nothing."""
        return dict.fromkeys(partitions, 0)

    async def fetch_end_offsets(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        """Return the end offset of each partition."""
        return {each: self._log.end(each) for each in partitions}

    async def last_stable_offsets(self, partitions: Iterable[Partition]) -> dict[Partition, int]:
        """Return the end offset of each partition, since the log has no open transactions."""
        return {each: self._log.end(each) for each in partitions}

    async def delete_records(self, before: Mapping[Partition, int]) -> dict[Partition, int]:
        """Delete nothing, so that tests can still read all records."""
        return dict.fromkeys(before, 0)

    def close(self) -> None:
        """Do nothing: there are no threads to stop."""


class MemoryOffsetReader:
    """Reads committed offsets from the in-memory log.

    Unlike in Kafka, a read never has to wait for an open transaction.
    """

    def __init__(self, log: MemoryLog) -> None:
        self._log = log

    async def fetch_committed(
        self, group: str, partitions: Iterable[Partition], *_how: object
    ) -> dict[Partition, OffsetAndMetadata]:
        """Return each partition's committed offset, together with the offset's metadata."""
        del group
        return {each: self._log.committed(each) for each in partitions}

    def connect(self, _group: str) -> None:
        """Do nothing: there is no coordinator to find."""

    def close(self) -> None:
        """Do nothing: there are no threads to stop."""


class _DeliveryReport(NamedTuple):
    location: tuple[int, int]

    def partition(self) -> int:
        return self.location[0]

    def offset(self) -> int:
        return self.location[1]


class MemoryTransactionalProducer:
    """A transactional producer: its records enter the log together, when it commits."""

    queued = 0

    def __init__(self, log: MemoryLog) -> None:
        self._log = log
        self._entries: list[PendingRecord] = []
        self._reports: dict[int, DeliveryCallback] = {}
        self._offsets: dict[Partition, OffsetAndMetadata] = {}

    def begin(self) -> None:
        """Begin an empty transaction."""
        self._clear()

    def _clear(self) -> None:
        self._entries, self._reports, self._offsets = [], {}, {}

    def produce(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
        headers: Headers | None = None,
        on_delivery: DeliveryCallback | None = None,
    ) -> None:
        """Add a record to the open transaction.

        Raises:
            TypeError: the key or value is neither bytes nor a string, as with the real client.
        """
        key, value = _to_bytes(key), _to_bytes(value)
        record = PendingRecord(topic, key, value, partition, timestamp_ms, headers)
        self._add_record(record, on_delivery)

    def _add_record(self, record: PendingRecord, on_delivery: DeliveryCallback | None) -> None:
        if on_delivery is not None:
            self._reports[len(self._entries)] = on_delivery
        self._entries.append(record)

    def produce_many(
        self,
        topic: str,
        partition: int | None,
        keys: Sequence[bytes | None],
        values: Sequence[bytes | None],
        timestamps_ms: Sequence[int] | None = None,
        headers: Sequence[Headers] | None = None,
    ) -> int:
        """Add several records to the open transaction, and return their number."""
        times_ms = [-1] * len(keys) if timestamps_ms is None else timestamps_ms
        listed = headers or [None] * len(keys)
        for key, value, at_ms, own in zip(keys, values, times_ms, listed, strict=True):
            record = PendingRecord(topic, key, value, partition, at_ms if at_ms >= 0 else None, own)
            self._add_record(record, None)
        return len(keys)

    def create_rollback_point(self) -> Callable[[], bool]:
        """Return a function that discards the records produced after this call.

        The function returns whether it succeeded. It fails and discards nothing if any of these
        records has headers, an explicit partition or a delivery callback, and is no late record.
        """
        records, reports = len(self._entries), len(self._reports)

        def discard_later_records() -> bool:
            is_held = all(
                each.partition is each.headers is None or has_late_headers(each.headers)
                for each in self._entries[records:]
            )
            if is_held and len(self._reports) == reports:
                del self._entries[records:]
            return len(self._entries) == records

        return discard_later_records

    def poll(self) -> int:
        """Do nothing, because ``commit_transaction`` calls the delivery callbacks."""
        return 0

    def init(self, timeout_s: float) -> None:
        """Do nothing: there is no producer to fence."""

    def flush(self, timeout_s: float) -> None:
        """Do nothing: records are written only by the commit."""

    def send_offsets(
        self, offsets: Sequence[tuple[Partition, int, str]], group_metadata: object
    ) -> None:
        """Put offsets into the transaction."""
        del group_metadata
        for partition, offset, metadata in offsets:
            self._offsets[partition] = OffsetAndMetadata(offset, metadata)

    def commit_transaction(self, timeout_s: float) -> TxnEndResult:
        """Write the records and offsets to the log, then call the delivery callbacks."""
        del timeout_s
        locations = self._log.add(self._entries, self._offsets)
        for index, report in self._reports.items():
            report(None, _DeliveryReport(locations[index]))
        self._clear()
        return _COMMITTED

    def abort_transaction(self, timeout_s: float) -> TxnEndResult:
        """Discard the transaction's records and offsets."""
        del timeout_s
        self._clear()
        return _ABORTED

    def diagnose_failure(self) -> OnceflowError:
        """Return a general error, because no broker could report a cause."""
        return TransactionAborted("the in-memory transaction accepts no more records")

    def destroy(self) -> None:
        """Discard the open transaction."""
        self._clear()


class MemoryProducer:
    """A non-transactional producer that appends to the log immediately."""

    queued = 0

    def __init__(self, log: MemoryLog, loop: asyncio.AbstractEventLoop) -> None:
        self._log = log
        self._loop = loop

    def flush_at_exit(self) -> None:
        """Do nothing, because no record is queued."""

    def send(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
        headers: Headers | None = None,
    ) -> asyncio.Future[DeliveryReport]:
        """Append one record to the log.

        Raises:
            TypeError: the key or value is neither bytes nor a string.
        """
        entry = PendingRecord(
            topic, _to_bytes(key), _to_bytes(value), partition, timestamp_ms, headers
        )
        [(number, offset)] = self._log.add([entry], {})
        future: asyncio.Future[DeliveryReport] = self._loop.create_future()
        future.set_result(DeliveryReport(topic, number, offset, timestamp_ms or 0))
        return future

    async def flush(self, timeout_s: float) -> None:
        """Do nothing: records are never buffered."""

    async def stop(self) -> None:
        """Do nothing: there are no threads to stop."""


class MemoryReaderFactory:
    """Opens readers for the in-memory topics of a `MemoryLog`."""

    def __init__(self, log: MemoryLog) -> None:
        self._log = log

    def connect(self) -> None:
        """Do nothing: there is no consumer to create."""

    def open(self, positions: Mapping[Partition, int], _watermarks: object) -> MemoryReader:
        """Return a reader that starts at the given offset of each partition."""
        return self._log.open_reader(positions)

    def close(self) -> None:
        """Do nothing: there are no threads to stop."""


class MemoryReader:
    """Reads partitions of the in-memory log, starting at given offsets.

    The reader is used on one of the engine's threads.
    """

    def __init__(self, log: MemoryLog, positions: Mapping[Partition, int]) -> None:
        self._log = log
        self.high_watermarks = {each: log.end(each) for each in positions}
        starts = {LOG_START: dict.fromkeys(positions, 0), LOG_END: self.high_watermarks}
        self._position = {
            each: starts[wanted][each] if wanted in starts else wanted
            for each, wanted in positions.items()
        }

    def poll(self, max_records: int, timeout_s: float) -> list[RecordRun]:
        """Read the next records of each partition, or wait briefly if there are none."""
        runs: list[RecordRun] = []
        for partition, position in self._position.items():
            run = self._log.read(partition, position, max_records, 0)
            if run is not None:
                runs.append(run)
                self._position[partition] = run.offsets[-1] + 1
        if not runs:
            time.sleep(min(timeout_s, _READ_WAIT_S))
        return runs

    def position(self, partition: Partition) -> int:
        """Return the next offset to read."""
        return self._position[partition]

    def count_remaining(self) -> int:
        """Return the number of unread records below the high watermarks."""
        return sum(max(0, end - self._position[p]) for p, end in self.high_watermarks.items())

    def close(self) -> None:
        """Do nothing: there are no threads to stop."""


_MEMBER = "driver"


class MemoryConsumer:
    """An in-memory consumer that replaces the Kafka poll thread.

    It is created and used on the event loop.

    Attributes:
        owned: the partitions that are assigned to this consumer. These are all partitions of
            the subscribed topics, unless a test has revoked some.
        heartbeat_age_s: always 0, because there is no thread that could be stuck.
        flight: tracks the records that are delivered but not yet finished.
        held_back: always empty. The real consumer lists here the partitions that it has
            paused because they have too many unprocessed records.
    """

    heartbeat_age_s = 0.0
    assignment: PartitionAssignment | None = None  # No other member needs this one's id.
    held_back: frozenset[Partition] = frozenset()

    def __init__(self, log: MemoryLog, intake: RecordIntake, membership: GroupMembership) -> None:
        settings = intake.context.settings
        self.owned: frozenset[Partition] = frozenset()
        self.flight = InFlightRecordTracker(
            settings.in_flight_records, int(settings.in_flight_bytes)
        )
        self.is_outdated: Callable[[frozenset[Partition]], bool] | None = None
        """Set when the worker has released all partitions, and wants them again."""
        self._run_records_max = settings.run_records
        self._log = log
        self._intake = intake
        self._membership = membership
        self._loop = asyncio.get_running_loop()
        # Next offset to deliver and fetch generation of each started partition.
        self._started: dict[Partition, tuple[int, int]] = {}
        self._generations = count(1)
        self._assignments = count(1)
        self._subscribed = frozenset[Partition]()
        self._is_due = self._is_held = False
        log.on_change = self._on_log_change

    def commit_probe(self, probe: object) -> None:
        """Do nothing, because the in-memory consumer has no group coordinator.

        The real consumer commits ``probe``, a test offset, to detect a stale group coordinator.
        """

    async def subscribe(self, topics: Iterable[str]) -> None:
        """Assign all partitions of ``topics`` to this consumer.

        Partitions that a test has revoked are not assigned again.
        """
        subscribed = frozenset(each for topic in topics for each in self._log.partitions(topic))
        added = subscribed - self._subscribed
        if subscribed == self._subscribed or not (added or self._intake.context.topology.patterns):
            return
        self._subscribed = subscribed
        owned = self.owned = (self.owned & subscribed) | added
        assignment = PartitionAssignment(next(self._assignments), owned, added, _MEMBER, _MEMBER)
        self._loop.call_soon(self._membership.on_assigned, assignment)

    def start_at(self, offsets: Mapping[Partition, int]) -> Coroutine[object, object, int]:
        """Start delivering the records of partitions from the given offsets.

        The coroutine returns a new generation number, which the delivered records carry. Records of
        these partitions with an older number are stale.
        """
        generation = next(self._generations)
        for partition, offset in offsets.items():
            self._started[partition] = (offset, generation)
        self._schedule_record_delivery()
        return _return_generation_as_coroutine(generation)

    @property
    def flow(self) -> BackpressureState:
        """The current backpressure state."""
        return BackpressureState.HELD if self.flight.is_full() else BackpressureState.OPEN

    @property
    def started_partitions(self) -> AbstractSet[Partition]:
        """The partitions that deliver records: started by ``start_at`` and not paused since."""
        return frozenset(self._started)

    def _report_ends(self) -> None:
        """Report which partitions are at their ends. That holds until the next report."""
        for partition, (offset, _) in self._started.items():
            is_at_end = offset >= self._log.end(partition)
            self._intake.inputs[partition].progress.on_consumer_report(inf if is_at_end else None)

    def pause(self, partitions: Iterable[Partition]) -> None:
        """Stop delivering the records of these partitions.

        Records that were already fetched from them become stale; see `is_current`.
        """
        for partition in partitions:
            self._started.pop(partition, None)

    def request_room(self) -> None:
        """Do nothing: a partition without records in flight is always read."""

    def gather(self, gathering: Gathering) -> None:
        """End the gathering at once: a test has no live traffic."""
        if gathering.on_ended is not None:
            gathering.on_ended(False)

    def watch_positions(self, topics: object, report: object) -> None:
        """Do nothing: the log has no transaction markers, so its records show every position."""

    def is_current(self, run: RecordRun) -> bool:
        """Return whether fetched records are still valid.

        The records are stale if their partition was paused or restarted after the fetch.
        """
        started = self._started.get(run.partition)
        return started is not None and started[1] == run.fetch

    def mark_finished(self, partition: Partition, records: int, size_bytes: int) -> None:
        """Stop counting delivered records as in flight, because they were processed or dropped."""
        self.flight.count_finished_records(partition, records, size_bytes)
        self._schedule_record_delivery()

    def post_after_records(self, call: Callable[..., object], argument: object) -> None:
        """Schedule ``call(argument)``. All records that were read are already delivered."""
        self._loop.call_soon(call, argument)

    def rejoin(self, why: str | None) -> None:
        """Repeat the assignment if the worker has released it. No group drops this consumer."""
        del why
        if self.is_outdated is not None:
            self.is_outdated, number = None, next(self._assignments)
            assignment = PartitionAssignment(number, self.owned, frozenset(), _MEMBER, _MEMBER)
            self._loop.call_soon(self._membership.on_assigned, assignment)

    async def leave_group(self) -> None:
        """Do nothing: ``stop`` already releases all partitions."""

    async def stop(self, timeout_s: float) -> None:
        """Stop delivering, and revoke all partitions."""
        del timeout_s
        self._started.clear()
        if self.owned:
            await self._membership.on_revoked(self.owned)
            self.owned = frozenset()

    def set_held(self, *, is_held: bool) -> None:
        """Stop or resume the delivery of all records."""
        self._is_held = is_held
        self._schedule_record_delivery()

    def _on_log_change(self) -> None:
        """Schedule a delivery because the log has new records; called on any thread."""
        self._loop.call_soon_threadsafe(self._schedule_record_delivery)

    def _schedule_record_delivery(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._report_ends()
            self._loop.call_soon(self._deliver)

    def _deliver(self) -> None:
        """Pass the next records of each partition to the engine.

        If any records were delivered, schedule another delivery.
        """
        self._is_due = False
        for partition in () if self._is_held else list(self._started):
            if self.flight.is_full() and not self.flight.find_drained_partitions([partition]):
                continue
            if partition not in self._started:
                continue  # an earlier run of this round paused it
            offset, generation = self._started[partition]
            run = self._log.read(partition, offset, self._run_records_max, generation)
            if run is not None:
                self.flight.count_posted_records(partition, len(run), run.size_bytes)
                self._started[partition] = (run.offsets[-1] + 1, generation)
                self._schedule_record_delivery()
                # One by one, so that all records of a partition at its end have been handed over.
                call_reporting_errors(self._intake.on_runs, [run], self._intake.context.fail)
        self._report_ends()


async def _return_generation_as_coroutine(generation: int) -> int:
    return generation
