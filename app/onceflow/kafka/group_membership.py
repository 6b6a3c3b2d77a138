"""Partition assignments, and workarounds for gaps in the KIP-848 group protocol.

There are three gaps:

- The client invokes no callback for an empty assignment.
- After a worker is killed, the group rejects its instance id until the old session ends.
- Before Kafka 4.3, the group rejects commits from members whose partitions a rebalance did not
  change.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple, cast

from confluent_kafka import Consumer, KafkaException, TopicPartition

from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.errors import unwrap_kafka_error_from_system_error

IDLE_S = 2.0
"""How long a member waits for partitions before it reports an empty assignment.

Partitions normally arrive with the join response. They arrive later if other members must release
them first.
"""

JOIN_AGAIN_S = 2.0
"""The delay before a worker rejoins after the group rejected its instance id. The old session lasts
45 s by default.
"""

_DESCRIBE_LOG_DIRS = 35
_SINCE_4_3 = 5
"""The DescribeLogDirs API version that identifies Kafka 4.3 or later.

Brokers do not report their release, and the group APIs have the same versions as in 4.2.2.
"""

_MEMBERSHIP = slice(7, 11)


class PartitionAssignment(NamedTuple):
    """This member's partitions, with the group metadata of exactly this assignment.

    Attributes:
        number: increases with every assignment of this poll thread.
        added: the newly assigned partitions; they deliver records only after ``start_at``.
        group_metadata: for ``send_offsets``. It is captured once, because *fresh* metadata would
            allow a commit for partitions that were revoked in the meantime.
        member_id: the id that the group assigned to this member.
        subscribed: the member's subscription at the time of this assignment.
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
        """Return whether the member has joined, but has had no partitions for `IDLE_S`.

        Args:
            group_metadata: as ``consumer_group_metadata`` gives it. The member epoch follows its
                first seven bytes, and is positive once the member has joined (source:
                ``rd_kafka_consumer_group_metadata_write``, librdkafka 2.16).
            now_s: the time, in seconds.
        """
        if int.from_bytes(cast("bytes", group_metadata)[_MEMBERSHIP], "little", signed=True) <= 0:
            self._since_s = None
        elif self._since_s is None:
            self._since_s = now_s
        return self._since_s is not None and now_s - self._since_s >= IDLE_S

    def reset(self) -> None:
        """Stop waiting, because partitions arrived or the empty assignment was reported."""
        self._since_s = None


def supports_consumer_protocol(versions: Mapping[int, int]) -> bool:
    """Return whether ``group_protocol=consumer`` works with these brokers.

    Args:
        versions: the highest version of each API key. If DescribeLogDirs is missing, as on some
            managed services, support is assumed.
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


def close_group_member(consumer: Consumer) -> None:
    """Serve the consumer's pending rebalance callback, if there is one, and close the consumer.

    ``close`` would serve the callback too, but librdkafka shuts its group thread down at the same
    time. The callback's ``assign`` call may then never return (librdkafka issue 4884), and because
    that call holds the GIL, the whole process would freeze. A rebalance that begins between this
    poll and ``close`` can still cause that.
    """
    try:
        # A pending rebalance discards prefetched records, so only errors can precede it.
        # RuntimeError means that the consumer is already closed.
        with suppress(KafkaException, RuntimeError), unwrap_kafka_error_from_system_error():
            while any(message.error() for message in consumer.consume(1, 0.0)):
                pass
    finally:
        consumer.close()
