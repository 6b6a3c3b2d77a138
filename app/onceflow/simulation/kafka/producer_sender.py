"""A producer's send path: partitioning, batching, sequence numbers and delivery reports."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from confluent_kafka import TIMESTAMP_CREATE_TIME, TIMESTAMP_LOG_APPEND_TIME, KafkaError, Message

from onceflow.ids import Partition
from onceflow.kafka.partitioner import partition_for
from onceflow.simulation.kafka.broker import ProduceResponse
from onceflow.simulation.kafka.client_base import SimulatedClientCore
from onceflow.simulation.kafka.network import Request, create_immediate_reply_handler
from onceflow.simulation.kafka.partition_log import (
    BATCH_OVERHEAD_BYTES,
    ProducerBatch,
    ProducerEpoch,
    Record,
)

DeliveryCallback = Callable[[KafkaError | None, Message], None]

_IN_FLIGHT_MAX: Final = 5
"""The maximum number of in-flight batches per partition of a transactional producer.

A non-transactional producer has at most one batch in flight per partition.
"""

_METADATA_RETRY_S: Final = 1.0
"""The interval between metadata requests for a topic that does not exist."""


class QueuedRecord(NamedTuple):
    """A produced record that has not been delivered yet.

    ``partition`` is -1 if the application did not choose a partition.
    """

    record: Record
    partition: int
    size_bytes: int
    queued_s: float
    on_delivery: DeliveryCallback | None


@dataclass(slots=True, eq=False)
class _PartitionQueue:
    """A simulated producer's unsent and in-flight records for one partition.

    Attributes:
        epoch_bumps: How often a non-transactional producer has incremented its producer epoch for
            this partition. It does so after a failed batch, to restart its sequence numbers.
    """

    partition: Partition
    waiting: deque[QueuedRecord] = field(default_factory=deque[QueuedRecord])
    in_flight: dict[Request[ProduceResponse], list[QueuedRecord]] = field(
        default_factory=dict[Request[ProduceResponse], list[QueuedRecord]]
    )
    next_sequence: int = 0
    epoch_bumps: int = 0


class RecordSender:
    """Batches a simulated producer's records, and sends them in the background.

    Attributes:
        record_count: The number of produced records whose delivery callback has not run yet.
        flushes: The number of threads that are in ``flush``. While it is above 0, ``linger.ms`` is
            ignored.
        registered: The partitions that have been added to the current transaction. A transactional
            producer may send only to these partitions.
        on_new_partition: Called when a record is queued for a partition that is not in the
            transaction yet.
        on_failure: Called with the error code when records could not be delivered.
        has_sequence_gap: Whether a failed batch has left a gap in the sequence numbers. The
            producer then needs a new producer epoch.
        has_unrouted_records: Whether records failed because their topic or partition does not
            exist. As in librdkafka, the transaction continues, but its commit fails.
    """

    def __init__(self, client: SimulatedClientCore) -> None:
        self.record_count = 0
        self.size_bytes = 0
        self.flushes = 0
        self.producer: ProducerEpoch | None = None
        self.partition_counts: dict[str, int] = {}
        self.registered: set[Partition] = set()
        self.on_new_partition: Callable[[Partition], None] | None = None
        self.on_failure: Callable[[int], None] | None = None
        self.has_sequence_gap = False
        self.has_unrouted_records = False
        self._client = client
        self._random = client.scheduler.get_random("kafka.partitioner")
        self._transactional_id: str | None = client.settings.get("transactional.id")
        self._linger_s = client.get_setting_seconds("linger.ms", 5)
        self._batch_bytes = int(client.settings.get("batch.size", 1_000_000))
        self._batch_records = int(client.settings.get("batch.num.messages", 10_000))
        self._timeout_s = (
            client.get_setting_seconds("message.timeout.ms", 300_000)
            if self._transactional_id is None
            else client.get_setting_seconds("transaction.timeout.ms", 60_000)
        )
        self._unpartitioned: dict[str, list[QueuedRecord]] = {}
        self._queues: dict[tuple[str, int], _PartitionQueue] = {}
        self._is_lingering = False
        self._is_watching_timeouts = False

    def start_epoch(self, producer: ProducerEpoch) -> None:
        """Switch to a new producer epoch, reset sequence numbers to 0, and resume sending."""
        self.producer, self.has_sequence_gap = producer, False
        for queue in self._queues.values():
            queue.next_sequence = 0
        self.send_ready_records()

    def enqueue(self, topic: str, queued: QueuedRecord) -> None:
        """Queue a record."""
        self.record_count += 1
        self.size_bytes += queued.size_bytes
        if topic in self.partition_counts:
            self._route_to_partition(topic, queued)
        elif topic in self._unpartitioned:
            self._unpartitioned[topic].append(queued)
        else:
            self._unpartitioned[topic] = [queued]
            self._request_metadata(topic)
        if not self._is_watching_timeouts:
            self._is_watching_timeouts = True
            self._client.process.call_later(self._timeout_s, self._expire_records)

    def send_ready_records(self) -> None:
        """Send the queued records that are ready to be sent.

        Nothing is sent before ``linger.ms`` has passed, unless a thread is flushing.
        """
        if self.flushes or not self._is_lingering:
            for queue in self._queues.values():
                if queue.waiting:
                    self._drain_queue(queue)

    def purge_queued(self, code: int) -> None:
        """Drop the unsent records, and report each one as failed with the error ``code``."""
        unpartitioned, self._unpartitioned = self._unpartitioned, {}
        for topic, records in unpartitioned.items():
            self._queue_delivery_report(Partition(topic, -1), records, code)
        for queue in self._queues.values():
            self._fail_unsent_records(queue, code)

    def purge_in_flight(self, code: int) -> None:
        """Report each sent but unacknowledged record as failed with the error ``code``.

        The broker may still append these records.
        """
        for queue in self._queues.values():
            self._fail_in_flight_records(queue, code)

    def _request_metadata(self, topic: str) -> None:
        handle = create_immediate_reply_handler(self._client.broker.partition_count, topic)
        on_response = partial(self._on_metadata, topic)
        self._client.data.send(Request("Metadata", handle, on_response, self._on_delivery_error))

    def _on_metadata(self, topic: str, partition_count: int) -> None:
        if topic not in self._unpartitioned:
            return
        if partition_count:
            self.partition_counts[topic] = partition_count
            for queued in self._unpartitioned.pop(topic):
                self._route_to_partition(topic, queued)
            self.send_ready_records()
            return
        waited_s = self._client.scheduler.now - self._unpartitioned[topic][0].queued_s
        if waited_s < self._client.get_setting_seconds("topic.metadata.propagation.max.ms", 30_000):
            self._client.process.call_later(_METADATA_RETRY_S, self._request_metadata, topic)
            return
        self._fail_unroutable_records(
            topic, self._unpartitioned.pop(topic), KafkaError.UNKNOWN_TOPIC_OR_PART
        )

    def _route_to_partition(self, topic: str, queued: QueuedRecord) -> None:
        partition_count = self.partition_counts[topic]
        number: int | None = queued.partition
        if queued.partition >= partition_count:
            self._fail_unroutable_records(topic, [queued], KafkaError._UNKNOWN_PARTITION)
            return
        if queued.partition < 0:
            number = partition_for(queued.record.key, partition_count)
        if number is None:
            number = self._random.randrange(partition_count)
        queue = self._queues.get((topic, number))
        if queue is None:
            queue = self._queues[topic, number] = _PartitionQueue(Partition(topic, number))
        queue.waiting.append(queued)
        if self.on_new_partition is not None and queue.partition not in self.registered:
            self.on_new_partition(queue.partition)
        if not self._is_lingering:
            self._is_lingering = True
            self._client.process.call_later(self._linger_s, self._on_linger_timeout)

    def _on_linger_timeout(self) -> None:
        self._is_lingering = False
        self.send_ready_records()

    def _drain_queue(self, queue: _PartitionQueue) -> None:
        is_transactional = self._transactional_id is not None
        if self.producer is None or (is_transactional and queue.partition not in self.registered):
            return
        producer = self.producer._replace(number=self.producer.number + queue.epoch_bumps)
        while queue.waiting and len(queue.in_flight) < (_IN_FLIGHT_MAX if is_transactional else 1):
            self._send_batch(queue, producer)

    def _send_batch(self, queue: _PartitionQueue, producer: ProducerEpoch) -> None:
        waiting = queue.waiting
        taken = [waiting.popleft()]
        size_bytes = BATCH_OVERHEAD_BYTES + taken[0].size_bytes
        while (
            waiting
            and len(taken) < self._batch_records
            and size_bytes + waiting[0].size_bytes <= self._batch_bytes
        ):
            size_bytes += waiting[0].size_bytes
            taken.append(waiting.popleft())
        batch = ProducerBatch(
            producer, queue.next_sequence, [each.record for each in taken], size_bytes
        )
        queue.next_sequence += len(taken)

        def on_response(appended: ProduceResponse) -> None:
            self._queue_delivery_report(queue.partition, queue.in_flight.pop(request), appended)
            self._drain_queue(queue)

        def on_error(code: int) -> None:
            self._queue_delivery_report(queue.partition, queue.in_flight.pop(request), code)
            self._handle_sequence_gap(queue)
            self._on_delivery_error(code)
            self._drain_queue(queue)

        produce = self._client.broker.produce
        handle = create_immediate_reply_handler(
            produce, queue.partition, batch, self._transactional_id
        )
        request = self._client.data.send(Request("Produce", handle, on_response, on_error))
        queue.in_flight[request] = taken

    def _handle_sequence_gap(self, queue: _PartitionQueue) -> None:
        if self._transactional_id is None:
            queue.epoch_bumps, queue.next_sequence = queue.epoch_bumps + 1, 0
        else:
            self.has_sequence_gap = True

    def _on_delivery_error(self, code: int) -> None:
        self._client.scheduler.count_path("kafka.delivery_failed")
        if self.on_failure is not None:
            self.on_failure(code)

    def _fail_unroutable_records(self, topic: str, records: list[QueuedRecord], code: int) -> None:
        self._client.scheduler.count_path("kafka.delivery_failed")
        self.has_unrouted_records = True
        self._queue_delivery_report(Partition(topic, -1), records, code)

    def _fail_unsent_records(self, queue: _PartitionQueue, code: int) -> None:
        if queue.waiting:
            self._queue_delivery_report(queue.partition, list(queue.waiting), code)
            queue.waiting.clear()

    def _fail_in_flight_records(self, queue: _PartitionQueue, code: int) -> None:
        for request, records in queue.in_flight.items():
            self._client.data.cancel(request)
            self._queue_delivery_report(queue.partition, records, code)
            self._handle_sequence_gap(queue)
        queue.in_flight.clear()

    def _expire_records(self) -> None:
        """Fail all undelivered records if the oldest one has timed out."""
        groups: list[Iterable[QueuedRecord]] = [*self._unpartitioned.values()]
        for queue in self._queues.values():
            groups += [queue.waiting, *queue.in_flight.values()]
        oldest_s = min((each.queued_s for group in groups for each in group), default=None)
        self._is_watching_timeouts = False
        if oldest_s is None or self._client.is_closed:
            return
        left_s = oldest_s + self._timeout_s - self._client.scheduler.now
        if left_s > 0:
            self._is_watching_timeouts = True
            self._client.process.call_later(left_s + 0.001, self._expire_records)
            return
        self.purge_in_flight(KafkaError._MSG_TIMED_OUT)
        self.purge_queued(KafkaError._MSG_TIMED_OUT)
        self._on_delivery_error(KafkaError._MSG_TIMED_OUT)

    def _queue_delivery_report(
        self, partition: Partition, records: list[QueuedRecord], result: ProduceResponse | int
    ) -> None:
        self._client.queue_callback(self._serve_delivery_report, partition, records, result)

    def _serve_delivery_report(
        self, partition: Partition, records: list[QueuedRecord], result: ProduceResponse | int
    ) -> None:
        self.record_count -= len(records)
        self.size_bytes -= sum(each.size_bytes for each in records)
        for index, queued in enumerate(records):
            if queued.on_delivery is not None:
                message = _build_delivery_message(partition, queued.record, index, result)
                queued.on_delivery(message.error(), message)


def _build_delivery_message(
    partition: Partition, record: Record, index: int, result: ProduceResponse | int
) -> Message:
    """Build the delivery report for the record at ``index`` of a batch.

    ``result`` is the broker's response to the batch, or an error code if the batch failed.
    """
    timestamp = TIMESTAMP_CREATE_TIME, record.timestamp_ms
    if isinstance(result, int):
        error = KafkaError(result)
        return Message(*partition, -1, record.key, record.value, None, error, timestamp)
    if result.append_time_ms is not None:
        timestamp = TIMESTAMP_LOG_APPEND_TIME, result.append_time_ms
    offset = result.offset + index
    return Message(*partition, offset, record.key, record.value, None, None, timestamp)
