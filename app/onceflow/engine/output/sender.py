"""Sends: in the transaction of the record being processed, or pending until a later commit.

A send made for a record goes to the transactional producer at once, and is committed or dropped
with the record. A send without a record (timer, task, web view) is pending: it is produced in the
open epoch, repeated after an abort, and its future resolves after the commit. If that future is
cancelled, as by a web view that waits no longer, a send that is in no transaction is withdrawn.
``delivery="at_least_once"`` uses a plain producer, outside of transactions.
"""

from __future__ import annotations

import asyncio
import re
from collections import deque
from collections.abc import Awaitable, Callable, Container, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from itertools import repeat
from reprlib import repr as shown
from typing import TYPE_CHECKING, Any, Final, cast
from weakref import ref

from faust.types import TP, AppT, FutureMessage
from faust.types.tuples import RecordMetadata

from onceflow.engine.clients.components import components_of
from onceflow.engine.execution.channel_event import CarriedEvent
from onceflow.engine.execution.effect_admission import (
    SEND,
    admit_effect,
    fail_attempt,
    reject_untimely,
)
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded
from onceflow.engine.execution.event import (
    AgentRef,
    RecordEvent,
    RecordRef,
    current_record,
    present_ref,
    refuse_ahead,
)
from onceflow.engine.execution.gate import EpochFate, Gate
from onceflow.engine.execution.savepoints import Savepoint
from onceflow.engine.execution.timestamp_propagation import (
    HeaderTime,
    InheritedTime,
    TimeOrigin,
    TimestampRules,
    without_time,
)
from onceflow.engine.output.pending_sends import Accepted, AcceptedByTopic, Pace, PendingSend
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
)
from onceflow.kafka.errors import ProducerFull
from onceflow.limits import PENDING_SENDS_MAX, TIMESTAMP_AHEAD_MAX_MS

if TYPE_CHECKING:
    from onceflow.engine.clients.topic_creation import Declarations
    from onceflow.kafka.idempotent_producer import PlainProducer
    from onceflow.kafka.producer import TransactionalProducer

_NAME: Final = re.compile(r"(?!\.{1,2}$)[A-Za-z0-9._-]{1,249}")
"""The names that Kafka accepts for topics."""

_TRANSACTION_ERRORS: Final = (ProducerFull, TransactionAborted, Fenced, OutcomeUnknown)
"""Reasons to reject a send that lie with the transaction, and not with the record."""


class Sender(EndsWithEpoch):
    """Takes every send of the application.

    Fields:
        existing: topics known to exist; others are created by `Declarations`.
        compacted: topics that refuse records without a key.
        behind_max_ms: how old a record may be, for the topics that have such a bound.
        timestamps: decides which times become Kafka timestamps.
        announce: Faust's signal ``on_produce_message``, if it has receivers; may add headers.
        arrived: called when a send has to wait, so that a worker without partitions commits it.
        missing: ends the worker if a send was not made and no caller would notice.
        transaction: the producer whose transaction is open, or None between epochs.
        waiting: pending sends not produced in the present attempt, oldest first.
        in_epoch: pending sends produced in the present attempt. Invariant: after an abort they
            stand in front of ``waiting`` again, in order.
        sent: records sent in the present epoch, without pending sends.
        refused: whether the transaction refused a pending send, so that it has to end.
        ended: the error of all sends, once the application has ended and its process goes on.
    """

    def __init__(
        self,
        gate: Gate,
        plain: Callable[[str], PlainProducer],
        declarations: Declarations,
        read: Container[str] = (),
    ) -> None:
        """``read`` are the topics that the application reads, once they are known."""
        self.gate = gate
        self.declarations = declarations
        self.existing = declarations.existing
        self.compacted = declarations.compacted
        self.behind_max_ms = declarations.behind_max_ms
        self.timestamps = TimestampRules(declarations, read)
        self._caused, self._kept_ms = self.timestamps.caused, declarations.kept_ms
        self.transaction: TransactionalProducer | None = None
        self.waiting: deque[PendingSend] = deque()
        self.pace = Pace(self.waiting)
        self.in_epoch: list[PendingSend] = []
        self.sent = 0
        self.sent_bytes = 0
        self.refused = False
        self.ended: ApplicationEnded | None = None
        self.in_worker = False
        self.produced: dict[str, int] = {}
        self.arrived: Callable[[], None] = _ignore
        self.announce: Callable[..., None] | None = None
        self.missing: Callable[[BaseException], None] = _raised
        self._plain = plain
        self._accepted = AcceptedByTopic()
        self._delivery: ContextVar[str] = ContextVar("delivery")

    def send(
        self,
        topic: str,
        key: bytes | None,
        value: bytes | None,
        partition: int | None = None,
        timestamp: float | None = None,
        headers: Any = None,
        *,
        delivery: str = "exactly_once",
    ) -> Awaitable[RecordMetadata]:
        """Send one encoded record.

        Raises:
            SerializationError: the broker would refuse it; the record being processed is to blame.
            OutsideRecord: the record that it is sent for is finished already.
            StaleAttempt: its attempt was aborted; the send is dropped.
        """
        if topic not in self.existing:
            self._look_for(topic)
        if key is None and topic in self.compacted:
            raise self._without_key(topic)
        timestamp_ms = None
        if timestamp is not None or topic in self._caused:
            timestamp_ms, headers = self._timed(topic, timestamp, headers)
        if headers is not None or self.announce is not None:
            timestamp = None if timestamp_ms is None else timestamp_ms / 1000
            headers = self._headers(topic, key, value, partition, timestamp, headers)
        delivery = self._delivery.get(delivery)
        if delivery != "exactly_once":
            return self._send_outside(topic, key, value, partition, timestamp_ms, headers, delivery)
        reference = present_ref(None)
        event: Any = reference() if reference is not None else None
        if event.__class__ is not RecordEvent:
            if event is None and reference.__class__ is RecordRef:
                raise _finished(topic)
            refuse_ahead(event, f"sends to {topic}")
            self._check_agent(reference, topic)
            fate = event.fate if isinstance(event, CarriedEvent) else None
            return self._send_later(topic, key, value, partition, timestamp_ms, headers, fate)
        transaction = self._admit(event, topic, _savepoint_of)
        try:
            try:
                transaction.produce(topic, value, key, partition, timestamp_ms, headers)
            except ProducerFull:
                self._make_room(transaction)
                transaction.produce(topic, value, key, partition, timestamp_ms, headers)
        except _TRANSACTION_ERRORS as error:
            fail_attempt(self.gate, error)
            raise
        self.sent += 1
        self.sent_bytes += (len(value) if value else 0) + (len(key) if key else 0)
        self.produced[topic] = self.produced.get(topic, 0) + 1
        return self._accepted[topic] if partition is None else Accepted(topic, partition)

    def _timed(self, topic: str, timestamp: float | None, headers: Any) -> tuple[int | None, Any]:
        """Return the Kafka timestamp and the headers of a record with a time, or with a cause."""
        if headers is not None and topic in self.timestamps.read:
            # A record that comes back to a topic has a new time there.
            headers = without_time(topic, _header_list(topic, headers) or ())
        at_s = timestamp
        if at_s is None:
            record = current_record()
            at_s = None if record is None else record.known_timestamp
            if at_s is None:
                return None, headers
        at_ms, now_ms = round(at_s * 1000), env.time() * 1000
        age_ms = now_ms - at_ms
        if 0 <= age_ms < self._kept_ms.get(topic, now_ms):
            return at_ms, headers
        origin = _origin(None if timestamp is None else timestamp.__class__)
        if not self.timestamps.needs_header(topic, age_ms, origin):
            self._check_timestamp(topic, -age_ms)
            return at_ms, headers
        self.timestamps.note_header(topic, origin)
        listed = _header_list(topic, headers or ()) or ()
        return None, [*listed, HeaderTime(at_ms).header(topic)]

    def _are_timestamps(self, topic: str, times_ms: Sequence[int], origin: TimeOrigin) -> bool:
        """Return whether all times of a batch can be Kafka timestamps, and check them if so."""
        first_ms, last_ms = min(times_ms), max(times_ms)
        if first_ms < 0:
            if topic in self._caused:
                return False
            if last_ms < 0:
                return True
            first_ms = min(at_ms for at_ms in times_ms if at_ms >= 0)
        ages_ms = [env.time() * 1000 - at_ms for at_ms in (first_ms, last_ms)]
        if any(self.timestamps.needs_header(topic, age_ms, origin) for age_ms in ages_ms):
            return False
        for age_ms in ages_ms:
            self._check_timestamp(topic, -age_ms)
        return True

    def _headers(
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
        return _header_list(topic, headers)

    def send_batch(
        self,
        topic: str,
        keys: Sequence[bytes | None],
        values: Sequence[bytes | None],
        timestamps_ms: Sequence[int] | None,
        partition: int | None = None,
        time_class: type[float] = float,
    ) -> int:
        """Send encoded records for the record being processed; return how many found room.

        ``time_class`` is `InheritedTime` if the times are those of input records.

        Raises:
            SerializationError, OutsideRecord, StaleAttempt, ConfigError: as `send`. Those before
                one that is too large are in the epoch.
        """
        if topic not in self.existing:
            self._look_for(topic)
        if topic in self.compacted and None in keys:
            raise self._without_key(topic)
        record, given_ms = cast("RecordEvent", current_record()), timestamps_ms
        if given_ms is None and topic in self._caused:
            timestamps_ms = [record.batch.run.event_times[record.index]] * len(values)
        origin = _origin(None if given_ms is None else time_class)
        if timestamps_ms and not self._are_timestamps(topic, timestamps_ms, origin):
            # Only single sends have headers.
            rows = zip(keys[:_SINGLE_SENDS_MAX], values, given_ms or repeat(-1), strict=False)
            for key, value, at_ms in rows:
                at_s = time_class(at_ms / 1000) if at_ms >= 0 else None
                self.send(topic, key, value, partition, at_s)
            return min(len(keys), _SINGLE_SENDS_MAX)
        transaction = self._admit(record, topic, None)
        # Counted first: even after an error the epoch may contain some of them.
        self.sent += len(values)
        try:
            done = transaction.produce_many(topic, partition, keys, values, timestamps_ms)
        except _TRANSACTION_ERRORS as error:
            fail_attempt(self.gate, error)
            raise
        if done < len(values):
            self._make_room(transaction)
        self.sent_bytes += sum(map(len, filter(None, values[:done])))
        self.sent_bytes += sum(map(len, filter(None, keys[:done])))
        self.produced[topic] = self.produced.get(topic, 0) + done
        return done

    def _without_key(self, topic: str) -> SerializationError:
        return self._not_taken(
            topic,
            f"A record for {topic} has no key, but the topic is compacted, so the broker would "
            "reject the record on every retry. Nothing was sent. Send it with a key, or "
            "set cleanup.policy=delete on the topic.",
        )

    def _not_taken(self, topic: str, why: str) -> SerializationError:
        """Return the error; the next send reads the topic's settings again, for corrections."""
        self.existing.discard(topic)
        return SerializationError(why)

    def _look_for(self, topic: str) -> None:
        refused = self.declarations.refused.pop(topic, None)
        if refused is not None:
            raise refused
        self.declarations.ensure_soon(topic)

    @contextmanager
    def outside(self, delivery: str) -> Generator[None]:
        """Use this delivery for the sends that Faust's own code makes inside the block."""
        token = self._delivery.set(delivery)
        try:
            yield
        finally:
            self._delivery.reset(token)

    def _admit(
        self, record: RecordEvent, topic: str, savepoint_of: Callable[[Any], Savepoint] | None
    ) -> TransactionalProducer:
        """Admit a send of a record, and return the transaction that takes it."""
        transaction = self.transaction
        if transaction is None:
            admit_effect(self.gate, record, SEND, topic)
            raise reject_untimely(self.gate, f"{SEND} {topic}")
        try:
            admit_effect(self.gate, record, SEND, topic, transaction, savepoint_of)
        except _TRANSACTION_ERRORS as error:  # a savepoint flushes the producer's buffer
            fail_attempt(self.gate, error)
            raise
        return transaction

    def _check_agent(self, reference: ref[Any] | None, topic: str) -> None:
        """Refuse sends of an agent, or of a task that it started, that belong to no known record.

        Before its first record an agent may send as a timer does.
        """
        if reference.__class__ is not AgentRef:
            return
        agent = cast("AgentRef", reference)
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
            self.missing(ConfigError(str(error)))
        raise error

    def _check_timestamp(self, topic: str, ahead_ms: float) -> None:
        """Refuse a timestamp that the broker would refuse, and warn of one that it drops early."""
        if ahead_ms > TIMESTAMP_AHEAD_MAX_MS:
            bound_ms = self.declarations.timestamp_ahead_ms(topic)
            if ahead_ms > bound_ms:
                raise self._not_taken(
                    topic,
                    f"The timestamp of a record for {topic} is {ahead_ms / 1000:.0f} s in the "
                    f"future. The broker allows about {bound_ms / 1000:.0f} s (the topic's "
                    "message.timestamp.after.max.ms) and would reject the record on every retry. "
                    "Nothing was sent. Fix the timestamp or omit it.",
                )
        elif self.behind_max_ms and -ahead_ms > self.behind_max_ms.get(topic, float("inf")):
            raise self._not_taken(
                topic,
                f"The timestamp of a record for {topic} is {-ahead_ms / 1000:.0f} s in the past, "
                "more than the topic's message.timestamp.before.max.ms allows, so the broker "
                "would reject the record on every retry. Nothing was sent. Increase that "
                "limit, or send the record with the current time.",
            )
        self.timestamps.note_timestamp(topic, -ahead_ms)

    def _make_room(self, transaction: TransactionalProducer) -> None:
        """Block until the bounded queue of the producer has room: no send may be refused."""
        for _ in range(_ROOM_POLLS):
            transaction.poll()
            if transaction.queued < _ROOM_RECORDS:
                return
            env.sleep(_ROOM_POLL_S)

    def _send_outside(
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
        self.pace.outside = plain = self._plain(topic)
        delivery_report = plain.send(topic, value, key, partition, timestamp_ms, headers)
        return asyncio.ensure_future(_metadata_of(delivery_report))

    def _send_later(
        self,
        topic: str,
        key: bytes | None,
        value: bytes | None,
        partition: int | None,
        timestamp_ms: int | None,
        headers: Any,
        fate: EpochFate | None,
    ) -> Awaitable[RecordMetadata]:
        if fate is not None and fate.is_aborted:
            return Accepted(topic, partition)
        if self.ended is not None:
            raise self.ended
        if not self.in_worker:
            return self._send_outside(
                topic, key, value, partition, timestamp_ms, headers, "at_least_once"
            )
        if len(self.waiting) >= PENDING_SENDS_MAX:
            raise OutsideRecord(
                f"{PENDING_SENDS_MAX} sends from outside agents are already waiting for a commit, "
                f"so the send to {topic} was rejected to limit memory use. Await the sends in "
                "timers, tasks and web views, and check /health/ready to see why the worker is not "
                "committing."
            )
        check_bytes(topic, key, value)
        if timestamp_ms is None:
            # The time of this call, however late or often the record is produced.
            timestamp_ms = int(env.time() * 1000)
        future: asyncio.Future[RecordMetadata] = asyncio.get_running_loop().create_future()
        entry = PendingSend(topic, key, value, partition, timestamp_ms, headers, future, fate)
        future.add_done_callback(partial(self._withdraw, entry))
        self.waiting.append(entry)
        self.produce_pending()
        if self.waiting:
            self.arrived()
        else:
            self.gate.progress.set()
        return future

    def _withdraw(self, entry: PendingSend, future: asyncio.Future[Any]) -> None:
        """Forget a send whose caller has given it up, unless a transaction has it."""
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
        self.call_back(sent, message)
        return sent

    def call_back(self, sent: Any, message: FutureMessage) -> None:
        """Complete Faust's message future when ``sent`` is done, and call the user's callback."""

        def complete(done: Any) -> None:
            if isinstance(done, asyncio.Future) and (done.cancelled() or done.exception()):
                _fail(message, done)
                return
            if not message.done():
                message.set_result(done.result())
            if message.message.callback:
                message.message.callback(message)

        if isinstance(sent, (Accepted, asyncio.Future)):
            sent.add_done_callback(complete)
        else:
            asyncio.ensure_future(sent).add_done_callback(complete)

    def begin(self, transaction: TransactionalProducer) -> None:
        """Send into the transaction just begun, pending sends first."""
        self.transaction = transaction
        self.refused = False
        self.produce_pending()

    def produce_pending(self) -> None:
        """Produce pending sends into the open transaction, if there is one."""
        transaction = self.transaction
        if transaction is None:
            return
        while self.waiting:
            entry = self.waiting[0]
            try:
                entry.produce(transaction)
            except ProducerFull:
                return
            except (TransactionAborted, Fenced, OutcomeUnknown):
                # Not the sender's fault: the entry waits for the next attempt. The end of the epoch
                # shows why the transaction refuses sends.
                self.refused = True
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
        transaction: TransactionalProducer,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        headers: Any,
        on_delivery: Callable[[Any, object], None] | None = None,
        at: tuple[int | None, int | None] = (None, None),
    ) -> bool:
        """Add a record that the engine sends on behalf of an input record, such as a dead letter.

        ``at`` is its partition, by default that of its key, and its time, by default the present.
        Blocks for up to five seconds until the producer's queue has room.

        Returns:
            Whether the transaction took the record. If not, the attempt will be aborted.

        Raises:
            SerializationError: the record is too large.
        """
        try:
            admit_effect(self.gate, None, SEND, topic)
            try:
                transaction.produce(topic, value, key, *at, headers, on_delivery)
            except ProducerFull:
                self._make_room(transaction)
                transaction.produce(topic, value, key, *at, headers, on_delivery)
        except (StaleAttempt, *_TRANSACTION_ERRORS) as error:
            fail_attempt(self.gate, error)
            return False
        return True

    def is_entry_refused(self, *, is_alone: bool) -> bool:
        """Return whether a broker refused a pending send of the present attempt.

        It is tried once more, then its future fails. If it ``is_alone`` (nothing else was refused)
        and a replayed record would send it again for ever, the worker ends.
        """
        refused = [entry for entry in self.in_epoch if entry.refused is not None]
        for entry in refused if is_alone else ():
            if entry.fate is not None and entry.refused is not None:
                self.missing(entry.refused)
        return bool(refused)

    def note_effect(self, topic: str, size_bytes: int) -> None:
        """Count a record that the engine itself put into the epoch (a dead letter)."""
        self.sent += 1
        self.sent_bytes += size_bytes
        self.produced[topic] = self.produced.get(topic, 0) + 1

    @property
    def has_effects(self) -> bool:
        return bool(self.sent or self.in_epoch or self.refused)

    def close(self) -> None:
        """Send nothing more in this epoch; pending sends wait for the next one."""
        self.transaction = None

    def committed(self, ended: EpochEnded | None = None) -> None:
        """Resolve the futures of the epoch's pending sends."""
        del ended
        self.sent = 0
        self.sent_bytes = 0
        self.gate.fate = EpochFate()
        entries, self.in_epoch = self.in_epoch, []
        for entry in entries:
            entry.resolve()

    def aborted(self, ended: EpochEnded | None = None) -> None:
        """Queue the pending sends of the aborted attempt again, in order; drop all other sends.

        Pending sends for values on channels in memory are dropped too if a replay repeats them.
        """
        del ended
        self.sent = 0
        self.sent_bytes = 0
        self.transaction = None
        self.gate.fate.is_aborted = True
        self.gate.fate = EpochFate()
        entries = [*self.in_epoch, *self.waiting]
        self.in_epoch = []
        self.waiting.clear()
        self.waiting.extend(
            entry for entry in entries if not (entry.is_repeated or entry.future.cancelled())
        )
        for entry in entries:
            if entry.is_repeated:
                entry.place = (-1, -1)
                entry.resolve()

    def unknown(self) -> None:
        """Fail the futures of pending sends whose commit has an outcome that stays unknown."""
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

    def end(self, error: ApplicationEnded) -> None:
        """Refuse all sends from here on, and those that wait for a commit."""
        self.ended = error
        if self.transaction is None:  # perhaps their commit is under way
            self.unknown()
        entries = [*self.in_epoch, *self.waiting]
        self.close()
        self.in_epoch.clear()
        self.waiting.clear()
        for entry in entries:
            entry.fail(error)

    def take_produced(self) -> Iterable[tuple[str, int]]:
        """Return and reset how many records were produced per topic (for metrics)."""
        produced, self.produced = self.produced, {}
        return produced.items()


def _savepoint_of(transaction: TransactionalProducer) -> Savepoint:
    return Savepoint(transaction.savepoint())


def _origin(time_class: type[float] | None) -> TimeOrigin:
    """Return the origin of a ``timestamp=`` by its class; None stands for the time of the cause."""
    if time_class is None:
        return TimeOrigin.EVENT
    if time_class is not InheritedTime:
        return TimeOrigin.PROGRAM
    record = current_record()
    if record is None:
        return TimeOrigin.EVENT
    run, index = record.batch.run, record.index
    is_kafkas = run.event_times[index] == run.kafka_timestamps[index]
    return TimeOrigin.KAFKA if is_kafkas else TimeOrigin.EVENT


def takes_batches(sender: Sender) -> bool:
    """Return whether `Sender.send_batch` may be used: for a record of this app, without headers."""
    record = current_record()
    return (
        record is not None and record.batch.stamp is sender.gate.stamp and sender.announce is None
    )


def sender_of(app: AppT) -> Sender:
    """Return the sender of an app whose broker is ``onceflow://``."""
    return components_of(app)[Sender]


def _finished(topic: str) -> OutsideRecord:
    return OutsideRecord(
        f"A send to {topic} happened after its input record had finished processing, for example "
        "in a task that the agent did not await. Nothing was sent, because the record may already "
        "be committed. Await the work inside the agent, or send with delivery='at_least_once'."
    )


def _fail(message: FutureMessage, sent: asyncio.Future[Any]) -> None:
    """Fail or cancel Faust's message future as ``sent`` was."""
    if message.done():
        return
    error = None if sent.cancelled() else sent.exception()
    if error is None:
        message.cancel()
    else:
        message.set_exception(error)


def _raised(error: BaseException) -> None:
    """Do nothing: the caller gets the error raised, and no worker runs in this process."""
    del error


def _ignore() -> None:
    """Do nothing: no worker runs in this process."""


_SINGLE_SENDS_MAX = 1_000
"""Records of a batch that are sent one by one before the event loop gets a turn."""

_ROOM_POLL_S = 0.01
_ROOM_POLLS = 500
"""At most 5 s: after that the broker is unreachable, and the epoch's own bounds apply."""
_ROOM_RECORDS = 400_000


def _header_list(topic: str, headers: Any) -> list[tuple[str, bytes | None]] | None:
    """Return headers as Kafka takes them. Faust's are a mapping or pairs, with text or bytes."""
    pairs = headers.items() if isinstance(headers, Mapping) else headers
    listed: list[tuple[str, bytes | None]] = []
    for name, value in pairs:
        try:
            str(name).encode()
            plain = value.encode() if isinstance(value, str) else value
        except UnicodeEncodeError as error:
            raise SerializationError(
                f"Header {name!r} of a record for {topic} cannot be encoded as UTF-8 because it "
                f"contains an unpaired surrogate, such as half of an emoji: {error.object!r:.200}. "
                "Nothing was sent. Replace that character, or send the value as bytes."
            ) from error
        if plain is not None and not isinstance(plain, bytes):
            raise SerializationError(
                f"Header {name!r} of a record for {topic} has the type {type(value).__name__}; "
                "header values must be bytes, str or None. Nothing was sent. Encode the "
                "value first."
            )
        listed.append((str(name), plain))
    return listed or None


def not_encoded(topic: str, key: Any, value: Any, error: Exception) -> OnceflowError:
    """Return the error for a key or value that the topic's codecs cannot encode."""
    if isinstance(error, OnceflowError):
        return error
    refused = SerializationError(
        f"A record for {topic} cannot be encoded (key {type(key).__name__}, value "
        f"{type(value).__name__}): {error!r}. Nothing was sent. Declare the topic with a "
        "serializer or type that supports these values, or convert them."
    )
    refused.is_lasting = True
    return refused


def check_name(topic: str) -> None:
    """Raise SerializationError if no topic can have this name, which may come from a record."""
    if _NAME.fullmatch(topic) is None:
        refused = SerializationError(
            f"{shown(topic)} is not a valid topic name, so nothing was sent. A topic name has up "
            "to 249 ASCII letters, digits, dots, underscores and hyphens."
        )
        refused.is_lasting = True
        raise refused


def check_bytes(topic: str, key: Any, value: Any) -> None:
    """Raise SerializationError if a key or value is neither bytes nor text, such as a number."""
    for part, given in (("key", key), ("value", value)):
        if given is not None and not isinstance(given, (bytes, bytearray, str)):
            raise SerializationError(
                f"The {part} of a record for {topic} is of type {type(given).__name__}, and the "
                "topic has no serializer for that type. Nothing was sent. Declare the topic "
                f'with {part}_serializer="json", or convert the {part} to a string.'
            )


async def _metadata_of(delivery: Awaitable[Any]) -> RecordMetadata:
    delivered = await delivery
    place = TP(delivered.topic, delivered.number)
    return RecordMetadata(place.topic, place.partition, place, delivered.offset)
