"""The objects that a send returns, and the throttling of sends.

There are two kinds of sends:

- An agent sends while it processes an input record. The send returns an
  `AcceptedSendResult`. These sends need no throttling, because the size of a transaction
  is limited.
- A task, timer, command or loader sends without an input record. The send waits in a queue
  of limited size: either as a `PendingSend` until a commit, or in the Kafka client's
  queue. A loop of such sends could fill the queue and never yield to the event loop, so
  `SendThrottle` slows the loop down.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import faust
from faust.types import TP
from faust.types.tuples import RecordMetadata

from onceflow.errors import SerializationError
from onceflow.kafka.errors import ProducerFull, classify_error
from onceflow.limits import PENDING_SENDS_MAX

if TYPE_CHECKING:
    from onceflow.engine.execution.gate import EpochAbortFlag
    from onceflow.kafka.client_protocols import TxnProducerProtocol
    from onceflow.kafka.idempotent_producer import NonTransactionalProducer


_SENDS_PER_TURN = 100
"""The number of sends before yielding to the event loop: a few ms of work."""

_QUEUED_RECORDS_MAX = 400_000
_QUEUE_POLL_S = 0.01
"""How often, in seconds, a blocked send checks whether the queue has space again."""


class AcceptedSendResult:
    """The result of a send that an agent makes while it processes an input record.

    Awaiting the result returns immediately, because the commit waits for the delivery instead. The
    reported offset is -1, because the real offset is known only when the transaction ends.
    """

    __slots__ = ("partition", "topic")

    def __init__(self, topic: str, partition: int | None) -> None:
        self.topic = topic
        self.partition = partition

    def result(self) -> RecordMetadata:
        """Return the sent record's metadata.

        The offset is always -1. The partition is -1 too, unless the send specified a partition.
        """
        partition = -1 if self.partition is None else self.partition
        return RecordMetadata(self.topic, partition, TP(self.topic, partition), -1)

    def done(self) -> bool:
        """Return True: the result is known at once."""
        return True

    def add_done_callback(self, callback: Callable[[Any], Any]) -> None:
        """Call ``callback`` with this object immediately, because the result is already known."""
        callback(self)

    def __await__(self) -> Generator[Any, None, RecordMetadata]:
        return self.result()
        yield


class AcceptedSendCache(dict[str, AcceptedSendResult]):
    """Maps each topic to a reusable `AcceptedSendResult`, which is created on first use.

    Sends to a topic that specify no partition all have the same result, so they share one object.
    """

    def __missing__(self, topic: str) -> AcceptedSendResult:
        made = self[topic] = AcceptedSendResult(topic, None)
        return made


@dataclass(slots=True, eq=False)
class PendingSend:
    """An uncommitted send from a timer, task or web view, which has no input record.

    Fields:
        abort_flag: None, unless the sender was handling a value from an in-memory channel.
            The flag then shows whether the transaction that produced the value was aborted.
        position: the partition and offset from the latest delivery report. The transaction
            thread sets it before the commit returns.
        rejection: the broker's error if it rejected the send in the last attempt. The
            transaction thread sets it.
        rejection_count: the number of rejections. The send fails only at the second
            rejection. Brokers reject whole batches, so another record may have caused the
            first rejection.
    """

    topic: str
    key: bytes | None
    value: bytes | None
    partition: int | None
    timestamp_ms: int | None
    headers: Any
    future: asyncio.Future[RecordMetadata]
    abort_flag: EpochAbortFlag | None
    position: tuple[int, int] = (-1, -1)
    rejection: SerializationError | None = None
    rejection_count: int = 0

    def produce(self, transaction: TxnProducerProtocol) -> None:
        """Produce this record in the given transaction.

        Raises:
            ProducerFull: the producer's queue is currently full.
            SerializationError: the record is too large or was rejected twice. Retrying cannot help.
        """
        if self.rejection is not None and self.rejection_count > 1:
            raise self.rejection
        self.rejection = None
        transaction.produce(
            self.topic,
            self.value,
            self.key,
            self.partition,
            self.timestamp_ms,
            self.headers,
            self._on_delivery,
        )

    def _on_delivery(self, error: Any, message: Any) -> None:
        if error is None:
            self.position = (message.partition(), message.offset())
            return
        rejection = classify_error(error, f"send to {self.topic}")
        if isinstance(rejection, SerializationError):
            self.rejection = rejection
            self.rejection_count += 1

    @property
    def is_repeated(self) -> bool:
        """Whether this send is obsolete, because the transaction that caused it was aborted.

        Reprocessing the input will make the same send again.
        """
        return self.abort_flag is not None and self.abort_flag.is_aborted

    @property
    def _is_awaitable(self) -> bool:
        return not (self.future.done() or self.future.get_loop().is_closed())

    def fail(self, error: BaseException) -> None:
        """Complete the send's future with an error."""
        if self._is_awaitable:
            self.future.set_exception(error)

    def resolve(self) -> None:
        """Complete the send's future with the committed partition and offset."""
        if self._is_awaitable:
            partition, offset = self.position
            self.future.set_result(
                RecordMetadata(self.topic, partition, TP(self.topic, partition), offset)
            )


class SendThrottle:
    """Slows down the sends that an app makes outside of agents.

    Attributes:
        outside: the non-transactional producer, whose queue length is checked. It is None until
            that producer has been created.
    """

    def __init__(self, waiting: deque[PendingSend]) -> None:
        self.outside: NonTransactionalProducer | None = None
        self._waiting = waiting
        self._in_turn = 0

    async def throttle(self, sent: asyncio.Future[RecordMetadata]) -> None:
        """Wait if too many sends are pending. Call this after each send, with that send's future.

        If the caller is cancelled during the wait, ``sent`` is cancelled too.
        """
        self._in_turn += 1
        if self._in_turn < _SENDS_PER_TURN:
            return
        self._in_turn = 0
        try:
            await asyncio.sleep(0)
            while self._has_too_many_pending():  # noqa: ASYNC110 - see _QUEUE_POLL_S
                await asyncio.sleep(_QUEUE_POLL_S)
        except asyncio.CancelledError:
            sent.cancel()
            raise

    def _has_too_many_pending(self) -> bool:
        if self.outside is not None and self.outside.queued >= _QUEUED_RECORDS_MAX:
            return True
        # Never wait inside a record: the commit that would end the wait waits for the record.
        return len(self._waiting) >= PENDING_SENDS_MAX // 2 and faust.current_event() is None

    async def retry_while_full[SendResultT](self, send: Callable[[], SendResultT]) -> SendResultT:
        """Repeat ``send`` until the client's queue takes the record."""
        while True:
            await asyncio.sleep(_QUEUE_POLL_S)
            try:
                return send()
            except ProducerFull:
                continue
