"""The simulated ``confluent_kafka.Producer``, with librdkafka's transaction states."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from functools import partial
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException, TopicPartition

from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.simulation.kafka.client_base import SimulatedClientCore
from onceflow.simulation.kafka.group_coordinator import GroupMetadata
from onceflow.simulation.kafka.group_offsets import Offsets
from onceflow.simulation.kafka.network import Request, create_immediate_reply_handler
from onceflow.simulation.kafka.partition_log import ProducerEpoch, Record, estimate_record_bytes
from onceflow.simulation.kafka.producer_sender import DeliveryCallback, QueuedRecord, RecordSender

_RETRY_S: Final = 0.02
"""The delay before a request is retried after a ``CONCURRENT_TRANSACTIONS`` error.

That error means that the producer's previous transaction is still completing.
"""

_REGISTER_S: Final = 0.001
"""How long the producer waits before it sends AddPartitionsToTxn.

As in librdkafka, the wait lets one request cover several new partitions.
"""

_FRAMING_BYTES: Final = 27
"""The bytes that librdkafka adds to a record's size before it checks the size limit.

The limit is ``message.max.bytes``.
"""

_FENCED: Final = (KafkaError.PRODUCER_FENCED, KafkaError.INVALID_PRODUCER_EPOCH)
_FATAL: Final = (KafkaError.INVALID_TXN_STATE, KafkaError.INVALID_TRANSACTION_TIMEOUT)


class _TransactionState(Enum):
    """Transaction states, with librdkafka's names."""

    INIT = "Init"
    WAIT_PID = "WaitPID"
    READY_NOT_ACKED = "ReadyNotAcked"
    READY = "Ready"
    IN_TRANSACTION = "InTransaction"
    BEGIN_COMMIT = "BeginCommit"
    COMMITTING = "CommittingTransaction"
    COMMIT_NOT_ACKED = "CommitNotAcked"
    BEGIN_ABORT = "BeginAbort"
    ABORTING = "AbortingTransaction"
    ABORT_NOT_ACKED = "AbortedNotAcked"
    ABORTABLE_ERROR = "AbortableError"
    FATAL_ERROR = "FatalError"


_ENDING: Final = (
    *(
        _TransactionState.BEGIN_COMMIT,
        _TransactionState.COMMITTING,
        _TransactionState.COMMIT_NOT_ACKED,
    ),
    *(_TransactionState.BEGIN_ABORT, _TransactionState.ABORTING, _TransactionState.ABORT_NOT_ACKED),
)
"""The transaction states in which a commit or an abort is in progress.

In these states, the application may only retry the unfinished commit or abort.
"""


class _TransactionManager:
    """A producer's transaction state, and its requests to the coordinators."""

    def __init__(
        self, client: SimulatedClientCore, sender: RecordSender, transactional_id: str
    ) -> None:
        self.state = _TransactionState.INIT
        self.error: KafkaError | None = None
        self._client = client
        self._sender = sender
        self._id = transactional_id
        self._coordinator = client.broker.transactions
        self._new_partitions: dict[Partition, None] = {}
        self._is_registering = False
        self._is_known_to_broker = False
        # Grows when the requests in flight become obsolete.
        self._attempt = 0
        sender.on_new_partition = self._schedule_add_partition
        sender.on_failure = self._on_delivery_failure

    def require_state(self, *states: _TransactionState) -> None:
        """Raise librdkafka's error unless the producer is in one of these states."""
        if self.state in states:
            return
        if self.state in _ENDING:
            text = "Conflicting API call is already in progress"
            raise KafkaException(KafkaError(KafkaError._CONFLICT, text, retriable=True))
        text = f"Operation not valid in state {self.state.value}"
        raise KafkaException(self.error or KafkaError(KafkaError._STATE, text))

    def enter_state(self, state: _TransactionState) -> None:
        """Change the state, and wake the threads that wait for it."""
        self.state = state
        self._client.wake()

    def acquire_producer_epoch(self, then: _TransactionState) -> None:
        """Request a producer epoch in the background.

        When the response arrives, the producer enters the state that is passed as ``then``.
        """

        def on_response(producer: ProducerEpoch) -> None:
            self._sender.start_epoch(producer)
            self.enter_state(then)

        timeout_ms = int(self._client.settings.get("transaction.timeout.ms", 60_000))
        init = partial(self._coordinator.init_producer, self._id, timeout_ms, self._sender.producer)
        self._send_coordinator_request("InitProducerId", init, on_response)

    def begin(self) -> None:
        """Begin a transaction locally, without sending a request to the broker.

        The broker learns of the transaction when the first partition is added to it.
        """
        self._is_known_to_broker = False
        self._sender.registered.clear()
        self._sender.has_unrouted_records = False
        self.state = _TransactionState.IN_TRANSACTION

    def send_offsets(
        self, metadata: GroupMetadata, offsets: Offsets, on_done: Callable[[None], object]
    ) -> None:
        """Add consumer offsets to the transaction.

        This sends AddOffsetsToTxn for the group, and then TxnOffsetCommit.
        """
        broker, producer = self._client.broker, self._producer
        add_offsets = partial(
            broker.commit_offsets_in_transaction, self._id, producer, metadata, offsets
        )

        def on_group_added_to_transaction(_: None) -> None:
            self._is_known_to_broker = True
            self._send_coordinator_request("TxnOffsetCommit", add_offsets, on_done)

        group = broker.offsets[metadata.group_id]
        add = partial(self._coordinator.add_participants, self._id, producer, [group])
        self._send_coordinator_request("AddOffsetsToTxn", add, on_group_added_to_transaction)

    def begin_abort(self) -> None:
        """Start an abort by dropping all unsent records."""
        self.state, self.error = _TransactionState.BEGIN_ABORT, None
        self._drop_unsent_records()

    def end_transaction(self, *, is_commit: bool) -> None:
        """Commit or abort in the background."""

        def on_transaction_ended(_: None) -> None:
            if is_commit:
                self.enter_state(_TransactionState.COMMIT_NOT_ACKED)
            elif self._sender.has_sequence_gap:
                self.acquire_producer_epoch(_TransactionState.ABORT_NOT_ACKED)
            else:
                self.enter_state(_TransactionState.ABORT_NOT_ACKED)

        self.state = _TransactionState.COMMITTING if is_commit else _TransactionState.ABORTING
        if self._is_known_to_broker:
            end = partial(
                self._coordinator.end_transaction, self._id, self._producer, is_commit=is_commit
            )
            self._send_coordinator_request("EndTxn", end, on_transaction_ended)
        else:
            on_transaction_ended(None)

    def fail_with_abortable_error(self, code: int) -> None:
        """Mark the current transaction as failed, so that the application must abort it.

        Unsent records are dropped.
        """
        if self.state in {
            _TransactionState.IN_TRANSACTION,
            _TransactionState.BEGIN_COMMIT,
            _TransactionState.COMMITTING,
        }:
            self.error = KafkaError(code, KafkaError(code).str(), txn_requires_abort=True)
            self._drop_unsent_records()
            self.enter_state(_TransactionState.ABORTABLE_ERROR)

    @property
    def _producer(self) -> ProducerEpoch:
        return self._sender.producer or ProducerEpoch(-1, -1)

    def _send_coordinator_request[T](
        self, name: str, handle: Callable[[], T], on_response: Callable[[T], object]
    ) -> None:
        attempt = self._attempt

        def send_if_attempt_is_current() -> None:
            if attempt == self._attempt:
                self._client.coordinator.send(
                    Request(
                        name, create_immediate_reply_handler(handle), handle_response, handle_error
                    )
                )

        def handle_response(response: T) -> None:
            if attempt == self._attempt:
                on_response(response)

        def handle_error(code: int) -> None:
            if code == KafkaError.CONCURRENT_TRANSACTIONS:
                self._client.process.call_later(_RETRY_S, send_if_attempt_is_current)
            elif code in _FENCED or code in _FATAL:
                self._fail_fatally(code)
            elif attempt == self._attempt:
                self.fail_with_abortable_error(code)

        send_if_attempt_is_current()

    def _schedule_add_partition(self, partition: Partition) -> None:
        self._new_partitions[partition] = None
        if not self._is_registering:
            self._is_registering = True
            self._client.process.call_later(
                _REGISTER_S, self._add_partitions_to_transaction, self._attempt
            )

    def _add_partitions_to_transaction(self, attempt: int) -> None:
        if attempt != self._attempt:
            return
        partitions, producer = list(self._new_partitions), self._producer

        def add_partitions_on_broker() -> None:
            self._coordinator.add_participants(
                self._id, producer, [*map(self._client.broker.get_log, partitions)]
            )

        def on_partitions_added(_: None) -> None:
            self._sender.registered.update(partitions)
            for partition in partitions:
                del self._new_partitions[partition]
            self._is_registering = bool(self._new_partitions)
            if self._is_registering:
                self._add_partitions_to_transaction(attempt)
            self._sender.send_ready_records()

        # From here on an abort sends EndTxn, even if this request is rejected (librdkafka #4849).
        self._is_known_to_broker = True
        self._send_coordinator_request(
            "AddPartitionsToTxn", add_partitions_on_broker, on_partitions_added
        )

    def _drop_unsent_records(self) -> None:
        self._attempt += 1
        self._new_partitions, self._is_registering = {}, False
        self._sender.purge_queued(KafkaError._PURGE_QUEUE)

    def _on_delivery_failure(self, code: int) -> None:
        if code in _FENCED:
            self._fail_fatally(code)
        elif code == KafkaError._MSG_TIMED_OUT:
            self.fail_with_abortable_error(KafkaError._TIMED_OUT)
        else:
            self.fail_with_abortable_error(code)

    def _fail_fatally(self, code: int) -> None:
        if self.state is _TransactionState.FATAL_ERROR:
            return
        code = KafkaError._FENCED if code in _FENCED else code
        self.error = KafkaError(code, KafkaError(code).str(), fatal=True)
        # confluent_kafka raises a fatal error once, from the call that serves it.
        self._client.queue_callback(_raise_kafka_error, self.error)
        self._drop_unsent_records()
        self.enter_state(_TransactionState.FATAL_ERROR)


def _raise_kafka_error(error: KafkaError) -> None:
    raise KafkaException(error)


class Producer:
    """A simulated ``confluent_kafka.Producer``.

    It is always idempotent. It is also transactional if its settings have a ``transactional.id``.

    If a call such as ``commit_transaction`` times out, the operation continues in the background.
    Repeat the call to wait for the result.
    """

    def __init__(self, client: SimulatedClientCore) -> None:
        settings = client.settings
        self.list_topics = client.list_topics
        self._client = client
        self._sender = RecordSender(client)
        self._records_max = int(settings.get("queue.buffering.max.messages", 100_000))
        self._queue_bytes_max = int(settings.get("queue.buffering.max.kbytes", 1_048_576)) * 1024
        self._record_bytes_max = int(settings.get("message.max.bytes", 1_000_000))
        self._manager: _TransactionManager | None = None
        if "transactional.id" in settings:
            self._manager = _TransactionManager(client, self._sender, settings["transactional.id"])
        else:
            producer_id = next(client.broker.transactions.producer_ids)
            self._sender.start_epoch(ProducerEpoch(producer_id, 0))
        client.emit_statistics(self._build_statistics)

    def __len__(self) -> int:
        return self._sender.record_count + len(self._client.events)

    def produce(
        self,
        topic: str,
        value: bytes | str | None = None,
        key: bytes | str | None = None,
        partition: int = -1,
        callback: DeliveryCallback | None = None,
        on_delivery: DeliveryCallback | None = None,
        timestamp: int = 0,
        headers: Mapping[str, Any] | Iterable[tuple[str, Any]] | None = None,
    ) -> None:
        """Queue a record. A timestamp of 0 means the current time."""
        manager, sender = self._manager, self._sender
        if manager is not None and manager.state is not _TransactionState.IN_TRANSACTION:
            is_fatal = manager.state is _TransactionState.FATAL_ERROR
            raise _build_produce_error(KafkaError._FATAL if is_fatal else KafkaError._STATE)
        timestamp = timestamp or int(self._client.process.time() * 1000)
        record = Record(_to_bytes(key), _to_bytes(value), timestamp, _to_headers(headers))
        size_bytes = estimate_record_bytes(record)
        if size_bytes + _FRAMING_BYTES > self._record_bytes_max:
            raise _build_produce_error(KafkaError.MSG_SIZE_TOO_LARGE)
        if (
            sender.record_count >= self._records_max
            or sender.size_bytes + len(record.value or b"") > self._queue_bytes_max
        ):
            self._client.scheduler.count_path("kafka.producer_queue_full")
            raise BufferError("Local: Queue full")
        if partition >= sender.partition_counts.get(topic, partition + 1):
            raise _build_produce_error(KafkaError._UNKNOWN_PARTITION)
        now = self._client.scheduler.now
        sender.enqueue(
            topic, QueuedRecord(record, partition, size_bytes, now, callback or on_delivery)
        )

    def poll(self, timeout: float | None = None) -> int:
        """Run the queued callbacks, and return their number."""
        return self._client.poll(timeout)

    def flush(self, timeout: float | None = None) -> int:
        """Send all queued records, and run their delivery callbacks.

        Return the number of records that are still undelivered.
        """
        client, sender = self._client, self._sender
        deadline_s = client.compute_deadline(timeout)
        sender.flushes += 1
        try:
            sender.send_ready_records()
            client.serve_callbacks()
            while sender.record_count and client.wait(
                self._has_callbacks_or_is_flushed, deadline_s
            ):
                client.serve_callbacks()
        finally:
            sender.flushes -= 1
        return sender.record_count

    def purge(self) -> None:
        """Fail all records that are queued or in flight."""
        has_records = self._sender.record_count > 0
        self._sender.purge_queued(KafkaError._PURGE_QUEUE)
        self._sender.purge_in_flight(KafkaError._PURGE_INFLIGHT)
        if has_records and self._manager is not None:
            self._manager.fail_with_abortable_error(KafkaError._PURGE_QUEUE)

    def fail_transaction(self) -> None:
        """Make the open transaction abortable, as if a broker had lost the producer's state."""
        if self._manager is not None and self._manager.state is _TransactionState.IN_TRANSACTION:
            self._client.scheduler.count_path("kafka.abortable_error")
            self._manager.fail_with_abortable_error(KafkaError.UNKNOWN_PRODUCER_ID)

    def init_transactions(self, timeout: float | None = None) -> None:
        """Fence earlier producers with this transactional id, and abort their transaction."""
        manager = self._transaction_manager
        manager.require_state(
            _TransactionState.INIT, _TransactionState.WAIT_PID, _TransactionState.READY_NOT_ACKED
        )
        if manager.state is _TransactionState.INIT:
            manager.enter_state(_TransactionState.WAIT_PID)
            manager.acquire_producer_epoch(_TransactionState.READY_NOT_ACKED)
        self._wait_for_transaction_state(
            _TransactionState.WAIT_PID,
            _TransactionState.READY_NOT_ACKED,
            self._client.compute_deadline(timeout),
        )

    def begin_transaction(self) -> None:
        """Begin a transaction."""
        self._transaction_manager.require_state(_TransactionState.READY)
        self._transaction_manager.begin()

    def send_offsets_to_transaction(
        self,
        positions: Iterable[TopicPartition],
        group_metadata: bytes,
        timeout: float | None = None,
    ) -> None:
        """Add consumer offsets to the transaction. Negative offsets are silently dropped."""
        manager = self._transaction_manager
        manager.require_state(_TransactionState.IN_TRANSACTION)
        offsets = to_committed_offsets(positions)
        if not offsets:
            return
        responses: list[None] = []

        def on_done(response: None) -> None:
            responses.append(response)
            self._client.wake()

        manager.send_offsets(GroupMetadata.decode(group_metadata), offsets, on_done)
        if not self._client.wait(
            lambda: responses or manager.state is not _TransactionState.IN_TRANSACTION,
            self._client.compute_deadline(timeout),
        ):
            raise _build_timeout_error()
        manager.require_state(_TransactionState.IN_TRANSACTION)

    def commit_transaction(self, timeout: float | None = None) -> None:
        """Flush, and commit the transaction."""
        manager, deadline_s = self._transaction_manager, self._client.compute_deadline(timeout)
        if manager.state not in {_TransactionState.COMMITTING, _TransactionState.COMMIT_NOT_ACKED}:
            manager.require_state(_TransactionState.IN_TRANSACTION, _TransactionState.BEGIN_COMMIT)
            manager.enter_state(_TransactionState.BEGIN_COMMIT)
            if self.flush(timeout):
                raise _build_timeout_error()
            if self._sender.has_unrouted_records:
                manager.fail_with_abortable_error(KafkaError._INCONSISTENT)
            manager.require_state(_TransactionState.BEGIN_COMMIT)
            manager.end_transaction(is_commit=True)
        self._wait_for_transaction_state(
            _TransactionState.COMMITTING, _TransactionState.COMMIT_NOT_ACKED, deadline_s
        )

    def abort_transaction(self, timeout: float | None = None) -> None:
        """Drop unsent records, wait for in-flight records, and abort the transaction."""
        manager, deadline_s = self._transaction_manager, self._client.compute_deadline(timeout)
        if manager.state not in {_TransactionState.ABORTING, _TransactionState.ABORT_NOT_ACKED}:
            manager.require_state(
                _TransactionState.IN_TRANSACTION,
                _TransactionState.ABORTABLE_ERROR,
                _TransactionState.BEGIN_ABORT,
            )
            manager.begin_abort()
            if self.flush(timeout):
                raise _build_timeout_error()
            manager.require_state(_TransactionState.BEGIN_ABORT)
            manager.end_transaction(is_commit=False)
        self._wait_for_transaction_state(
            _TransactionState.ABORTING, _TransactionState.ABORT_NOT_ACKED, deadline_s
        )

    @property
    def _transaction_manager(self) -> _TransactionManager:
        if self._manager is None:
            text = "The Transactional API requires transactional.id to be configured"
            raise KafkaException(KafkaError(KafkaError._NOT_CONFIGURED, text))
        return self._manager

    def _has_callbacks_or_is_flushed(self) -> bool:
        return bool(self._client.events) or not self._sender.record_count

    def _wait_for_transaction_state(
        self, during: _TransactionState, after: _TransactionState, deadline_s: float
    ) -> None:
        """Wait until the transaction state changes from ``during`` to ``after``.

        Then mark the producer as ready for the next transaction. Raise if the background operation
        fails, or if ``deadline_s`` passes.
        """
        manager = self._transaction_manager
        if not self._client.wait(lambda: manager.state is not during, deadline_s):
            raise _build_timeout_error()
        manager.require_state(after)
        manager.enter_state(_TransactionState.READY)

    def _build_statistics(self) -> dict[str, Any]:
        sender = self._sender
        producer_id, epoch_number = sender.producer or (-1, -1)
        state = _TransactionState.INIT if self._manager is None else self._manager.state
        return {
            "type": "producer",
            "replyq": len(self._client.events),
            "msg_cnt": sender.record_count,
            "msg_size": sender.size_bytes,
            "topics": {},
            "eos": {
                "txn_state": state.value,
                "txn_may_enq": state is _TransactionState.IN_TRANSACTION,
                "producer_id": producer_id,
                "producer_epoch": epoch_number,
            },
        }


class AutoClosingProducerProxy:
    """Wraps a simulated producer, and closes it when the wrapper is garbage collected.

    The producer itself would not be collected in time, because timers and tracebacks refer to it.
    Only the application refers to the wrapper.
    """

    def __init__(self, producer: Producer, client: SimulatedClientCore) -> None:
        self._producer = producer
        self._client = client

    def __getattr__(self, name: str) -> Any:
        return getattr(self._producer, name)

    def __len__(self) -> int:
        return len(self._producer)

    def __bool__(self) -> bool:
        return True

    def __del__(self) -> None:
        self._client.close()


def to_committed_offsets(positions: Iterable[TopicPartition]) -> Offsets:
    """Convert consumer positions to the offsets to commit.

    Positions with a negative offset are skipped.
    """
    return {
        Partition(each.topic, each.partition): OffsetAndMetadata(each.offset, each.metadata or "")
        for each in positions
        if each.offset >= 0
    }


def _to_bytes(data: bytes | bytearray | str | None) -> bytes | None:
    if data is None or isinstance(data, bytes):
        return data
    return data.encode() if isinstance(data, str) else bytes(data)


def _to_headers(headers: Any) -> list[tuple[str, bytes | None]] | None:
    if not headers:
        return None
    pairs: Any = headers.items() if hasattr(headers, "items") else headers
    return [(name, _to_bytes(value)) for name, value in pairs]


def _build_produce_error(code: int) -> KafkaException:
    return KafkaException(KafkaError(code, f"Unable to produce message: {KafkaError(code).str()}"))


def _build_timeout_error() -> KafkaException:
    text = "Timed out waiting for operation to finish, retry call to resume"
    return KafkaException(KafkaError(KafkaError._TIMED_OUT, text, retriable=True))
