"""Maps keys to partitions exactly as Kafka's Java producer does.

Java's default partitioner and librdkafka's ``murmur2_random`` take murmur2 of the key, clear the
sign bit and take the remainder by the number of partitions (Kafka's ``BuiltInPartitioner`` and
``Utils.toPositive``). A record without a key may go anywhere, so the producer chooses.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import repeat
from typing import Final

from confluent_kafka import consistent, fnv1a, murmur2

PARTITIONERS: Final[Mapping[str, Callable[[bytes, int], int]]] = {
    "murmur2": murmur2,
    "crc32": consistent,
    "fnv1a": fnv1a,
}
"""The default partitioners of Java, librdkafka and Sarama, which other producers may use."""


def partitions_for(keys: Iterable[bytes], partition_count: int) -> list[int]:
    """Return the partition number of each key."""
    return list(map(murmur2, keys, repeat(partition_count)))


def partition_for(key: bytes | None, partition_count: int) -> int | None:
    """Return the partition number of a key; None for a null key, which may go anywhere.

    An empty key is not null, so it is hashed like any other key. The Java client and
    librdkafka's ``murmur2_random`` partitioner do the same.
    """
    if key is None:
        return None
    return murmur2(key, partition_count)


def find_count_of_placement(key: bytes | None, number: int, counts: Iterable[int]) -> int:
    """Return the first partition count that puts ``key`` into partition ``number``, or else 0."""
    return next((each for each in counts if partition_for(key, each) == number), 0)
