"""Simulates the broker's side of Kafka's classic consumer group protocol.

Static membership (KIP-345) is supported. In a rebalance, every member sends JoinGroup and then
SyncGroup. In real Kafka, the group leader computes the assignment. Here the broker computes it,
when the leader's SyncGroup request arrives.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

from confluent_kafka import ConsumerGroupState, KafkaError

from onceflow.ids import Partition
from onceflow.simulation.kafka.group_coordinator import (
    BrokerSideMember,
    ConsumerGroup,
    GroupMetadata,
    MemberSubscription,
)
from onceflow.simulation.kafka.network import BrokerError, Network, ReplyHandle
from onceflow.simulation.scheduler import Timer


class JoinGroupResponse(NamedTuple):
    """The response to a JoinGroup request.

    If ``generation`` is None, the client must join again with the returned member id.
    """

    member_id: str
    generation: int | None


@dataclass(eq=False)
class _BrokerSideClassicMember(BrokerSideMember):
    partitions: list[Partition] = field(default_factory=list[Partition])
    join_reply: ReplyHandle[JoinGroupResponse] | None = None
    sync_reply: ReplyHandle[list[Partition]] | None = None

    @property
    def is_waiting(self) -> bool:
        return self.join_reply is not None or self.sync_reply is not None

    def fail_requests(self, code: int) -> None:
        for reply in (self.join_reply, self.sync_reply):
            if reply is not None:
                reply.fail(code)
        self.join_reply = self.sync_reply = None


class ClassicConsumerGroup(ConsumerGroup[_BrokerSideClassicMember]):
    """The simulated broker's state of a consumer group that uses the classic protocol."""

    def __init__(
        self, group_id: str, network: Network, partition_count_of: Callable[[str], int]
    ) -> None:
        super().__init__(group_id, network, partition_count_of)
        self._state = ConsumerGroupState.EMPTY
        self._member_numbers = count(1)
        self._offered_ids: set[str] = set()
        self._group_leader: _BrokerSideClassicMember | None = None
        self._rebalance_timer: Timer | None = None

    @property
    def state(self) -> ConsumerGroupState:
        """The state that DescribeGroups reports."""
        return self._state

    def get_assignment(self, member: _BrokerSideClassicMember) -> Collection[Partition]:
        """Return the partitions that are assigned to a member."""
        return member.partitions if self._state is ConsumerGroupState.STABLE else ()

    def join(
        self,
        member_id: str,
        subscription: MemberSubscription,
        reply: ReplyHandle[JoinGroupResponse],
    ) -> None:
        """Handle JoinGroup. The response waits until all members have joined."""
        if not member_id:
            member_id = f"{subscription.instance_id or 'member'}-{next(self._member_numbers)}"
            if subscription.instance_id is None:
                self._offered_ids.add(member_id)
                reply.send(JoinGroupResponse(member_id, None))
                return
            member, is_unchanged = self._add_static_member(member_id, subscription)
        elif member_id in self._offered_ids:
            self._offered_ids.remove(member_id)
            member, is_unchanged = _BrokerSideClassicMember(member_id, subscription), False
            self._add_member(member)
        else:
            member = self._require_member(member_id, subscription.instance_id)
            # Kafka never updates the client id, not even when a static member is replaced.
            subscription = subscription._replace(client_id=member.subscription.client_id)
            is_completing = self._state is ConsumerGroupState.COMPLETING_REBALANCING
            is_unchanged = is_completing and member.subscription == subscription
            member.subscription = subscription
        if is_unchanged:
            reply.send(JoinGroupResponse(member_id, self.generation))
        else:
            member.join_reply = reply
            self.rebalance()

    def sync(self, metadata: GroupMetadata, reply: ReplyHandle[list[Partition]]) -> None:
        """Handle a SyncGroup request, and reply with the member's assigned partitions.

        The reply is delayed until the group leader has also sent SyncGroup.
        """
        member = self._renew_session(metadata)
        if self._state is ConsumerGroupState.STABLE:
            reply.send(member.partitions)
            return
        member.sync_reply = reply
        if member is not self._group_leader:
            return
        self._state = ConsumerGroupState.STABLE
        for member_id, partitions in self._assign_ranges().items():
            each = self.members[member_id]
            each.partitions = partitions
            if each.sync_reply is not None:
                each.sync_reply.send(partitions)
                each.sync_reply, each.heartbeat_s = None, self._scheduler.now

    def heartbeat(self, metadata: GroupMetadata) -> None:
        """Handle Heartbeat."""
        self._renew_session(metadata)

    def leave(self, member_id: str) -> None:
        """Handle LeaveGroup."""
        member = self._require_member(member_id, None)
        member.fail_requests(KafkaError.UNKNOWN_MEMBER_ID)
        self._remove_member(member)

    def validate_commit(self, metadata: GroupMetadata, partitions: Collection[Partition]) -> None:
        """Reject an offset commit from another generation of the group.

        The classic protocol does not check which partitions are committed.
        """
        del partitions
        self._get_validated_member(metadata)

    def rebalance(self) -> None:
        """Make all members join again. The next generation starts when all have joined."""
        if self._state is not ConsumerGroupState.PREPARING_REBALANCING:
            self._state = ConsumerGroupState.PREPARING_REBALANCING
            for member in self.members.values():
                if member.sync_reply is not None:
                    member.sync_reply.fail(KafkaError.REBALANCE_IN_PROGRESS)
                    member.sync_reply, member.heartbeat_s = None, self._scheduler.now
            self._start_rebalance_timer()
        if all(member.join_reply is not None for member in self.members.values()):
            self._start_generation()

    def _start_rebalance_timer(self) -> None:
        timeouts_s = [each.subscription.rebalance_timeout_s for each in self.members.values()]
        timeout_s = max(timeouts_s, default=0.0)
        self._rebalance_timer = self._scheduler.call_later(timeout_s, self._time_out_rebalance)

    def _time_out_rebalance(self) -> None:
        """Continue a rebalance without the members that did not join in time.

        Dynamic members are removed from the group. Static members stay.
        """
        self._scheduler.count_path("kafka.rebalance_timed_out")
        for member in list(self.members.values()):
            if member.join_reply is None and member.subscription.instance_id is None:
                del self.members[member.member_id]
        if self.members and not any(each.is_waiting for each in self.members.values()):
            self._start_rebalance_timer()
        else:
            self._start_generation()

    def _start_generation(self) -> None:
        if self._rebalance_timer is not None:
            self._rebalance_timer.cancel()
        self.generation += 1
        self._group_leader = next((m for m in self.members.values() if m.is_waiting), None)
        self._state = (
            ConsumerGroupState.COMPLETING_REBALANCING if self.members else ConsumerGroupState.EMPTY
        )
        for member in self.members.values():
            if member.join_reply is not None:
                member.join_reply.send(JoinGroupResponse(member.member_id, self.generation))
                member.join_reply, member.heartbeat_s = None, self._scheduler.now

    def _add_static_member(
        self, member_id: str, subscription: MemberSubscription
    ) -> tuple[_BrokerSideClassicMember, bool]:
        """Add a static member, replacing any member with the same instance id.

        Return (the new member, whether the group can skip the rebalance).
        """
        member = _BrokerSideClassicMember(member_id, subscription)
        former = self._find_static_member(subscription.instance_id)
        if former is not None:
            self._scheduler.count_path("kafka.static_member_replaced")
            former.fail_requests(KafkaError.FENCED_INSTANCE_ID)
            del self.members[former.member_id]
            # The partitions are inherited even if the subscriptions differ.
            member.partitions = former.partitions
            member.subscription = subscription._replace(client_id=former.subscription.client_id)
        self._add_member(member)
        return member, former is not None and self._state is ConsumerGroupState.STABLE

    def _get_validated_member(self, metadata: GroupMetadata) -> _BrokerSideClassicMember:
        member = self._require_member(metadata.member_id, metadata.instance_id)
        if metadata.generation != self.generation:
            raise BrokerError(KafkaError.ILLEGAL_GENERATION)
        return member

    def _renew_session(self, metadata: GroupMetadata) -> _BrokerSideClassicMember:
        member = self._get_validated_member(metadata)
        member.heartbeat_s = self._scheduler.now
        if self._state is ConsumerGroupState.PREPARING_REBALANCING:
            raise BrokerError(KafkaError.REBALANCE_IN_PROGRESS)
        return member
