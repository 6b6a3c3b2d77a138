"""Which calls ahead of an agent begin next, and which records may go to it: ``ahead=rate``.

Calls begin in the order of their partition, and partitions take turns. With an order by key, the
call of a record begins when those of all earlier records with its key have ended. Agents get the
records of a partition in order, so one whose call has ended may wait for an earlier one.

Results take memory until their records are committed. A partition whose results take more than what
is left for all begins no further calls, unless its agent has nothing else to read. So one that
waits for long leaves room for the others, and every partition gets on.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import NamedTuple

from onceflow.ids import Partition


class Turn(NamedTuple):
    """The records of one call: offsets of a partition, in order."""

    partition: Partition
    offsets: list[int]


@dataclass(slots=True)
class Room:
    """What is left for the results of all agents of a worker."""

    free_bytes: float


@dataclass(slots=True)
class _Line:
    """The calls of one partition.

    Fields:
        known: all records since the committed offset, in order.
        ended: those of them whose calls have ended for good, with the size of their results.
        size_bytes: that of all these results.
        ready: a heap of records whose calls may begin.
        keys: the keys of records whose calls have not ended, if these go by key.
        behind: per such key the records that wait for its present one.
        together: how many records the call of a record may have, if fewer than usual.
        running: calls that run.
        urged: the record whose call may begin without room, because the agent waits for it.
    """

    known: deque[int] = field(default_factory=deque[int])
    ended: dict[int, int] = field(default_factory=dict[int, int])
    size_bytes: int = 0
    ready: list[int] = field(default_factory=list[int])
    keys: dict[int, bytes] = field(default_factory=dict[int, bytes])
    behind: dict[bytes, deque[int]] = field(default_factory=dict[bytes, deque[int]])
    together: dict[int, int] = field(default_factory=dict[int, int])
    running: int = 0
    urged: int | None = None


class CallTurns:
    """The turns of the records of one agent.

    Args:
        at_once: how many calls run at most.
        together: how many records a call has at most.
        room: for the results, shared with other agents.
    """

    def __init__(self, at_once: int, together: int, room: Room) -> None:
        self._at_once = at_once
        self._together = together
        self._room = room
        self._usual_bytes = 0.0
        """What a call has returned on average, of late: those that run may return as much."""
        self._lines: dict[Partition, _Line] = {}
        self._turns: dict[Partition, None] = {}
        """Partitions with a record that is ready, the next one first."""

    @property
    def running(self) -> int:
        """How many calls run."""
        return sum([line.running for line in self._lines.values()])

    def arrived(self, partition: Partition, offset: int, key: bytes | None = None) -> bool:
        """Add the next record of a partition; return False if it is known from before an abort.

        ``key`` is None for records that wait for no other.
        """
        line = self._lines.setdefault(partition, _Line())
        if line.known and offset <= line.known[-1]:
            return False
        line.known.append(offset)
        self._enter(partition, offset, key)
        return True

    def _enter(self, partition: Partition, offset: int, key: bytes | None) -> None:
        line = self._lines[partition]
        if key is not None:
            line.keys[offset] = key
            if key in line.behind:
                line.behind[key].append(offset)
                return
            line.behind[key] = deque()
        self._may_begin(partition, offset)

    def _may_begin(self, partition: Partition, offset: int) -> None:
        heappush(self._lines[partition].ready, offset)
        self._turns.setdefault(partition)

    def begin(self) -> Turn | None:
        """Return the records of the call that begins now; None if none may."""
        running = self.running
        if running >= self._at_once:
            return None
        left_bytes = self._room.free_bytes - running * self._usual_bytes
        for partition in self._turns:
            line = self._lines[partition]
            has_room = line.size_bytes + line.running * self._usual_bytes < left_bytes
            if has_room or line.ready[0] == line.urged:
                break
        else:
            return None
        del self._turns[partition]
        offsets, most = list[int](), self._together if has_room else 1
        while line.ready:
            most = min(most, line.together.get(line.ready[0], most))
            if len(offsets) >= most:
                break
            offsets.append(heappop(line.ready))
        if line.ready:
            self._turns[partition] = None
        line.running += 1
        return Turn(partition, offsets)

    def returned(self, partition: Partition, size_bytes: int = 0) -> None:
        """Let another call begin in the place of one that has returned so much, or failed."""
        self._lines[partition].running -= 1
        self._usual_bytes += (size_bytes - self._usual_bytes) / 8

    def ended(self, partition: Partition, offset: int, size_bytes: int = 0) -> None:
        """Record that a record needs no further call, and what its result takes."""
        line = self._lines[partition]
        line.ended[offset] = size_bytes
        self._take(line, size_bytes)
        line.together.pop(offset, None)
        key = line.keys.pop(offset, None)
        if key is None:
            return
        if line.behind[key]:
            self._may_begin(partition, line.behind[key].popleft())
        else:
            del line.behind[key]

    def _take(self, line: _Line, size_bytes: int) -> None:
        line.size_bytes += size_bytes
        self._room.free_bytes -= size_bytes

    def repeat(self, partition: Partition, offset: int, key: bytes | None = None) -> None:
        """Let a record whose call has ended have another one, as if it came now."""
        line = self._lines[partition]
        self._take(line, -line.ended.pop(offset))
        self._enter(partition, offset, key)

    @property
    def lacking(self) -> list[Partition]:
        """The partitions that lack room for a call. Valid after `begin` has returned None."""
        return [*self._turns] if self.running < self._at_once else []

    def urge(self, partition: Partition, offset: int) -> None:
        """Let the call of a record begin although there is no room: its agent waits for it."""
        line = self._lines.get(partition)
        if line is not None:
            line.urged = offset

    def again(self, partition: Partition, offset: int, together: int) -> None:
        """Let a record whose call failed have another one, with at most so many records."""
        self._lines[partition].together[offset] = together
        self._may_begin(partition, offset)

    def going(self, partition: Partition, offsets: Sequence[int]) -> int:
        """Return how many of these records, from the first one on, may go to the agent."""
        line = self._lines.get(partition)
        if line is None:
            return 0
        return next((n for n, each in enumerate(offsets) if each not in line.ended), len(offsets))

    def first(self, partition: Partition) -> int | None:
        """Return the first record that is not committed, None if there is none."""
        line = self._lines.get(partition)
        return line.known[0] if line is not None and line.known else None

    def committed(self, partition: Partition, offset: int) -> list[int]:
        """Forget the records below a committed offset, and return them."""
        line, gone = self._lines.get(partition), list[int]()
        while line is not None and line.known and line.known[0] < offset:
            if line.known[0] not in line.ended:
                break
            gone.append(line.known.popleft())
            self._take(line, -line.ended.pop(gone[-1]))
        return gone

    def cancel(self, partitions: Iterable[Partition]) -> None:
        """Let no further call begin; agents may still get the records whose calls have ended."""
        for partition in partitions:
            self._turns.pop(partition, None)
            line = self._lines.get(partition)
            if line is not None:
                self._lines[partition] = _Line(line.known, line.ended, line.size_bytes)

    def forget(self, partitions: Iterable[Partition]) -> None:
        """Forget partitions that this worker lost."""
        for partition in partitions:
            self._turns.pop(partition, None)
            line = self._lines.pop(partition, None)
            if line is not None:
                self._take(line, -line.size_bytes)
