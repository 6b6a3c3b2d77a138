"""Tracks how far a consumer has read, including the transaction markers that it has passed."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence

from confluent_kafka import Consumer, TopicPartition

from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun

type Positions = Mapping[Partition, tuple[int, int]]
"""Maps partitions to their next offset and their fetch generation."""


class PositionWatch:
    """Finds the partitions whose positions have changed. Used by the poll thread.

    Attributes:
        topics: The topics in which every change is of interest. In the others, only a position
            behind transaction markers is. Any thread may replace the set, which is None until
            anyone listens. All positions then count as changed.
    """

    def __init__(self) -> None:
        self.topics: frozenset[str] | None = None
        self._last_topics = self.topics
        self._last: dict[Partition, tuple[int, int]] = {}
        self._delivered: Positions = {}
        self._watched: list[Partition] = []
        self._request: list[TopicPartition] = []
        self._found: list[int] = []

    def skip_markers(self, partition: Partition, delivered: tuple[int, int]) -> int:
        """Return the offset in ``delivered``, advanced over the markers known to follow it."""
        offset, generation = self._last.get(partition, delivered)
        return max(offset, delivered[0]) if generation == delivered[1] else delivered[0]

    def find_changes(
        self, consumer: Consumer, delivered: Positions
    ) -> tuple[Positions, Mapping[Partition, int]]:
        """Return the new positions, and separately the offsets that may follow lost records.

        ``delivered`` has the positions after the last delivered records.
        """
        topics = self.topics
        reported = self._last if topics == self._last_topics else {}
        is_same = delivered == self._delivered and reported is self._last
        if not is_same:
            self._delivered, self._last_topics = {**delivered}, topics
            watched = [each for each, (at, _) in delivered.items() if at >= 0]
            if watched != self._watched:
                self._watched, self._request = watched, [TopicPartition(*each) for each in watched]
        found = [each.offset for each in consumer.position(self._request)] if self._request else []
        if is_same and found == self._found:
            return {}, {}
        self._found = found
        changed, suspects = dict[Partition, tuple[int, int]](), dict[Partition, int]()
        # librdkafka's position is negative from a seek until it passes a record or a marker.
        for each, offset in zip(self._watched, found, strict=True):
            at = delivered[each]
            new = at if at[0] >= offset else (offset, at[1])
            if (new is at and each.topic not in (topics or ())) or new == reported.get(each):
                continue
            known = self.skip_markers(each, at)
            if offset > known and has_deleted_gap(consumer, each, range(known, offset)):
                suspects[each] = offset
            elif (new := (max(offset, known), at[1])) != reported.get(each):
                changed[each] = self._last[each] = new
        return changed, suspects


def has_deleted_gap(
    consumer: Consumer, partition: Partition, passed: range, runs: Sequence[RecordRun] = ()
) -> bool:
    """Return whether the consumer has skipped an offset that is now before the start of the log.

    ``runs`` has the records that it has delivered among the ``passed`` offsets. Nobody can tell any
    more whether such a gap held records.
    """
    if sum(map(len, runs)) == len(passed):
        return False
    start, _ = consumer.get_watermark_offsets(TopicPartition(*partition), cached=True)
    deleted = min(start, passed.stop) - passed.start
    return deleted > 0 and deleted > sum(bisect_left(each.offsets, start) for each in runs)
