"""Seeks and resumes the partitions of a consumer, and works around librdkafka's delays."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress

from confluent_kafka import (
    Consumer,
    KafkaException,
    TopicPartition,
)

from onceflow.environment import env
from onceflow.errors import (
    Unreachable,
)
from onceflow.ids import Partition

FETCH_WAKE_S = 0.5
"""Timeout for waking librdkafka's fetcher threads after partitions are resumed.

Waking them takes a millisecond. Threads that are not woken continue by themselves after a second.
"""

SEEK_S_MAX = 10.0
"""Timeout for a consumer seek.

A seek on a newly assigned partition must wait until librdkafka starts fetching the partition.
"""

_NO_RECORDS_TIME = 2**62
"""A far-future timestamp, used in a dummy ``offsets_for_times`` request.

The request only serves to wake librdkafka's fetcher thread. No record has such a timestamp, so
brokers can answer cheaply.
"""


def to_topic_partitions(partitions: Iterable[Partition]) -> list[TopicPartition]:
    """Convert partitions to confluent-kafka's `TopicPartition`, without offsets."""
    return [TopicPartition(topic, number) for topic, number in partitions]


def assign_partitions(
    consumer: Consumer, starts: list[TopicPartition], *, is_incremental: bool
) -> None:
    """Add partitions to the assignment, or replace it under the eager rebalance protocol."""
    if is_incremental:
        consumer.incremental_assign(starts)
    else:
        consumer.assign(starts)


def seek_with_retry(consumer: Consumer, offsets: Mapping[Partition, int]) -> None:
    deadline = env.monotonic() + SEEK_S_MAX
    for (topic, number), offset in offsets.items():
        while True:
            try:
                consumer.seek(TopicPartition(topic, number, offset))
                break
            except KafkaException as error:
                # The partition's fetcher does not run yet; librdkafka calls that a wrong state.
                if env.monotonic() > deadline:
                    raise Unreachable(
                        f"cannot seek to offset {offset} in {topic}[{number}]: "
                        f"{error.args[0].str()}. No records were read from this partition"
                    ) from error
                env.sleep(0.002)


def resume_and_wake_fetcher(consumer: Consumer, partitions: Iterable[Partition]) -> None:
    """Resume partitions, and make librdkafka fetch them immediately."""
    resumed = to_topic_partitions(partitions)
    if not resumed:
        return
    consumer.resume(resumed)
    # An idle fetcher thread sleeps for a second. A request to its broker wakes it, but a resume or
    # seek does not (measured; also confluent-kafka-go issue 630).
    lookups = [TopicPartition(each.topic, each.partition, _NO_RECORDS_TIME) for each in resumed]
    # The response is ignored; if the request fails, fetching starts a second later.
    with suppress(KafkaException):
        consumer.offsets_for_times(lookups, FETCH_WAKE_S)
