"""Indexes all dead letters of a queue by their originals, to judge the replay of some of them."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection
from functools import cached_property
from typing import NamedTuple

from onceflow.ids import Partition
from onceflow.kafka.records import Headers, hash_content
from onceflow.operate.dlq.dead_letters import DeadLetter, DeadLetterId, DeadLetterQueue
from onceflow.operate.dlq.redrive import REPLAY_HEADER, build_replay_tag


class Failure(NamedTuple):
    """A dead letter without its content.

    Fields:
        offset: The offset of the failed record in Kafka, also in a sorted topic.
        digest: The `hash_value` of the failed record.
        readers: The agents that failed, or the sink that rejected the rows.
        is_copy: Whether the failed record was itself replayed, from any queue.
    """

    place: DeadLetterId
    source: Partition
    offset: int
    timestamp_ms: int | None
    digest: str
    readers: frozenset[str]
    is_copy: bool


def hash_value(value: bytes | None) -> str:
    return hash_content(None, value)


def get_replay_tag(headers: Headers | None) -> bytes | None:
    return next((value for name, value in headers or () if name == REPLAY_HEADER), None)


class FailureIndex:
    """The failures of one dead-letter queue. The constructor reads it, with blocking I/O."""

    def __init__(self, dlq: DeadLetterQueue, on_progress: Callable[[int, int], None]) -> None:
        self._topic = dlq.topic
        self._replayed = dlq.read_receipts().keys()
        self._replayed_tags = {build_replay_tag(dlq.topic, each) for each in self._replayed}
        self._first_by_tag: dict[bytes, Failure] = {}
        self._by_position = defaultdict[tuple[Partition, int], list[Failure]](list)
        for letter in dlq.read_dead_letters(None, on_progress):
            self._add(letter, is_obsolete=dlq.is_reprocessed_by_reset(letter))

    def _add(self, letter: DeadLetter, *, is_obsolete: bool) -> None:
        if (origin := letter.origin) is None:
            return
        tag = get_replay_tag(letter.headers)
        failure = Failure(
            letter.place,
            Partition(origin.topic, origin.partition),
            origin.offset if letter.log_offset is None else letter.log_offset,
            origin.timestamp_ms,
            hash_value(letter.value),
            letter.failed_readers,
            is_copy=tag is not None,
        )
        first = self.find_copied(tag) or failure
        self._first_by_tag[build_replay_tag(self._topic, letter.place)] = first
        if not is_obsolete:
            self._by_position[failure.source, failure.offset].append(failure)

    def get_first(self, letter: DeadLetter) -> Failure:
        """Return the first failure of a record, which may have failed again after a replay."""
        return self._first_by_tag[build_replay_tag(self._topic, letter.place)]

    def find_copied(self, tag: bytes | None) -> Failure | None:
        """Return the first failure of the record whose replayed copy has this header value."""
        return None if tag is None else self._first_by_tag.get(tag)

    def lacks_receipt(self, tag: bytes | None) -> bool:
        """Return whether a copy with this header value is of a dead letter that is not replayed."""
        return tag in self._first_by_tag and tag not in self._replayed_tags

    def list_at(self, source: Partition, offset: int, value: bytes | None) -> list[Failure]:
        """Return the failures of a record. Its value tells it from that of an earlier topic."""
        found = self._by_position.get((source, offset))
        return [each for each in found if each.digest == hash_value(value)] if found else []

    def has_twin(self, letter: DeadLetter, sent: Collection[DeadLetterId]) -> bool:
        """Return whether another dead letter of the same rows was replayed, or is in ``sent``."""
        if not letter.sink or (origin := letter.origin) is None:
            return False
        twins = self.list_at(Partition(origin.topic, origin.partition), origin.offset, letter.value)
        return any(e.place in self._replayed or e.place in sent for e in twins)

    def count_waiting(self, source: Partition, after: int, before: int) -> int:
        """Return how many records between two offsets have failed, and were not replayed."""
        offsets = self._waiting_offsets.get(source, ())
        return max(0, bisect_left(offsets, before) - bisect_right(offsets, after))

    def is_waiting(self, topic: str, timestamp_ms: int, digest: str) -> bool:
        """Return whether such a record has failed in ``topic``, and was not replayed."""
        return (topic, timestamp_ms, digest) in self._waiting_contents

    @cached_property
    def _waiting(self) -> list[Failure]:
        failures = (each for found in self._by_position.values() for each in found)
        return [each for each in failures if each.place not in self._replayed]

    @cached_property
    def _waiting_offsets(self) -> dict[Partition, list[int]]:
        offsets = defaultdict[Partition, set[int]](set)
        for each in self._waiting:
            offsets[each.source].add(each.offset)
        return {source: sorted(found) for source, found in offsets.items()}

    @cached_property
    def _waiting_contents(self) -> set[tuple[str, int | None, str]]:
        return {(each.source.topic, each.timestamp_ms, each.digest) for each in self._waiting}
