"""The base classes of the simulated broker's consumer group coordinator.

They track members, expire sessions and assign partitions. The classic protocol and the KIP-848
protocol build on them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import NamedTuple, Self

from confluent_kafka import ConsumerGroupState, KafkaError

from onceflow.ids import Partition
from onceflow.simulation.kafka.network import BrokerError, Network

_METADATA_MAGIC = b"CGMDv2:"


class GroupMetadata(NamedTuple):
    """The group id, generation and member ids that a consumer sends with an offset commit.

    Under KIP-848, the generation is the member epoch. The generation is -1 for a client that is not
    a member.
    """

    group_id: str
    generation: int
    member_id: str
    instance_id: str | None

    @property
    def is_anonymous(self) -> bool:
        """Whether the client commits offsets without identifying itself as a group member."""
        return self.generation < 0 and not self.member_id and self.instance_id is None

    def encode(self) -> bytes:
        """Serialize the group metadata in librdkafka's format.

        librdkafka defines the format in ``rd_kafka_consumer_group_metadata_write``.
        """
        instance = "\x01" if self.instance_id is None else f"\0{self.instance_id}\0"
        names = f"{self.group_id}\0{self.member_id}\0{instance}".encode()
        return _METADATA_MAGIC + self.generation.to_bytes(4, "little", signed=True) + names

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Return the metadata that ``encode`` wrote."""
        data = data.removeprefix(_METADATA_MAGIC)
        group_id, member_id, instance = data[4:].decode().split("\0", 2)
        generation = int.from_bytes(data[:4], "little", signed=True)
        return cls(group_id, generation, member_id, None if instance == "\x01" else instance[1:-1])


class MemberSubscription(NamedTuple):
    """The ids, topics and timeouts that a consumer reports when it joins a group."""

    client_id: str
    instance_id: str | None
    topics: tuple[str, ...]
    session_timeout_s: float
    rebalance_timeout_s: float


@dataclass(eq=False)
class BrokerSideMember:
    """A member of a group, as the coordinator knows it."""

    member_id: str
    subscription: MemberSubscription
    heartbeat_s: float = 0.0

    @property
    def is_waiting(self) -> bool:
        """Whether the member is waiting for a response from the coordinator.

        The session of a waiting member does not expire.
        """
        return False


class ConsumerGroup[M: BrokerSideMember](ABC):
    """The broker-side state of a consumer group; subclasses implement a protocol."""

    def __init__(
        self, group_id: str, network: Network, partition_count_of: Callable[[str], int]
    ) -> None:
        self.group_id = group_id
        self.members: dict[str, M] = {}
        self.generation: int = 0
        self._network = network
        self._scheduler = network.scheduler
        self._partition_count_of = partition_count_of

    @property
    @abstractmethod
    def state(self) -> ConsumerGroupState:
        """The state that DescribeGroups reports."""

    @abstractmethod
    def get_assignment(self, member: M) -> Collection[Partition]:
        """Return the partitions that are assigned to a member."""

    @abstractmethod
    def validate_commit(self, metadata: GroupMetadata, partitions: Collection[Partition]) -> None:
        """Reject an offset commit if the sender's group membership is no longer valid."""

    @abstractmethod
    def rebalance(self) -> None:
        """Start a rebalance."""

    def _find_static_member(self, instance_id: str | None) -> M | None:
        if instance_id is None:
            return None
        members = self.members.values()
        return next((m for m in members if m.subscription.instance_id == instance_id), None)

    def _require_member(self, member_id: str, instance_id: str | None) -> M:
        holder = self._find_static_member(instance_id)
        if holder is not None and holder.member_id != member_id:
            self._scheduler.count_path("kafka.instance_fenced")
            raise BrokerError(KafkaError.FENCED_INSTANCE_ID)
        if member_id not in self.members:
            raise BrokerError(KafkaError.UNKNOWN_MEMBER_ID)
        return self.members[member_id]

    def _add_member(self, member: M) -> None:
        self.members[member.member_id] = member
        member.heartbeat_s = self._scheduler.now
        self._expire_session_if_due(member)

    def _remove_member(self, member: M) -> None:
        del self.members[member.member_id]
        self.rebalance()

    def _expire_session_if_due(self, member: M) -> None:
        """Remove a member whose session has expired, or schedule the next check.

        A restart of the broker renews all sessions.
        """
        if self.members.get(member.member_id) is not member:
            return
        left_s = min(member.subscription.session_timeout_s, self._network.session_s_max)
        started_s = self._network.broker_started_s
        if started_s is not None and not member.is_waiting:
            left_s -= self._scheduler.now - max(member.heartbeat_s, started_s)
        if left_s > 0:
            self._scheduler.call_later(left_s + 0.001, self._expire_session_if_due, member)
            return
        self._scheduler.count_path("kafka.session_expired")
        self._scheduler.trace("kafka.session_expired", self.group_id, member.member_id)
        self._remove_member(member)

    def _assign_ranges(self) -> dict[str, list[Partition]]:
        """Assign the partitions to the members as Kafka's range assignor does.

        Members are ordered by instance id, or by member id if they have none.
        """
        members = sorted(
            self.members.values(), key=lambda each: each.subscription.instance_id or each.member_id
        )
        assignment: dict[str, list[Partition]] = {each.member_id: [] for each in members}
        for topic in sorted({topic for each in members for topic in each.subscription.topics}):
            readers = [each for each in members if topic in each.subscription.topics]
            share, extra = divmod(self._partition_count_of(topic), len(readers))
            for index, reader in enumerate(readers):
                first = index * share + min(index, extra)
                numbers = range(first, first + share + (index < extra))
                assignment[reader.member_id] += [Partition(topic, number) for number in numbers]
        self._scheduler.count_path("kafka.rebalance")
        sizes = [(member_id, len(partitions)) for member_id, partitions in assignment.items()]
        self._scheduler.trace("kafka.rebalance", self.group_id, self.generation, sizes)
        return assignment
