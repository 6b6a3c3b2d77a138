"""Determines whether a partition has any records left to read after a given position.

Comparing the position with the end offset is not enough. A partition may end with transaction
markers, which occupy offsets but are never delivered. The position then stays before the end offset
although no record is left. So if neither the position nor the end offset moves, the range between
them is read once to look for records.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from onceflow.ids import Partition
from onceflow.limits import ADMIN_ATTEMPT_S

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients


class UnreadOffsetRange(NamedTuple):
    """The unread part of a partition: from the read position to the end offset."""

    position: int
    end: int


@dataclass(slots=True)
class _UnreadRangeHistory:
    """Remembers what recent checks found in the unread part of one partition.

    The unread range runs from the read position to the end offset. It may hold no records at
    all, for example if it consists of transaction markers.

    Fields:
        last: The unread range at the most recent check.
        empty: The most recent unread range that turned out to hold no records.
        full: The most recent unread range that turned out to hold records.
    """

    last: UnreadOffsetRange | None = None
    empty: UnreadOffsetRange | None = None
    full: UnreadOffsetRange | None = None


class EndOffsetTracker:
    """Fetches end offsets, and detects when a partition has no records left before its end.

    A partition may end with offsets that are never delivered, such as transaction markers. A
    consumer's position then stays below the end offset, although it has read every record.

    The end offsets include the records of open transactions.
    """

    def __init__(self, clients: KafkaClients) -> None:
        self._clients = clients
        self._logs: dict[Partition, _UnreadRangeHistory] = defaultdict(_UnreadRangeHistory)

    async def fetch_end_offsets(self, positions: Mapping[Partition, int]) -> dict[Partition, int]:
        ends = await self._clients.admin.fetch_end_offsets(positions)
        tails = {
            partition: UnreadOffsetRange(at, ends[partition]) for partition, at in positions.items()
        }
        stalled: dict[Partition, UnreadOffsetRange] = {}
        for partition, tail in tails.items():
            log = self._logs[partition]
            if (
                0 <= self.skip_offsets_without_records(partition, tail.position) < tail.end
                and log.last == tail != log.full
            ):
                stalled[partition] = tail
            log.last = tail
        if stalled:
            await self._check_unread_ranges_for_records(stalled)
        return ends

    async def _check_unread_ranges_for_records(
        self, tails: Mapping[Partition, UnreadOffsetRange]
    ) -> None:
        clients = self._clients
        stable = await clients.admin.last_stable_offsets(tails)
        # Records of an open transaction may still be committed.
        decided = {p: tail.position for p, tail in tails.items() if stable[p] >= tail.end}
        find = clients.factories.next_timestamps
        found = await asyncio.to_thread(find, clients.config, decided, ADMIN_ATTEMPT_S)
        # A read below the log start offset also finds nothing, even if records follow.
        empty = [partition for partition, next_ms in found.items() if next_ms is None]
        marks = await clients.admin.fetch_watermarks(empty) if empty else {}
        for partition in found:
            is_empty = partition in marks and marks[partition].low <= tails[partition].position
            if is_empty:  # An empty range stays empty.
                self._logs[partition].empty = tails[partition]
            else:
                self._logs[partition].full = tails[partition]

    def skip_offsets_without_records(self, partition: Partition, position: int) -> int:
        """Return ``position``, advanced past any offsets that are known to hold no records.

        Such offsets hold, for example, only transaction markers.
        """
        tail = self._logs[partition].empty
        if tail is None or not tail.position <= position < tail.end:
            return position
        return tail.end
