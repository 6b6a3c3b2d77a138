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


_COINCIDENCE_ODDS: Final = 2**32
"""A partitioner is identified once the odds against a chance fit are this high."""


class PartitionerEvidence:
    """What the keys of a topic or table show about the partitioners that placed them.

    Each key is given in two forms, as a producer may hash it with or without a schema id, say.

    Fields:
        identified: the partitioners that have placed too many keys for a coincidence.
    """

    def __init__(self) -> None:
        self.identified: set[str] = set()
        self._fitting = [(name, form) for name in PARTITIONERS for form in (0, 1)]
        self._streaks: dict[tuple[str, int], set[bytes]] = {each: set() for each in self._fitting}
        """The latest keys that a partitioner explains, and that no identified one does."""
        self._proven: list[tuple[str, int]] = []

    @property
    def fitting(self) -> set[str]:
        """The partitioners that explain every key so far."""
        return {name for name, _ in self._fitting}

    def add(self, keys: Iterable[tuple[bytes, bytes]], number: int, count: int) -> bool:
        """Examine keys of partition ``number`` of ``count``; return whether they show news."""
        before = len(self._fitting), len(self._proven)
        for forms in keys:
            fitting = self._fitting
            fits = [e for e in fitting if PARTITIONERS[e[0]](forms[e[1]], count) == number]
            self._fitting = fits
            if not (fits and self._proven):
                self._extend_streaks(forms, number, count)
        return before != (len(self._fitting), len(self._proven))

    def _extend_streaks(self, forms: tuple[bytes, bytes], number: int, count: int) -> None:
        if any(PARTITIONERS[name](forms[form], count) == number for name, form in self._proven):
            return
        for (name, form), streak in self._streaks.items():
            if PARTITIONERS[name](forms[form], count) != number:
                streak.clear()
                continue
            streak.add(forms[form])
            if count ** len(streak) >= _COINCIDENCE_ODDS:
                self._proven.append((name, form))
                self.identified.add(name)
                streak.clear()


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
