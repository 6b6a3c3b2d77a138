"""Makes room for a dead letter that exceeds the limit of the producer or of its topic.

A dead letter has more headers than its original, and the input may accept or compress more than the
application's producer. The limits are raised only when a letter needs that. The transaction is then
aborted, and a later attempt sends the letter. Its record is never committed without it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.engine.clients.size_limit_inheritance import RECORD_BYTES_MAX
from onceflow.engine.clients.topic_creation import format_alter_command
from onceflow.engine.clients.topic_durability import try_set_topic_config
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.errors import ConfigError, StaleAttempt, Unreachable
from onceflow.kafka.record_size import TOPIC_LIMIT_CONFIG, measure_record_room_bytes

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.output.sender import OutputRecordSender
    from onceflow.kafka.records import Headers

_REJECTIONS_MAX: Final = 3
"""How often brokers may reject a letter. A new limit takes a moment to reach all of them."""


@dataclass(eq=False)
class DeadLetterRoom:
    """Raises the size limits for dead letters, or stops the worker if it cannot."""

    context: WorkerContext
    clients: KafkaClients
    inbox: CommitEventInbox
    sender: OutputRecordSender

    def __post_init__(self) -> None:
        self._is_raising = False
        """Whether a request for a higher limit of the topic is under way."""

    def try_fit(
        self, origin: str, letter: tuple[bytes | None, bytes | None, Headers], rejections: int
    ) -> bool:
        """Return whether a letter can be sent now. If not, the transaction will be aborted.

        ``letter`` is the key, value and headers for the record at ``origin``. ``rejections`` is
        how often brokers have rejected it.
        """
        limit = self.sender.size_limits[self.context.dead_letter_topic]
        size_bytes = measure_record_room_bytes(*letter)
        is_topic_small = size_bytes > (limit.topic_bytes or size_bytes)
        if rejections > _REJECTIONS_MAX:
            self._stop(origin, size_bytes, "the brokers reject it")
        elif not (limit.describe_excess(*letter) or (rejections and is_topic_small)):
            return True
        elif size_bytes > max(RECORD_BYTES_MAX, limit.producer_bytes):
            self._stop(origin, size_bytes, "kafka.message.max.bytes must also be raised to that")
        else:
            self.clients.allow_record_size(size_bytes)
            limit.raise_producer_limit(size_bytes)
            if (rejections or limit.describe_excess(*letter)) and is_topic_small:
                self._start_raising_topic_limit(origin, size_bytes)
        self.abort(origin)
        return False

    def abort(self, origin: str) -> None:
        """Keep the current transaction from committing the record at ``origin``."""
        reason = f"the dead letter of {origin} needs a higher size limit"
        mark_attempt_uncommittable(self.sender.gate, StaleAttempt(reason))

    def _start_raising_topic_limit(self, origin: str, size_bytes: int) -> None:
        if not self._is_raising:
            self._is_raising = True
            self.inbox.spawn(self._raise_topic_limit(origin, size_bytes))

    async def _raise_topic_limit(self, origin: str, size_bytes: int) -> None:
        topic = self.context.dead_letter_topic
        wanted = {TOPIC_LIMIT_CONFIG: str(size_bytes)}
        try:
            if refusal := await try_set_topic_config(self.clients, topic, wanted):
                self._stop(origin, size_bytes, f"this worker may not raise the limit: {refusal}")
            else:
                self.sender.size_limits[topic].set_topic_limit(size_bytes)
        except Unreachable as error:  # The next attempt asks again.
            self.context.transient_errors.record(error)
        finally:
            self._is_raising = False

    def _stop(self, origin: str, size_bytes: int, reason: str) -> None:
        topic = self.context.dead_letter_topic
        command = format_alter_command(topic, {TOPIC_LIMIT_CONFIG: str(size_bytes)})
        self.context.fail(
            ConfigError(
                f"The record {origin} has failed, and its dead letter needs up to {size_bytes} "
                f"bytes in {topic} ({reason}). The record was not committed, and is processed "
                f"again after a restart. See 'onceflow docs size-limits'. Run: {command}"
            )
        )
