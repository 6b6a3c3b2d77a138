"""Decides which records of a partition may run, so that each key's records run in order."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum, auto
from heapq import heappop, heappush


class RecordStage(IntEnum):
    """An abort leads back from `APPLIED` to `BUFFERED`, and a conflict from there to `WAITING`."""

    WAITING = auto()
    RUNNING = auto()
    """It runs, or waits for a retry."""
    BUFFERED = auto()
    """Its effects wait for a transaction."""
    APPLIED = auto()
    """Its effects are in the open transaction."""
    DONE = auto()


@dataclass(slots=True, eq=False)
class KeyedRecord[T]:
    """A record, linked to its neighbours with the same key."""

    offset: int
    key: bytes | None
    work: T
    predecessor: KeyedRecord[T] | None = None
    successor: KeyedRecord[T] | None = None
    stage: RecordStage = RecordStage.WAITING

    @property
    def is_next_of_key(self) -> bool:
        return self.predecessor is None or self.predecessor.stage >= RecordStage.APPLIED


class KeyOrderQueue[T]:
    """The records of one partition from its committed offset on."""

    def __init__(self) -> None:
        self.records = OrderedDict[int, KeyedRecord[T]]()
        self._last: dict[bytes | None, KeyedRecord[T]] = {}
        self._ready: list[int] = []
        """A heap with the offsets of all records that may start, and of some that no longer may."""

    def add(self, offset: int, key: bytes | None, work: T) -> None:
        """Append a record, unless it is known already."""
        if offset in self.records:
            return
        record = self.records[offset] = KeyedRecord(offset, key, work, self._last.get(key))
        if record.predecessor is not None:
            record.predecessor.successor = record
        if key is not None:
            self._last[key] = record
        if record.is_next_of_key:
            heappush(self._ready, offset)

    def set_stage(self, record: KeyedRecord[T], stage: RecordStage) -> None:
        record.stage = stage
        if stage is RecordStage.WAITING:
            self._offer(record)
        elif stage >= RecordStage.APPLIED and record.successor is not None:
            self._offer(record.successor)

    def _offer(self, record: KeyedRecord[T]) -> None:
        if _can_start(record):
            heappush(self._ready, record.offset)

    @property
    def may_have_ready(self) -> bool:
        """Whether a record may start, or could until recently."""
        return len(self._ready) > 1 or self.find_ready() is not None

    def find_ready(self) -> KeyedRecord[T] | None:
        """Return the oldest record that may start."""
        while self._ready:
            if (record := self.records.get(self._ready[0])) is not None and _can_start(record):
                return record
            heappop(self._ready)
        return None

    def iter_ready(self, *, is_newest_first: bool) -> Iterator[int]:
        """Yield the offsets of the records that may start, roughly in order."""
        for offset in reversed(self._ready) if is_newest_first else self._ready:
            if (record := self.records.get(offset)) is not None and _can_start(record):
                yield offset

    def pop_before(self, offset: float) -> list[KeyedRecord[T]]:
        """Remove the records before ``offset``, whatever their stage, and free their keys."""
        removed: list[KeyedRecord[T]] = []
        while self.records and next(iter(self.records)) < offset:
            _, record = self.records.popitem(last=False)
            if record.successor is None:
                self._last.pop(record.key, None)
            else:
                record.successor.predecessor = None
            if record.stage is not RecordStage.DONE:
                self.set_stage(record, RecordStage.DONE)
            removed.append(record)
        return removed


def _can_start[T](record: KeyedRecord[T]) -> bool:
    return record.stage is RecordStage.WAITING and record.is_next_of_key
