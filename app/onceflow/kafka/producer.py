"""The transactional Kafka producer, and the outcomes of its commits and aborts.

Threads: ``begin``, ``produce`` and ``poll`` do not block, and run on the event loop. The
blocking methods run on a separate transaction thread. librdkafka's calls are safe from
both threads.

Buffering: librdkafka sends an AddPartitionsToTxn request as soon as it gets a record for a new
partition. Small records therefore wait in a buffer until the commit, or until the buffer is full,
and one request registers all their partitions. A record that librdkafka might reject is passed on
at once, so that its own send raises the error.

Timeouts: Every blocking call has a timeout, but librdkafka ignores the timeout of
``send_offsets`` (librdkafka #5456). That call therefore runs on a ``BlockingCallThread``.
If the call hangs, the thread and the producer are abandoned.

Unusable producers: librdkafka uses version 1 of the transaction protocol, and retries
EndTxn requests by itself. A delayed duplicate of an EndTxn request can end the *next*
transaction half-way (librdkafka #5423). A producer is therefore unusable if its commit or
abort had an unknown outcome, was slow, or coincided with a connection error. This applies
even if the call succeeded. Before the next transaction, the caller must destroy the
producer, fence its id, and read the metadata of the committed offsets (the commit
marker).

Delayed writes: An aborted transaction may leave a Produce or AddPartitionsToTxn request
in flight, which could become part of the next transaction. An abort waits for all
responses, so this can happen only after a lost connection or a slow abort. Both make the
producer unusable, so it is replaced. Brokers then reject the delayed request, because it
has the old producer epoch.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum
from itertools import repeat, starmap
from math import floor, inf
from operator import length_hint
from types import NoneType
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException, Message, Producer, TopicPartition

from onceflow import limits
from onceflow.decisions.event_time.window_closing_rules import has_late_headers
from onceflow.environment import env
from onceflow.errors import (
    Fenced,
    InvariantViolation,
    OnceflowError,
    OutcomeUnknown,
    SerializationError,
    TransactionAborted,
    Unreachable,
    invariant,
)
from onceflow.ids import Partition, is_explicit_offset
from onceflow.kafka.backlog import encode_offset
from onceflow.kafka.blocking_admin_requests import CONSUMER_OFFSETS_TOPIC
from onceflow.kafka.blocking_call_thread import BlockingCallThread
from onceflow.kafka.configuration import NO_HOOKS, ClientConfig, ClientHooks, build_producer_config
from onceflow.kafka.errors import (
    ConnectionMonitor,
    ProducerFull,
    UntrustedDeliveryAckDetector,
    classify_error,
    get_error_class,
    translate_kafka_errors,
    unwrap_kafka_error_from_system_error,
)
from onceflow.kafka.idempotent_producer import (
    DeliveryReport,
    NonTransactionalProducer,
    enqueue_record,
)
from onceflow.kafka.records import Headers

ABORT_FLUSH_S = 2.0
"""Timeout for flushing the producer's queued records before a transaction is aborted.

The flush normally takes milliseconds. If the broker is slower, it is better to wait in the abort
call itself.
"""

ABORT_STEP_S = 1.0
"""Before an abort, the producer stops flushing if it makes no progress for this long."""


__all__ = [
    "BlockingCallThread",
    "DeliveryReport",
    "NonTransactionalProducer",
    "ProducerFull",
    "TransactionalProducer",
    "TxnEndOutcome",
    "TxnEndResult",
    "fence_transactional_id",
]


class TxnEndOutcome(Enum):
    """The known state of a transaction after a request to commit or abort it."""

    COMMITTED = "committed"
    ABORTED = "aborted"
    ABORTABLE = "abortable"
    """The transaction did not commit and must be aborted. The result's error says why."""
    UNKNOWN = "unknown"
    """The transaction may have committed.

    To find out, fence the producer, and read the metadata of the committed offsets (the commit
    marker).
    """
    FENCED = "fenced"
    """Another producer took over the transactional id.

    Only the metadata of the committed offsets (the commit marker) shows whether the transaction
    committed.
    """


@dataclass(frozen=True, slots=True)
class TxnEndResult:
    """The result of trying to commit or abort a Kafka transaction.

    Attributes:
        outcome: The state of the transaction, as far as it is known.
        is_producer_unusable: Whether the producer must not begin another transaction. If so,
            destroy it, fence its id, and read the metadata of the committed offsets (the commit
            marker).
        error: The cause of the failure. It is None if the outcome is COMMITTED or ABORTED.
    """

    outcome: TxnEndOutcome
    is_producer_unusable: bool
    elapsed_s: float
    error: OnceflowError | None = None


_OFFSETS_POLL_S = 0.02
"""How often a flush checks whether the concurrent ``send_offsets`` call has finished.

Each check wakes all broker threads. A complete flush returns at once, so this delays only an abort.
"""


class TransactionalProducer:
    """A Kafka producer that writes transactions under one transactional id.

    ``begin``, ``produce`` and ``poll`` are for the event loop. Blocking methods, such as ``flush``
    and ``commit_transaction``, must run on another thread. The module docstring has the details.
    """

    def __init__(
        self,
        config: ClientConfig,
        transactional_id: str,
        transaction_timeout_ms: int = 30_000,
        hooks: ClientHooks = NO_HOOKS,
    ) -> None:
        self.transactional_id = transactional_id
        # With any lost connection librdkafka may have sent its EndTxn twice.
        self._connection = ConnectionMonitor(hooks.on_error)
        own = ClientHooks(self._connection, hooks.on_statistics, hooks.statistics_interval_ms)
        settings = build_producer_config(
            config, transactional_id, transaction_timeout_ms, hooks=own
        )
        self._log_monitor = UntrustedDeliveryAckDetector(settings)
        self._polling = env.lock()
        with translate_kafka_errors("producer"):
            self._producer: Producer | None = env.kafka_client(Producer, settings)
        self._fatal: KafkaError | None = None
        self._errors_at_begin = 0
        refused_bytes = int(settings.get("message.max.bytes", _SMALL_BYTES * 2))
        self._small_bytes = min(_SMALL_BYTES, refused_bytes - _OVERHEAD_BYTES)
        self._buffered: list[tuple[Any, ...]] = []
        """Small records that wait to be passed to librdkafka together.

        Each record is a tuple of arguments for ``Producer.produce``.
        """
        self._barriers = 0
        """Counts the calls that no rollback point can undo."""
        self._is_open = False
        self._known: dict[str, int] = {}
        """The highest partition of each topic that a commit since the last abort has written to.

        It is -1 if librdkafka chose the partitions.
        """
        self._tried: dict[str, int] = {}
        """What the commit of the open transaction will add to ``_known``."""

    @property
    def queued(self) -> int:
        """The number of records and requests that the brokers have not acknowledged yet."""
        return len(self._client) + len(self._buffered)

    # Event loop.

    def begin(self) -> None:
        """Begin a transaction.

        Raises:
            Fenced, OutcomeUnknown, TransactionAborted: the producer is unusable; destroy it.
        """
        self._errors_at_begin = self._connection.count
        self._buffered.clear()
        try:
            with unwrap_kafka_error_from_system_error():
                self._client.begin_transaction()
        except KafkaException as error:
            raise self._classify_exception(error, "begin") from error
        self._is_open = True

    def produce(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        partition: int | None = None,
        timestamp_ms: int | None = None,
        headers: Headers | None = None,
        on_delivery: Callable[[KafkaError | None, Message], None] | None = None,
    ) -> None:
        """Add one record to the transaction. The record is sent in the background.

        Small records are buffered; see the module docstring.

        Args:
            topic: The topic, which must already exist.
            value: The record's value. None makes the record a tombstone.
            key: The record's key. With None, the producer chooses the partition.
            partition: The partition number. With None, the key is hashed as in Kafka's Java
                producer.
            timestamp_ms: The Unix time in milliseconds. None means the current time.
            headers: The record's header names and values.
            on_delivery: Receives the delivery report, on any thread that polls. It must be quick
                and thread-safe.

        Raises:
            SerializationError: The record is too large. The agent's ``on_error`` policy decides
                what happens.
            TransactionAborted, Fenced, OutcomeUnknown: The transaction can no longer commit.
        """
        if self._fatal is not None:
            raise classify_error(self._fatal, f"produce to {topic}")
        buffered = self._buffered
        may_wait = len(buffered) < _BUFFERED_MAX * 2
        if timestamp_ms is None:
            timestamp_ms = floor(env.time() * 1000)  # twice as fast as int()
        elif timestamp_ms.__class__ is not int or timestamp_ms.bit_length() > _TIMESTAMP_BITS:
            may_wait = False
        if (
            may_wait
            and partition is headers is on_delivery is None
            and value.__class__ is bytes
            and (key is None or key.__class__ is bytes)
            and len(value or b"") + len(key or b"") < self._small_bytes
        ):
            buffered.append((topic, value, key, -1, None, None, timestamp_ms or 1))
        elif (
            may_wait
            and self._is_known(topic, partition)
            and _measure_record(value, key, headers) < self._small_bytes
        ):
            self._barriers += 1
            number = -1 if partition is None else partition
            record = topic, value, key, number, on_delivery, None, timestamp_ms or 1
            buffered.append((*record, [*headers]) if headers else record)
        elif self._enqueue_buffered(topic):
            enqueue_record(
                self._client, topic, value, key, partition, timestamp_ms, headers, on_delivery
            )
            self._note_tried(topic, partition)
        else:
            raise ProducerFull(f"the producer's queue is full (queued records: {self.queued})")
        if len(buffered) >= _BUFFERED_MAX:
            self._enqueue_buffered(topic)

    def _is_known(self, topic: str, partition: int | None) -> bool:
        """Return whether the open transaction can be expected to accept this destination."""
        if not self._is_open or topic not in self._known:
            return False
        return partition is None or (
            partition.__class__ is int and 0 <= partition <= self._known[topic]
        )

    def _note_tried(self, topic: str, partition: int | None) -> None:
        highest = self._tried.get(topic, self._known.get(topic, -1))
        self._tried[topic] = highest if partition is None else max(highest, partition)

    def create_rollback_point(self) -> Callable[[], bool]:
        """Return a function that undoes the ``produce`` calls made after this point.

        That works only while the records are still buffered. Once any records have been passed to
        librdkafka, the function undoes nothing and returns False. So it does after a batch, a
        tombstone, or a record with a partition, headers or a callback: those may be the sends of
        a timer or of the engine, which nobody would repeat. A late record is always its agent's.

        Raises:
            TransactionAborted, Fenced, OutcomeUnknown: The transaction can no longer commit.
        """
        if len(self._buffered) > _BUFFERED_MAX // 2:
            self._enqueue_buffered("its topics")
        barriers, records = self._barriers, len(self._buffered)

        def roll_back() -> bool:
            late = sum(has_late_headers(*each[7:] or [None]) for each in self._buffered[records:])
            if barriers + late != self._barriers:
                return False
            del self._buffered[records:]
            self._barriers = barriers
            return True

        return roll_back

    def _enqueue_buffered(self, topic: str) -> bool:
        """Pass the buffered records to librdkafka, and return whether its queue took them all.

        ``topic`` is used only in error messages.

        Raises:
            TransactionAborted, Fenced, OutcomeUnknown: The transaction can no longer commit.
        """
        try:
            return self._try_enqueue_buffered()
        except KafkaException as error:
            raise self._classify_exception(error, f"produce to {topic}") from error

    def _try_enqueue_buffered(self) -> bool:
        """Pass the buffered records to librdkafka, and return whether it accepted them all."""
        self._barriers += 1
        records = self._buffered.copy()
        left, refused = iter(records), 1
        try:
            deque(starmap(self._client.produce, left), maxlen=0)
            refused = 0
        except BufferError:
            pass
        except KafkaException as error:
            topic, failure = records[-1 - length_hint(left)][0], error.args[0]
            if topic not in self._known or failure.code() in _TRANSACTION_CODES:
                raise
            # The topic has changed. After an abort, the record's own send raises the error.
            reason = f"{topic} no longer accepts a record ({failure.name()})"
            raise KafkaException(KafkaError(KafkaError._STATE, reason)) from error
        finally:
            # Keep the rejected records, so that the transaction cannot commit without them even if
            # the caller ignores the failure.
            del self._buffered[: len(records) - length_hint(left) - refused]
        return not self._buffered

    def produce_many(
        self,
        topic: str,
        partition: int | None,
        keys: Sequence[bytes | None],
        values: Sequence[bytes | None],
        timestamps_ms: Sequence[int] | None = None,
        headers: Sequence[Headers] | None = None,
    ) -> int:
        """Add many records to the transaction in order, much faster than `produce` would.

        Args:
            topic: The topic, which must already exist.
            partition: The partition number. With None, each record's key determines its partition.
            keys: The record keys.
            values: The record values.
            timestamps_ms: The record timestamps. None or a negative timestamp means the current
                time.
            headers: The headers of each record.

        Returns:
            The number of records that were added. If the producer's queue fills up, only the first
            records are added. In that case, call ``poll``, wait, and call this method again with
            the remaining records.

        Raises:
            SerializationError: A record is too large. The records before it are in the transaction.
            TransactionAborted, Fenced, OutcomeUnknown: The transaction can no longer commit.
        """
        if len(values) <= _SHORT_BATCH_MAX and self._is_known(topic, partition):
            self._barriers += 1
            times_ms = repeat(-1) if timestamps_ms is None else timestamps_ms
            rows = zip(values, keys, times_ms, headers or repeat(None), strict=False)
            for done, (value, key, at_ms, own) in enumerate(rows):
                try:
                    self.produce(topic, value, key, partition, None if at_ms < 0 else at_ms, own)
                except ProducerFull:
                    return done
            return len(values)
        if not self._enqueue_buffered(topic):
            return 0
        left = iter(values)
        # Half of what `produce_batch` takes, which wants a mapping for each record.
        added = map(
            self._client.produce,
            repeat(topic),
            left,
            keys,
            repeat(-1 if partition is None else partition),
            repeat(None),
            repeat(None),
            # librdkafka treats 0 as the current time.
            repeat(0) if timestamps_ms is None else [0 if t < 0 else t or 1 for t in timestamps_ms],
            *([] if headers is None else [headers]),
        )
        try:
            deque(added, maxlen=0)
        except BufferError:
            return len(values) - length_hint(left) - 1
        except KafkaException as error:
            raise self._classify_exception(error, f"produce to {topic}") from error
        if len(values):
            self._note_tried(topic, partition)
        return len(values)

    def poll(self, timeout_s: float = 0.0) -> int:
        """Run the pending callbacks for delivery reports, errors and statistics.

        With the default timeout, the call is cheap. A nonzero ``timeout_s`` blocks the event
        loop, so use it only to wait for space in the producer's full queue.

        This method does not raise a fatal producer error. It stores the error, and a later call
        that needs the producer raises it.
        """
        try:
            with self._polling, unwrap_kafka_error_from_system_error():
                return self._client.poll(timeout_s)
        except KafkaException as error:
            # The binding raises a fatal error from whatever serves it, once.
            self._fatal = error.args[0]
            return 0

    # Transaction thread.

    def init(self, timeout_s: float) -> None:
        """Initialize the producer for transactions.

        This fences any earlier producer with the same transactional id, and ends that producer's
        open transaction.
        """
        deadline = env.monotonic() + timeout_s
        # The coordinator can be asked for only once the client is connected to a broker that it
        # knows by its number. Otherwise the client tries again half a second later (librdkafka
        # 2.16). The first answer may come from a bootstrap server, which has no number.
        for _ in range(2):
            with suppress(KafkaException):
                wait_s = min(timeout_s, limits.JOIN_CHECK_TIMEOUT_S)
                if (
                    self._client.list_topics(CONSUMER_OFFSETS_TOPIC, timeout=wait_s).orig_broker_id
                    >= 0
                ):
                    break
        while True:
            try:
                with unwrap_kafka_error_from_system_error():
                    self._client.init_transactions(max(0.1, deadline - env.monotonic()))
            except KafkaException as error:
                auth_error = self._connection.get_auth_error("init")
                if auth_error is not None:
                    raise auth_error from error
                if get_error_class(error.args[0]) is not Unreachable:
                    raise self._classify_exception(error, "init") from error
                if env.monotonic() >= deadline:
                    raise self._connection.build_timeout_error("init", timeout_s) from error
            else:
                return

    def flush(self, timeout_s: float) -> None:
        """Wait until all records are delivered or have failed.

        A failed delivery raises no error here. The commit reports it later.

        Raises:
            TransactionAborted: The transaction did not accept the buffered records.
            Fenced, OutcomeUnknown: The producer is unusable.
        """
        deadline = env.monotonic() + timeout_s
        while True:
            left_s = deadline - env.monotonic()
            try:
                self._try_enqueue_buffered()
                with unwrap_kafka_error_from_system_error():
                    left = self._client.flush(max(0.0, min(limits.FLUSH_STEP_S, left_s)))
            except KafkaException as error:
                if error.args[0].code() != KafkaError._STATE:  # That ends with the transaction.
                    self._fatal = error.args[0]
                raise self._classify_exception(error, "flush") from error
            # After a failure the client holds back the rest for ever; the commit reports why.
            if not (left or self._buffered) or self.get_abort_reason() is not None:
                return
            if left_s <= 0:
                raise Unreachable(
                    f"Kafka did not acknowledge all records within {timeout_s} s ({left} "
                    "outstanding). Their transaction has not committed, and its input is not "
                    "lost. Check that the brokers are available"
                )

    def send_offsets(
        self, offsets: Sequence[tuple[Partition, int, str]], group_metadata: object
    ) -> None:
        """Add the consumer's input offsets and their metadata to the transaction.

        This call may block forever, so run it through ``BlockingCallThread.run``.

        Args:
            offsets: A (partition, next offset to read, metadata) tuple for *every* partition that
                the worker has taken over. The metadata is the commit marker, which identifies the
                transaction.
            group_metadata: The consumer group metadata of the assignment under which the
                transaction began. Never pass newer metadata.

        Raises:
            TransactionAborted: The group membership is out of date. Abort the transaction and
                reprocess its input.
            Fenced, OutcomeUnknown, Unreachable: See the documentation of each error.
        """
        invariant(
            offsets,
            "INV-EPOCH-2: a transaction must include offsets, or its commit would bypass fencing",
            transactional_id=self.transactional_id,
        )
        rows: list[TopicPartition] = []
        for partition, offset, metadata in offsets:
            invariant(
                is_explicit_offset(offset),
                "INV-EPOCH-2: offsets must be explicit, because librdkafka drops placeholders",
                partition=partition,
                offset=offset,
            )
            invariant(
                len(metadata.encode())
                <= (
                    limits.SORTED_MARKER_BYTES_MAX
                    if metadata.startswith("of2:")
                    else limits.MARKER_BYTES_MAX
                ),
                "INV-EPOCH-1: a commit marker must fit its size limit",
                partition=partition,
                size_bytes=len(metadata.encode()),
            )
            rows.append(TopicPartition(*partition, *encode_offset(offset, metadata)))
        failure = self._send_offsets_while_flushing(rows, group_metadata)
        if failure is None:
            return
        # If a broker refuses a record meanwhile, the call only reports the transaction's state.
        cause = self.get_abort_reason() if failure.code() == KafkaError._STATE else None
        raise cause or classify_error(self._unwrap_fatal_error(failure), "send offsets")

    def _send_offsets_while_flushing(
        self, rows: list[TopicPartition], group_metadata: object
    ) -> KafkaError | None:
        """Add the offsets in ``rows`` to the transaction, and flush records at the same time.

        A second thread sends the offsets while this thread flushes. Return the error from sending
        the offsets, or None. A flush error is not returned, but stored as the producer's fatal
        error.
        """
        outcomes: list[KafkaError | None] = []

        def send_offsets_on_thread() -> None:
            try:
                with unwrap_kafka_error_from_system_error():
                    self._client.send_offsets_to_transaction(rows, group_metadata)
            except KafkaException as error:
                outcomes.append(error.args[0])
            else:
                outcomes.append(None)

        with suppress(KafkaException):
            self._try_enqueue_buffered()  # the next flush raises the error, if there is one
        # Sending offsets takes two round trips. Without a concurrent flush, the queued records
        # would linger for that long.
        sender = env.start_thread(send_offsets_on_thread, "onceflow-offsets")
        lingered_s = env.monotonic() + limits.FLUSH_STEP_S
        try:
            with unwrap_kafka_error_from_system_error():
                while self._client.flush(_OFFSETS_POLL_S):
                    if outcomes or env.monotonic() > lingered_s:
                        break
        except KafkaException as error:
            self._fatal = error.args[0]
        finally:
            sender.join()
        invariant(outcomes, "INV-EPOCH-2: the offsets of a transaction were not sent")
        return outcomes[0]

    def commit_transaction(self, timeout_s: float) -> TxnEndResult:
        """Commit the transaction. Call `flush` first.

        Kafka errors are returned in the result instead of being raised.
        """
        with self._polling:  # a callback may be running in another thread
            doubt = self._log_monitor.doubt
        if doubt is not None:
            return TxnEndResult(TxnEndOutcome.ABORTABLE, True, 0.0, doubt)
        return self._end_transaction(self._enqueue_and_commit, timeout_s, TxnEndOutcome.COMMITTED)

    def _enqueue_and_commit(self, timeout_s: float) -> None:
        if not self._try_enqueue_buffered():
            # Reported as an unknown outcome, so that nothing commits without these records.
            raise KafkaException(KafkaError(KafkaError._QUEUE_FULL))
        self._client.commit_transaction(timeout_s)

    def abort_transaction(self, timeout_s: float) -> TxnEndResult:
        """Abort the transaction, so that none of its records ever become visible."""
        self._buffered.clear()
        # Aborting before the broker knows of the transaction is fatal (librdkafka #4849). Dropping
        # queued records also forces a new producer epoch: without this flush, 2 of 150 aborts led
        # to a 10 s hang.
        self._flush_while_progressing(min(ABORT_FLUSH_S, timeout_s))
        is_refused = isinstance(self.get_abort_reason(), SerializationError)
        result = self._end_transaction(
            self._client.abort_transaction, timeout_s, TxnEndOutcome.ABORTED
        )
        # A refused batch leaves a gap in the sequence numbers, on which the next transaction of
        # this client would fail (seen with librdkafka 2.16).
        return replace(result, is_producer_unusable=True) if is_refused else result

    def diagnose_failure(self) -> OnceflowError:
        """Return the reason why the open transaction no longer accepts records.

        This call waits briefly for delivery reports, which may reveal the cause.
        """
        self._flush_while_progressing(ABORT_STEP_S)
        return self.get_abort_reason() or TransactionAborted(
            "the transaction accepts no more records, and the Kafka client reports no reason. It "
            "is aborted, and its input will be reprocessed"
        )

    def get_abort_reason(self) -> OnceflowError | None:
        """Return why the open transaction must be aborted, or None if it can continue."""
        # librdkafka always rejects a second transaction. If the open transaction has failed, it
        # raises that failure instead of a state error.
        try:
            with unwrap_kafka_error_from_system_error():
                self._client.begin_transaction()
        except KafkaException as error:
            failure: KafkaError = self._unwrap_fatal_error(error.args[0])
            if failure.txn_requires_abort():
                return classify_error(failure, "transaction")
            return self._log_monitor.doubt
        raise InvariantViolation("INV-EPOCH-1: a transaction must have begun before it is ended")

    def destroy(self) -> None:
        """Discard the producer and its queued records. Idempotent.

        The open transaction stays open until it is fenced or times out.
        """
        if self._producer is None:
            return
        self._producer.purge()
        self.poll()
        # Do not call `close`: it sends an abort, which could arrive late and hit the next
        # transaction.
        producer, self._producer = self._producer, None
        # Dropping the last reference stops librdkafka's threads.
        del producer

    def _end_transaction(
        self, end: Callable[[float], None], timeout_s: float, success: TxnEndOutcome
    ) -> TxnEndResult:
        started, self._is_open = env.monotonic(), False
        failure: KafkaError | None = None
        try:
            with unwrap_kafka_error_from_system_error():
                end(timeout_s)
        except KafkaException as error:
            failure = error.args[0]
        elapsed_s = env.monotonic() - started
        is_committed = failure is None and success is TxnEndOutcome.COMMITTED
        self._known, self._tried = self._known | self._tried if is_committed else {}, {}
        # Serves the error callbacks of what happened meanwhile.
        self.poll()
        disturbed = (
            elapsed_s > limits.SLOW_END_TXN_S
            or self._connection.count > self._errors_at_begin
            or self._log_monitor.disconnects > 0
            or self._log_monitor.doubt is not None
        )
        if failure is None:
            return TxnEndResult(success, disturbed, elapsed_s)
        failure = self._unwrap_fatal_error(failure)
        error = classify_error(failure, "commit" if success is TxnEndOutcome.COMMITTED else "abort")
        if success is TxnEndOutcome.COMMITTED and self._needs_abort(failure):
            return TxnEndResult(TxnEndOutcome.ABORTABLE, disturbed, elapsed_s, error)
        if get_error_class(failure) is Fenced:
            return TxnEndResult(TxnEndOutcome.FENCED, True, elapsed_s, error)
        return TxnEndResult(TxnEndOutcome.UNKNOWN, True, elapsed_s, error)

    def _needs_abort(self, failure: KafkaError) -> bool:
        is_abortable = (
            failure.txn_requires_abort() and get_error_class(failure) is not OutcomeUnknown
        )
        return is_abortable and not failure.fatal() and self._fatal is None

    @property
    def _client(self) -> Producer:
        if self._producer is None:
            raise InvariantViolation(
                "INV-EPOCH-1: a discarded producer must not be used again "
                f"({self.transactional_id})"
            )
        return self._producer

    def _flush_while_progressing(self, timeout_s: float) -> None:
        """Flush the producer's queue for as long as it keeps shrinking, up to ``timeout_s``."""
        deadline = env.monotonic() + timeout_s
        left = self.queued
        while left and env.monotonic() < deadline:
            before = left
            try:
                is_held_back = self.get_abort_reason() is not None
                with unwrap_kafka_error_from_system_error():
                    left = self._client.flush(limits.FLUSH_STEP_S if is_held_back else ABORT_STEP_S)
            except KafkaException as error:
                self._fatal = error.args[0]
                return
            if left >= before:
                return

    def _unwrap_fatal_error(self, error: KafkaError) -> KafkaError:
        """Replace librdkafka's generic ``_FATAL`` error with the original fatal error."""
        if error.code() == KafkaError._FATAL and self._fatal is not None:
            return self._fatal
        return error

    def _classify_exception(self, exception: KafkaException, operation: str) -> OnceflowError:
        return classify_error(self._unwrap_fatal_error(exception.args[0]), operation)


_BUFFERED_MAX: Final = 256
"""How many records are buffered before they are passed to the Kafka client together.

A flush passes any remaining records.
"""

_SHORT_BATCH_MAX: Final = 8
"""The size up to which a batch is buffered record by record. Longer ones are passed on at once."""

_TRANSACTION_CODES: Final = (KafkaError._STATE, KafkaError._FATAL)
"""The errors with which librdkafka rejects a record because its transaction has failed."""

_SMALL_BYTES: Final = 16_000
"""The size limit for records that are buffered and passed to librdkafka together.

The size counts the key, the value and the headers. Larger records are passed on immediately.
"""

_OVERHEAD_BYTES: Final = 100
"""The maximum overhead per record that librdkafka counts against ``message.max.bytes``.

The producer buffers small records before it passes them to librdkafka. A record is not
buffered if this overhead could make it too large. Any size error is then raised by the call
that sent the record.
"""


_TIMESTAMP_BITS: Final = 63

_HEADER_BYTES: Final = 20
"""The maximum overhead per header that librdkafka counts against ``message.max.bytes``."""


def _measure_record(value: Any, key: Any, headers: Any) -> float:
    """Return a record's size in bytes, or infinity if a part of it may be invalid or may change."""
    if not (
        (value is None or value.__class__ is bytes)
        and (key is None or key.__class__ is bytes)
        and (headers is None or headers.__class__ is list)
    ):
        return inf
    size_bytes = len(value or b"") + len(key or b"")
    for header in headers or ():
        if header.__class__ is not tuple or len(header) != 2:  # noqa: PLR2004 - a pair
            return inf
        name, data = header
        if not (name.__class__ is str and name.isascii() and data.__class__ in (bytes, NoneType)):
            return inf
        size_bytes += len(name) + len(data or b"") + _HEADER_BYTES
    return size_bytes


def fence_transactional_id(config: ClientConfig, transactional_id: str, timeout_s: float) -> None:
    """Fence earlier producers with this transactional id, and end their open transaction.

    This call blocks. After it returns, these producers can no longer commit, so they cannot change
    the committed offsets.
    """
    producer = TransactionalProducer(config, transactional_id)
    try:
        producer.init(timeout_s)
    finally:
        producer.destroy()
