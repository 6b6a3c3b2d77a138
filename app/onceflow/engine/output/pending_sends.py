"""The results of sends: `Accepted` if a send is made for a record, else a `PendingSend`.

Pending sends come from tasks, timers, commands and loaders. They wait for a commit or in the
client's queue, both of which have bounds, and awaiting one need not yield to the event loop. So
`Pace` slows them down. The sends of agents are bounded by their epoch.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

import faust
from faust.types import TP
from faust.types.tuples import RecordMetadata

from onceflow.errors import SerializationError
from onceflow.kafka.errors import ProducerFull, classify
from onceflow.limits import PENDING_SENDS_MAX

if TYPE_CHECKING:
    from onceflow.engine.execution.gate import EpochFate
    from onceflow.kafka.idempotent_producer import PlainProducer
    from onceflow.kafka.producer import TransactionalProducer


Sent = TypeVar("Sent")
_SENDS_IN_TURN = 100
"""Sends before the event loop gets a turn: some milliseconds."""

_QUEUED_RECORDS_MAX = 400_000
_ROOM_POLL_S = 0.01
"""Polled, because nothing signals that the queue has room again."""


class Accepted:
    """The result of a send made for a record: it is in the record's epoch.

    Awaiting it returns at once, because the commit itself waits for the record. The offset is -1:
    the real one is known only when the epoch is over.
    """

    __slots__ = ("partition", "topic")

    def __init__(self, topic: str, partition: int | None) -> None:
        self.topic = topic
        self.partition = partition

    def result(self) -> RecordMetadata:
        """Return the metadata that is known before the commit."""
        partition = -1 if self.partition is None else self.partition
        return RecordMetadata(self.topic, partition, TP(self.topic, partition), -1)

    def done(self) -> bool:
        """Return True: the result is known at once."""
        return True

    def add_done_callback(self, callback: Callable[[Any], Any]) -> None:
        """Call ``callback`` with this object at once."""
        callback(self)

    def __await__(self) -> Generator[Any, None, RecordMetadata]:
        return self.result()
        yield


class AcceptedByTopic(dict[str, Accepted]):
    """The result of sends to a topic: one serves all whose partition the key chooses."""

    def __missing__(self, topic: str) -> Accepted:
        made = self[topic] = Accepted(topic, None)
        return made


@dataclass(slots=True, eq=False)
class PendingSend:
    """A send without a record (timer, task, web view), until it is committed.

    Fields:
        fate: of the record that caused it by a value on a channel in memory, if one did.
        place: partition and offset of its last delivery; set by the transaction thread before the
            commit that makes them final returns.
        refused: why a broker refused it in the last attempt; set likewise.
        refusals: how often that happened. Brokers refuse whole batches, so that another record may
            have caused the first refusal; after the second one the send fails.
    """

    topic: str
    key: bytes | None
    value: bytes | None
    partition: int | None
    timestamp_ms: int | None
    headers: Any
    future: asyncio.Future[RecordMetadata]
    fate: EpochFate | None
    place: tuple[int, int] = (-1, -1)
    refused: SerializationError | None = None
    refusals: int = 0

    def produce(self, transaction: TransactionalProducer) -> None:
        """Add it to the transaction.

        Raises:
            ProducerFull: the queue is full at this moment.
            SerializationError: it is too large, or was refused twice; only its sender can correct
                it.
        """
        if self.refused is not None and self.refusals > 1:
            raise self.refused
        self.refused = None
        transaction.produce(
            self.topic,
            self.value,
            self.key,
            self.partition,
            self.timestamp_ms,
            self.headers,
            self._delivered,
        )

    def _delivered(self, error: Any, message: Any) -> None:
        if error is None:
            self.place = (message.partition(), message.offset())
            return
        refused = classify(error, f"send to {self.topic}")
        if isinstance(refused, SerializationError):
            self.refused = refused
            self.refusals += 1

    @property
    def is_repeated(self) -> bool:
        """Whether the record that caused it is replayed, and causes it again."""
        return self.fate is not None and self.fate.is_aborted

    @property
    def _is_awaitable(self) -> bool:
        return not (self.future.done() or self.future.get_loop().is_closed())

    def fail(self, error: BaseException) -> None:
        """Complete its future with an error."""
        if self._is_awaitable:
            self.future.set_exception(error)

    def resolve(self) -> None:
        """Complete its future with the committed partition and offset."""
        if self._is_awaitable:
            partition, offset = self.place
            self.future.set_result(
                RecordMetadata(self.topic, partition, TP(self.topic, partition), offset)
            )


class Pace:
    """Slows down one app's sends outside of agents.

    ``outside`` is the producer of sends outside of transactions, once there is one.
    """

    def __init__(self, waiting: deque[PendingSend]) -> None:
        self.outside: PlainProducer | None = None
        self._waiting = waiting
        self._in_turn = 0

    async def keep(self, sent: asyncio.Future[RecordMetadata]) -> None:
        """Yield to the event loop after some sends; wait while too many are pending.

        A caller that is cancelled meanwhile gives up what it has ``sent``.
        """
        self._in_turn += 1
        if self._in_turn < _SENDS_IN_TURN:
            return
        self._in_turn = 0
        try:
            await asyncio.sleep(0)
            while self._is_crowded():  # noqa: ASYNC110 - see _ROOM_POLL_S
                await asyncio.sleep(_ROOM_POLL_S)
        except asyncio.CancelledError:
            sent.cancel()
            raise

    def _is_crowded(self) -> bool:
        if self.outside is not None and self.outside.queued >= _QUEUED_RECORDS_MAX:
            return True
        # Never wait inside a record: the commit that would end the wait waits for the record.
        return len(self._waiting) >= PENDING_SENDS_MAX // 2 and faust.current_event() is None

    async def until_room(self, send: Callable[[], Sent]) -> Sent:
        """Repeat ``send`` until the client's queue takes the record."""
        while True:
            await asyncio.sleep(_ROOM_POLL_S)
            try:
                return send()
            except ProducerFull:
                continue
