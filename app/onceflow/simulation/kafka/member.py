"""The consumer's side of the group protocols: joining, heartbeats and rebalance callbacks."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Any, Final

from confluent_kafka import KafkaError

from onceflow.ids import Partition
from onceflow.simulation.kafka.classic_group import ClassicGroup, Joined
from onceflow.simulation.kafka.client import Client
from onceflow.simulation.kafka.group import GroupMetadata, Subscription
from onceflow.simulation.kafka.incremental_group import (
    HEARTBEAT_INTERVAL_S,
    SESSION_TIMEOUT_S,
    IncrementalGroup,
    MemberAssignment,
)
from onceflow.simulation.kafka.network import Reply, Request, at_once

_FATAL: Final = (KafkaError.FENCED_INSTANCE_ID, KafkaError.UNRELEASED_INSTANCE_ID)

_JOIN_RETRY_S: Final = 2.0
"""Wait after the group has rejected a member for a reason that may pass."""


class Change(Enum):
    """Kinds of rebalance callback, by the argument of ``subscribe``."""

    ASSIGN = "on_assign"
    REVOKE = "on_revoke"
    LOSE = "on_lost"


class GroupMember(ABC):
    """A consumer's membership in its group.

    Events only record what they mean for the membership. ``_advance`` then takes the next step,
    unless a rebalance callback is outstanding; the end of that callback calls it again.

    Args:
        client: the consumer's client.
        on_change: queues a rebalance callback, which must end by calling ``finish_change``.
        on_error: queues an error for the application.

    Attributes:
        owned: the partitions that the application has been given; None if it has no assignment.
        polled_s: when the application last polled; None while it is polling.
    """

    def __init__(
        self,
        client: Client,
        on_change: Callable[[Change, list[Partition]], None],
        on_error: Callable[[KafkaError], None],
    ) -> None:
        self.member_id = ""
        self.generation = -1
        self.owned: frozenset[Partition] | None = None
        self.polled_s: float | None = client.scheduler.now
        self.is_changing = False
        self.has_failed = False
        self._client = client
        self._on_change = on_change
        self._on_error = on_error
        self._group_id: str = client.settings["group.id"]
        self._instance_id: str | None = client.settings.get("group.instance.id")
        self._poll_interval_s = client.seconds("max.poll.interval.ms", 300_000)
        self._session_s, self._heartbeat_s = self._timing()
        self._topics: tuple[str, ...] = ()
        self._request: Request[Any] | None = None
        self._must_revoke: Change | None = None
        self._must_leave = False
        self._is_stalled = False
        self._is_ticking = False

    @property
    def metadata(self) -> GroupMetadata:
        """The membership as it is now."""
        return GroupMetadata(self._group_id, self.generation, self.member_id, self._instance_id)

    def subscribe(self, topics: Iterable[str]) -> None:
        """Join the group, or change the subscription."""
        self._topics = tuple(sorted(topics))
        if not self._is_ticking:
            self._is_ticking = True
            self._client.process.call_later(self._heartbeat_s, self._tick)
        self._on_subscription()
        self._advance()

    def unsubscribe(self) -> None:
        """Revoke all partitions, and leave the group."""
        self._topics, self._must_leave = (), True
        self._revoke_all(Change.REVOKE)

    def close(self) -> None:
        """Revoke all partitions before the consumer is closed."""
        self.unsubscribe()

    def note_poll(self) -> None:
        """Record that the application is polling, and join again if it had stalled."""
        self.polled_s = None
        if self._is_stalled:
            self._is_stalled = False
            self._advance()

    def finish_change(self, change: Change, partitions: Iterable[Partition]) -> None:
        """Go on after a rebalance callback."""
        self.is_changing = False
        self._apply(change, frozenset(partitions))
        self._advance()

    @abstractmethod
    def _timing(self) -> tuple[float, float]:
        """Return the session timeout and the heartbeat interval."""

    @abstractmethod
    def _on_subscription(self) -> None:
        """React to a new subscription."""

    @abstractmethod
    def _apply(self, change: Change, partitions: frozenset[Partition]) -> None:
        """Update the owned partitions after a rebalance callback."""

    @abstractmethod
    def _participate(self) -> None:
        """Take the next step of a member that has a subscription."""

    @abstractmethod
    def _heartbeat(self) -> None:
        """Do what is due at each heartbeat interval."""

    @abstractmethod
    def _on_stall(self) -> None:
        """React to an application that has exceeded ``max.poll.interval.ms``."""

    @abstractmethod
    def _leave(self) -> None:
        """Tell the coordinator that the member leaves."""

    @property
    def _subscription(self) -> Subscription:
        client_id, interval_s = self._client.client_id, self._poll_interval_s
        return Subscription(client_id, self._instance_id, self._topics, self._session_s, interval_s)

    def _advance(self) -> None:
        if self.is_changing or self.has_failed:
            return
        change, self._must_revoke = self._must_revoke, None
        if change is not None and self.owned is not None:
            self._change(change, self.owned)
            return
        if self._must_leave:
            self._must_leave = False
            self._cancel_request()
            self._leave()
        if self._topics and not self._is_stalled:
            self._participate()

    def _change(self, change: Change, partitions: Iterable[Partition]) -> None:
        self.is_changing = True
        if change is Change.LOSE:
            self._client.scheduler.count("kafka.assignment_lost")
        self._on_change(change, sorted(partitions))

    def _revoke_all(self, change: Change) -> None:
        if self._must_revoke is not Change.LOSE:
            self._must_revoke = change
        self._advance()

    def _send(
        self,
        name: str,
        handle: Callable[[Reply[Any]], None],
        on_response: Callable[[Any], None],
        on_error: Callable[[int], None],
    ) -> None:
        """Send the member's one outstanding request."""

        def succeed(response: object) -> None:
            self._request = None
            on_response(response)

        def fail(code: int) -> None:
            self._request = None
            if code in _FATAL:
                self.has_failed = True
                text = f"Fatal error: {KafkaError(code).str()}"
                self._on_error(KafkaError(KafkaError._FATAL, text))
            else:
                on_error(code)

        self._cancel_request()
        self._request = self._client.coordinator.send(Request(name, handle, succeed, fail))

    def _send_leave(self, leave: Callable[[], None]) -> None:
        """Leave without waiting. librdkafka does not try it without a connection."""
        if self._client.coordinator.is_up:

            def done(_: object) -> None:
                self._client.wake()

            request = Request("LeaveGroup", at_once(leave), done, done, is_retriable=False)
            self._client.coordinator.send(request)

    def _cancel_request(self) -> None:
        self._client.coordinator.cancel(self._request)
        self._request = None

    def _tick(self) -> None:
        if self._client.is_closed or self.has_failed:
            return
        self._client.process.call_later(self._heartbeat_s, self._tick)
        if self._is_stalled:
            return
        now = self._client.scheduler.now
        if (
            self._topics
            and self.polled_s is not None
            and now - self.polled_s > self._poll_interval_s
        ):
            self._client.scheduler.count("kafka.max_poll_exceeded")
            text = f"Application maximum poll interval ({self._poll_interval_s:g} s) exceeded"
            self._on_error(KafkaError(KafkaError._MAX_POLL_EXCEEDED, text))
            self._is_stalled = True
            self._cancel_request()
            self._on_stall()
            self._revoke_all(Change.LOSE)
        else:
            self._heartbeat()


class ClassicMember(GroupMember):
    """A member under the classic protocol. Each rebalance revokes all of its partitions."""

    _is_synced = False
    """Whether the member has an assignment of its generation, and so sends heartbeats."""

    _acknowledged_s = 0.0

    def subscribe(self, topics: Iterable[str]) -> None:
        """Join the group, or change the subscription, and report topics that do not exist."""
        super().subscribe(topics)
        wanted, existing = self._topics, self._client.broker.topics
        handle = at_once(lambda: [topic for topic in wanted if topic not in existing])
        self._client.data.send(Request("Metadata", handle, self._report_missing, lambda _: None))

    def close(self) -> None:
        """Revoke all partitions. A static member stays in the group until its session expires."""
        self._topics, self._must_leave = (), self._must_leave or self._instance_id is None
        self._on_subscription()

    def _timing(self) -> tuple[float, float]:
        seconds = self._client.seconds
        return seconds("session.timeout.ms", 45_000), seconds("heartbeat.interval.ms", 3_000)

    def _report_missing(self, topics: list[str]) -> None:
        for topic in topics:
            text = f"Subscribed topic not available: {topic}"
            self._on_error(KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART, text))

    def _group(self) -> ClassicGroup:
        return self._client.broker.group(self._group_id, ClassicGroup)

    def _on_subscription(self) -> None:
        self._cancel_request()
        self._revoke_all(Change.REVOKE)

    def _apply(self, change: Change, partitions: frozenset[Partition]) -> None:
        self.owned = partitions if change is Change.ASSIGN else None
        if self.owned is None:
            self._is_synced = False
            self._cancel_request()

    def _participate(self) -> None:
        if self.owned is None and self._request is None:
            member_id, subscription = self.member_id, self._subscription
            self._send(
                "JoinGroup",
                lambda reply: self._group().join(member_id, subscription, reply),
                self._on_joined,
                self._on_join_error,
            )

    def _on_joined(self, joined: Joined) -> None:
        self.member_id = joined.member_id
        if joined.generation is None:
            self._advance()
            return
        self.generation = joined.generation
        metadata = self.metadata
        self._send(
            "SyncGroup",
            lambda reply: self._group().sync(metadata, reply),
            self._on_synced,
            self._on_join_error,
        )

    def _on_synced(self, partitions: list[Partition]) -> None:
        self._is_synced, self._acknowledged_s = True, self._client.scheduler.now
        self._change(Change.ASSIGN, partitions)

    def _on_join_error(self, code: int) -> None:
        if code == KafkaError.INCONSISTENT_GROUP_PROTOCOL:
            self._on_error(KafkaError(code, f"JoinGroup failed: {KafkaError(code).str()}"))
            self._client.process.call_later(_JOIN_RETRY_S, self._advance)
            return
        if code == KafkaError.UNKNOWN_MEMBER_ID:
            self.member_id = ""
        self._advance()

    def _heartbeat(self) -> None:
        if not self._is_synced:
            return
        if self._client.scheduler.now - self._acknowledged_s > self._session_s:
            self._client.scheduler.count("kafka.session_timed_out_in_client")
            self._cancel_request()
            self._on_heartbeat_error(KafkaError.UNKNOWN_MEMBER_ID)
        elif self._request is None:
            metadata = self.metadata
            handle = at_once(lambda: self._group().heartbeat(metadata))
            self._send("Heartbeat", handle, self._on_heartbeat, self._on_heartbeat_error)

    def _on_heartbeat(self, _: None) -> None:
        self._acknowledged_s = self._client.scheduler.now

    def _on_heartbeat_error(self, code: int) -> None:
        if code == KafkaError.REBALANCE_IN_PROGRESS:
            self._on_heartbeat(None)
            if not self.is_changing:
                self._revoke_all(Change.REVOKE)
            return
        if code == KafkaError.ILLEGAL_GENERATION:
            self.generation = -1
        else:
            self.member_id = ""
        self._is_synced = False
        self._revoke_all(Change.LOSE)

    def _on_stall(self) -> None:
        if self._instance_id is None:
            self._leave()
        self.member_id, self._is_synced = "", False

    def _leave(self) -> None:
        member_id, self.member_id, self._is_synced = self.member_id, "", False
        if member_id:
            self._send_leave(lambda: self._group().leave(member_id))


class IncrementalMember(GroupMember):
    """A member under KIP-848. A rebalance revokes only the partitions that move."""

    _target: frozenset[Partition] = frozenset()
    """The partitions that the coordinator last assigned."""

    _is_assign_due = False
    """Whether ``on_assign`` has to follow a revocation, even without new partitions."""

    _reported: tuple[tuple[str, ...], frozenset[Partition]] | None = None
    """The topics and the owned partitions of the last heartbeat. A change is sent at once."""

    def _timing(self) -> tuple[float, float]:
        return SESSION_TIMEOUT_S, HEARTBEAT_INTERVAL_S

    def _group(self) -> IncrementalGroup:
        return self._client.broker.group(self._group_id, IncrementalGroup)

    def _on_subscription(self) -> None:
        self.member_id = self.member_id or self._client.name

    def _apply(self, change: Change, partitions: frozenset[Partition]) -> None:
        owned = self.owned or frozenset[Partition]()
        self.owned = (owned | partitions if change is Change.ASSIGN else owned - partitions) or None

    def _participate(self) -> None:
        owned = self.owned or frozenset[Partition]()
        if surplus := owned - self._target:
            self._is_assign_due = True
            self._change(Change.REVOKE, surplus)
        elif self._is_assign_due or self._target != owned:
            self._is_assign_due = False
            self._change(Change.ASSIGN, self._target - owned)
        elif self._reported != (self._topics, owned):
            self._heartbeat()

    def _heartbeat(self) -> None:
        is_joining = self.generation <= 0
        if self._request is not None or not self._topics or (is_joining and self.is_changing):
            return
        # Partitions that are being assigned count as owned, or the coordinator could move them.
        owned = (self.owned or frozenset[Partition]()) | self._target
        self._reported = self._topics, owned
        arguments = self.member_id, max(self.generation, 0), self._subscription, owned
        handle = at_once(lambda: self._group().heartbeat(*arguments))
        self._send("ConsumerGroupHeartbeat", handle, self._on_heartbeat, self._on_heartbeat_error)

    def _on_heartbeat(self, assignment: MemberAssignment) -> None:
        self.generation = assignment.member_epoch
        if not self.is_changing:
            self._target = assignment.partitions
            self._advance()

    def _on_heartbeat_error(self, code: int) -> None:
        if code == KafkaError.INCONSISTENT_GROUP_PROTOCOL:
            self._on_error(KafkaError(code))
            return
        self._reset()
        self._revoke_all(Change.LOSE)

    def _on_stall(self) -> None:
        # The member leaves only after the next poll. Until then its session may expire.
        self._must_leave = True

    def _reset(self) -> None:
        self.generation, self._target = 0, frozenset()
        self._is_assign_due, self._reported = False, None

    def _leave(self) -> None:
        member_id = self.member_id
        if self._reported is not None:
            self._send_leave(lambda: self._group().leave(member_id))
        self._reset()
