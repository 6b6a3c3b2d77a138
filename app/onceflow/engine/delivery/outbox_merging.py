"""Sends the small outbox messages of consecutive records as one Kafka record.

A message that is held back counts as sent: it is admitted like a send, adds to the size of the
epoch, and leaves through the epoch's producer, which drops it in shadow mode. It has no rollback
point, like any send to a chosen partition. If its record fails, the epoch is aborted, so no
rollback can take the rows of other records with it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from onceflow.engine.execution.record_event import current_record
from onceflow.engine.execution.side_effect_guard import (
    SEND,
    admit_send_or_write,
    mark_attempt_uncommittable,
)
from onceflow.environment import env
from onceflow.errors import SerializationError, StaleAttempt

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.output.sender import OutputRecordSender
    from onceflow.sinks.merging import MergingSink

MERGED_BYTES_MAX = 64 * 1024
"""The size of a merged message. Larger ones save no time, and enlarge the polls of the outbox."""


@dataclass(slots=True)
class _HeldMessages:
    messages: list[bytes] = field(default_factory=list[bytes])
    size_bytes: int = 0


class OutboxMessageMerger:
    """Holds back the messages of one sink, until they fill a Kafka record or the epoch ends.

    Fields:
        held: The messages of the open epoch that the producer lacks, by outbox partition.
    """

    def __init__(
        self,
        clients: KafkaClients,
        sender: OutputRecordSender,
        sink: MergingSink,
        topic: str,
        key: bytes,
    ) -> None:
        self.held: dict[int, _HeldMessages] = {}
        self._clients = clients
        self._sender = sender
        self._sink = sink
        self._topic = topic
        self._key = key

    def send(self, number: int, message: bytes) -> None:
        """Add a message of the current record to the epoch, or raise as any send does."""
        sender, topic, record = self._sender, self._topic, current_record()
        admit_send_or_write(sender.gate, record, SEND, topic)
        room_bytes = min(MERGED_BYTES_MAX, sender.size_limits[topic].safe_bytes) - len(message)
        # After a rejection by a broker, a wrapper of the producer traces each send to its record.
        is_observed = sender.transaction is not self._clients.transaction or sender.announce
        if room_bytes < 0 or is_observed or record is None:
            self._flush_partition(number)
            sender.send(topic, self._key, message, number)
            return
        held = self.held.get(number)
        if held is None or held.size_bytes > room_bytes:
            self._flush_partition(number)
            held = self.held[number] = _HeldMessages()
        sender.sent += 1
        sender.sent_bytes += len(message)
        held.size_bytes += len(message)
        held.messages.append(message)

    def flush(self) -> None:
        """Produce all held messages, or raise `StaleAttempt` and prevent the commit."""
        for number in [*self.held]:
            self._flush_partition(number)

    def _flush_partition(self, number: int) -> None:
        if (held := self.held.get(number)) is None:
            return
        sender, reason = self._sender, "the transaction has failed"
        try:
            if sender.gate.rejected is None and self._try_produce(number, held.messages):
                del self.held[number]
                return
        except SerializationError as error:  # The topic's size limit was lowered meanwhile.
            reason = str(error)
        except Exception as error:  # The current record is not at fault.
            mark_attempt_uncommittable(sender.gate, error)
            sender.on_send_lost(error)
            raise
        failure = StaleAttempt(f"The records with rows for {self._topic} are reprocessed: {reason}")
        mark_attempt_uncommittable(sender.gate, failure)
        raise failure

    def _try_produce(self, number: int, messages: list[bytes]) -> bool:
        sender, topic = self._sender, self._topic
        if len(messages) > 1:
            env.reach("outbox_merge")
        for message in self._sink.merge_messages(messages):
            if sender.transaction is None or not sender.produce(
                sender.transaction, topic, message, self._key, None, at=(number, None)
            ):
                return False
            sender.count_engine_send(topic, len(self._key))
        return True
