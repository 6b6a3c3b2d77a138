"""Makes room for a dead letter or a late record that exceeds the producer's or its topic's limit.

Such a record has more headers than its original, and the input may accept or compress more than the
application's producer. The limits are raised only when a record needs that. If the worker may not
raise them, the record waits until an operator has. Its input is never committed without it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from onceflow.engine.clients.size_limit_inheritance import RECORD_BYTES_MAX
from onceflow.engine.clients.topic_correction import try_set_topic_config
from onceflow.engine.clients.topic_creation import format_alter_command
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.errors import OnceflowError, StaleAttempt
from onceflow.kafka.record_size import (
    TOPIC_LIMIT_CONFIG,
    RecordContents,
    measure_record_room_bytes,
)
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.execution.stream_reader import InFlightBatch
    from onceflow.engine.output.sender import OutputRecordSender
    from onceflow.ids import Partition

log = EventLogger(__name__)

REJECTIONS_MAX: Final = 3
"""How often brokers may reject a letter before it waits. A new limit reaches them one by one."""

ROOM_RETRY_S: Final = 10.0
"""How often a worker tries again to make room for a waiting record."""

_PRODUCER_POLL_S: Final = 0.5
"""How often a worker checks whether a producer with a higher limit has taken over."""


class QueueLimitTooLow(StaleAttempt):
    """A record of ``partition`` does not fit its queue yet. ``wait`` returns once it may fit.

    ``batch`` is set for a late record, which may come from a callback instead of an input.
    """

    def __init__(
        self,
        message: str,
        partition: Partition,
        wait: Callable[[], Awaitable[None]],
        batch: InFlightBatch | None,
    ) -> None:
        super().__init__(message)
        self.partition = partition
        self.wait = wait
        self.batch = batch


@dataclass(eq=False)
class QueueRoom:
    """Raises the size limits for the records of a queue, or waits until an operator does.

    Fields:
        late_topic: the default late topic, if that is the queue instead of the dead-letter topic.
    """

    context: WorkerContext
    sender: OutputRecordSender
    late_topic: str | None = None

    def __post_init__(self) -> None:
        self._subject = "late record" if self.late_topic else "dead letter"

    @property
    def _clients(self) -> KafkaClients:
        return self.sender.topic_creator.clients

    @property
    def _topic(self) -> str:
        return self.late_topic or self.context.dead_letter_topic

    def try_fit(
        self,
        partition: Partition,
        offset: int,
        record: RecordContents,
        rejections: int = 0,
        batch: InFlightBatch | None = None,
    ) -> bool:
        """Return whether a record can be sent now. If not, the transaction is aborted.

        ``partition`` and ``offset`` are those of its original, and ``rejections`` is how often
        brokers have rejected the record.
        """
        limit = self.sender.size_limits[self._topic]
        size_bytes = measure_record_room_bytes(*record)
        is_topic_small = size_bytes > (limit.topic_bytes or size_bytes)
        is_suspected = bool(rejections) and is_topic_small
        if rejections <= REJECTIONS_MAX and not (is_suspected or limit.describe_excess(*record)):
            return True
        self._raise_producer_limit(size_bytes)
        if rejections > REJECTIONS_MAX:
            wait = partial(self._wait_after_rejections, partition, offset, size_bytes)
        elif is_suspected or limit.describe_excess(*record):
            wait = partial(self._wait_for_topic, partition, offset, record, rejections)
        else:
            self.abort()
            return False
        message = self._describe_wait(partition, offset, size_bytes)
        error = QueueLimitTooLow(message, partition, wait, batch)
        mark_attempt_uncommittable(self.sender.gate, error)
        return False

    def abort(self) -> None:
        """Keep the current transaction from committing, so that the next has a higher limit."""
        reason = StaleAttempt(f"a {self._subject} needs a producer with a higher size limit")
        mark_attempt_uncommittable(self.sender.gate, reason)

    async def make_room(
        self, partition: Partition, offset: int, record: RecordContents, inbox: CommitEventInbox
    ) -> None:
        """Return once a record can be sent whose original is no input of the transaction."""
        size_bytes = measure_record_room_bytes(*record)
        self._raise_producer_limit(size_bytes)
        await self._wait_for_topic(partition, offset, record, 0)
        while self._clients.has_limited_producer:
            if inbox.is_open:  # An idle worker would keep its transaction.
                self.abort()
                inbox.on_send_rejected(self.sender.gate.rejected or StaleAttempt())
            await asyncio.sleep(_PRODUCER_POLL_S)

    def _raise_producer_limit(self, size_bytes: int) -> None:
        if size_bytes <= RECORD_BYTES_MAX:
            self._clients.allow_record_size(size_bytes)
            self.sender.size_limits[self._topic].raise_producer_limit(size_bytes)

    async def _wait_after_rejections(
        self, partition: Partition, offset: int, size_bytes: int
    ) -> None:
        """Pause before the next try. Only a send can show whether the brokers accept the record."""
        self._report(partition, offset, size_bytes, "the brokers reject it")
        await asyncio.sleep(ROOM_RETRY_S)

    async def _wait_for_topic(
        self, partition: Partition, offset: int, record: RecordContents, rejections: int
    ) -> None:
        limit = self.sender.size_limits[self._topic]
        size_bytes = measure_record_room_bytes(*record)
        while rejections or limit.describe_excess(*record):
            if size_bytes > max(RECORD_BYTES_MAX, limit.producer_bytes):
                error = "kafka.message.max.bytes must also be raised to that, with a restart"
            elif (refusal := await self._try_raise_topic_limit(size_bytes)) is None:
                return
            elif rejections or limit.describe_excess(*record):
                error = f"this worker could not raise the limit: {refusal}"
            else:
                return
            self._report(partition, offset, size_bytes, error)
            await asyncio.sleep(ROOM_RETRY_S)

    async def _try_raise_topic_limit(self, size_bytes: int) -> OnceflowError | None:
        """Raise the limit unless another worker or an operator has. Return why that failed.

        Kafka has no conditional update. If two workers write at the same moment and the lower
        limit stays, the other worker's record is rejected, and that worker raises it again.
        """
        topic = self._topic
        limit = self.sender.size_limits[topic]
        async with self.sender.topic_creator.raising_limit:
            try:
                config = (await self._clients.admin.fetch_topic_configs([topic]))[topic]
                limit_bytes = int(config.get(TOPIC_LIMIT_CONFIG, 0))
                limit.set_topic_limit(limit_bytes or limit.topic_bytes)
                if limit_bytes < size_bytes:
                    wanted = {TOPIC_LIMIT_CONFIG: str(size_bytes)}
                    if refusal := await try_set_topic_config(self._clients, topic, wanted):
                        return refusal
                    limit.set_topic_limit(size_bytes)
            except OnceflowError as error:
                return error
        return None

    def _describe_wait(self, partition: Partition, offset: int, size_bytes: int) -> str:
        return (
            f"The {self._subject} of {partition.topic}[{partition.number}] offset {offset} needs "
            f"up to {size_bytes} bytes in {self._topic}, and waits for that limit. "
            "No data is lost. See 'onceflow docs size-limits#large-dead-letters'. Run: "
            f"{self._format_command(size_bytes)}"
        )

    def _format_command(self, size_bytes: int) -> str:
        wanted = {TOPIC_LIMIT_CONFIG: str(size_bytes)}
        return format_alter_command(self.sender.topic_creator.brokers, self._topic, wanted)

    def _report(self, partition: Partition, offset: int, size_bytes: int, error: str) -> None:
        keys: dict[str, Any] = {
            "topic": partition.topic,
            "partition": partition.number,
            "offset": offset,
            "error": f"the {self._subject} needs up to {size_bytes} bytes; {error}",
            "action": self._format_command(size_bytes),
        }
        if self.late_topic:
            log.error(LogEvent.LATE_RECORD_TOO_LARGE, **keys)
        else:
            log.error(LogEvent.DEAD_LETTER_TOO_LARGE, **keys)
