"""Copies the outbox messages that a sink has rejected to the dead-letter queue."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.delivery.outbox_delivery_state import OutboxState
from onceflow.engine.failures.dead_letters import ROWS, SINK, build_dead_letter_headers
from onceflow.engine.failures.queue_room import (
    ROOM_RETRY_S,
    QueueRoom,
)
from onceflow.errors import (
    OutsideRecord,
    SerializationError,
)
from onceflow.ids import Partition, is_same_topic
from onceflow.limits import (
    DEAD_LETTER_HEADER_BYTES_MAX,
    OUTBOX_UNTOLD_MAX,
)
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.redaction import redact_text
from onceflow.public_names import repr_error
from onceflow.sinks.outbox import RefusedMessage
from onceflow.sinks.sql_outbox import outbox_message_to_json
from onceflow.text_sanitizing import encode_utf8

if TYPE_CHECKING:
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.output.sender import OutputRecordSender
    from onceflow.kafka.record_size import RecordContents

log = EventLogger(__name__)


class OutboxDeadLetterSender:
    """Copies outbox messages to the dead-letter topic if the sink's database rejected them.

    1. The database stores each rejected message exactly once, in table ``onceflow_refused``.
    2. This class sends a copy to the dead-letter topic, in the next Kafka transaction.
    3. After the commit, it marks the stored message as sent.

    The transaction of step 2 also records the message's offset (`OutboxCheckpointStore`). So no
    second copy is sent after a crash before step 3, or if the database loses the mark.

    The copy has the original key and value. To retry the message, send the copy to the topic
    and partition that its headers specify. A copy that is too large waits for room, and
    the others pass it.
    """

    def __init__(
        self,
        context: WorkerContext,
        sender: OutputRecordSender,
        outbox: OutboxState,
        inbox: CommitEventInbox,
        can_send: Callable[[], bool] = lambda: True,
    ) -> None:
        self._can_send = can_send
        self.context = context
        self.sender = sender
        self.outbox = outbox
        self._inbox = inbox
        self._room = QueueRoom(context, sender)
        self._awaiting_room: set[tuple[str, int, int]] = set()
        self._needs_rescan = False
        self._sent: dict[tuple[str, int, int], tuple[RefusedMessage, asyncio.Future[Any]]] = {}
        """The dead-letter records that were sent, but whose commit is not yet confirmed.

        The key is the rejected message's position in the outbox topic. The sender does not wait
        for the Kafka commit, so it needs this dict to avoid sending a record twice. The dict has
        at most ``OUTBOX_UNTOLD_MAX`` entries.
        """

    def request_rescan(self) -> None:
        """Make the next `copy_rejected_messages` call query the database for rejected messages.

        Call this method when there may be new rejected messages. Otherwise the query is skipped.
        """
        self._needs_rescan = True

    async def copy_rejected_messages(self) -> None:
        """Copy outbox messages that the sink rejected to the dead-letter topic.

        The sink's database keeps the rejected messages, and marks those that have been
        copied. A copy counts only once Kafka has committed it. So each call takes two steps:

        1. Check the copies from earlier calls. Mark each message whose copy has committed.
        2. Send copies of the unmarked messages, unless a copy is already awaiting its commit.

        Raises:
            ParticipantUnavailable: the database did not respond; try again.
        """
        await self._mark_committed_copies()
        capacity = OUTBOX_UNTOLD_MAX - len(self._sent)
        if not self._needs_rescan or self.context.is_stopping or capacity <= 0:
            return
        outbox = self.outbox
        # Query only our partitions: the result has a size limit, and other partitions could fill
        # it.
        found = await outbox.call_sink(outbox.sink.untold, outbox.partition_numbers)
        busy = self._sent.keys() | self._awaiting_room
        unsent = [each for each in found if each.place not in busy]
        copied = [each for each in unsent if self._has_committed_copy(each)]
        if copied:
            await outbox.call_sink(outbox.sink.told, copied)
        waiting = [each for each in unsent if each not in copied]
        if waiting and not self._can_send():
            return
        try:
            for message in waiting[:capacity]:
                self._send_dead_letter(message)
        except OutsideRecord:
            # Too many sends wait for a commit; these can wait longer.
            return
        is_complete = len(found) < OUTBOX_UNTOLD_MAX and len(waiting) <= capacity
        if is_complete or not (self._sent or copied):
            self._needs_rescan = False

    def withdraw_aborted_copies(self) -> None:
        """Keep an aborted transaction's copies out of the next one, which may lack the partition.

        A copy that a broker has rejected stays queued, so that its second rejection ends it.
        """
        aborted = {each.future: each for each in self.sender.in_epoch if each.rejection is None}
        for place, (_, future) in list(self._sent.items()):
            if future in aborted:
                self.sender.in_epoch.remove(aborted[future])
                del self._sent[place]
                self.request_rescan()

    def _has_committed_copy(self, message: RefusedMessage) -> bool:
        index = self.outbox.checkpoints.find_dead_lettered(message.number, [message.offset])
        return index is not None and is_same_topic(message.topic_id, self.outbox.topic_id)

    def list_copies_in_transaction(self) -> list[tuple[int, int]]:
        """Return the partition number and offset of each message that this transaction copies."""
        if not self._sent:
            return []
        futures = {each.future for each in self.sender.in_epoch}
        return [
            (message.number, message.offset)
            for message, future in self._sent.values()
            if future in futures and is_same_topic(message.topic_id, self.outbox.topic_id)
        ]

    async def _mark_committed_copies(self) -> None:
        """Mark rejected messages as copied, once Kafka has committed their dead-letter records.

        The mark is stored in the sink's database, so that the message is not copied again. If a
        send failed, the error is logged and the message stays unmarked. A later scan for rejected
        messages then finds it again.
        """
        done = {place: each for place, each in self._sent.items() if each[1].done()}
        committed: list[RefusedMessage] = []
        for message, future in done.values():
            error = None if future.cancelled() else future.exception()
            if error is None and not future.cancelled():
                committed.append(message)
                continue
            self._rescan_later()
            log.error(
                LogEvent.OUTBOX_REFUSED,
                sink=self.outbox.sink.name,
                topic=self.outbox.topic,
                partition=message.number,
                offset=message.offset,
                error=repr_error(error),
                meaning="the rejected row is stored in the table onceflow_refused of the target "
                "database; its copy may not have reached the dead-letter queue, and will be sent "
                "again",
            )
        if committed:
            await self.outbox.call_sink(self.outbox.sink.told, committed)
        for place in done:
            del self._sent[place]

    def _rescan_later(self) -> None:
        asyncio.get_running_loop().call_later(ROOM_RETRY_S, self.request_rescan)

    async def _make_room(self, message: RefusedMessage, letter: RecordContents) -> None:
        partition = Partition(self.outbox.topic, message.number)
        await self._room.make_room(partition, message.offset, letter, self._inbox)
        self._awaiting_room.remove(message.place)
        self.request_rescan()

    def _send_dead_letter(self, message: RefusedMessage) -> None:
        """Send a message's copy, unless it is too large. A later scan then finds it again."""
        outbox = self.outbox
        partition = Partition(outbox.topic, message.number)
        error = redact_text(message.error)
        headers = build_dead_letter_headers(
            partition, message.offset, [(SINK, outbox.sink.name)], error
        )
        rows = outbox_message_to_json(message.message).decode()
        topic, key, value = self.context.dead_letter_topic, outbox.identity, message.message
        describe_excess = self.sender.size_limits[topic].describe_excess
        whole = [*headers, (ROWS, encode_utf8(rows, slice(DEAD_LETTER_HEADER_BYTES_MAX)))]
        if describe_excess(key, value, whole):
            whole[-1] = ROWS, b""  # The header marks a letter that has the message.
            if describe_excess(key, value, whole):
                if message.place not in self._awaiting_room:
                    self._awaiting_room.add(message.place)
                    self._inbox.spawn(self._make_room(message, (key, value, whole)))
                return
        try:
            sent: Any = self.sender.send(topic, key, value, headers=whole)
        except SerializationError:  # This transaction's producer still has the lower limit.
            self._rescan_later()
        else:
            self._sent[message.place] = message, asyncio.ensure_future(sent)
