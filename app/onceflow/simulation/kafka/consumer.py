"""The simulated ``confluent_kafka.Consumer``."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from confluent_kafka import OFFSET_INVALID, KafkaError, Message, TopicPartition

from onceflow.ids import Partition
from onceflow.simulation.kafka.client import Client
from onceflow.simulation.kafka.fetcher import Fetcher
from onceflow.simulation.kafka.member import Change, ClassicMember, IncrementalMember
from onceflow.simulation.kafka.network import Request, at_once
from onceflow.simulation.kafka.producer import offsets_of

RebalanceCallback = Callable[[Any, list[TopicPartition]], object]

_CLOSE_S_MAX: Final = 5.0
"""How long ``close`` waits for the responses to commits and to leaving the group."""


class AssignableConsumer:
    """The calls of a consumer that concern its partitions and do not involve the group."""

    def __init__(self, client: Client) -> None:
        self.list_topics = client.list_topics
        self._client = client
        self._fetcher = Fetcher(client)
        self._is_read_committed = client.settings.get("isolation.level") != "read_uncommitted"
        self._was_assignment_called = False

    def assign(self, partitions: Iterable[TopicPartition]) -> None:
        """Replace the assignment."""
        self.unassign()
        self.incremental_assign(partitions)

    def unassign(self) -> None:
        """Remove all partitions from the assignment."""
        self._begin_assignment()
        self._fetcher.remove(list(self._fetcher.cursors))

    def incremental_assign(self, partitions: Iterable[TopicPartition]) -> None:
        """Add partitions to the assignment."""
        self._begin_assignment()
        self._fetcher.add({_partition(each): each.offset for each in partitions})

    def incremental_unassign(self, partitions: Iterable[TopicPartition]) -> None:
        """Remove partitions from the assignment."""
        self._begin_assignment()
        self._fetcher.remove(map(_partition, partitions))

    def pause(self, partitions: Iterable[TopicPartition]) -> None:
        """Stop delivering partitions."""
        self._require_open()
        self._fetcher.pause(map(_partition, partitions))

    def resume(self, partitions: Iterable[TopicPartition]) -> None:
        """Deliver paused partitions again."""
        self._require_open()
        self._fetcher.resume(map(_partition, partitions))

    def seek(self, partition: TopicPartition) -> None:
        """Deliver a partition from another offset."""
        self._require_open()
        self._fetcher.seek(_partition(partition), partition.offset)

    def offsets_for_times(
        self, partitions: Iterable[TopicPartition], timeout: float | None = None
    ) -> list[TopicPartition]:
        """Return the first offsets at or after the times that are given in place of offsets."""
        self._require_open()
        times_ms = {_partition(each): each.offset for each in partitions}
        find = partial(self._client.broker.list_offset, is_read_committed=self._is_read_committed)
        handle = at_once(lambda: [TopicPartition(*p, find(p, t)[0]) for p, t in times_ms.items()])
        return self._client.call(self._client.data, "ListOffsets", handle, timeout)

    def _begin_assignment(self) -> None:
        self._require_open()
        self._was_assignment_called = True

    def _require_open(self) -> None:
        if self._client.is_closed:
            raise RuntimeError("Consumer closed")


class Consumer(AssignableConsumer):
    """A consumer that never commits offsets by itself."""

    def __init__(self, client: Client) -> None:
        super().__init__(client)
        self._is_incremental = client.settings.get("group.protocol") == "consumer"
        protocol = IncrementalMember if self._is_incremental else ClassicMember
        self._member = protocol(client, self._queue_change, self._queue_error)
        self._callbacks: dict[Change, RebalanceCallback | None] = {}
        self._errors: deque[Message] = deque()
        client.emit_statistics(self._statistics)

    def subscribe(
        self,
        topics: Iterable[str],
        on_assign: RebalanceCallback | None = None,
        on_revoke: RebalanceCallback | None = None,
        on_lost: RebalanceCallback | None = None,
    ) -> None:
        """Join the group with these topics."""
        self._require_open()
        self._callbacks = {
            Change.ASSIGN: on_assign,
            Change.REVOKE: on_revoke,
            Change.LOSE: on_lost or on_revoke,
        }
        self._member.subscribe(topics)

    def unsubscribe(self) -> None:
        """Leave the group, after the next poll has revoked the partitions."""
        self._require_open()
        self._member.unsubscribe()

    def consume(self, num_messages: int = 1, timeout: float | None = None) -> list[Message]:
        """Serve callbacks until so many messages are there or the timeout has passed."""
        self._require_open()
        client, fetcher = self._client, self._fetcher
        deadline_s = client.deadline(timeout)
        messages: list[Message] = []
        self._member.note_poll()
        while len(messages) < num_messages and client.wait(self._has_work, deadline_s):
            if messages and self._member.is_changing:
                break  # Records must not be returned after their partition's revocation.
            if client.events:
                client.serve()
            elif self._errors:
                messages.append(self._errors.popleft())
            else:
                messages += fetcher.take(num_messages - len(messages))
        self._member.polled_s = client.scheduler.now
        return messages

    def poll(self, timeout: float | None = None) -> Message | None:
        """Serve callbacks until a message is there or the timeout has passed."""
        return next(iter(self.consume(1, timeout)), None)

    def commit(
        self, *, offsets: list[TopicPartition], asynchronous: bool = True
    ) -> list[TopicPartition] | None:
        """Commit offsets. The result of an asynchronous commit is not reported."""
        self._require_open()
        client = self._client
        handle = at_once(client.broker.commit_offsets, self._member.metadata, offsets_of(offsets))
        if asynchronous:

            def done(_: object) -> None:
                client.wake()

            client.coordinator.send(Request("OffsetCommit", handle, done, done))
            return None
        timeout_s = client.seconds("session.timeout.ms", 45_000)
        client.call(client.coordinator, "OffsetCommit", handle, timeout_s)
        return offsets

    def committed(
        self, partitions: Iterable[TopicPartition], timeout: float | None = None
    ) -> list[TopicPartition]:
        """Return committed offsets. A read_committed consumer waits while any is pending."""
        self._require_open()
        client, asked = self._client, [*map(_partition, partitions)]
        offsets = client.broker.offsets[self._member.metadata.group_id]
        handle = (
            partial(offsets.read_stable, asked)
            if self._is_read_committed
            else at_once(offsets.read_latest, asked)
        )
        found = client.call(client.coordinator, "OffsetFetch", handle, timeout)
        rows: list[TopicPartition] = []
        for partition in asked:
            offset, metadata = found.get(partition, (None, ""))
            place = partition.topic, partition.number, OFFSET_INVALID if offset is None else offset
            rows.append(TopicPartition(*place, metadata) if metadata else TopicPartition(*place))
        return rows

    def memberid(self) -> str | None:
        """Return the member id, if the consumer has one."""
        self._require_open()
        return self._member.member_id or None

    def consumer_group_metadata(self) -> bytes:
        """Return the membership, for ``send_offsets_to_transaction``."""
        self._require_open()
        return self._member.metadata.encode()

    def close(self) -> None:
        """Revoke the partitions, leave the group unless the member is static, and disconnect."""
        client = self._client
        if client.is_closed:
            return
        self._member.close()
        client.serve()
        connection = client.coordinator
        client.wait(
            lambda: (
                connection.failed_attempts
                or not connection.is_unanswered("OffsetCommit", "LeaveGroup")
            ),
            client.deadline(_CLOSE_S_MAX),
        )
        self.unassign()
        client.close()

    def _has_work(self) -> bool:
        return bool(self._client.events or self._errors or self._fetcher.chunks)

    def _queue_error(self, error: KafkaError) -> None:
        if self._member.has_failed:
            self._fetcher.suspend()
        self._errors.append(Message(error=error))
        self._client.wake()

    def _queue_change(self, change: Change, partitions: list[Partition]) -> None:
        self._fetcher.suspend()
        self._client.post(self._serve_change, change, partitions)

    def _serve_change(self, change: Change, partitions: list[Partition]) -> None:
        """Call a rebalance callback, and change the assignment if the callback did not."""
        rows = [TopicPartition(*each) for each in partitions]
        callback = self._callbacks[change]
        self._was_assignment_called = False
        try:
            if callback is not None:
                callback(self, rows)
        finally:
            if not self._was_assignment_called:
                self._apply_change(change, rows)
            self._fetcher.unsuspend()
            self._member.finish_change(change, partitions)

    def _apply_change(self, change: Change, rows: list[TopicPartition]) -> None:
        if not self._is_incremental:
            self.assign(rows if change is Change.ASSIGN else [])
        elif change is Change.ASSIGN:
            self.incremental_assign(rows)
        else:
            self.incremental_unassign(r for r in rows if _partition(r) in self._fetcher.cursors)

    def _statistics(self) -> dict[str, Any]:
        group = {"state": "up", "assignment_size": len(self._member.owned or ())}
        return {"type": "consumer", "cgrp": group, **self._fetcher.statistics()}


def _partition(row: TopicPartition) -> Partition:
    return Partition(row.topic, row.partition)
