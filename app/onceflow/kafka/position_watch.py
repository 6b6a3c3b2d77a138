"""Reports how far a consumer has read, including the transaction markers that it has passed."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeAlias

from confluent_kafka import Consumer, TopicPartition

from onceflow.ids import Partition

Positions: TypeAlias = Mapping[Partition, tuple[int, int]]
"""Maps partitions to their next offset and their fetch generation."""


class PositionWatch:
    """Finds the partitions of some topics whose positions have changed. Used by the poll thread."""

    def __init__(self, topics: frozenset[str], report: Callable[[Partition, int], None]) -> None:
        self.topics, self.report = topics, report
        self._last: Positions = {}
        self._delivered: Positions = {}
        self._watched: list[Partition] = []
        self._request: list[TopicPartition] = []
        self._found: list[int] = []

    def find_changes(self, consumer: Consumer, delivered: Positions) -> Positions:
        """Return the new positions. ``delivered`` has those after the last delivered records."""
        is_same = delivered == self._delivered
        if not is_same:
            self._delivered = {**delivered}
            watched = [p for p, (at, _) in delivered.items() if p.topic in self.topics and at >= 0]
            if watched != self._watched:
                self._watched, self._request = watched, [TopicPartition(*each) for each in watched]
        found = [each.offset for each in consumer.position(self._request)] if self._request else []
        if is_same and found == self._found:
            return {}
        before, self._found = self._last, found
        # librdkafka's position is negative from a seek until it passes a record or a marker.
        self._last = {
            each: at if (at := delivered[each])[0] >= offset else (offset, at[1])
            for each, offset in zip(self._watched, found, strict=True)
        }
        return {each: new for each, new in self._last.items() if new != before.get(each)}
