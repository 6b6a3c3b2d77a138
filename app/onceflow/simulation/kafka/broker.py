"""The simulated Kafka broker.

It holds the topics. It also handles the requests that involve several components, such as the
partition logs and the transaction coordinator.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from itertools import count
from typing import Any, Final, NamedTuple

from confluent_kafka import OFFSET_BEGINNING, OFFSET_END, ConsumerGroupState, KafkaError, Uuid

from onceflow.ids import Partition
from onceflow.kafka.blocking_admin_requests import CONSUMER_OFFSETS_TOPIC
from onceflow.simulation.kafka.classic_group import ClassicConsumerGroup
from onceflow.simulation.kafka.group_coordinator import ConsumerGroup, GroupMetadata
from onceflow.simulation.kafka.group_offsets import GroupOffsets, Offsets
from onceflow.simulation.kafka.network import BrokerError, Network
from onceflow.simulation.kafka.partition_log import (
    PartitionLog,
    ProducerBatch,
    ProducerEpoch,
    StoredRecord,
    Topic,
)
from onceflow.simulation.kafka.transaction_coordinator import TransactionCoordinator

BROKER_ID: Final = 1


class ProduceResponse(NamedTuple):
    """The broker's response to a Produce request.

    ``offset`` is the offset of the batch's first record. ``append_time_ms`` is the broker's
    timestamp if the topic uses ``LogAppendTime``, and None otherwise.
    """

    offset: int
    append_time_ms: int | None


class Broker:
    """The simulated Kafka broker, with its topics, consumer groups and transactions.

    Methods raise ``BrokerError`` with Kafka's error codes.
    """

    def __init__(self, network: Network, cluster_number: int = 1) -> None:
        self.cluster_number = cluster_number
        self.network = network
        self.topics: dict[str, Topic] = {}
        self.groups: dict[str, ConsumerGroup[Any]] = {}
        self.offsets: defaultdict[str, GroupOffsets] = defaultdict(
            lambda: GroupOffsets(network.scheduler)
        )
        self.transactions = TransactionCoordinator(network.scheduler)
        self._scheduler = network.scheduler
        self._topic_numbers = count(1)
        for name in (CONSUMER_OFFSETS_TOPIC, "__transaction_state"):
            self.create_topic(name, 1, {"cleanup.policy": "compact"})

    @property
    def now_ms(self) -> int:
        """The broker's wall clock."""
        return int(self._scheduler.wall_s * 1000)

    def get_topic(self, name: str) -> Topic:
        """Return a topic."""
        if name not in self.topics:
            raise BrokerError(KafkaError.UNKNOWN_TOPIC_OR_PART)
        return self.topics[name]

    def get_log(self, partition: Partition) -> PartitionLog:
        """Return the log of a partition."""
        logs = self.get_topic(partition.topic).logs
        if not 0 <= partition.number < len(logs):
            raise BrokerError(KafkaError.UNKNOWN_TOPIC_OR_PART)
        return logs[partition.number]

    def partition_count(self, topic: str) -> int:
        """Return the number of a topic's partitions; 0 if it does not exist."""
        return len(self.topics[topic].logs) if topic in self.topics else 0

    def create_topic(self, name: str, partition_count: int, config: Mapping[str, str]) -> None:
        """Create a topic."""
        if name in self.topics:
            raise BrokerError(KafkaError.TOPIC_ALREADY_EXISTS)
        topic_id = Uuid(self.cluster_number, next(self._topic_numbers))
        self.topics[name] = Topic(name, topic_id, config)
        self.add_partitions(name, partition_count)

    def add_partitions(self, name: str, partition_count: int) -> None:
        """Add partitions to a topic (CreatePartitions)."""
        topic = self.get_topic(name)
        if partition_count <= len(topic.logs):
            raise BrokerError(KafkaError.INVALID_PARTITIONS)
        is_new = not topic.logs
        topic.grow(partition_count)
        self._rebalance_subscribed_groups(name, is_growth=not is_new)

    def delete_topic(self, name: str) -> None:
        """Delete a topic, and the offsets that are committed for it."""
        topic = self.get_topic(name)
        del self.topics[name]
        for offsets in self.offsets.values():
            offsets.delete_topic_offsets(name)
        for log in topic.logs:
            log.notify_watchers()
        self._rebalance_subscribed_groups(name)

    def produce(
        self, partition: Partition, batch: ProducerBatch, transactional_id: str | None
    ) -> ProduceResponse:
        """Handle a Produce request: append the batch, unless it was already appended."""
        log = self.get_log(partition)
        transaction = None
        if transactional_id is not None:
            transaction = self.transactions.verify_write(transactional_id, batch.producer, log)
        now_ms = self.now_ms
        log.topic.validate(batch, now_ms)
        append_time_ms = now_ms if log.topic.has_append_time else None
        first_offset = log.deduplicate_batch(batch)
        if first_offset is not None:
            self._scheduler.count_path("kafka.duplicate_batch")
            return ProduceResponse(first_offset, append_time_ms)
        records = batch.records
        if append_time_ms is not None:
            records = [record._replace(timestamp_ms=now_ms) for record in records]
        stored = log.append(records, None if transaction is None else batch.producer.producer_id)
        if transaction is not None:
            transaction.writes.append((log, stored))
        return ProduceResponse(stored[0].offset, append_time_ms)

    def list_offset(
        self, partition: Partition, timestamp_ms: int, *, is_read_committed: bool
    ) -> tuple[int, int]:
        """Handle ListOffsets: find the first record at or after ``timestamp_ms``.

        Return (offset, timestamp), or (-1, -1) if there is no such record. ``OFFSET_BEGINNING`` and
        ``OFFSET_END`` are accepted too.
        """
        log = self.get_log(partition)
        end = log.last_stable_offset if is_read_committed else log.high_watermark
        if timestamp_ms == OFFSET_BEGINNING:
            return log.start_offset, -1
        if timestamp_ms == OFFSET_END:
            return end, -1
        record: StoredRecord | None = log.find_by_timestamp(timestamp_ms)
        if record is None or record.offset >= end:
            return -1, -1
        return record.offset, record.timestamp_ms

    def get_or_create_group[G: ConsumerGroup[Any]](self, group_id: str, protocol: type[G]) -> G:
        """Return a consumer group, and create it if it does not exist.

        Raise ``BrokerError`` if the group has members that use another protocol.
        """
        group = self.groups.get(group_id)
        if isinstance(group, protocol):
            return group
        if group is not None and group.members:
            raise BrokerError(KafkaError.INCONSISTENT_GROUP_PROTOCOL)
        created = self.groups[group_id] = protocol(group_id, self.network, self.partition_count)
        return created

    def delete_group(self, group_id: str) -> None:
        """Delete a group and its committed offsets (DeleteGroups)."""
        group = self.groups.get(group_id)
        if group is not None and group.members:
            raise BrokerError(KafkaError.NON_EMPTY_GROUP)
        if group is None and not self.offsets[group_id].get_decided_offsets():
            raise BrokerError(KafkaError.GROUP_ID_NOT_FOUND)
        self.groups.pop(group_id, None)
        self.offsets[group_id].delete_all_offsets()

    def commit_offsets(self, metadata: GroupMetadata, offsets: Offsets) -> None:
        """Commit offsets outside a transaction (OffsetCommit)."""
        group = self.groups.get(metadata.group_id)
        if metadata.generation >= 0 or (group is not None and group.members):
            self._validate_member(metadata, offsets)
        if group is not None and group.state is ConsumerGroupState.COMPLETING_REBALANCING:
            raise BrokerError(KafkaError.REBALANCE_IN_PROGRESS)
        self._require_partitions(offsets)
        self.offsets[metadata.group_id].commit_offsets(offsets)

    def commit_offsets_in_transaction(
        self,
        transactional_id: str,
        producer: ProducerEpoch,
        metadata: GroupMetadata,
        offsets: Offsets,
    ) -> None:
        """Add consumer offsets to a transaction (TxnOffsetCommit).

        If ``metadata`` identifies a member of the consumer group, that membership is validated.
        An anonymous request skips this check.
        """
        stored = self.offsets[metadata.group_id]
        self.transactions.verify_write(transactional_id, producer, stored)
        if not metadata.is_anonymous:
            self._validate_member(metadata, offsets)
        self._require_partitions(offsets)
        stored.add_pending_offsets(producer.producer_id, offsets)

    def _validate_member(self, metadata: GroupMetadata, offsets: Offsets) -> None:
        if metadata.group_id not in self.groups:
            raise BrokerError(KafkaError.UNKNOWN_MEMBER_ID)
        try:
            self.groups[metadata.group_id].validate_commit(metadata, offsets)
        except BrokerError:
            self._scheduler.count_path("kafka.stale_generation")
            raise

    def _require_partitions(self, partitions: Iterable[Partition]) -> None:
        for partition in partitions:
            self.get_log(partition)

    def _rebalance_subscribed_groups(self, topic: str, *, is_growth: bool = False) -> None:
        for group in self.groups.values():
            if is_growth and isinstance(group, ClassicConsumerGroup):
                continue  # Its leader would notice only at its next metadata refresh, in minutes.
            if any(topic in member.subscription.topics for member in group.members.values()):
                group.rebalance()
