"""The event times that partitions had reached before a shuffle mixed their keys.

The new partitions resume at the lowest of those times, so that no record becomes late. Event time
must not move back for a key either, so the time of its old partition remains its *floor*.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from onceflow.decisions.event_time.watermarks import min_watermark


class OldInput(NamedTuple):
    """Where an input partition stood. ``highest_ms`` exceeds a watermark that was held back."""

    offset: int
    watermark_ms: int | None
    highest_ms: int


@dataclass(frozen=True)
class OldPartitionTimes:
    """The times before one shuffle. Each list has an item for each of ``count`` partitions.

    Attributes:
        inputs: By topic.
        closed_ms: By table, the time up to which windows were closed.
        newest_ms: By table with ``expires=``, the start of the newest window.
        json_keyed: The tables whose encoded keys are the record keys, including any quotes.
    """

    count: int
    inputs: dict[str, list[OldInput]]
    closed_ms: dict[str, list[int | None]]
    newest_ms: dict[str, list[int | None]]
    json_keyed: list[str]

    @cached_property
    def highest_ms(self) -> dict[str, int]:
        """The highest time in any partition, by topic."""
        return {topic: max(e.highest_ms for e in old) for topic, old in self.inputs.items()}

    @cached_property
    def last_closed_ms(self) -> dict[str, int]:
        """The highest close time in any partition, by table."""
        return {table: max(e or 0 for e in old) for table, old in self.closed_ms.items()}


def infer_stream_time_ms(
    shuffles: Iterable[OldPartitionTimes], table: str, newest_ms: int | None
) -> int | None:
    """Return the time that all keys have reached, given the start of the newest stored window.

    A window that a shuffle may have brought from another partition proves less than its own time.
    """
    if newest_ms is None:
        return None
    old = [each.newest_ms.get(table, []) for each in shuffles]
    mixed = [each for each in old if any(at is not None and at >= newest_ms for at in each)]
    return min_watermark([newest_ms, *map(min_watermark, mixed)])
