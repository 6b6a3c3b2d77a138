"""What the consumer group gives a member, and remedies for gaps of KIP-848's protocol.

Under that protocol the client calls nobody for an empty assignment. If a worker was killed, the
group refuses its name until the old session ends. And before Kafka 4.3 it refuses the commits of
members whose partitions a rebalance did not change.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple, cast

from onceflow.errors import ConfigError
from onceflow.ids import Partition

if TYPE_CHECKING:
    from confluent_kafka import TopicPartition

IDLE_S = 2.0
"""How long a member without partitions waits for some before it reports that it has none. They come
with the answer to joining, unless others have to give them up first."""

JOIN_AGAIN_S = 2.0
"""Wait before a refused name is tried again; sessions last 45 s by default."""

_DESCRIBE_LOG_DIRS = 35
_SINCE_4_3 = 5
"""Brokers do not report their version. But this request has this version since Kafka 4.3, unlike
the requests of groups (compared with the answers of 4.2.2)."""

_MEMBERSHIP = slice(7, 11)


class Assignment(NamedTuple):
    """What this member owns, with the group metadata that belongs to exactly this assignment.

    Attributes:
        number: grows with every assignment of this thread.
        added: those of them that were not assigned before; they deliver after ``start_at``.
        group_metadata: for ``send_offsets``; taken once, because *fresh* metadata would let a
            commit of partitions that were revoked meanwhile through.
        member_id: the group's id of this member.
        subscribed: the topics that the member had subscribed to. By now there may be others.
    """

    number: int
    partitions: frozenset[Partition]
    added: frozenset[Partition]
    group_metadata: object
    member_id: str
    subscribed: Collection[str] = ()


def partitions_of(partitions: Iterable[TopicPartition]) -> frozenset[Partition]:
    """Convert librdkafka's partitions to ours."""
    return frozenset(Partition(p.topic, p.partition) for p in partitions)


class IdleMember:
    """Notices that a member has joined and got no partitions."""

    def __init__(self) -> None:
        self._since_s: float | None = None

    def is_idle(self, group_metadata: object, now_s: float) -> bool:
        """Return whether the member has been without partitions for long enough.

        Args:
            group_metadata: as ``consumer_group_metadata`` gives it. The number of the membership
                stands behind its first seven bytes, and is above 0 from the joining on (source:
                ``rd_kafka_consumer_group_metadata_write``, librdkafka 2.16).
            now_s: the time, in seconds.
        """
        if int.from_bytes(cast("bytes", group_metadata)[_MEMBERSHIP], "little", signed=True) <= 0:
            self._since_s = None
        elif self._since_s is None:
            self._since_s = now_s
        return self._since_s is not None and now_s - self._since_s >= IDLE_S

    def busy(self) -> None:
        """Record that the member has partitions, or has reported that it has none."""
        self._since_s = None


def lets_others_join(versions: Mapping[int, int]) -> bool:
    """Return whether ``group_protocol=consumer`` works with these brokers.

    Args:
        versions: highest version by number of each request. If the request that shows it is
            missing, as in some managed services, the answer is yes.
    """
    return versions.get(_DESCRIBE_LOG_DIRS, _SINCE_4_3) >= _SINCE_4_3


def require_protocol(versions: Mapping[int, int]) -> None:
    """Refuse brokers with which a worker could commit nothing after others join."""
    if not lets_others_join(versions):
        raise ConfigError(TOO_OLD + ". No records were processed. " + TOO_OLD_ACTION)


TOO_OLD = (
    "group_protocol is consumer, but the brokers are older than Kafka 4.3: when other workers "
    "join, such brokers reject the commits of a worker that keeps its partitions"
)
TOO_OLD_ACTION = "Set group_protocol=classic, or upgrade the brokers to 4.3 or later."
