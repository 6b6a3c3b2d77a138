"""Partition assignments, and workarounds for problems with the KIP-848 group protocol.

There are three problems:

- The client invokes no callback for an empty assignment.
- After a worker is killed, the group rejects its ``group.instance.id`` until the old session ends.
- Before Kafka 4.3, a member that keeps all its partitions in a rebalance has its commits rejected.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple, cast

from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.blocking_admin_requests import CONSUMER_OFFSETS_TOPIC
from onceflow.kafka.errors import unwrap_kafka_error_from_system_error
from onceflow.limits import JOIN_CHECK_TIMEOUT_S

IDLE_S = 2.0
"""How long a member waits for partitions before it reports an empty assignment.

Partitions normally arrive with the join response. They arrive later if other members must release
them first.
"""

JOIN_AGAIN_S = 2.0
"""The delay between attempts to rejoin a consumer group that rejected the instance id.

The group rejects a ``group.instance.id`` until the session of its previous holder ends. A session
lasts 45 s by default.
"""

_DESCRIBE_LOG_DIRS = 35
_SINCE_4_3 = 5
"""A broker that supports this version of the DescribeLogDirs API is Kafka 4.3 or later.

This indirect test is needed because brokers do not report their release. The consumer group APIs do
not help: their versions are the same in 4.2.2 and 4.3.
"""

_MEMBERSHIP = slice(7, 11)


class PartitionAssignment(NamedTuple):
    """The partitions that the consumer group has assigned to this worker in a rebalance.

    Attributes:
        number: A counter that increases with every assignment that this worker's poll thread
            receives.
        added: The newly assigned partitions. They deliver no records until ``PollThread.start_at``
            is called.
        group_metadata: The consumer group metadata at the time of the assignment, for
            ``send_offsets``. Newer metadata must not be used, because it would allow commits for
            partitions that were revoked since then.
        member_id: The id that the group assigned to this member.
        subscribed: The topics that the member was subscribed to at the time of the assignment.
    """

    number: int
    partitions: frozenset[Partition]
    added: frozenset[Partition]
    group_metadata: object
    member_id: str
    subscribed: Collection[str] = ()


def from_topic_partitions(partitions: Iterable[TopicPartition]) -> frozenset[Partition]:
    """Convert confluent-kafka's `TopicPartition` objects to `Partition` objects."""
    return frozenset(Partition(p.topic, p.partition) for p in partitions)


class EmptyAssignmentDetector:
    """Detects that a member has joined the group but received no partitions."""

    def __init__(self) -> None:
        self._since_s: float | None = None

    def is_idle(self, group_metadata: object, now_s: float) -> bool:
        """Return whether the member has waited at least `IDLE_S` for partitions since joining.

        Partitions may arrive some time after the member joins the group. Once `IDLE_S` has
        passed, the caller treats the assignment as empty. Call this method only while the member
        has no partitions.

        Args:
            group_metadata: The bytes from ``consumer_group_metadata()``. The member epoch
                starts at byte 7, and is positive once the member has joined. The format comes
                from ``rd_kafka_consumer_group_metadata_write`` in librdkafka 2.16.
            now_s: The current time, in seconds.
        """
        if int.from_bytes(cast("bytes", group_metadata)[_MEMBERSHIP], "little", signed=True) <= 0:
            self._since_s = None
        elif self._since_s is None:
            self._since_s = now_s
        return self._since_s is not None and now_s - self._since_s >= IDLE_S

    def reset(self) -> None:
        """Reset the timer that measures how long the member has been without partitions.

        Call this method when partitions arrive, or after reporting an empty assignment.
        """
        self._since_s = None


def supports_consumer_protocol(versions: Mapping[int, int]) -> bool:
    """Return whether the brokers run Kafka 4.3 or later, for ``group_protocol=consumer``.

    Brokers do not report their release, so it is inferred from the version of their
    DescribeLogDirs API. Some managed services do not offer that API. The result is then True.

    Args:
        versions: the highest version that the brokers support for each API key.
    """
    return versions.get(_DESCRIBE_LOG_DIRS, _SINCE_4_3) >= _SINCE_4_3


def check_consumer_protocol(versions: Mapping[int, int]) -> None:
    """Raise a ConfigError if the brokers are too old for ``group_protocol=consumer``."""
    if not supports_consumer_protocol(versions):
        raise ConfigError(TOO_OLD + ". No records were processed. " + TOO_OLD_ACTION)


TOO_OLD = (
    "group_protocol is consumer, but the brokers are older than Kafka 4.3: when other workers "
    "join, such brokers reject the commits of a worker that keeps its partitions"
)
TOO_OLD_ACTION = "Set group_protocol=classic, or upgrade the brokers to 4.3 or later."


def can_reach_a_broker(consumer: Consumer) -> bool:
    """Return whether a consumer can connect to any broker. The call blocks for a short time."""
    try:
        consumer.list_topics(CONSUMER_OFFSETS_TOPIC, timeout=JOIN_CHECK_TIMEOUT_S)
    except KafkaException as error:
        # A late answer gives another error: then there is a broker to ask.
        return error.args[0].code() != KafkaError._TRANSPORT
    return True


def close_group_member(consumer: Consumer) -> None:
    """Run the consumer's pending rebalance callback, if there is one, and close the consumer.

    Otherwise ``close()`` would run the callback, which can deadlock the whole process. A small
    risk remains, because a new rebalance may begin just before ``close()`` is called.
    """
    # `close` would run the callback while librdkafka shuts its group thread down. The callback's
    # `assign` may then hang with the GIL held (librdkafka issue 4884).
    try:
        # A pending rebalance discards prefetched records, so only errors can precede it.
        # RuntimeError means that the consumer is already closed.
        with suppress(KafkaException, RuntimeError), unwrap_kafka_error_from_system_error():
            while any(message.error() for message in consumer.consume(1, 0.0)):
                pass
    finally:
        consumer.close()
