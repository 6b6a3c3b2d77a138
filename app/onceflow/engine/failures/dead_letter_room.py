"""Makes room for a dead letter that exceeds the limit of the producer or of its topic.

A dead letter has more headers than its original, and the input may accept or compress more than the
application's producer. The limits are raised only when a letter needs that. If the worker may not
raise them, the letter waits until an operator has. Its record is never committed without it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from onceflow.engine.clients.size_limit_inheritance import RECORD_BYTES_MAX
from onceflow.engine.clients.topic_correction import try_set_topic_config
from onceflow.engine.clients.topic_creation import format_alter_command
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.errors import OnceflowError, StaleAttempt
from onceflow.kafka.record_size import TOPIC_LIMIT_CONFIG, measure_record_room_bytes
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.output.sender import OutputRecordSender
    from onceflow.ids import Partition
    from onceflow.kafka.records import Headers

log = EventLogger(__name__)

type DeadLetterContents = tuple[bytes | None, bytes | None, Headers]
"""The key, value and headers of a dead letter."""

REJECTIONS_MAX: Final = 3
"""How often brokers may reject a letter before it waits. A new limit reaches them one by one."""

ROOM_RETRY_S: Final = 10.0
"""How often a worker tries again to make room for a waiting letter."""

_PRODUCER_POLL_S: Final = 0.5
"""How often a worker checks whether a producer with a higher limit has taken over."""


class DeadLetterTooLarge(StaleAttempt):
    """A failed record of ``partition`` has no dead letter yet. ``wait`` returns once it may fit."""

    def __init__(
        self, message: str, partition: Partition, wait: Callable[[], Awaitable[None]]
    ) -> None:
        super().__init__(message)
        self.partition = partition
        self.wait = wait


@dataclass(eq=False)
class DeadLetterRoom:
    """Raises the size limits for dead letters, or waits until an operator does."""

    context: WorkerContext
    clients: KafkaClients
    inbox: CommitEventInbox
    sender: OutputRecordSender

    def __post_init__(self) -> None:
        self._raising = asyncio.Lock()

    def try_fit(
        self, partition: Partition, offset: int, letter: DeadLetterContents, rejections: int
    ) -> bool:
        """Return whether a record's letter can be sent now. If not, the transaction is aborted.

        ``rejections`` is how often brokers have rejected the letter.
        """
        limit = self.sender.size_limits[self.context.dead_letter_topic]
        size_bytes = measure_record_room_bytes(*letter)
        is_topic_small = size_bytes > (limit.topic_bytes or size_bytes)
        is_suspected = bool(rejections) and is_topic_small
        if rejections <= REJECTIONS_MAX and not (is_suspected or limit.describe_excess(*letter)):
            return True
        self._raise_producer_limit(size_bytes)
        if rejections > REJECTIONS_MAX:
            wait = partial(self._wait_after_rejections, partition, offset, size_bytes)
        elif is_suspected or limit.describe_excess(*letter):
            wait = partial(self._wait_for_topic, partition, offset, letter, rejections)
        else:
            self.abort()
            return False
        message = self._describe_wait(partition, offset, size_bytes)
        mark_attempt_uncommittable(self.sender.gate, DeadLetterTooLarge(message, partition, wait))
        return False

    def abort(self) -> None:
        """Keep the current transaction from committing, so that the next has a higher limit."""
        reason = StaleAttempt("a dead letter needs a producer with a higher size limit")
        mark_attempt_uncommittable(self.sender.gate, reason)

    async def make_room(
        self, partition: Partition, offset: int, letter: DeadLetterContents
    ) -> None:
        """Return once a letter can be sent whose record is no input of the transaction."""
        size_bytes = measure_record_room_bytes(*letter)
        self._raise_producer_limit(size_bytes)
        await self._wait_for_topic(partition, offset, letter, 0)
        while self.clients.has_limited_producer:
            if self.inbox.is_open:  # An idle worker would keep its transaction.
                self.abort()
                self.inbox.on_send_rejected(self.sender.gate.rejected or StaleAttempt())
            await asyncio.sleep(_PRODUCER_POLL_S)

    def _raise_producer_limit(self, size_bytes: int) -> None:
        if size_bytes <= RECORD_BYTES_MAX:
            self.clients.allow_record_size(size_bytes)
            self.sender.size_limits[self.context.dead_letter_topic].raise_producer_limit(size_bytes)

    async def _wait_after_rejections(
        self, partition: Partition, offset: int, size_bytes: int
    ) -> None:
        """Pause before the next try. Only a send can show whether the brokers accept the letter."""
        self._report(partition, offset, size_bytes, "the brokers reject it")
        await asyncio.sleep(ROOM_RETRY_S)

    async def _wait_for_topic(
        self, partition: Partition, offset: int, letter: DeadLetterContents, rejections: int
    ) -> None:
        limit = self.sender.size_limits[self.context.dead_letter_topic]
        size_bytes = measure_record_room_bytes(*letter)
        while rejections or limit.describe_excess(*letter):
            if size_bytes > max(RECORD_BYTES_MAX, limit.producer_bytes):
                error = "kafka.message.max.bytes must also be raised to that, with a restart"
            elif (refusal := await self._try_raise_topic_limit(size_bytes)) is None:
                return
            elif rejections or limit.describe_excess(*letter):
                error = f"this worker could not raise the limit: {refusal}"
            else:
                return
            self._report(partition, offset, size_bytes, error)
            await asyncio.sleep(ROOM_RETRY_S)

    async def _try_raise_topic_limit(self, size_bytes: int) -> OnceflowError | None:
        """Raise the limit unless another worker or an operator has. Return why that failed.

        Kafka has no conditional update. If two workers write at the same moment and the lower
        limit stays, the other worker's letter is rejected, and that worker raises it again.
        """
        topic = self.context.dead_letter_topic
        limit = self.sender.size_limits[topic]
        async with self._raising:
            try:
                config = (await self.clients.admin.fetch_topic_configs([topic]))[topic]
                limit_bytes = int(config.get(TOPIC_LIMIT_CONFIG, 0))
                limit.set_topic_limit(limit_bytes or limit.topic_bytes)
                if limit_bytes < size_bytes:
                    wanted = {TOPIC_LIMIT_CONFIG: str(size_bytes)}
                    if refusal := await try_set_topic_config(self.clients, topic, wanted):
                        return refusal
                    limit.set_topic_limit(size_bytes)
            except OnceflowError as error:
                return error
        return None

    def _describe_wait(self, partition: Partition, offset: int, size_bytes: int) -> str:
        return (
            f"The dead letter of {partition.topic}[{partition.number}] offset {offset} needs up to "
            f"{size_bytes} bytes in {self.context.dead_letter_topic}, and waits for that limit. "
            "No data is lost. See 'onceflow docs size-limits#large-dead-letters'. Run: "
            f"{self._format_command(size_bytes)}"
        )

    def _format_command(self, size_bytes: int) -> str:
        wanted = {TOPIC_LIMIT_CONFIG: str(size_bytes)}
        return format_alter_command(self.context.dead_letter_topic, wanted)

    def _report(self, partition: Partition, offset: int, size_bytes: int, error: str) -> None:
        log.error(
            LogEvent.DEAD_LETTER_TOO_LARGE,
            topic=partition.topic,
            partition=partition.number,
            offset=offset,
            error=f"the dead letter needs up to {size_bytes} bytes; {error}",
            action=self._format_command(size_bytes),
        )
