"""The simulated ``confluent_kafka.Consumer``."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, Literal

from confluent_kafka import OFFSET_INVALID, KafkaError, Message, TopicPartition

from onceflow.ids import Partition
from onceflow.simulation.kafka.client_base import SimulatedClientCore
from onceflow.simulation.kafka.consumer_membership import (
    ClassicProtocolMembership,
    IncrementalProtocolMembership,
    RebalanceCallbackKind,
)
from onceflow.simulation.kafka.fetcher import Fetcher
from onceflow.simulation.kafka.network import Request, create_immediate_reply_handler
from onceflow.simulation.kafka.producer import to_committed_offsets

RebalanceCallback = Callable[[Any, list[TopicPartition]], object]

_CLOSE_S_MAX: Final = 5.0
"""How long ``close`` waits for the responses to its commit and leave requests."""


class AssignableConsumer:
    """The base class of the simulated consumer, with methods such as assign, pause and seek.

    The subclass `Consumer` adds consumer group membership.
    """

    def __init__(self, client: SimulatedClientCore) -> None:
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
        self._record_assignment_call()
        self._fetcher.remove_partitions(list(self._fetcher.cursors))

    def incremental_assign(self, partitions: Iterable[TopicPartition]) -> None:
        """Add partitions to the assignment."""
        self._record_assignment_call()
        self._fetcher.add_partitions({_to_partition(each): each.offset for each in partitions})

    def incremental_unassign(self, partitions: Iterable[TopicPartition]) -> None:
        """Remove partitions from the assignment."""
        self._record_assignment_call()
        self._fetcher.remove_partitions(map(_to_partition, partitions))

    def position(self, partitions: Iterable[TopicPartition]) -> list[TopicPartition]:
        """Return the offsets after the last records or markers that were consumed."""
        self._require_open()
        cursors = self._fetcher.cursors
        return [
            TopicPartition(*each, cursors[each].app_offset)
            if each in cursors
            else TopicPartition(*each)
            for each in map(_to_partition, partitions)
        ]

    def get_watermark_offsets(
        self, partition: TopicPartition, *, cached: Literal[True]
    ) -> tuple[int, int]:
        """Return the log start offset and the high watermark of the last fetch."""
        del cached
        self._require_open()
        cursor = self._fetcher.cursors.get(_to_partition(partition))
        if cursor is None:
            return OFFSET_INVALID, OFFSET_INVALID
        return cursor.log_start_offset, cursor.ends.high_watermark

    def pause(self, partitions: Iterable[TopicPartition]) -> None:
        """Pause fetching from these partitions."""
        self._require_open()
        self._fetcher.pause(map(_to_partition, partitions))

    def resume(self, partitions: Iterable[TopicPartition]) -> None:
        """Resume fetching from these partitions."""
        self._require_open()
        self._fetcher.resume(map(_to_partition, partitions))

    def seek(self, partition: TopicPartition) -> None:
        """Move the position of a partition to another offset."""
        self._require_open()
        self._fetcher.seek(_to_partition(partition), partition.offset)

    def offsets_for_times(
        self, partitions: Iterable[TopicPartition], timeout: float | None = None
    ) -> list[TopicPartition]:
        """Return the first offset at or after a given timestamp, for each partition.

        The timestamp is passed in the ``offset`` attribute of each partition.
        """
        self._require_open()
        times_ms = {_to_partition(each): each.offset for each in partitions}
        find = partial(self._client.broker.list_offset, is_read_committed=self._is_read_committed)
        handle = create_immediate_reply_handler(
            lambda: [TopicPartition(*p, find(p, t)[0]) for p, t in times_ms.items()]
        )
        return self._client.call(self._client.data, "ListOffsets", handle, timeout)

    def _record_assignment_call(self) -> None:
        self._require_open()
        self._was_assignment_called = True

    def _require_open(self) -> None:
        if self._client.is_closed:
            raise RuntimeError("Consumer closed")


class Consumer(AssignableConsumer):
    """A simulated ``confluent_kafka.Consumer``. It does not support auto-commit."""

    def __init__(self, client: SimulatedClientCore) -> None:
        super().__init__(client)
        self._is_incremental = client.settings.get("group.protocol") == "consumer"
        protocol = (
            IncrementalProtocolMembership if self._is_incremental else ClassicProtocolMembership
        )
        self._member = protocol(client, self._queue_rebalance, self._queue_error)
        self._callbacks: dict[RebalanceCallbackKind, RebalanceCallback | None] = {}
        self._errors: deque[Message] = deque()
        client.emit_statistics(self._build_statistics)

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
            RebalanceCallbackKind.ASSIGN: on_assign,
            RebalanceCallbackKind.REVOKE: on_revoke,
            RebalanceCallbackKind.LOSE: on_lost or on_revoke,
        }
        self._member.subscribe(topics)

    def unsubscribe(self) -> None:
        """Start leaving the consumer group.

        The next poll revokes the partitions, and then the consumer leaves.
        """
        self._require_open()
        self._member.unsubscribe()

    def consume(self, num_messages: int = 1, timeout: float | None = None) -> list[Message]:
        """Wait for ``num_messages`` messages or the timeout, and return the messages received.

        Queued callbacks, such as rebalance callbacks, run during the wait.
        """
        self._require_open()
        client, fetcher = self._client, self._fetcher
        deadline_s = client.compute_deadline(timeout)
        messages: list[Message] = []
        self._member.record_poll()
        while len(messages) < num_messages and client.wait(
            self._has_callbacks_or_messages, deadline_s
        ):
            if messages and self._member.is_changing:
                break  # Records must not be returned after their partition's revocation.
            if client.events:
                client.serve_callbacks()
            elif self._errors:
                messages.append(self._errors.popleft())
            else:
                messages += fetcher.take_messages(num_messages - len(messages))
        self._member.polled_s = client.scheduler.now
        return messages

    def poll(self, timeout: float | None = None) -> Message | None:
        """Return the next message, or None if the timeout expires first.

        Queued callbacks, such as rebalance callbacks, run during the wait.
        """
        return next(iter(self.consume(1, timeout)), None)

    def commit(
        self, *, offsets: list[TopicPartition], asynchronous: bool = True
    ) -> list[TopicPartition] | None:
        """Commit offsets. The result of an asynchronous commit is not reported."""
        self._require_open()
        client = self._client
        handle = create_immediate_reply_handler(
            client.broker.commit_offsets, self._member.metadata, to_committed_offsets(offsets)
        )
        if asynchronous:

            def on_commit_response(_: object) -> None:
                client.wake()

            client.coordinator.send(
                Request("OffsetCommit", handle, on_commit_response, on_commit_response)
            )
            return None
        timeout_s = client.get_setting_seconds("session.timeout.ms", 45_000)
        client.call(client.coordinator, "OffsetCommit", handle, timeout_s)
        return offsets

    def committed(
        self, partitions: Iterable[TopicPartition], timeout: float | None = None
    ) -> list[TopicPartition]:
        """Return the committed offsets of these partitions.

        With read_committed, first wait until no open transaction has offsets for these partitions.
        """
        self._require_open()
        client, requested = self._client, [*map(_to_partition, partitions)]
        offsets = client.broker.offsets[self._member.metadata.group_id]
        handle = (
            partial(offsets.read_offsets_when_stable, requested)
            if self._is_read_committed
            else create_immediate_reply_handler(offsets.read_visible_offsets, requested)
        )
        found = client.call(client.coordinator, "OffsetFetch", handle, timeout)
        rows: list[TopicPartition] = []
        for partition in requested:
            offset, metadata = found.get(partition, (None, ""))
            place = partition.topic, partition.number, OFFSET_INVALID if offset is None else offset
            rows.append(TopicPartition(*place, metadata) if metadata else TopicPartition(*place))
        return rows

    def memberid(self) -> str | None:
        """Return the member id, if the consumer has one."""
        self._require_open()
        return self._member.member_id or None

    def consumer_group_metadata(self) -> bytes:
        """Return the group metadata for ``send_offsets_to_transaction``."""
        self._require_open()
        return self._member.metadata.encode()

    def close(self) -> None:
        """Revoke the partitions, leave the group unless the member is static, and disconnect."""
        client = self._client
        if client.is_closed:
            return
        self._member.close()
        client.serve_callbacks()
        connection = client.coordinator
        client.wait(
            lambda: (
                connection.failed_attempts
                or not connection.has_pending_request("OffsetCommit", "LeaveGroup")
            ),
            client.compute_deadline(_CLOSE_S_MAX),
        )
        self.unassign()
        client.close()

    def _has_callbacks_or_messages(self) -> bool:
        return bool(self._client.events or self._errors or self._fetcher.chunks)

    def _queue_error(self, error: KafkaError) -> None:
        if self._member.has_failed:
            self._fetcher.suspend_for_rebalance()
        self._errors.append(Message(error=error))
        self._client.wake()

    def _queue_rebalance(self, change: RebalanceCallbackKind, partitions: list[Partition]) -> None:
        self._fetcher.suspend_for_rebalance()
        self._client.queue_callback(self._run_rebalance_callback, change, partitions)

    def _run_rebalance_callback(
        self, change: RebalanceCallbackKind, partitions: list[Partition]
    ) -> None:
        """Run the application's rebalance callback.

        If the callback does not assign or unassign the partitions, this method does so.
        """
        rows = [TopicPartition(*each) for each in partitions]
        callback = self._callbacks[change]
        self._was_assignment_called = False
        try:
            if callback is not None:
                callback(self, rows)
        finally:
            if not self._was_assignment_called:
                self._apply_rebalance(change, rows)
            self._fetcher.resume_after_rebalance()
            self._member.finish_rebalance_callback(change, partitions)

    def _apply_rebalance(self, change: RebalanceCallbackKind, rows: list[TopicPartition]) -> None:
        if not self._is_incremental:
            self.assign(rows if change is RebalanceCallbackKind.ASSIGN else [])
        elif change is RebalanceCallbackKind.ASSIGN:
            self.incremental_assign(rows)
        else:
            self.incremental_unassign(r for r in rows if _to_partition(r) in self._fetcher.cursors)

    def _build_statistics(self) -> dict[str, Any]:
        group = {"state": "up", "assignment_size": len(self._member.owned or ())}
        return {"type": "consumer", "cgrp": group, **self._fetcher.build_statistics()}


def _to_partition(row: TopicPartition) -> Partition:
    return Partition(row.topic, row.partition)
