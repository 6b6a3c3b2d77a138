"""Simulates the broker's side of the new consumer group protocol (KIP-848, Kafka 4.3).

The coordinator computes a target assignment. Its heartbeat responses then move each member towards
that target step by step. A partition is given to its next owner only after the previous owner has
revoked it.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from confluent_kafka import ConsumerGroupState, KafkaError

from onceflow.ids import Partition
from onceflow.simulation.kafka.group_coordinator import (
    BrokerSideMember,
    ConsumerGroup,
    GroupMetadata,
    MemberSubscription,
)
from onceflow.simulation.kafka.network import BrokerError

SESSION_TIMEOUT_S: Final = 10.0
"""The simulated broker's ``group.consumer.session.timeout.ms``, in seconds.

``onceflow kafka start`` sets the same value on a real broker.
"""

HEARTBEAT_INTERVAL_S: Final = 1.0
"""The simulated broker's ``group.consumer.heartbeat.interval.ms``, in seconds.

``onceflow kafka start`` sets the same value on a real broker.
"""

_STATIC_LEAVE_EPOCH: Final = -2
"""The member epoch that marks a static member as having left the group temporarily.

Such a member keeps its partitions until its session expires.
"""


class MemberAssignment(NamedTuple):
    """The response to a heartbeat: the member's epoch, and the partitions that it may own."""

    member_epoch: int
    partitions: frozenset[Partition]


@dataclass(eq=False)
class _BrokerSideIncrementalMember(BrokerSideMember):
    """The broker's view of a group member under the KIP-848 protocol.

    ``assigned`` has the member's partitions. ``revoking`` has the partitions that the member must
    revoke. Each maps a partition to the group epoch in which it was assigned.
    """

    member_epoch: int = 0
    previous_epoch: int = 0
    target: list[Partition] = field(default_factory=list[Partition])
    assigned: dict[Partition, int] = field(default_factory=dict[Partition, int])
    revoking: dict[Partition, int] = field(default_factory=dict[Partition, int])
    revoke_by_s: float = 0.0


class IncrementalConsumerGroup(ConsumerGroup[_BrokerSideIncrementalMember]):
    """The simulated broker's state of a consumer group that uses the KIP-848 protocol.

    The ``generation`` attribute holds the group epoch.
    """

    @property
    def state(self) -> ConsumerGroupState:
        """The state that librdkafka reports for the group."""
        if not self.members:
            return ConsumerGroupState.EMPTY
        if all(map(self._has_target_assignment, self.members.values())):
            return ConsumerGroupState.STABLE
        return ConsumerGroupState.UNKNOWN

    def get_assignment(self, member: _BrokerSideIncrementalMember) -> Collection[Partition]:
        """Return the partitions that are assigned to a member."""
        return member.assigned

    def heartbeat(
        self,
        member_id: str,
        member_epoch: int,
        subscription: MemberSubscription,
        owned: frozenset[Partition],
    ) -> MemberAssignment:
        """Handle a ConsumerGroupHeartbeat request. A ``member_epoch`` of 0 joins the group."""
        if member_epoch == 0:
            member = self._join_member(member_id, subscription)
        else:
            member = self._require_member(member_id, subscription.instance_id)
            # After a lost response the member still has its previous epoch.
            is_behind = member_epoch == member.previous_epoch and owned <= member.assigned.keys()
            if member.member_epoch == _STATIC_LEAVE_EPOCH or not (
                member_epoch == member.member_epoch or is_behind
            ):
                raise BrokerError(KafkaError.FENCED_MEMBER_EPOCH)
        member.heartbeat_s = self._scheduler.now
        former, member.subscription = member.subscription, subscription
        if former.topics != subscription.topics:
            self.rebalance()
        if not self._has_target_assignment(member):
            self._reconcile_assignment(member, owned)
        return MemberAssignment(member.member_epoch, frozenset(member.assigned))

    def leave(self, member_id: str) -> None:
        """Handle a member's request to leave the group.

        A dynamic member is removed. A static member keeps its partitions until its session expires.
        """
        member = self._require_member(member_id, None)
        if member.subscription.instance_id is None:
            self._remove_member(member)
        else:
            member.member_epoch, member.revoking = _STATIC_LEAVE_EPOCH, {}

    def validate_commit(self, metadata: GroupMetadata, partitions: Collection[Partition]) -> None:
        """Reject an offset commit whose member epoch is not valid.

        An older epoch is accepted only for partitions that the member has owned since that epoch
        (KIP-1251).
        """
        member = self._require_member(metadata.member_id, None)
        if metadata.generation == member.member_epoch:
            return
        since = member.assigned | member.revoking
        if metadata.generation > member.member_epoch or not all(
            each in since and since[each] <= metadata.generation for each in partitions
        ):
            raise BrokerError(KafkaError.ILLEGAL_GENERATION)

    def rebalance(self) -> None:
        """Increment the group epoch, and compute a new target assignment for all members."""
        self.generation += 1
        for member_id, partitions in self._assign_ranges().items():
            self.members[member_id].target = partitions

    def _join_member(
        self, member_id: str, subscription: MemberSubscription
    ) -> _BrokerSideIncrementalMember:
        if member_id in self.members:
            return self.members[member_id]
        former = self._find_static_member(subscription.instance_id)
        if former is None:
            member = _BrokerSideIncrementalMember(member_id, subscription)
            self._add_member(member)
            self.rebalance()
            return member
        if former.member_epoch != _STATIC_LEAVE_EPOCH:
            self._scheduler.count_path("kafka.instance_unreleased")
            raise BrokerError(KafkaError.UNRELEASED_INSTANCE_ID)
        self._scheduler.count_path("kafka.static_member_replaced")
        del self.members[former.member_id]
        member = _BrokerSideIncrementalMember(member_id, former.subscription, target=former.target)
        member.assigned = dict.fromkeys(former.assigned, 0)
        self._add_member(member)
        return member

    def _has_target_assignment(self, member: _BrokerSideIncrementalMember) -> bool:
        return member.member_epoch == self.generation and len(member.assigned) == len(member.target)

    def _reconcile_assignment(
        self, member: _BrokerSideIncrementalMember, owned: frozenset[Partition]
    ) -> None:
        """Move a member's assignment one step towards its target assignment.

        The member must first revoke the partitions that it loses. Only then does it get new
        partitions.
        """
        now = self._scheduler.now
        if not owned.isdisjoint(member.revoking):
            if now > member.revoke_by_s:
                self._scheduler.count_path("kafka.rebalance_timed_out")
                self._remove_member(member)
                raise BrokerError(KafkaError.UNKNOWN_MEMBER_ID)
            return
        surplus = {p: member.assigned.pop(p) for p in [*member.assigned] if p not in member.target}
        member.revoking = {} if owned.isdisjoint(surplus) else surplus
        if member.revoking:
            member.revoke_by_s = now + member.subscription.rebalance_timeout_s
            return
        if member.member_epoch != self.generation:
            member.previous_epoch, member.member_epoch = member.member_epoch, self.generation
        taken = {p for each in self.members.values() for p in (*each.assigned, *each.revoking)}
        member.assigned |= {p: self.generation for p in member.target if p not in taken}
