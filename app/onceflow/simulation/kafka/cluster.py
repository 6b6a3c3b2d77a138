"""The interface through which test scenarios use the simulated Kafka cluster.

It creates simulated clients, and reads and writes the partition logs directly.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import confluent_kafka
import confluent_kafka.admin

from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.kafka.partitioner import partition_for
from onceflow.kafka.records import Headers
from onceflow.simulation.kafka.admin import AdminClient
from onceflow.simulation.kafka.broker import Broker
from onceflow.simulation.kafka.client_base import SimulatedClientCore
from onceflow.simulation.kafka.consumer import Consumer
from onceflow.simulation.kafka.group_offsets import GroupOffsets
from onceflow.simulation.kafka.network import Network
from onceflow.simulation.kafka.partition_log import PartitionLog, Record, StoredRecord
from onceflow.simulation.kafka.producer import AutoClosingProducerProxy, Producer
from onceflow.simulation.kafka.transaction_coordinator import CommittedTransaction
from onceflow.simulation.scheduler import Scheduler


class Cluster:
    """A simulated Kafka cluster with one broker, which tests can inspect and change directly.

    Its methods take no virtual time and never block. ``number`` determines the cluster's id.

    Attributes:
        on_commit: Callbacks that receive each committed transaction. When they run, the methods
            ``records`` and ``committed`` already show the whole transaction. Kafka clients see the
            transaction slightly later.
        has_transactional_input: Whether a commit marker follows each record from `append`.
    """

    def __init__(self, scheduler: Scheduler, number: int = 1) -> None:
        self.network = Network(scheduler)
        self._scheduler = scheduler
        self._broker = Broker(self.network, number)
        self._random = scheduler.get_random("kafka.cluster")
        self._producers: list[tuple[object, Producer]] = []
        self.clients_created = 0
        self.has_transactional_input = False
        self.on_commit: list[Callable[[CommittedTransaction], None]] = (
            self._broker.transactions.on_commit
        )

    def client(self, kind: type, settings: Mapping[str, Any]) -> Any:
        """Create a simulated client in place of the confluent_kafka class ``kind``.

        The client belongs to the simulated process that is currently running.
        """
        self.clients_created += 1
        client = SimulatedClientCore(self._broker, settings, self.clients_created)
        if issubclass(kind, confluent_kafka.Producer):
            self._producers.append((client.process, producer := Producer(client)))
            return AutoClosingProducerProxy(producer, client)
        if issubclass(kind, confluent_kafka.Consumer):
            return Consumer(client)
        if issubclass(kind, confluent_kafka.admin.AdminClient):
            return AdminClient(client)
        raise TypeError(f"{kind.__name__} is not a client class of confluent_kafka")

    def create_topic(
        self, name: str, partitions: int, config: Mapping[str, str] | None = None
    ) -> None:
        """Create a topic. Settings that are not given have Kafka's defaults."""
        self._broker.create_topic(name, partitions, config or {})

    def set_read_acl(self, name: str, *, is_granted: bool) -> None:
        """Set whether the broker reports the Read ACL for a topic. It does not enforce ACLs."""
        self._broker.get_topic(name).is_read_denied = not is_granted

    def set_alter_configs_acl(self, name: str, *, is_granted: bool) -> None:
        """Set whether clients may change the settings of a topic."""
        self._broker.get_topic(name).is_alter_denied = not is_granted

    def get_topic_config(self, name: str) -> dict[str, str]:
        """Return the settings of a topic. Changes to the dictionary take effect."""
        return self._broker.get_topic(name).config

    def add_partitions(self, name: str, partitions: int) -> None:
        """Increase the partition count of a topic to ``partitions``."""
        self._broker.add_partitions(name, partitions)

    def append(
        self,
        topic: str,
        key: bytes | None,
        value: bytes | None,
        *,
        partition: int | None = None,
        timestamp_ms: int | None = None,
        headers: Headers | None = None,
        gap: int = 0,
    ) -> tuple[int, int]:
        """Write a record directly to a topic, without a producer or a transaction.

        ``gap`` is the number of offsets to leave unused before the record.

        Returns:
            The record's partition and offset.
        """
        logs = self._broker.topics[topic].logs
        if partition is None:
            partition = partition_for(key, len(logs))
        log = self._random.choice(logs) if partition is None else logs[partition]
        if timestamp_ms is None or log.topic.has_append_time:
            timestamp_ms = self._broker.now_ms
        log.high_watermark += gap
        (stored,) = log.append([Record(key, value, timestamp_ms, headers or None)], None)
        if self.has_transactional_input:
            log.append_control_record(-1, is_commit=True)
        return stored.partition, stored.offset

    def records(self, topic: str) -> list[StoredRecord]:
        """Return all records that were ever committed to a topic, in commit order.

        The result is the cluster's own list: it grows with later commits, and must not be modified.
        Retention, compaction and the last stable offset do not affect the list.
        """
        found = self._broker.topics.get(topic)
        return [] if found is None else found.committed_records

    def topics(self) -> dict[str, int]:
        """Return the partition count of each topic, without Kafka's internal ones."""
        topics = self._broker.topics
        return {name: len(each.logs) for name, each in topics.items() if not name.startswith("__")}

    def committed(self, group: str) -> dict[Partition, OffsetAndMetadata]:
        """Return a group's committed offsets."""
        return self._broker.offsets[group].get_decided_offsets()

    def has_members(self, group: str) -> bool:
        """Return whether a consumer group has members.

        A dead consumer counts as a member until its session expires.
        """
        return group in self._broker.groups and bool(self._broker.groups[group].members)

    def lag(self, group: str, topics: Iterable[str]) -> int:
        """Return a consumer group's total lag on these topics, as a number of records.

        Only committed records count. The lag is measured from the group's committed offsets.
        """
        offsets = {p: each.offset or 0 for p, each in self.committed(group).items()}
        known = self._broker.topics
        return sum(
            len(log.committed_offsets)
            - bisect_left(log.committed_offsets, offsets.get(log.partition, 0))
            for topic in topics
            if topic in known
            for log in known[topic].logs
        )

    def fail_transactions(self, process: object) -> None:
        """Force a process to abort its open transactions."""
        for owner, producer in self._producers:
            if owner is process:
                producer.fail_transaction()

    def set_marker_delays(self, *, topics_s: float, offsets_s: float) -> None:
        """Write transaction markers to topics and to groups' offsets after fixed delays."""
        delays_s = {PartitionLog: topics_s, GroupOffsets: offsets_s}
        self._broker.transactions.fixed_marker_delays_s.update(delays_s)

    def has_open_transactions(self) -> bool:
        """Return whether any transaction is open, or its markers are still being written."""
        return self._broker.transactions.has_open_transactions()

    def producer_epoch(self, transactional_id: str) -> int:
        """Return the current epoch of a transactional id; it grows whenever the id is fenced."""
        return self._broker.transactions.producer_epoch(transactional_id)

    def replace(self) -> None:
        """Connect all new clients to an empty cluster with another id, as after a disaster."""
        self._broker.transactions.on_commit = []
        self._broker = Broker(self.network, self._broker.cluster_number + 1)
        self._broker.transactions.on_commit = self.on_commit

    def delete_topic(self, name: str) -> None:
        """Delete a topic, as an operator would."""
        self._broker.delete_topic(name)

    def delete_records(self, partition: Partition, offset: int) -> None:
        """Delete the records below an offset, as retention eventually would."""
        if self._broker.get_log(partition).delete_records_before(offset):
            self._scheduler.count_path("kafka.retention")

    def truncate(self, partition: Partition, offset: int) -> None:
        """Lose the records from an offset on, as an unclean leader election would."""
        self._broker.get_log(partition).truncate(offset)

    def clean_logs(self) -> None:
        """Apply retention and compaction now, according to each topic's config."""
        now_ms = self._broker.now_ms
        for topic in self._broker.topics.values():
            policy = topic.config["cleanup.policy"]
            for log in topic.logs:
                if "delete" in policy and log.apply_retention(now_ms):
                    self._scheduler.count_path("kafka.retention")
                if "compact" in policy and log.compact(now_ms):
                    self._scheduler.count_path("kafka.compaction")
