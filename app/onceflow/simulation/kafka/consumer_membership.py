"""The consumer's side of the group protocols: joining, heartbeats and rebalance callbacks."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Any, Final

from confluent_kafka import KafkaError

from onceflow.ids import Partition
from onceflow.simulation.kafka.classic_group import ClassicConsumerGroup, JoinGroupResponse
from onceflow.simulation.kafka.client_base import SimulatedClientCore
from onceflow.simulation.kafka.group_coordinator import GroupMetadata, MemberSubscription
from onceflow.simulation.kafka.incremental_group import (
    HEARTBEAT_INTERVAL_S,
    SESSION_TIMEOUT_S,
    IncrementalConsumerGroup,
    MemberAssignment,
)
from onceflow.simulation.kafka.network import ReplyHandle, Request, create_immediate_reply_handler

_FATAL: Final = (KafkaError.FENCED_INSTANCE_ID, KafkaError.UNRELEASED_INSTANCE_ID)

_JOIN_RETRY_S: Final = 2.0
"""The delay before a consumer tries again to join a group that has rejected it."""


class RebalanceCallbackKind(Enum):
    """The kinds of rebalance callback.

    Each value is the name of the ``subscribe`` argument that takes the callback.
    """

    ASSIGN = "on_assign"
    REVOKE = "on_revoke"
    LOSE = "on_lost"


class ClientSideMembership(ABC):
    """The state machine with which a simulated consumer joins a group and rebalances.

    Event handlers only update the membership state. ``_advance_state_machine`` then takes the next
    step. While a rebalance callback is queued or running, that step is postponed until the callback
    ends.

    Args:
        client: The consumer's connections and callback queue.
        on_change: Queues a rebalance callback. ``finish_rebalance_callback`` must be called after
            that callback has run.
        on_error: Queues an error for the application.

    Attributes:
        owned: The partitions that are assigned to this consumer, or None if it has no assignment.
        polled_s: The time at which the application last polled, or None during a poll.
    """

    def __init__(
        self,
        client: SimulatedClientCore,
        on_change: Callable[[RebalanceCallbackKind, list[Partition]], None],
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
        self._poll_interval_s = client.get_setting_seconds("max.poll.interval.ms", 300_000)
        self._session_s, self._heartbeat_s = self._get_session_timing()
        self._topics: tuple[str, ...] = ()
        self._request: Request[Any] | None = None
        self._must_revoke: RebalanceCallbackKind | None = None
        self._must_leave = False
        self._is_stalled = False
        self._is_ticking = False

    @property
    def metadata(self) -> GroupMetadata:
        """The group id, generation and member ids that this consumer sends with a commit."""
        return GroupMetadata(self._group_id, self.generation, self.member_id, self._instance_id)

    def subscribe(self, topics: Iterable[str]) -> None:
        """Join the group, or change the subscription."""
        self._topics = tuple(sorted(topics))
        if not self._is_ticking:
            self._is_ticking = True
            self._client.process.call_later(self._heartbeat_s, self._on_heartbeat_timer)
        self._on_subscription_change()
        self._advance_state_machine()

    def unsubscribe(self) -> None:
        """Revoke all partitions, and leave the group."""
        self._topics, self._must_leave = (), True
        self._revoke_all_partitions(RebalanceCallbackKind.REVOKE)

    def close(self) -> None:
        """Revoke all partitions before the consumer is closed."""
        self.unsubscribe()

    def record_poll(self) -> None:
        """Record that the application is polling.

        If the member had exceeded ``max.poll.interval.ms``, it now joins the group again.
        """
        self.polled_s = None
        if self._is_stalled:
            self._is_stalled = False
            self._advance_state_machine()

    def finish_rebalance_callback(
        self, change: RebalanceCallbackKind, partitions: Iterable[Partition]
    ) -> None:
        """Update the assigned partitions after a rebalance callback, and resume the protocol."""
        self.is_changing = False
        self._update_owned_partitions(change, frozenset(partitions))
        self._advance_state_machine()

    @abstractmethod
    def _get_session_timing(self) -> tuple[float, float]:
        """Return the session timeout and the heartbeat interval."""

    @abstractmethod
    def _on_subscription_change(self) -> None:
        """Update the membership state after the subscribed topics have changed."""

    @abstractmethod
    def _update_owned_partitions(
        self, change: RebalanceCallbackKind, partitions: frozenset[Partition]
    ) -> None:
        """Update the owned partitions after a rebalance callback."""

    @abstractmethod
    def _take_next_protocol_step(self) -> None:
        """Send the next group request or start the next rebalance callback, if one is due.

        This is called only while the consumer is subscribed to topics.
        """

    @abstractmethod
    def _send_heartbeat(self) -> None:
        """Send a heartbeat to the group coordinator, if the member's state calls for it."""

    @abstractmethod
    def _on_max_poll_interval_exceeded(self) -> None:
        """Update the membership when the application has not polled in time.

        The time limit is ``max.poll.interval.ms``.
        """

    @abstractmethod
    def _leave_group(self) -> None:
        """Notify the coordinator that the member is leaving."""

    @property
    def _subscription(self) -> MemberSubscription:
        client_id, interval_s = self._client.client_id, self._poll_interval_s
        return MemberSubscription(
            client_id, self._instance_id, self._topics, self._session_s, interval_s
        )

    def _advance_state_machine(self) -> None:
        if self.is_changing or self.has_failed:
            return
        change, self._must_revoke = self._must_revoke, None
        if change is not None and self.owned is not None:
            self._start_rebalance_callback(change, self.owned)
            return
        if self._must_leave:
            self._must_leave = False
            self._cancel_request()
            self._leave_group()
        if self._topics and not self._is_stalled:
            self._take_next_protocol_step()

    def _start_rebalance_callback(
        self, change: RebalanceCallbackKind, partitions: Iterable[Partition]
    ) -> None:
        self.is_changing = True
        if change is RebalanceCallbackKind.LOSE:
            self._client.scheduler.count_path("kafka.assignment_lost")
        self._on_change(change, sorted(partitions))

    def _revoke_all_partitions(self, change: RebalanceCallbackKind) -> None:
        if self._must_revoke is not RebalanceCallbackKind.LOSE:
            self._must_revoke = change
        self._advance_state_machine()

    def _send(
        self,
        name: str,
        handle: Callable[[ReplyHandle[Any]], None],
        on_response: Callable[[Any], None],
        on_error: Callable[[int], None],
    ) -> None:
        """Send a request to the group coordinator, cancelling any request still pending.

        ``handle`` runs on the broker. ``on_error`` receives only non-fatal error codes.
        """

        def handle_response(response: object) -> None:
            self._request = None
            on_response(response)

        def handle_error(code: int) -> None:
            self._request = None
            if code in _FATAL:
                self.has_failed = True
                text = f"Fatal error: {KafkaError(code).str()}"
                self._on_error(KafkaError(KafkaError._FATAL, text))
            else:
                on_error(code)

        self._cancel_request()
        self._request = self._client.coordinator.send(
            Request(name, handle, handle_response, handle_error)
        )

    def _send_leave_request(self, leave: Callable[[], None]) -> None:
        """Send a LeaveGroup request, without waiting for the response.

        The simulated broker handles the request by calling ``leave``.
        """
        # As in librdkafka, a disconnected client sends nothing.
        if self._client.coordinator.is_up:

            def on_leave_response(_: object) -> None:
                self._client.wake()

            request = Request(
                "LeaveGroup",
                create_immediate_reply_handler(leave),
                on_leave_response,
                on_leave_response,
                is_retriable=False,
            )
            self._client.coordinator.send(request)

    def _cancel_request(self) -> None:
        self._client.coordinator.cancel(self._request)
        self._request = None

    def _on_heartbeat_timer(self) -> None:
        if self._client.is_closed or self.has_failed:
            return
        self._client.process.call_later(self._heartbeat_s, self._on_heartbeat_timer)
        if self._is_stalled:
            return
        now = self._client.scheduler.now
        if (
            self._topics
            and self.polled_s is not None
            and now - self.polled_s > self._poll_interval_s
        ):
            self._client.scheduler.count_path("kafka.max_poll_exceeded")
            text = f"Application maximum poll interval ({self._poll_interval_s:g} s) exceeded"
            self._on_error(KafkaError(KafkaError._MAX_POLL_EXCEEDED, text))
            self._is_stalled = True
            self._cancel_request()
            self._on_max_poll_interval_exceeded()
            self._revoke_all_partitions(RebalanceCallbackKind.LOSE)
        else:
            self._send_heartbeat()


class ClassicProtocolMembership(ClientSideMembership):
    """A simulated consumer's group membership under Kafka's classic group protocol.

    Each rebalance revokes all of the consumer's partitions.
    """

    _is_synced = False
    """Whether the member has received its assignment for the current generation.

    The member sends heartbeats only while this is true.
    """

    _acknowledged_s = 0.0

    def subscribe(self, topics: Iterable[str]) -> None:
        """Join the group, or change the subscription, and report topics that do not exist."""
        super().subscribe(topics)
        wanted, existing = self._topics, self._client.broker.topics
        handle = create_immediate_reply_handler(
            lambda: [topic for topic in wanted if topic not in existing]
        )
        self._client.data.send(
            Request("Metadata", handle, self._report_missing_topics, lambda _: None)
        )

    def close(self) -> None:
        """Revoke all partitions, and leave the group unless the member is static.

        A static member stays in the group until its session expires.
        """
        self._topics, self._must_leave = (), self._must_leave or self._instance_id is None
        self._on_subscription_change()

    def _get_session_timing(self) -> tuple[float, float]:
        seconds = self._client.get_setting_seconds
        return seconds("session.timeout.ms", 45_000), seconds("heartbeat.interval.ms", 3_000)

    def _report_missing_topics(self, topics: list[str]) -> None:
        for topic in topics:
            text = f"Subscribed topic not available: {topic}"
            self._on_error(KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART, text))

    def _get_group(self) -> ClassicConsumerGroup:
        return self._client.broker.get_or_create_group(self._group_id, ClassicConsumerGroup)

    def _on_subscription_change(self) -> None:
        self._cancel_request()
        self._revoke_all_partitions(RebalanceCallbackKind.REVOKE)

    def _update_owned_partitions(
        self, change: RebalanceCallbackKind, partitions: frozenset[Partition]
    ) -> None:
        self.owned = partitions if change is RebalanceCallbackKind.ASSIGN else None
        if self.owned is None:
            self._is_synced = False
            self._cancel_request()

    def _take_next_protocol_step(self) -> None:
        if self.owned is None and self._request is None:
            member_id, subscription = self.member_id, self._subscription
            self._send(
                "JoinGroup",
                lambda reply: self._get_group().join(member_id, subscription, reply),
                self._on_joined,
                self._on_join_error,
            )

    def _on_joined(self, joined: JoinGroupResponse) -> None:
        self.member_id = joined.member_id
        if joined.generation is None:
            self._advance_state_machine()
            return
        self.generation = joined.generation
        metadata = self.metadata
        self._send(
            "SyncGroup",
            lambda reply: self._get_group().sync(metadata, reply),
            self._on_synced,
            self._on_join_error,
        )

    def _on_synced(self, partitions: list[Partition]) -> None:
        self._is_synced, self._acknowledged_s = True, self._client.scheduler.now
        self._start_rebalance_callback(RebalanceCallbackKind.ASSIGN, partitions)

    def _on_join_error(self, code: int) -> None:
        if code == KafkaError.INCONSISTENT_GROUP_PROTOCOL:
            self._on_error(KafkaError(code, f"JoinGroup failed: {KafkaError(code).str()}"))
            self._client.process.call_later(_JOIN_RETRY_S, self._advance_state_machine)
            return
        if code == KafkaError.UNKNOWN_MEMBER_ID:
            self.member_id = ""
        self._advance_state_machine()

    def _send_heartbeat(self) -> None:
        if not self._is_synced:
            return
        if self._client.scheduler.now - self._acknowledged_s > self._session_s:
            self._client.scheduler.count_path("kafka.session_timed_out_in_client")
            self._cancel_request()
            self._on_heartbeat_error(KafkaError.UNKNOWN_MEMBER_ID)
        elif self._request is None:
            metadata = self.metadata
            handle = create_immediate_reply_handler(lambda: self._get_group().heartbeat(metadata))
            self._send("Heartbeat", handle, self._on_heartbeat, self._on_heartbeat_error)

    def _on_heartbeat(self, _: None) -> None:
        self._acknowledged_s = self._client.scheduler.now

    def _on_heartbeat_error(self, code: int) -> None:
        if code == KafkaError.REBALANCE_IN_PROGRESS:
            self._on_heartbeat(None)
            if not self.is_changing:
                self._revoke_all_partitions(RebalanceCallbackKind.REVOKE)
            return
        if code == KafkaError.ILLEGAL_GENERATION:
            self.generation = -1
        else:
            self.member_id = ""
        self._is_synced = False
        self._revoke_all_partitions(RebalanceCallbackKind.LOSE)

    def _on_max_poll_interval_exceeded(self) -> None:
        if self._instance_id is None:
            self._leave_group()
        self.member_id, self._is_synced = "", False

    def _leave_group(self) -> None:
        member_id, self.member_id, self._is_synced = self.member_id, "", False
        if member_id:
            self._send_leave_request(lambda: self._get_group().leave(member_id))


class IncrementalProtocolMembership(ClientSideMembership):
    """A simulated consumer's group membership under the new consumer protocol (KIP-848).

    A rebalance revokes only the partitions that move to another consumer.
    """

    _target: frozenset[Partition] = frozenset()
    """The partitions that the coordinator last assigned."""

    _is_assign_due = False
    """Whether the ``on_assign`` callback is still due after a revocation.

    ``on_assign`` follows every revocation, even if there are no new partitions.
    """

    _reported: tuple[tuple[str, ...], frozenset[Partition]] | None = None
    """The topics and the owned partitions that the last heartbeat reported.

    When either changes, a new heartbeat is sent immediately.
    """

    def _get_session_timing(self) -> tuple[float, float]:
        return SESSION_TIMEOUT_S, HEARTBEAT_INTERVAL_S

    def _get_group(self) -> IncrementalConsumerGroup:
        return self._client.broker.get_or_create_group(self._group_id, IncrementalConsumerGroup)

    def _on_subscription_change(self) -> None:
        self.member_id = self.member_id or self._client.name

    def _update_owned_partitions(
        self, change: RebalanceCallbackKind, partitions: frozenset[Partition]
    ) -> None:
        owned = self.owned or frozenset[Partition]()
        self.owned = (
            owned | partitions if change is RebalanceCallbackKind.ASSIGN else owned - partitions
        ) or None

    def _take_next_protocol_step(self) -> None:
        owned = self.owned or frozenset[Partition]()
        if surplus := owned - self._target:
            self._is_assign_due = True
            self._start_rebalance_callback(RebalanceCallbackKind.REVOKE, surplus)
        elif self._is_assign_due or self._target != owned:
            self._is_assign_due = False
            self._start_rebalance_callback(RebalanceCallbackKind.ASSIGN, self._target - owned)
        elif self._reported != (self._topics, owned):
            self._send_heartbeat()

    def _send_heartbeat(self) -> None:
        is_joining = self.generation <= 0
        if self._request is not None or not self._topics or (is_joining and self.is_changing):
            return
        # Partitions that are being assigned count as owned, or the coordinator could move them.
        owned = (self.owned or frozenset[Partition]()) | self._target
        self._reported = self._topics, owned
        arguments = self.member_id, max(self.generation, 0), self._subscription, owned
        handle = create_immediate_reply_handler(lambda: self._get_group().heartbeat(*arguments))
        self._send("ConsumerGroupHeartbeat", handle, self._on_heartbeat, self._on_heartbeat_error)

    def _on_heartbeat(self, assignment: MemberAssignment) -> None:
        self.generation = assignment.member_epoch
        if not self.is_changing:
            self._target = assignment.partitions
            self._advance_state_machine()

    def _on_heartbeat_error(self, code: int) -> None:
        if code == KafkaError.INCONSISTENT_GROUP_PROTOCOL:
            self._on_error(KafkaError(code))
            return
        self._reset()
        self._revoke_all_partitions(RebalanceCallbackKind.LOSE)

    def _on_max_poll_interval_exceeded(self) -> None:
        # The member leaves only after the next poll. Until then its session may expire.
        self._must_leave = True

    def _reset(self) -> None:
        self.generation, self._target = 0, frozenset()
        self._is_assign_due, self._reported = False, None

    def _leave_group(self) -> None:
        member_id = self.member_id
        if self._reported is not None:
            self._send_leave_request(lambda: self._get_group().leave(member_id))
        self._reset()
