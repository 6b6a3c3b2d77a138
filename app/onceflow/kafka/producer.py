"""The transactional producer, the outcomes of its transactions, and a writer for tools.

Decides how librdkafka's answers to commit and abort are read, and when a producer is *spent*. Rules
of the file:

- Every call has a bound, but ``send_offsets`` ignores its own (librdkafka #5456): it is called on
  a ``CallThread``, which is abandoned with the producer if the call does not return.
- librdkafka speaks the first transaction protocol and sends EndTxn again by itself; a late
  duplicate completes the *next* transaction half-way (librdkafka #5423). A producer whose end was
  of unknown outcome, slow or disturbed is therefore spent, even if the call succeeded: destroy it,
  fence its id, read the marker, and only then begin again.
- That also keeps a late Produce or AddPartitionsToTxn of an aborted transaction out of the next
  one. An abort waits for the answer to all that was sent. So a request can only be late if its
  connection was lost, or if the abort did not end in time. Both spend the producer, and brokers
  refuse requests with the epoch of the former one.
- ``begin``, ``produce`` and ``poll`` belong to the event loop and do not block; the others block
  and belong to the transaction thread. librdkafka's own calls are safe from both.

``ToolWriter`` is for commands that may be killed at any moment and run again. Taking over the
transactional id ends the transaction of its former holder, so that committed readers then see the
whole effect of earlier runs; and of two commands that run at the same time, the later one ends the
earlier one. After a spent producer the id has to be taken over anew. Another command may have held
it meanwhile, so the tool has to read again what earlier runs did. Therefore ``write`` never takes
the id over by itself.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial
from itertools import repeat, starmap
from operator import length_hint
from typing import Any, Final, NamedTuple, Self

from confluent_kafka import KafkaError, KafkaException, Message, Producer, TopicPartition

from onceflow import limits
from onceflow.environment import env
from onceflow.errors import (
    DataAtRisk,
    Fenced,
    InvariantViolation,
    OnceflowError,
    OutcomeUnknown,
    SerializationError,
    TransactionAborted,
    Unreachable,
    invariant,
)
from onceflow.ids import Partition
from onceflow.kafka.blocking_requests import OFFSETS
from onceflow.kafka.configuration import NO_HOOKS, ClientConfig, Hooks, producer_config
from onceflow.kafka.errors import (
    Connection,
    OnlyLogged,
    ProducerFull,
    classified,
    classify,
    kind_of,
    unmasked,
)
from onceflow.kafka.idempotent_producer import Delivery, PlainProducer, enqueue
from onceflow.kafka.records import Headers
from onceflow.kafka.threads import CallThread
from onceflow.limits import COMMIT_S_MAX, FENCE_S_MAX, FLUSH_S_MAX

__all__ = [
    "CallThread",
    "Delivery",
    "EndOutcome",
    "EndResult",
    "PlainProducer",
    "ProducerFull",
    "TransactionalProducer",
    "fence",
]


class EndOutcome(Enum):
    """What is known about a transaction after a request to commit or abort it."""

    COMMITTED = "committed"
    ABORTED = "aborted"
    ABORTABLE = "abortable"
    """It did not commit and must be aborted; the error says why."""
    UNKNOWN = "unknown"
    """It may have committed. Only the marker, read after fencing, shows whether it did."""
    FENCED = "fenced"
    """Another producer took over the id. Only the marker shows the transaction's outcome."""


@dataclass(frozen=True, slots=True)
class EndResult:
    """Outcome of a commit or an abort.

    Attributes:
        outcome: what is known.
        spent: the producer must not begin again; destroy it, fence, read the marker.
        error: classified, for everything but COMMITTED and ABORTED.
    """

    outcome: EndOutcome
    spent: bool
    elapsed_s: float
    error: OnceflowError | None = None


_BESIDE_OFFSETS_STEP_S = 0.002
"""How often a flush checks whether the offsets that travel beside it have arrived."""


class TransactionalProducer:
    """One transactional id. See the module for which thread may call what."""

    def __init__(
        self,
        config: ClientConfig,
        transactional_id: str,
        transaction_timeout_ms: int = 30_000,
        hooks: Hooks = NO_HOOKS,
    ) -> None:
        self.transactional_id = transactional_id
        # With any lost connection librdkafka may have sent its EndTxn twice.
        self._connection = Connection(hooks.on_error)
        own = Hooks(self._connection, hooks.on_statistics, hooks.statistics_interval_ms)
        settings = producer_config(config, transactional_id, transaction_timeout_ms, hooks=own)
        self._logged = OnlyLogged(settings)
        self._polling = env.lock()
        with classified("producer"):
            self._producer: Producer | None = env.kafka_client(Producer, settings)
        self._fatal: KafkaError | None = None
        self._errors_at_begin = 0
        refused_bytes = int(settings.get("message.max.bytes", _SMALL_BYTES * 2))
        self._small_bytes = min(_SMALL_BYTES, refused_bytes - _OVERHEAD_BYTES)
        self._held: list[tuple[Any, ...]] = []
        """Small records for the client, as the arguments of its call; see `produce`."""

    @property
    def queued(self) -> int:
        """Records and requests that wait for the brokers."""
        return len(self._client) + len(self._held)

    # Event loop.

    def begin(self) -> None:
        """Begin a transaction.

        Raises:
            Fenced, OutcomeUnknown, TransactionAborted: the producer cannot go on; destroy it.
        """
        self._errors_at_begin = self._connection.count
        self._held.clear()
        try:
            with unmasked():
                self._client.begin_transaction()
        except KafkaException as error:
            raise self._classified(error, "begin") from error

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
        """Add one record to the transaction; it is sent in the background.

        Small ones are handed to the client together: one by one a call costs three times as much.

        Args:
            topic: must exist; nothing creates it.
            value: None is a tombstone.
            key: None lets the producer choose the partition.
            partition: None takes the key's, as Java's producer does.
            timestamp_ms: milliseconds since 1970 UTC; None is the present time.
            headers: names and values.
            on_delivery: called on whichever thread serves reports; must be quick and thread-safe.

        Raises:
            SerializationError: the record is too large; its own ``on_error`` decides.
            TransactionAborted, Fenced, OutcomeUnknown: the transaction cannot commit any more.
        """
        if self._fatal is not None:
            raise classify(self._fatal, f"produce to {topic}")
        held = self._held
        if (
            partition is headers is on_delivery is None
            and value.__class__ is bytes
            and (key is None or key.__class__ is bytes)
            and len(value or b"") + len(key or b"") < self._small_bytes
            and len(held) < _HELD_MAX * 2
        ):
            if timestamp_ms is None:
                timestamp_ms = int(env.time() * 1000)
            held.append((topic, value, key, -1, None, None, timestamp_ms or 1))
            if len(held) >= _HELD_MAX:
                self._hand_over(topic)
            return
        if not self._hand_over(topic):
            raise ProducerFull(f"the producer's queue is full (queued records: {self.queued})")
        enqueue(self._client, topic, value, key, partition, timestamp_ms, headers, on_delivery)

    def savepoint(self) -> Callable[[], bool]:
        """Return a function that takes back the records that are added from now on.

        It returns False if one of them is with the client already, which takes nothing back.

        Raises:
            TransactionAborted, Fenced, OutcomeUnknown: the transaction cannot commit any more.
        """
        if len(self._held) > _HELD_MAX // 2:
            self._hand_over("its topics")
        held, records = self._held, len(self._held)

        def roll_back() -> bool:
            if held is self._held:  # each record that goes to the client replaces the list
                del held[records:]
            return held is self._held

        return roll_back

    def _hand_over(self, topic: str) -> bool:
        """Hand the held records to the client; return whether it had room for all.

        Raises:
            TransactionAborted, Fenced, OutcomeUnknown: the transaction cannot commit any more.
        """
        try:
            return self._held_sent()
        except KafkaException as error:
            raise self._classified(error, f"produce to {topic}") from error

    def _held_sent(self) -> bool:
        """Return whether the client took all held records; after an error the rest stays held.

        So nothing commits without them, whoever the error is raised to.
        """
        held = self._held
        left, refused = iter(held), 1
        try:
            deque(starmap(self._client.produce, left), maxlen=0)
            refused = 0
        except BufferError:
            pass
        finally:
            self._held = held[len(held) - length_hint(left) - refused :]
        return not self._held

    def produce_many(
        self,
        topic: str,
        partition: int | None,
        keys: Sequence[bytes | None],
        values: Sequence[bytes | None],
        timestamps_ms: Sequence[int] | None = None,
    ) -> int:
        """Add many records without headers, in order; much cheaper per record.

        Args:
            topic: must exist; nothing creates it.
            partition: None lets the keys choose it.
            keys: of the records.
            values: likewise.
            timestamps_ms: a time before 1970 stands for the present one, as None does for all.

        Returns:
            How many were added, from the start. Fewer than given means that the queue is full:
            serve ``poll``, wait, and call again with the rest.

        Raises:
            SerializationError: a record is too large; those before it are in the transaction.
            TransactionAborted, Fenced, OutcomeUnknown: the transaction cannot commit any more.
        """
        if not self._hand_over(topic):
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
            # librdkafka takes 0 for the present.
            repeat(0) if timestamps_ms is None else [0 if t < 0 else t or 1 for t in timestamps_ms],
        )
        try:
            deque(added, maxlen=0)
        except BufferError:
            return len(values) - length_hint(left) - 1
        except KafkaException as error:
            raise self._classified(error, f"produce to {topic}") from error
        return len(values)

    def poll(self, timeout_s: float = 0.0) -> int:
        """Serve delivery reports, errors and statistics; often, it is cheap.

        A timeout blocks the event loop, and is only for making room in a full queue. If a fatal
        error appears here, the next call that depends on the producer raises it.
        """
        try:
            with self._polling, unmasked():
                return self._client.poll(timeout_s)
        except KafkaException as error:
            # The binding raises a fatal error from whatever serves it, once.
            self._fatal = error.args[0]
            return 0

    # Transaction thread.

    def init(self, timeout_s: float) -> None:
        """Take the id over: fences its former owner and ends what that left open."""
        deadline = env.monotonic() + timeout_s
        # The coordinator can be asked for only once the client is connected to a broker that it
        # knows by its number. Otherwise the client tries again half a second later (librdkafka
        # 2.16). The first answer may come from a bootstrap server, which has no number.
        for _ in range(2):
            with suppress(KafkaException):
                wait_s = min(timeout_s, limits.JOIN_ANSWER_S)
                if self._client.list_topics(OFFSETS, timeout=wait_s).orig_broker_id >= 0:
                    break
        while True:
            try:
                with unmasked():
                    self._client.init_transactions(max(0.1, deadline - env.monotonic()))
            except KafkaException as error:
                refused = self._connection.refusal("init")
                if refused is not None:
                    raise refused from error
                if kind_of(error.args[0]) is not Unreachable:
                    raise self._classified(error, "init") from error
                if env.monotonic() >= deadline:
                    raise self._connection.silence("init", timeout_s) from error
            else:
                return

    def flush(self, timeout_s: float) -> None:
        """Wait until all records are delivered or have failed; the commit reports failures.

        Raises:
            Fenced, OutcomeUnknown: the producer is spent.
        """
        deadline = env.monotonic() + timeout_s
        while True:
            left_s = deadline - env.monotonic()
            try:
                self._held_sent()
                with unmasked():
                    left = self._client.flush(max(0.0, min(limits.FLUSH_STEP_S, left_s)))
            except KafkaException as error:
                self._fatal = error.args[0]
                raise self._classified(error, "flush") from error
            # After a failure the client holds back the rest for ever; the commit reports why.
            if not (left or self._held) or self._failure() is not None:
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
        """Put input offsets and their metadata (the marker) into the transaction.

        Blocks, possibly for ever: call it through ``CallThread.run``.

        Args:
            offsets: for *every* claimed partition the next offset to read, and its metadata.
            group_metadata: of the assignment the epoch began under, never fresher.

        Raises:
            TransactionAborted: the membership is stale; abort and replay.
            Fenced, OutcomeUnknown, Unreachable: as their reactions say.
        """
        invariant(
            offsets,
            "INV-EPOCH-2: a transaction must include offsets, or its commit would bypass fencing",
            transactional_id=self.transactional_id,
        )
        rows: list[TopicPartition] = []
        for partition, offset, metadata in offsets:
            invariant(
                offset >= 0,
                "INV-EPOCH-2: offsets must not be negative, because librdkafka silently drops them",
                partition=partition,
                offset=offset,
            )
            invariant(
                len(metadata.encode()) <= limits.MARKER_BYTES_MAX,
                "INV-EPOCH-1: a commit marker must fit its size limit",
                partition=partition,
                size_bytes=len(metadata.encode()),
            )
            rows.append(TopicPartition(partition.topic, partition.number, offset, metadata))
        failure = self._send_while_flushing(rows, group_metadata)
        if failure is None:
            return
        # If a broker refuses a record meanwhile, the call only reports the transaction's state.
        cause = self._failure() if failure.code() == KafkaError._STATE else None
        raise cause or classify(self._underlying(failure), "send offsets")

    def _send_while_flushing(
        self, rows: list[TopicPartition], group_metadata: object
    ) -> KafkaError | None:
        """Send offsets on another thread while this one flushes; return their error, if any.

        Records linger unless a thread is in ``flush``. Without one, the connections would be idle
        during the two round trips that the offsets take.
        """
        outcomes: list[KafkaError | None] = []

        def send() -> None:
            try:
                with unmasked():
                    self._client.send_offsets_to_transaction(rows, group_metadata)
            except KafkaException as error:
                outcomes.append(error.args[0])
            else:
                outcomes.append(None)

        with suppress(KafkaException):
            self._held_sent()  # the next flush raises the error, if there is one
        sender = env.start_thread(send, "onceflow-offsets")
        lingered_s = env.monotonic() + limits.FLUSH_STEP_S
        try:
            with unmasked():
                while self._client.flush(_BESIDE_OFFSETS_STEP_S):
                    if outcomes or env.monotonic() > lingered_s:
                        break
        except KafkaException as error:
            self._fatal = error.args[0]
        finally:
            sender.join()
        invariant(outcomes, "INV-EPOCH-2: the offsets of a transaction were not sent")
        return outcomes[0]

    def commit_transaction(self, timeout_s: float) -> EndResult:
        """Commit: the decision, after a flush. Never raises for what Kafka answers."""
        with self._polling:  # a callback may be running in another thread
            doubt = self._logged.doubt
        if doubt is not None:
            return EndResult(EndOutcome.ABORTABLE, True, 0.0, doubt)
        return self._end(self._commit_all, timeout_s, EndOutcome.COMMITTED)

    def _commit_all(self, timeout_s: float) -> None:
        if not self._held_sent():
            # Of unknown outcome, and so never committed without them.
            raise KafkaException(KafkaError(KafkaError._QUEUE_FULL))
        self._client.commit_transaction(timeout_s)

    def abort_transaction(self, timeout_s: float) -> EndResult:
        """Abort: nothing of the transaction ever becomes visible.

        What is queued is sent first, as far as that goes quickly. An abort before the broker knows
        of the transaction is fatal (librdkafka #4849), and dropping queued records leaves a gap in
        the sequence numbers, which the client mends by a new producer epoch at the cost of the
        next transaction: of 150 aborts right after producing, two then hung for 10 s.
        """
        self._held.clear()
        self._settle(min(limits.ABORT_FLUSH_S, timeout_s))
        is_refused = isinstance(self._failure(), SerializationError)
        result = self._end(self._client.abort_transaction, timeout_s, EndOutcome.ABORTED)
        # A refused batch leaves a gap in the sequence numbers, on which the next transaction of
        # this client would fail (seen with librdkafka 2.16).
        return replace(result, spent=True) if is_refused else result

    def explain(self) -> OnceflowError:
        """Return why the open transaction takes nothing more, once all delivery reports are in."""
        self._settle(limits.ABORT_STEP_S)
        return self._failure() or TransactionAborted(
            "the transaction accepts no more records, and the Kafka client reports no reason. It "
            "is aborted, and its input will be reprocessed"
        )

    def _failure(self) -> OnceflowError | None:
        """Return why the open transaction must be aborted; None if it need not be.

        This begins a second transaction, which librdkafka refuses in any case: with the
        transaction's error if it has one, else with its state.
        """
        try:
            with unmasked():
                self._client.begin_transaction()
        except KafkaException as error:
            failure: KafkaError = self._underlying(error.args[0])
            if failure.txn_requires_abort():
                return classify(failure, "transaction")
            return self._logged.doubt
        raise InvariantViolation("INV-EPOCH-1: a transaction must have begun before it is ended")

    def destroy(self) -> None:
        """Give the producer up without ending its transaction; idempotent.

        Its records are dropped unsent, and its open transaction stays open until it is fenced or
        times out. Never ``close``: that would send an abort, which is what must not happen late.
        """
        if self._producer is None:
            return
        self._producer.purge()
        self.poll()
        producer, self._producer = self._producer, None
        # Dropping the last reference stops librdkafka's threads.
        del producer

    def _end(
        self, end: Callable[[float], None], timeout_s: float, success: EndOutcome
    ) -> EndResult:
        started = env.monotonic()
        failure: KafkaError | None = None
        try:
            with unmasked():
                end(timeout_s)
        except KafkaException as error:
            failure = error.args[0]
        elapsed_s = env.monotonic() - started
        # Serves the error callbacks of what happened meanwhile.
        self.poll()
        disturbed = (
            elapsed_s > limits.END_S_SLOW
            or self._connection.count > self._errors_at_begin
            or self._logged.disconnects > 0
            or self._logged.doubt is not None
        )
        if failure is None:
            return EndResult(success, disturbed, elapsed_s)
        failure = self._underlying(failure)
        error = classify(failure, "commit" if success is EndOutcome.COMMITTED else "abort")
        if success is EndOutcome.COMMITTED and self._needs_abort(failure):
            return EndResult(EndOutcome.ABORTABLE, disturbed, elapsed_s, error)
        if kind_of(failure) is Fenced:
            return EndResult(EndOutcome.FENCED, True, elapsed_s, error)
        return EndResult(EndOutcome.UNKNOWN, True, elapsed_s, error)

    def _needs_abort(self, failure: KafkaError) -> bool:
        is_abortable = failure.txn_requires_abort() and kind_of(failure) is not OutcomeUnknown
        return is_abortable and not failure.fatal() and self._fatal is None

    @property
    def _client(self) -> Producer:
        if self._producer is None:
            raise InvariantViolation(
                "INV-EPOCH-1: a discarded producer must not be used again "
                f"({self.transactional_id})"
            )
        return self._producer

    def _settle(self, bound_s: float) -> None:
        """Send what is queued until nothing moves any more or the bound is over."""
        deadline = env.monotonic() + bound_s
        left = self.queued
        while left and env.monotonic() < deadline:
            before = left
            try:
                is_held_back = self._failure() is not None
                with unmasked():
                    left = self._client.flush(
                        limits.FLUSH_STEP_S if is_held_back else limits.ABORT_STEP_S
                    )
            except KafkaException as error:
                self._fatal = error.args[0]
                return
            if left >= before:
                return

    def _underlying(self, error: KafkaError) -> KafkaError:
        """Return the fatal error behind the bare ``_FATAL`` with which every later call fails."""
        if error.code() == KafkaError._FATAL and self._fatal is not None:
            return self._fatal
        return error

    def _classified(self, exception: KafkaException, doing: str) -> OnceflowError:
        return classify(self._underlying(exception.args[0]), doing)


_HELD_MAX: Final = 256
"""Records handed over together; the rest goes when the transaction is flushed."""

_SMALL_BYTES: Final = 16_000
"""Size of key and value up to which a record is held."""

_OVERHEAD_BYTES: Final = 100
"""More than the client adds to key and value before it compares a record with `message.max.bytes`.
Records near that bound are not held, so that none is refused later than at its own send."""


def fence(config: ClientConfig, transactional_id: str, timeout_s: float) -> None:
    """End the rights of earlier producers with this id, and their open transaction. Blocks.

    After it returns, no earlier producer of the id can commit, and the committed offsets are final
    for them.
    """
    producer = TransactionalProducer(config, transactional_id)
    try:
        producer.init(timeout_s)
    finally:
        producer.destroy()


_TIMEOUT_MS = 60_000
"""Transaction timeout: above flush and commit together. So long can a killed tool hold up readers,
if nobody runs it again."""

_ROOM_S = 0.1

_BATCH_BYTES = 10_000
"""Less than any topic accepts. A tool writes little, and need not ask for the topics' settings."""


class Outgoing(NamedTuple):
    """A record to be written: by default into its key's partition, and with the present time."""

    topic: str
    number: int | None
    key: bytes | None
    value: bytes | None
    timestamp_ms: int | None = None
    headers: Headers | None = None


class OutgoingRows(NamedTuple):
    """Many records for one partition, without headers and with the present time."""

    topic: str
    number: int
    keys: Sequence[bytes | None]
    values: Sequence[bytes | None]


class ToolWriter:
    """Writes as a transactional id that is the tool's own; a context manager."""

    def __init__(
        self,
        config: ClientConfig,
        transactional_id: str,
        batch_bytes: int = _BATCH_BYTES,
        timeout_ms: int = _TIMEOUT_MS,
    ) -> None:
        self._timeout_ms = timeout_ms
        options = {**config.options, "batch.size": str(batch_bytes)}
        self._config = replace(config, options=options)
        self._id = transactional_id
        self._producer: TransactionalProducer | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._destroy()

    def close(self) -> None:
        """Give the id up; idempotent."""
        self._destroy()

    @property
    def holds_id(self) -> bool:
        """Whether it can write. If not, take the id over, then read the other runs' records."""
        return self._producer is not None

    def take_over(self) -> None:
        """End what other holders of the id have open; they can write nothing more."""
        self._destroy()
        self._producer = TransactionalProducer(self._config, self._id, self._timeout_ms)
        self._producer.init(FENCE_S_MAX)

    def write(
        self,
        records: Iterable[Outgoing | OutgoingRows],
        first: Callable[[TransactionalProducer], None] | None = None,
    ) -> None:
        """Write records in one transaction; when it returns, they are committed.

        Only while ``holds_id``. ``first`` is called when the transaction has begun; nothing is
        written if it raises.

        Raises:
            Unreachable, SerializationError, ConfigError, TransactionAborted: nothing of it was
                committed.
        """
        try:
            ended = self._write(records, first)
        except Fenced as error:
            raise self._taken_over() from error
        if ended.outcome is EndOutcome.FENCED:
            raise self._taken_over() from ended.error
        if ended.outcome is EndOutcome.ABORTABLE and ended.error is not None:
            raise ended.error
        if ended.outcome is not EndOutcome.COMMITTED:
            raise OutcomeUnknown(
                f"It is unknown whether the last batch was committed: {ended.error}. You can "
                "safely run the command again: it first checks what was already written, so no "
                "records are lost or duplicated."
            ) from ended.error

    def _write(
        self,
        records: Iterable[Outgoing | OutgoingRows],
        first: Callable[[TransactionalProducer], None] | None,
    ) -> EndResult:
        producer = self._held
        # If this raises, nothing was committed: the next owner of the id ends the transaction.
        with ExitStack() as undo:
            undo.callback(self._destroy)
            producer.begin()
            if first is not None:
                first(producer)
            for record in records:
                if isinstance(record, OutgoingRows):
                    self._produce_rows(record)
                else:
                    self._produce(record)
            producer.flush(FLUSH_S_MAX)
            ended = producer.commit_transaction(COMMIT_S_MAX)
            if ended.outcome is EndOutcome.COMMITTED and not ended.spent:
                undo.pop_all()
        return ended

    def deliver(self, records: Iterable[Outgoing]) -> list[int]:
        """Add records to the open transaction, and return their offsets once Kafka has them.

        Only while `write` iterates over its records. A failed delivery makes that call fail.
        """
        offsets: list[int] = []

        def delivered(index: int, _error: KafkaError | None, message: Message) -> None:
            offsets[index] = message.offset() or 0

        for index, record in enumerate(records):
            offsets.append(-1)
            self._produce(record, partial(delivered, index))
        self._held.flush(FLUSH_S_MAX)
        return offsets

    def _taken_over(self) -> DataAtRisk:
        return DataAtRisk(
            f"Another command with the transactional id {self._id} has fenced this one and is "
            "still running. The last batch of this command was not committed. Wait for the other "
            "command to finish, then check what remains to be done."
        )

    @property
    def _held(self) -> TransactionalProducer:
        if self._producer is None:
            raise RuntimeError("the writer has no producer; take over the transactional id first")
        return self._producer

    def _produce(
        self,
        record: Outgoing,
        on_delivery: Callable[[KafkaError | None, Message], None] | None = None,
    ) -> None:
        producer = self._held
        while True:
            try:
                producer.produce(
                    record.topic,
                    record.value,
                    record.key,
                    record.number,
                    record.timestamp_ms,
                    record.headers,
                    on_delivery,
                )
            except ProducerFull:
                producer.poll(_ROOM_S)
            else:
                return

    def _produce_rows(self, rows: OutgoingRows) -> None:
        done, count = 0, len(rows.keys)
        while done < count:
            keys, values = (rows.keys[done:], rows.values[done:]) if done else rows[2:]
            done += self._held.produce_many(rows.topic, rows.number, keys, values)
            if done < count:
                self._held.poll(_ROOM_S)

    def _destroy(self) -> None:
        if self._producer is not None:
            self._producer.destroy()
            self._producer = None
