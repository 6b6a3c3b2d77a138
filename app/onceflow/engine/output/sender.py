"""Routes each send into the current transaction, or queues it for a later commit.

When an agent sends while it processes a record, the send goes directly to the transactional
producer. It is committed or aborted together with that record.

A send from a timer, task or web view has no input record, and is called a *pending send*. It is
produced in the current transaction and repeated after an abort. Its future resolves after the
commit. Cancelling the future withdraws the send, unless the send is already in a transaction.

A send with ``delivery="at_least_once"`` uses a non-transactional producer. The commit of its input
record waits for the broker's acknowledgement.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from copy import copy
from functools import partial
from itertools import repeat
from typing import TYPE_CHECKING, Any, Final, cast
from weakref import ref

from faust.types import TP, AppT, FutureMessage
from faust.types.tuples import RecordMetadata

from onceflow.decisions.dataflow import Access
from onceflow.decisions.replay_checkpoints import Skip
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.execution.channel_event import ChannelEvent
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.detached_event import DetachedEvent
from onceflow.engine.execution.engine_faults import report_engine_fault
from onceflow.engine.execution.gate import EpochAbortFlag, RecordDeliveryGate
from onceflow.engine.execution.output_timestamp_policy import (
    EventTimeHeader,
    InheritedEventTime,
    OutputTimestampOrigin,
    OutputTimestampPolicy,
    strip_time_header,
)
from onceflow.engine.execution.record_event import (
    AgentContextMarker,
    CurrentRecordWeakRef,
    RecordEvent,
    check_send_or_write_allowed,
    current_record,
    get_current_ref,
)
from onceflow.engine.execution.side_effect_guard import (
    SEND,
    admit_send_or_write,
    mark_attempt_uncommittable,
    reject_write_outside_transaction,
)
from onceflow.engine.execution.undo_log import RollbackPoint
from onceflow.engine.output.commit_wait import CommitWaiter
from onceflow.engine.output.message_futures import link_message_future
from onceflow.engine.output.oversized_records import find_size_error, find_size_errors
from onceflow.engine.output.pending_sends import (
    AcceptedSendCache,
    AcceptedSendResult,
    PendingSend,
    SendThrottle,
)
from onceflow.engine.output.record_headers import normalize_headers
from onceflow.engine.output.sort_key_writer import SortKeyWriter
from onceflow.engine.output.topic_rejections import build_missing_key_error, check_timestamp
from onceflow.engine.output.unacknowledged_sends import UnacknowledgedSends
from onceflow.engine.output.unsendable_record_errors import (
    check_key_and_value_encoded,
)
from onceflow.environment import env
from onceflow.errors import (
    ApplicationEnded,
    ConfigError,
    Fenced,
    OnceflowError,
    OutcomeUnknown,
    OutsideRecord,
    SerializationError,
    StaleAttempt,
    TransactionAborted,
    Unreachable,
)
from onceflow.kafka.errors import ProducerFull
from onceflow.kafka.records import total_size_bytes
from onceflow.limits import PENDING_SENDS_MAX

if TYPE_CHECKING:
    from onceflow.decisions.order.order_plan import OrderPlan
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.kafka.client_protocols import TxnProducerProtocol
    from onceflow.kafka.idempotent_producer import NonTransactionalProducer

_ENCODED_TYPES: Final = frozenset({bytes, bytearray, str})

_TRANSACTION_ERRORS: Final = (ProducerFull, TransactionAborted, Fenced, OutcomeUnknown)
"""The send errors that are caused by the transaction rather than by the record."""

_CALLER_ERRORS: Final = (TypeError, ValueError, OverflowError, RecursionError)
"""What the Kafka client raises for invalid arguments, or if its caller has used up the stack."""


class OutputRecordSender(EpochListener):
    """Routes every send of the application to the transactional or the plain producer.

    A *pending send* is a send without an input record, for example from a timer or a web
    view.

    Fields:
        existing: the topics that are known to exist. `TopicCreator` creates the other topics.
        compacted: the compacted topics, which reject records without a key.
        commit_callbacks: the functions to call if the current transaction commits.
        skips: what the error policy has skipped in the current transaction.
        timestamps: decides whether an event time is sent as the Kafka timestamp or in a
            header.
        announce: Faust's ``on_produce_message`` signal, or None if it has no receivers.
            Receivers may add headers.
        on_send_waiting: wakes the worker when a pending send has to wait for a transaction.
            The worker then commits the send, even if it has no partitions.
        transaction: the producer whose transaction is open, or None between transactions.
        waiting: the pending sends that are not in the current transaction yet, oldest first.
        in_epoch: the pending sends in the current transaction. Invariant: an abort moves them
            to the front of ``waiting``, in order.
        unacknowledged: the at-least-once sends that the next commit has to wait for.
        sent: the number of records sent in the current transaction, excluding pending sends.
        is_pending_rejected: whether the transaction rejected a pending send and must
            therefore end.
        ended: normally None. If the application stops while its process keeps running, every
            later send raises this error.
    """

    def __init__(
        self,
        context: WorkerContext,
        gate: RecordDeliveryGate,
        plain: Callable[[str], NonTransactionalProducer],
        topic_creator: TopicCreator,
        on_send_waiting: Callable[[], None],
    ) -> None:
        """Create the sender.

        ``plain`` takes a topic name, and returns the non-transactional producer for that topic.
        """
        self._context = context
        self.gate = gate
        self.topic_creator = topic_creator
        self.existing = topic_creator.existing
        self.compacted = topic_creator.compacted
        self.size_limits = topic_creator.size_limits
        self.commit_callbacks: list[Callable[[], None]] = []
        self.skips: list[Skip] = []
        self.timestamps = OutputTimestampPolicy(topic_creator, context.topology.partition_counts)
        self._safe_age_ms = topic_creator.safe_age_ms
        self.sort_keys = SortKeyWriter(context)
        self.transaction: TxnProducerProtocol | None = None
        self.waiting: deque[PendingSend] = deque()
        self.queue_full_s = float("-inf")
        """The monotonic time at which a send last waited for space in the producer's queue."""
        self.pace = SendThrottle(self.waiting)
        self.in_epoch: list[PendingSend] = []
        self.unacknowledged = UnacknowledgedSends()
        self.sent = 0
        self.sent_bytes = 0
        self.is_pending_rejected = False
        self.ended: ApplicationEnded | None = None
        self.in_worker = False
        self.produced: dict[str, int] = {}
        self.on_send_waiting = on_send_waiting
        self.announce: Callable[..., None] | None = None
        self._plain = plain
        self.commit_waiter = CommitWaiter(context)
        self._accepted = AcceptedSendCache()
        self.delivery_override: ContextVar[str] = ContextVar("delivery")

    def set_plan(self, plan: OrderPlan, inheriting_topics: frozenset[str]) -> None:
        """Adopt the topics in which a record needs a sort key, or the time of its input."""
        self.sort_keys.set_plan(plan)
        self.timestamps.inheriting_topics = inheriting_topics

    def on_send_lost(self, error: BaseException) -> None:
        """Stop the worker, because no caller would notice the loss. Other processes go on."""
        if self.in_worker:
            self._context.fail(error)

    def send(  # noqa: C901 - the hot path
        self,
        topic: str,
        key: bytes | None,
        value: bytes | None,
        partition: int | None = None,
        timestamp: float | None = None,
        headers: Any = None,
        delivery: str = "exactly_once",
    ) -> Awaitable[RecordMetadata]:
        """Send one encoded record.

        Raises:
            SerializationError: the broker would reject the record. This counts as a failure of the
                input record.
            OutsideRecord: the input record that caused the send has already finished processing.
            StaleAttempt: the input record's transaction was aborted, so the send is dropped.
        """
        if topic not in self.existing:
            self._create_topic_in_background(topic)
        if key is None and topic in self.compacted:
            raise build_missing_key_error(self.topic_creator, topic)
        reference, delivery = get_current_ref(None), self.delivery_override.get(delivery)
        event: Any = reference() if reference is not None else None
        if event.__class__ is DetachedEvent and delivery == "exactly_once":
            return self._buffer_send(event, topic, key, value, headers, partition, timestamp)
        timestamp_ms = None
        if timestamp is not None or (topic in self.timestamps.read and self._inherits_time(topic)):
            timestamp_ms, headers = self._resolve_timestamp(topic, timestamp, headers)
        if headers is not None or self.announce is not None:
            timestamp = None if timestamp_ms is None else timestamp_ms / 1000
            headers = self._build_headers(topic, key, value, partition, timestamp, headers)
        if delivery != "exactly_once":
            return self._send_without_transaction(
                topic, key, value, partition, timestamp_ms, headers, delivery
            )
        if event.__class__ is not RecordEvent:
            self._check_pending_send_allowed(reference, event, topic)
            abort_flag = event.abort_flag if isinstance(event, ChannelEvent) else None
            return self._queue_pending_send(
                topic, key, value, partition, timestamp_ms, headers, abort_flag
            )
        writer = self.sort_keys
        headers = writer.add_header(topic, event, headers) if topic in writer.topics else headers
        # The producer rejects other types.
        size_bytes = len(value or b"") if value.__class__ in _ENCODED_TYPES else 0
        size_bytes += len(key or b"") if key.__class__ in _ENCODED_TYPES else 0
        if size_bytes > self.size_limits[topic].safe_bytes:
            self._check_size(topic, key, value, headers)
        transaction = self._check_send_and_get_producer(event, topic, _take_rollback_point)
        if partition is not None:
            self._observe_partition(event, topic, partition)
        try:
            try:
                transaction.produce(topic, value, key, partition, timestamp_ms, headers)
            except ProducerFull:
                self._wait_for_queue_space(transaction)
                transaction.produce(topic, value, key, partition, timestamp_ms, headers)
        except Exception as error:
            self.report_producer_error(error)
            raise
        self.sent += 1
        self.sent_bytes += size_bytes
        self.produced[topic] = self.produced.get(topic, 0) + 1
        return self._accepted[topic] if partition is None else AcceptedSendResult(topic, partition)

    def _observe_partition(self, record: RecordEvent, topic: str, partition: int | None) -> None:
        """Report a send that passes the partitioning of one input on to another."""
        if topic in self.timestamps.read and partition == record.batch.number:
            self.gate.hooks.on_partition_access(record, Access.SENDS, topic)

    def _buffer_send(
        self, event: DetachedEvent, topic: str, key: Any, value: Any, headers: Any, *place: Any
    ) -> Awaitable[RecordMetadata]:
        if get_sender(event.app) is not self:
            event.reject(f"sends to {topic}, which another application has declared")
        headers = normalize_headers(topic, headers or ())
        self._check_size(topic, key, value, headers)
        partition, at_s = place
        send = partial(self.send, topic, copy(key), copy(value), partition, at_s, copy(headers))
        event.get_effects(f"{SEND} {topic}").sends.append(send)
        return AcceptedSendResult(topic, partition)

    def _inherits_time(self, topic: str) -> bool:
        """Return whether a send to ``topic`` gets the event time of the current record."""
        record = current_record()
        if record is not None and topic not in record.channel.output_topics:
            self.gate.hooks.on_first_access(
                record, Access.SENDS, topic
            )  # It can change the answer.
        return topic in self.timestamps.inheriting_topics

    def report_producer_error(self, error: Exception) -> None:
        """Prevent the commit after an error that no record has caused, even if it is caught.

        An unexpected exception also stops the worker, as it would during a commit.
        """
        if isinstance(error, _TRANSACTION_ERRORS):
            mark_attempt_uncommittable(self.gate, error)
        elif not isinstance(error, (OnceflowError, *_CALLER_ERRORS)):
            mark_attempt_uncommittable(self.gate, error)
            self.on_send_lost(error)

    def _check_pending_send_allowed(
        self, reference: ref[Any] | None, event: Any, topic: str
    ) -> None:
        if event is None and reference.__class__ is CurrentRecordWeakRef:
            raise _record_finished_error(topic)
        check_send_or_write_allowed(event, f"sends to {topic}")
        self._check_agent_context(reference, topic)

    def _check_size(self, topic: str, key: bytes | None, value: bytes | None, headers: Any) -> None:
        """Raise `RecordTooLarge` if Kafka would reject the record because of its size."""
        check_key_and_value_encoded(topic, key, value)
        if error := find_size_error(self.size_limits[topic], key, value, headers):
            raise error

    def _resolve_timestamp(
        self, topic: str, timestamp: float | None, headers: Any
    ) -> tuple[int | None, Any]:
        """Return the Kafka timestamp in ms and the headers for an output record.

        ``timestamp`` is in seconds, and defaults to the time of the current input record.

        The returned timestamp is None in two cases:

        - There is neither a ``timestamp`` nor an input record with a known time.
        - The time cannot serve as a Kafka timestamp in this topic, for example because it is too
          old. The time is then added to the headers instead.
        """
        if headers is not None and topic in self.timestamps.read:
            # A record that comes back to a topic has a new time there.
            headers = strip_time_header(topic, normalize_headers(topic, headers) or ())
        at_s = timestamp
        if at_s is None:
            record = current_record()
            at_s = None if record is None else record.known_timestamp
            if at_s is None:
                return None, headers
        at_ms, now_ms = round(at_s * 1000), env.time() * 1000
        age_ms = now_ms - at_ms
        if 0 <= age_ms < self._safe_age_ms.get(topic, now_ms):
            return at_ms, headers
        origin = _classify_time_origin(None if timestamp is None else timestamp.__class__)
        if not self.timestamps.needs_event_time_header(topic, age_ms, origin):
            check_timestamp(self.topic_creator, topic, -age_ms)
            self.timestamps.warn_if_near_retention(topic, age_ms)
            return at_ms, headers
        self.timestamps.warn_timestamp_replaced(topic, origin)
        listed = normalize_headers(topic, headers or ()) or ()
        return None, [*listed, EventTimeHeader(at_ms).to_header(topic)]

    def _can_use_as_timestamps(
        self, topic: str, times_ms: Sequence[int], origin: OutputTimestampOrigin
    ) -> bool:
        """Return whether every event time in ``times_ms`` can be sent as a Kafka timestamp.

        False means that at least one time has to go into an event time header instead, for
        example because it is too old for the topic.

        Some times are never moved to a header, such as most explicit ``timestamp=`` values. Raise
        `SerializationError` if the broker would reject such a time as a timestamp.
        """
        first_ms, last_ms = min(times_ms), max(times_ms)
        if first_ms < 0:
            if topic in self.timestamps.inheriting_topics:
                return False
            if last_ms < 0:
                return True
            first_ms = min(at_ms for at_ms in times_ms if at_ms >= 0)
        ages_ms = [env.time() * 1000 - at_ms for at_ms in (first_ms, last_ms)]
        if any(
            self.timestamps.needs_event_time_header(topic, age_ms, origin) for age_ms in ages_ms
        ):
            return False
        for age_ms in ages_ms:
            check_timestamp(self.topic_creator, topic, -age_ms)
            self.timestamps.warn_if_near_retention(topic, age_ms)
        return True

    def _build_headers(
        self,
        topic: str,
        key: bytes | None,
        value: bytes | None,
        partition: int | None,
        timestamp: float | None,
        headers: Any,
    ) -> list[tuple[str, bytes | None]] | None:
        if self.announce is not None:
            headers = list(headers.items() if isinstance(headers, Mapping) else headers or ())
            self.announce(
                key=key, value=value, partition=partition, timestamp=timestamp, headers=headers
            )
        return normalize_headers(topic, headers)

    def send_batch(
        self,
        topic: str,
        keys: Sequence[bytes | None],
        values: Sequence[bytes | None],
        timestamps_ms: Sequence[int] | None,
        partition: int | None = None,
        time_class: type[float] = float,
        headers: Sequence[Any] | None = None,
    ) -> int:
        """Send several encoded records as output of the current input record.

        Return how many records were sent, counted from the start. The caller must send the rest
        with another call.

        Pass `InheritedEventTime` as ``time_class`` if ``timestamps_ms`` was copied from input
        records, rather than chosen by the application.

        Raises:
            SerializationError, OutsideRecord, StaleAttempt, ConfigError: as for `send`. If a
                record is too large, the records before it may already be in the transaction.
        """
        if topic not in self.existing:
            self._create_topic_in_background(topic)
        if topic in self.compacted and None in keys:
            raise build_missing_key_error(self.topic_creator, topic)
        record, given_ms = cast("RecordEvent", current_record()), timestamps_ms
        if given_ms is None and self._inherits_time(topic):
            timestamps_ms = [record.batch.run.event_times[record.index]] * len(values)
        origin = _classify_time_origin(None if given_ms is None else time_class)
        if timestamps_ms and not self._can_use_as_timestamps(topic, timestamps_ms, origin):
            # Only single sends put the time in a header.
            rows = zip(keys[:_SINGLE_SENDS_MAX], values, given_ms or repeat(-1), strict=False)
            for index, (key, value, at_ms) in enumerate(rows):
                at_s = time_class(at_ms / 1000) if at_ms >= 0 else None
                self.send(topic, key, value, partition, at_s, headers and headers[index])
            return min(len(keys), _SINGLE_SENDS_MAX)
        size_bytes = total_size_bytes(keys, values)
        if size_bytes > self.size_limits[topic].safe_bytes and (
            errors := find_size_errors(self.size_limits[topic], keys, values)
        ):
            raise errors[min(errors)]
        transaction = self._check_send_and_get_producer(record, topic, None)
        self._observe_partition(record, topic, partition)
        headers = headers or self.sort_keys.build_batch_headers(topic, record, len(values))
        # Counted first: even after an error the epoch may contain some of them.
        self.sent += len(values)
        try:
            done = transaction.produce_many(topic, partition, keys, values, timestamps_ms, headers)
            if done < len(values):
                self._wait_for_queue_space(transaction)
        except Exception as error:
            self.report_producer_error(error)
            raise
        if done < len(values):
            size_bytes = total_size_bytes(keys[:done], values[:done])
        self.sent_bytes += size_bytes
        self.produced[topic] = self.produced.get(topic, 0) + done
        return done

    def _create_topic_in_background(self, topic: str) -> None:
        error = self.topic_creator.creation_errors.pop(topic, None)
        if error is not None:
            raise error
        self.topic_creator.ensure_in_background(topic)

    @contextmanager
    def override_delivery_guarantee(self, delivery: str) -> Generator[None]:
        """Set the ``delivery=`` guarantee of the sends that Faust makes inside the block."""
        token = self.delivery_override.set(delivery)
        try:
            yield
        finally:
            self.delivery_override.reset(token)

    def _check_send_and_get_producer(
        self, record: RecordEvent, topic: str, create_point: Callable[[Any], RollbackPoint] | None
    ) -> TxnProducerProtocol:
        """Check that an agent may send for ``record``, and return the transactional producer.

        If ``record`` fails later, the send must be undone. ``record.has_effects`` is set to True
        if that would require a transaction abort. See `admit_send_or_write` for ``create_point``
        and the errors.
        """
        transaction = self.transaction
        if transaction is None:
            admit_send_or_write(self.gate, record, SEND, topic)
            raise reject_write_outside_transaction(self.gate, f"{SEND} {topic}")
        try:
            admit_send_or_write(self.gate, record, SEND, topic, transaction, create_point)
        except Exception as error:  # a rollback point flushes the producer's buffer
            self.report_producer_error(error)
            raise
        return transaction

    def _check_agent_context(self, reference: ref[Any] | None, topic: str) -> None:
        """Raise `OutsideRecord` if an agent sends without an input record to tie the send to.

        Such a send would be duplicated after an abort. For example, it may come from a task
        that the agent started before its first record.

        One case is allowed: the agent's main task may send before it starts to read its stream.
        """
        if reference.__class__ is not AgentContextMarker:
            return
        agent = cast("AgentContextMarker", reference)
        is_own = asyncio.current_task() is agent.task
        if is_own and agent.reader is None:
            return
        error = OutsideRecord(
            f"An agent sends to {topic} outside the processing of a record: either from a task "
            "that it started before its first record, or because it reads its stream in another "
            "task, as asyncio.wait_for(anext(...)) does. Nothing was sent, because the send would "
            "be duplicated after an abort. Send inside the `async for` loop, use take(n, within) "
            "to read with a timeout, or send with delivery='at_least_once'."
        )
        if not is_own and not (agent.reader is not None and agent.reader.done()):
            # Perhaps nothing awaits that task, and the send would be missing silently.
            self.on_send_lost(ConfigError(str(error)))
        raise error

    def _wait_for_queue_space(self, transaction: TxnProducerProtocol) -> None:
        """Block for up to 5 s until the producer's queue has space, so that no send is dropped."""
        if transaction.queued <= _QUEUED_RECORDS_MAX:
            # The queue has reached its byte limit or a configured one, so its length says nothing.
            self.queue_full_s = env.monotonic()
            with suppress(Unreachable):
                transaction.flush(_QUEUE_POLLS_MAX * _QUEUE_POLL_S)
            return
        for _ in range(_QUEUE_POLLS_MAX):
            transaction.poll()
            self.queue_full_s = env.monotonic()
            if transaction.queued < _QUEUED_RECORDS_MAX:
                return
            env.sleep(_QUEUE_POLL_S)

    def _send_without_transaction(
        self,
        topic: str,
        key: bytes | None,
        value: bytes | None,
        partition: int | None,
        timestamp_ms: int | None,
        headers: Any,
        delivery: str,
    ) -> Awaitable[RecordMetadata]:
        if delivery != "at_least_once":
            raise ConfigError(
                f"Unknown delivery={delivery!r}. Nothing was sent. Use 'exactly_once' (the "
                "default) or 'at_least_once', which sends outside the transaction."
            )
        if self.ended is not None:
            raise self.ended
        self._context.diagnostics.raise_if_refused()  # No abort could take this record back.
        self.pace.outside = plain = self._plain(topic)
        if not self.in_worker:
            plain.flush_at_exit()
        try:
            delivery_report = plain.send(topic, value, key, partition, timestamp_ms, headers)
        except Exception as error:
            # The client is the first to check the arguments.
            if not isinstance(error, _CALLER_ERRORS):
                report_engine_fault(error)
            raise
        sent = asyncio.ensure_future(_await_record_metadata(delivery_report))
        hold_commit_for(topic, sent)
        return sent

    def _queue_pending_send(
        self,
        topic: str,
        key: bytes | None,
        value: bytes | None,
        partition: int | None,
        timestamp_ms: int | None,
        headers: Any,
        abort_flag: EpochAbortFlag | None,
    ) -> Awaitable[RecordMetadata]:
        if abort_flag is not None and abort_flag.is_aborted:
            return AcceptedSendResult(topic, partition)
        if self.ended is not None:
            raise self.ended
        if not self.in_worker:
            return self._send_without_transaction(
                topic, key, value, partition, timestamp_ms, headers, "at_least_once"
            )
        if len(self.waiting) >= PENDING_SENDS_MAX:
            raise OutsideRecord(
                f"{PENDING_SENDS_MAX} sends from outside agents are already waiting for a commit, "
                f"so the send to {topic} was rejected to limit memory use. Await the sends in "
                "timers, tasks and web views, and check /health/ready to see why the worker is not "
                "committing."
            )
        check_key_and_value_encoded(topic, key, value)
        if timestamp_ms is None:
            # The time of this call, however late or often the record is produced.
            timestamp_ms = int(env.time() * 1000)
        future: asyncio.Future[RecordMetadata] = asyncio.get_running_loop().create_future()
        entry = PendingSend(topic, key, value, partition, timestamp_ms, headers, future, abort_flag)
        future.add_done_callback(partial(self._withdraw_if_cancelled, entry))
        self.waiting.append(entry)
        self.produce_pending_sends()
        if self.waiting:
            self.on_send_waiting()
        else:
            self.gate.progress.set()
        return future

    def _withdraw_if_cancelled(self, entry: PendingSend, future: asyncio.Future[Any]) -> None:
        """Remove a cancelled send from the queue, unless it is already in a transaction."""
        if future.cancelled():
            with suppress(ValueError):
                self.waiting.remove(entry)

    def send_message(self, topic: str, message: FutureMessage) -> Awaitable[RecordMetadata]:
        """Send a message that Faust has encoded, and complete its future with the result."""
        pending = message.message
        sent = self.send(
            topic,
            cast("bytes | None", pending.key),
            cast("bytes | None", pending.value),
            pending.partition,
            pending.timestamp,
            pending.headers,
        )
        link_message_future(sent, message)
        return sent

    def attach_transaction(self, transaction: TxnProducerProtocol) -> None:
        """Route further sends into a new transaction, and produce the sends that were waiting."""
        self.transaction = transaction
        self.is_pending_rejected = False
        self.produce_pending_sends()

    def produce_pending_sends(self) -> None:
        """Produce the queued sends of timers, tasks and web views, if a transaction is open."""
        transaction = self.transaction
        if transaction is None:
            return
        while self.waiting:
            entry = self.waiting[0]
            try:
                entry.produce(transaction)
            except ProducerFull:
                return
            except TransactionAborted, Fenced, OutcomeUnknown:
                # Not the sender's fault: the entry waits for the next attempt. The end of the epoch
                # shows why the transaction rejects sends.
                self.is_pending_rejected = True
                return
            except SerializationError as error:
                self.waiting.popleft()
                entry.fail(error)
                continue
            self.waiting.popleft()
            self.in_epoch.append(entry)
            self.sent_bytes += (len(entry.value) if entry.value else 0) + (
                len(entry.key) if entry.key else 0
            )
            self.produced[entry.topic] = self.produced.get(entry.topic, 0) + 1

    def produce(
        self,
        transaction: TxnProducerProtocol,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        headers: Any,
        on_delivery: Callable[[Any, object], None] | None = None,
        at: tuple[int | None, int | None] = (None, None),
    ) -> bool:
        """Add a record of the engine's own, such as a dead letter, to ``transaction``.

        ``at`` is the record's (partition, timestamp). None selects the key's partition or the
        current time, respectively. If the producer's queue is full, the call blocks for up to
        five seconds.

        Returns:
            Whether the transaction accepted the record. If not, the transaction will be aborted.

        Raises:
            SerializationError: the record is too large.
        """
        self._check_size(topic, key, value, headers)
        try:
            admit_send_or_write(self.gate, None, SEND, topic)
            try:
                transaction.produce(topic, value, key, *at, headers, on_delivery)
            except ProducerFull:
                self._wait_for_queue_space(transaction)
                transaction.produce(topic, value, key, *at, headers, on_delivery)
        except (StaleAttempt, *_TRANSACTION_ERRORS) as error:
            mark_attempt_uncommittable(self.gate, error)
            return False
        except Exception as error:
            self.report_producer_error(error)
            raise
        return True

    def check_for_rejected_pending_sends(self, *, is_alone: bool) -> bool:
        """Return whether a broker rejected a `PendingSend` in this transaction.

        Such a send has no input record. It comes from a timer, task, web view or in-memory channel.

        Pass ``is_alone=True`` if no other kind of send was rejected. In that case, a rejected send
        from an in-memory channel also stops the worker, because every reprocessing of the input
        would repeat the send and fail again.
        """
        rejected = [entry for entry in self.in_epoch if entry.rejection is not None]
        for entry in rejected if is_alone else ():
            if entry.abort_flag is not None and entry.rejection is not None:
                # Reprocessing would repeat this send forever.
                self.on_send_lost(entry.rejection)
        return bool(rejected)

    def count_engine_send(self, topic: str, size_bytes: int) -> None:
        """Add an engine-made record, such as a dead-letter record, to the send counters."""
        self.sent += 1
        self.sent_bytes += size_bytes
        self.produced[topic] = self.produced.get(topic, 0) + 1

    @property
    def has_effects(self) -> bool:
        return bool(self.sent or self.in_epoch or self.is_pending_rejected)

    def detach_transaction(self) -> None:
        """Stop sending into the current transaction. Queued sends wait for the next transaction."""
        self.transaction = None

    def on_commit(self, ended: EpochEnded | None = None) -> None:
        """Reset the send counters, and resolve the futures of the committed sends."""
        del ended
        self.sent = 0
        self.sent_bytes = 0
        self.gate.abort_flag = EpochAbortFlag()
        entries, self.in_epoch = self.in_epoch, []
        for entry in entries:
            entry.resolve()
        self.skips.clear()
        callbacks, self.commit_callbacks = self.commit_callbacks, []
        for callback in callbacks:
            callback()

    def on_abort(self, ended: EpochEnded | None = None) -> None:
        """After an abort, requeue the sends of timers, tasks and web views, in order.

        No input record caused these sends, so reprocessing the input does not repeat them.
        They must be sent again in the next transaction.

        A value on an in-memory channel can also cause a send. If reprocessing will repeat
        such a send, the send is not requeued.
        """
        del ended
        self.sent = 0
        self.sent_bytes = 0
        self.transaction = None
        self.commit_callbacks.clear()
        self.skips.clear()
        self.unacknowledged.clear()
        self.gate.abort_flag.is_aborted = True
        self.gate.abort_flag = EpochAbortFlag()
        entries = [*self.in_epoch, *self.waiting]
        self.in_epoch = []
        self.waiting.clear()
        self.waiting.extend(
            entry for entry in entries if not (entry.is_repeated or entry.future.cancelled())
        )
        for entry in entries:
            if entry.is_repeated:
                entry.position = (-1, -1)
                entry.resolve()

    def fail_in_doubt_sends(self) -> None:
        """Fail the futures of sends whose transaction may or may not have committed.

        The futures raise `OutcomeUnknown`. This affects only sends that have no input record
        (`PendingSend`), such as those from a timer or a web view.
        """
        entries, self.in_epoch = self.in_epoch, []
        self.sent = 0
        self.sent_bytes = 0
        for entry in entries:
            entry.fail(
                OutcomeUnknown(
                    f"It is unknown whether the send to {entry.topic} was committed: the response "
                    "to the commit was lost, and this worker no longer owns a partition that "
                    "records the result. Check the topic, and send the record again if it is "
                    "missing."
                )
            )

    def shut_down(self, error: ApplicationEnded) -> None:
        """Fail all sends that wait for a commit, and reject all further sends."""
        self.ended = error
        if self.transaction is None:  # perhaps their commit is under way
            self.fail_in_doubt_sends()
        entries = [*self.in_epoch, *self.waiting]
        self.detach_transaction()
        self.in_epoch.clear()
        self.waiting.clear()
        for entry in entries:
            entry.fail(error)

    def take_produced_counts(self) -> Iterable[tuple[str, int]]:
        """Return the number of produced records per topic (for metrics), and reset the counts."""
        produced, self.produced = self.produced, {}
        return produced.items()


def _take_rollback_point(transaction: TxnProducerProtocol) -> RollbackPoint:
    return RollbackPoint(transaction.create_rollback_point())


def _classify_time_origin(time_class: type[float] | None) -> OutputTimestampOrigin:
    """Return where the timestamp of a send comes from.

    ``time_class`` is the class of the send's ``timestamp=`` argument, or None if it was omitted.
    """
    if time_class is None:
        return OutputTimestampOrigin.EVENT
    if time_class is not InheritedEventTime:
        return OutputTimestampOrigin.PROGRAM
    record = current_record()
    if record is None:
        return OutputTimestampOrigin.EVENT
    run, index = record.batch.run, record.index
    is_kafkas = run.event_times[index] == run.kafka_timestamps[index]
    return OutputTimestampOrigin.KAFKA if is_kafkas else OutputTimestampOrigin.EVENT


def can_send_batch(sender: OutputRecordSender) -> bool:
    """Return whether the caller may use `OutputRecordSender.send_batch`.

    Two conditions must hold:

    - The caller is processing an input record of the current transaction.
    - Nothing is connected to Faust's ``on_produce_message`` signal. A receiver of that signal
      may add headers, which a batch cannot carry.
    """
    record = current_record()
    return (
        record is not None
        and record.batch.attempt_id is sender.gate.attempt_id
        and sender.announce is None
    )


def get_sender(app: AppT) -> OutputRecordSender:
    """Return the sender of an app whose broker is ``onceflow://``."""
    return get_component_registry(app)[OutputRecordSender]


def hold_commit_for(topic: str, sent: asyncio.Future[Any]) -> None:
    """Make the commit of the current record, if there is one, wait for an at-least-once send.

    The topic may belong to another app. If that app runs on another thread, `Topic.send` calls
    this function again, with a future of the record's own event loop.
    """
    reference = get_current_ref(None)
    record = None if reference is None else reference()
    if isinstance(record, RecordEvent):  # also in an `ahead=` function
        sender = get_sender(record.app)
        if not sender.gate.loop.is_other_thread:
            sender.unacknowledged.add(topic, sent)


def _record_finished_error(topic: str) -> OutsideRecord:
    return OutsideRecord(
        f"A send to {topic} happened after its input record had finished processing, for example "
        "in a task that the agent did not await. Nothing was sent, because the record may already "
        "be committed. Await the work inside the agent, or send with delivery='at_least_once'."
    )


_SINGLE_SENDS_MAX = 1_000
"""The maximum number of records that one `send_batch` call sends individually.

Records are sent individually if they need headers. The limit lets the caller yield to the event
loop.
"""

_QUEUE_POLL_S = 0.01
_QUEUE_POLLS_MAX = 500
"""The maximum number of times that a send polls a full producer queue (5 s in total).

After that, the broker is presumably unreachable, and the transaction's timeouts apply.
"""
_QUEUED_RECORDS_MAX = 400_000


async def _await_record_metadata(delivery: Awaitable[Any]) -> RecordMetadata:
    delivered = await delivery
    place = TP(delivered.topic, delivered.number)
    return RecordMetadata(place.topic, place.partition, place, delivered.offset)
