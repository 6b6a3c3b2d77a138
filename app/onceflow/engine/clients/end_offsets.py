"""Finds out whether any record is left to read behind a position.

A position never passes the control records at the end of a log. So it may be before the end even if
nothing is left. If both stand still, the log itself is read once.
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
    from onceflow.engine.clients.kafka_clients import Clients


class Rest(NamedTuple):
    """A position, and the end of its partition."""

    position: int
    end: int


@dataclass(slots=True)
class _Log:
    """What was seen of a partition: its last rest, one without a record, and one with records."""

    last: Rest | None = None
    empty: Rest | None = None
    full: Rest | None = None


class LogEnds:
    """The ends of partitions as a read_uncommitted client sees them, open transactions included."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self._logs: dict[Partition, _Log] = defaultdict(_Log)

    async def look(self, positions: Mapping[Partition, int]) -> dict[Partition, int]:
        ends = await self._clients.admin.end_offsets(positions)
        rests = {partition: Rest(at, ends[partition]) for partition, at in positions.items()}
        standing: dict[Partition, Rest] = {}
        for partition, rest in rests.items():
            log = self._logs[partition]
            if self.passed(partition, rest.position) < rest.end and log.last == rest != log.full:
                standing[partition] = rest
            log.last = rest
        if standing:
            await self._search(standing)
        return ends

    async def _search(self, rests: Mapping[Partition, Rest]) -> None:
        clients = self._clients
        stable = await clients.admin.last_stable_offsets(rests)
        # Records of an open transaction may still be committed.
        decided = {p: rest.position for p, rest in rests.items() if stable[p] >= rest.end}
        find = clients.makers.next_timestamps
        found = await asyncio.to_thread(find, clients.config, decided, ADMIN_ATTEMPT_S)
        # Below the beginning of a log no record is found either, whatever is left behind it.
        empty = [partition for partition, next_ms in found.items() if next_ms is None]
        marks = await clients.admin.watermarks(empty) if empty else {}
        for partition in found:
            is_empty = partition in marks and marks[partition].low <= rests[partition].position
            if is_empty:  # It stays so.
                self._logs[partition].empty = rests[partition]
            else:
                self._logs[partition].full = rests[partition]

    def passed(self, partition: Partition, position: int) -> int:
        """Return the offset up to which a reader at ``position`` has nothing left to read."""
        rest = self._logs[partition].empty
        if rest is None or not rest.position <= position < rest.end:
            return position
        return rest.end
