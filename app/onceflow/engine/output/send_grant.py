"""The short path of a send that has only a key and a value.

`side_effect_guard` explains why a grant cannot become stale.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from typing import TYPE_CHECKING, Any

from onceflow.engine.execution.record_event import RecordEvent, get_current_ref
from onceflow.engine.output.pending_sends import AcceptedSendResult
from onceflow.kafka.errors import ProducerFull

if TYPE_CHECKING:
    from onceflow.engine.output.sender import OutputRecordSender
    from onceflow.engine.serde.topic_codecs import TopicCodecs


class SendGrant:
    """What the first send has established about a topic object: its codecs need no preparation.

    Attributes:
        topics: The names of the topic object, which a program can change. There is exactly one.
        result: The result of every send that `try_send` accepts.
    """

    __slots__ = ("_sender", "_size_limit", "codecs", "result", "topic", "topics")

    def __init__(
        self, sender: OutputRecordSender, topics: Sequence[str], codecs: TopicCodecs
    ) -> None:
        self.topics, self.topic, self.codecs = copy(topics), topics[0], codecs
        self.result = AcceptedSendResult(self.topic, None)
        self._sender = sender
        self._size_limit = sender.size_limits[self.topic]  # It is updated in place.

    def try_send(self, key: bytes | None, value: bytes | None) -> bool:
        """Produce a record if `OutputRecordSender.send` would do nothing else with it.

        Otherwise return False, with nothing sent. The caller must be on the worker's thread.
        """
        sender, topic, reference = self._sender, self.topic, get_current_ref(None)
        record: Any = reference and reference()
        gate, transaction = sender.gate, sender.transaction
        if not (
            record.__class__ is RecordEvent
            and topic not in sender.timestamps.inheriting_topics
            and topic not in sender.sort_keys.topics
            and topic in record.channel.output_topics
            and record.live
            and record.batch.attempt_id is gate.attempt_id
            and not (gate.is_committing or gate.is_read_only or gate.undo)
            and transaction is not None
            and topic in sender.existing
            and sender.announce is None
            and sender.delivery_override.get(None) is None
            and type(value) is bytes
            and (type(key) is bytes or (key is None and topic not in sender.compacted))
            and (size_bytes := len(value) + len(key or b"")) <= self._size_limit.safe_bytes
        ):
            return False
        record.has_effects = True
        try:
            transaction.produce(topic, value, key, None, None, None)
        except ProducerFull:
            return False
        except Exception as error:
            sender.report_producer_error(error)
            raise
        sender.sent += 1
        sender.sent_bytes += size_bytes
        sender.produced[topic] = sender.produced.get(topic, 0) + 1
        return True
