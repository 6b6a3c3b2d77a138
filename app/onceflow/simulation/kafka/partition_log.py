"""Topics and the logs of their partitions: appends, reads, retention and compaction."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final, NamedTuple

from confluent_kafka import KafkaError, Uuid

from onceflow.ids import Partition
from onceflow.kafka.records import Headers
from onceflow.simulation.kafka.network import BrokerError

_NO_LIMIT: Final = str(2**63 - 1)

TOPIC_DEFAULTS: Final[Mapping[str, str]] = {
    "cleanup.policy": "delete",
    "compression.type": "producer",
    "delete.retention.ms": "86400000",
    "max.compaction.lag.ms": _NO_LIMIT,
    "max.message.bytes": "1048588",
    "message.timestamp.after.max.ms": "3600000",
    "message.timestamp.before.max.ms": _NO_LIMIT,
    "message.timestamp.type": "CreateTime",
    "min.cleanable.dirty.ratio": "0.5",
    "min.compaction.lag.ms": "0",
    "min.insync.replicas": "1",
    "retention.bytes": "-1",
    "retention.ms": "604800000",
    "segment.bytes": "1073741824",
    "segment.ms": "604800000",
    "unclean.leader.election.enable": "false",
}
"""The default topic config of Kafka 4."""

BATCH_OVERHEAD_BYTES: Final = 61
"""Size of the header of a record batch."""

_RECORD_OVERHEAD_BYTES: Final = 9
"""The typical number of bytes that Kafka's record format adds to a key and value.

These bytes hold lengths, attributes, and the offset and timestamp deltas.
"""

_DEDUPLICATED_BATCHES: Final = 5
"""How many recent batches a partition remembers per producer, to detect duplicates."""


class Record(NamedTuple):
    """A record as a producer sends it."""

    key: bytes | None
    value: bytes | None
    timestamp_ms: int
    headers: Headers | None


class StoredRecord(NamedTuple):
    """A record with its topic, partition and offset."""

    topic: str
    partition: int
    offset: int
    key: bytes | None
    value: bytes | None
    timestamp_ms: int
    headers: Headers | None


def estimate_record_bytes(record: Record | StoredRecord) -> int:
    """Return the uncompressed size of a record within a batch."""
    size_bytes = _RECORD_OVERHEAD_BYTES + len(record.key or b"") + len(record.value or b"")
    if record.headers:
        size_bytes += sum(2 + len(name) + len(value or b"") for name, value in record.headers)
    return size_bytes


class ProducerEpoch(NamedTuple):
    """A Kafka producer id together with a producer epoch number."""

    producer_id: int
    number: int


class ProducerBatch(NamedTuple):
    """A batch of records that one producer sends to one partition.

    ``sequence`` is the sequence number of the first record.
    """

    producer: ProducerEpoch
    sequence: int
    records: Sequence[Record]
    size_bytes: int


@dataclass(slots=True)
class _PartitionTransaction:
    """A transaction as one partition sees it: its first offset, and whether it aborted."""

    first_offset: int
    is_aborted: bool = False


@dataclass(slots=True)
class _LogEntry:
    """A record in a partition log, together with the transaction that wrote it, if any.

    For a tombstone, ``expires_ms`` is the time from which compaction may remove it. That time is
    set when the tombstone is first compacted.
    """

    offset: int
    record: StoredRecord
    span: _PartitionTransaction | None
    expires_ms: int | None = None

    @property
    def is_aborted(self) -> bool:
        return self.span is not None and self.span.is_aborted


@dataclass(slots=True)
class _ProducerState:
    """The state that a partition keeps for one producer, in order to detect duplicates.

    ``recent`` holds the (sequence number, offset) pairs of the producer's last batches.
    """

    epoch_number: int
    next_sequence: int = 0
    recent: deque[tuple[int, int]] = field(
        default_factory=lambda: deque(maxlen=_DEDUPLICATED_BATCHES)
    )


_offset_of: Callable[[_LogEntry], int] = attrgetter("offset")


class Topic:
    """A topic's config and partition logs.

    Attributes:
        committed_records: every committed record that was ever written, in commit order.
        is_read_denied: whether descriptions lack the Read ACL, which is not enforced.
        is_alter_denied: whether the AlterConfigs ACL is missing.
    """

    def __init__(self, name: str, topic_id: Uuid, config: Mapping[str, str]) -> None:
        self.name = name
        self.topic_id = topic_id
        self.config = {**TOPIC_DEFAULTS, **config}
        self.logs: list[PartitionLog] = []
        self.committed_records: list[StoredRecord] = []
        self.is_read_denied = False
        self.is_alter_denied = False

    @property
    def has_append_time(self) -> bool:
        """Whether the broker overwrites record timestamps (``LogAppendTime``)."""
        return self.config["message.timestamp.type"] == "LogAppendTime"

    def grow(self, partition_count: int) -> None:
        """Add partitions until the topic has ``partition_count`` of them."""
        self.logs += [
            PartitionLog(self, number) for number in range(len(self.logs), partition_count)
        ]

    def validate(self, batch: ProducerBatch, now_ms: int) -> None:
        """Reject a batch that the topic's settings do not allow."""
        config = self.config
        if batch.size_bytes > int(config["max.message.bytes"]):
            raise BrokerError(KafkaError.MSG_SIZE_TOO_LARGE)
        if "compact" in config["cleanup.policy"] and any(r.key is None for r in batch.records):
            raise BrokerError(KafkaError.INVALID_RECORD)
        earliest_ms = now_ms - int(config["message.timestamp.before.max.ms"])
        latest_ms = now_ms + int(config["message.timestamp.after.max.ms"])
        if not self.has_append_time and not all(
            earliest_ms <= record.timestamp_ms <= latest_ms for record in batch.records
        ):
            raise BrokerError(KafkaError.INVALID_TIMESTAMP)


class PartitionLog:
    """The simulated log of one partition.

    Transaction markers (control records) use up an offset, but are not stored.

    Attributes:
        committed_offsets: The sorted offsets of all records that were ever committed to this
            partition. These are not consumer group offsets.
        watchers: Callbacks that run after the log's start offset or end offsets change.
    """

    def __init__(self, topic: Topic, number: int) -> None:
        self.topic = topic
        self.partition = Partition(topic.name, number)
        self.start_offset = 0
        self.high_watermark = 0
        self.committed_offsets: list[int] = []
        self.watchers: dict[Callable[[], None], None] = {}
        self._entries: list[_LogEntry] = []
        self._open_transactions: dict[int, _PartitionTransaction] = {}
        self._producers: dict[int, _ProducerState] = {}

    @property
    def last_stable_offset(self) -> int:
        """The offset up to which ``read_committed`` consumers may read."""
        for span in self._open_transactions.values():
            return max(span.first_offset, self.start_offset)
        return self.high_watermark

    def deduplicate_batch(self, batch: ProducerBatch) -> int | None:
        """Check whether a producer has already appended this batch.

        If so, return the offset of the original batch. Otherwise remember the batch, and return
        None.
        """
        state = self._producers.get(batch.producer.producer_id)
        if state is not None and batch.producer.number < state.epoch_number:
            raise BrokerError(KafkaError.INVALID_PRODUCER_EPOCH)
        if state is None:
            state = _ProducerState(batch.producer.number, batch.sequence)
        elif batch.producer.number > state.epoch_number:
            state = _ProducerState(batch.producer.number)
        for sequence, offset in state.recent:
            if sequence == batch.sequence:
                return offset
        if batch.sequence != state.next_sequence:
            raise BrokerError(KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER)
        state.next_sequence += len(batch.records)
        state.recent.append((batch.sequence, self.high_watermark))
        self._producers[batch.producer.producer_id] = state
        return None

    def append(self, records: Sequence[Record], producer_id: int | None) -> list[StoredRecord]:
        """Append records to the log.

        If ``producer_id`` is set, the records become part of that producer's open transaction.
        """
        first = self.high_watermark
        span = (
            None
            if producer_id is None
            else self._open_transactions.setdefault(producer_id, _PartitionTransaction(first))
        )
        topic, number = self.partition
        stored = [
            StoredRecord(topic, number, offset, *record)
            for offset, record in enumerate(records, first)
        ]
        self._entries += [_LogEntry(record.offset, record, span) for record in stored]
        self.high_watermark += len(stored)
        if span is None:
            self.record_commit(stored)
        self.notify_watchers()
        return stored

    def record_commit(self, records: Iterable[StoredRecord]) -> None:
        """Add records to the topic's list of committed records, which test scenarios inspect."""
        for record in records:
            self.topic.committed_records.append(record)
            insort(self.committed_offsets, record.offset)

    def append_control_record(self, producer_id: int, *, is_commit: bool) -> None:
        """Write a commit or abort marker, which ends a producer's transaction in this log."""
        span = self._open_transactions.pop(producer_id, None)
        if span is not None:
            span.is_aborted = not is_commit
        self.high_watermark += 1
        self.notify_watchers()

    def read(
        self, offset: int, size_bytes_max: int, *, is_read_committed: bool
    ) -> tuple[list[StoredRecord], int]:
        """Read records from ``offset`` on; return them and the next offset to read."""
        end = self.last_stable_offset if is_read_committed else self.high_watermark
        entries = self._entries
        records: list[StoredRecord] = []
        for index in range(self._find_entry_index(offset), self._find_entry_index(end)):
            entry = entries[index]
            if size_bytes_max <= 0:
                return records, entry.offset
            size_bytes_max -= estimate_record_bytes(entry.record)
            if not (is_read_committed and entry.is_aborted):
                records.append(entry.record)
        return records, max(offset, end)

    def find_by_timestamp(self, timestamp_ms: int) -> StoredRecord | None:
        """Return the first record whose timestamp is at or after the given timestamp."""
        records = (entry.record for entry in self._entries)
        return next((each for each in records if each.timestamp_ms >= timestamp_ms), None)

    def delete_records_before(self, offset: int) -> int:
        """Advance the log start offset, and return the number of deleted records."""
        count = self._find_entry_index(offset)
        del self._entries[:count]
        self.start_offset = max(self.start_offset, offset)
        self.notify_watchers()
        return count

    def truncate(self, offset: int) -> None:
        """Lose everything from ``offset`` on, as an unclean leader election does."""
        del self._entries[self._find_entry_index(offset) :]
        self._open_transactions = {
            producer: span
            for producer, span in self._open_transactions.items()
            if span.first_offset < offset
        }
        self.high_watermark = offset
        self.notify_watchers()

    def apply_retention(self, now_ms: int) -> int:
        """Apply ``retention.ms`` and ``retention.bytes``; return the number of deleted records.

        Unlike Kafka, this deletes individual records rather than whole segments.
        """
        retention_ms = int(self.topic.config["retention.ms"])
        retention_bytes = int(self.topic.config["retention.bytes"])
        left_bytes = sum(estimate_record_bytes(entry.record) for entry in self._entries)
        start_offset = self.start_offset
        for entry in self._entries:
            left_bytes -= estimate_record_bytes(entry.record)
            is_expired = 0 <= retention_ms < now_ms - entry.record.timestamp_ms
            if not is_expired and not 0 <= retention_bytes <= left_bytes:
                break
            start_offset = entry.offset + 1
        return self.delete_records_before(start_offset)

    def compact(self, now_ms: int) -> int:
        """Remove aborted records, superseded records and expired tombstones.

        Return the number of removed records.
        """
        lag_ms = int(self.topic.config["min.compaction.lag.ms"])
        cleanable: list[_LogEntry] = []
        for entry in self._entries[: self._find_entry_index(self.last_stable_offset)]:
            if lag_ms and entry.record.timestamp_ms > now_ms - lag_ms:
                break
            cleanable.append(entry)
        latest = {entry.record.key: entry for entry in cleanable if not entry.is_aborted}
        retained = [
            entry
            for entry in sorted(latest.values(), key=_offset_of)
            if entry.expires_ms is None or now_ms < entry.expires_ms
        ]
        for entry in retained:
            if entry.record.value is None and entry.expires_ms is None:
                entry.expires_ms = now_ms + int(self.topic.config["delete.retention.ms"])
        self._entries[: len(cleanable)] = retained
        return len(cleanable) - len(retained)

    def notify_watchers(self) -> None:
        """Notify the waiting fetches that the log has changed."""
        for watcher in list(self.watchers):
            watcher()

    def _find_entry_index(self, offset: int) -> int:
        return bisect_left(self._entries, offset, key=_offset_of)
