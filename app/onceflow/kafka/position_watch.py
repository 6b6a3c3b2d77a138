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

    def find_changes(self, consumer: Consumer, delivered: Positions) -> Positions:
        """Return the new positions. ``delivered`` has those after the last delivered records."""
        watched = [
            each for each, (at, _) in delivered.items() if each.topic in self.topics and at >= 0
        ]
        found = consumer.position([TopicPartition(*each) for each in watched]) if watched else []
        # librdkafka's position is negative from a seek until it passes a record or a marker.
        before, self._last = (
            self._last,
            {
                each: (max(delivered[each][0], at.offset), delivered[each][1])
                for each, at in zip(watched, found, strict=True)
            },
        )
        return {each: at for each, at in self._last.items() if at != before.get(each)}
