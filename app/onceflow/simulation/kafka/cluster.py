"""The simulated cluster as scenarios see it: it creates clients and gives direct access to logs."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import confluent_kafka
import confluent_kafka.admin

from onceflow.ids import Partition
from onceflow.kafka.offsets import OffsetAndMetadata
from onceflow.kafka.partitioner import partition_for
from onceflow.kafka.records import Headers
from onceflow.simulation.kafka.admin import AdminClient
from onceflow.simulation.kafka.broker import Broker
from onceflow.simulation.kafka.client import SimulatedClientCore
from onceflow.simulation.kafka.consumer import Consumer
from onceflow.simulation.kafka.log import Record, StoredRecord
from onceflow.simulation.kafka.network import Network
from onceflow.simulation.kafka.producer import AutoClosingProducerProxy, Producer
from onceflow.simulation.kafka.transactions import CommittedTransaction
from onceflow.simulation.scheduler import Scheduler


class Cluster:
    """A Kafka cluster with one broker. Its methods take no virtual time and never block.

    Attributes:
        on_commit: called for each committed transaction, once it is fully visible in ``records``
            and ``committed``. Clients see it slightly later.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self.network = Network(scheduler)
        self._scheduler = scheduler
        self._broker = Broker(self.network)
        self._random = scheduler.get_random("kafka.cluster")
        self.clients_created = 0
        self.on_commit: list[Callable[[CommittedTransaction], None]] = (
            self._broker.transactions.on_commit
        )

    def client(self, kind: type, settings: Mapping[str, Any]) -> Any:
        """Create the simulated equivalent of a confluent_kafka client, in the current process."""
        self.clients_created += 1
        client = SimulatedClientCore(self._broker, settings, self.clients_created)
        if issubclass(kind, confluent_kafka.Producer):
            return AutoClosingProducerProxy(Producer(client), client)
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
        """Append a record outside a transaction, after skipping ``gap`` offsets.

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
        return stored.partition, stored.offset

    def records(self, topic: str) -> list[StoredRecord]:
        """Return the live list of all records ever committed to a topic, in commit order.

        Retention, compaction and the last stable offset do not affect it. Do not change it.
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
        """Return whether a group has members, including those whose session has yet to expire."""
        return group in self._broker.groups and bool(self._broker.groups[group].members)

    def lag(self, group: str, topics: Iterable[str]) -> int:
        """Return the number of committed records at or above a group's committed offsets."""
        offsets = {p: each.offset or 0 for p, each in self.committed(group).items()}
        known = self._broker.topics
        return sum(
            len(log.committed_offsets)
            - bisect_left(log.committed_offsets, offsets.get(log.partition, 0))
            for topic in topics
            if topic in known
            for log in known[topic].logs
        )

    def has_open_transactions(self) -> bool:
        """Return whether any transaction is ongoing, or still lacks a control record."""
        return self._broker.transactions.has_open_transactions()

    def producer_epoch(self, transactional_id: str) -> int:
        """Return the current epoch of a transactional id; it grows whenever the id is fenced."""
        return self._broker.transactions.producer_epoch(transactional_id)

    def delete_records(self, partition: Partition, offset: int) -> None:
        """Delete the records below an offset, as retention eventually would."""
        if self._broker.get_log(partition).delete_records_before(offset):
            self._scheduler.count_path("kafka.retention")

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
