"""Presents a partition as if its records had been written in time order.

Released records get the partition's offsets in ascending order; see `decisions.order.sort_state`.
So cursors, retries, lag and commits work on a sorted partition as on any other. A record keeps its
position until it is committed, however often the engine rewinds.

The writer decides whether a topic is sorted. Records without a sort key neither overtake nor are
overtaken, so ``order=`` can change in both directions while the topic has unread records.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Final

from onceflow.decisions.order.sort_state import (
    LAST_KEY,
    NO_KEY,
    DoneRange,
    SortState,
    reduce_ranges,
)
from onceflow.decisions.progress.bounds import Bound
from onceflow.engine.execution.batch_slicing import slice_record_run
from onceflow.engine.ordering.sort_buffer import Row, SortBuffer, to_rows, to_run
from onceflow.environment import env
from onceflow.errors import invariant
from onceflow.ids import MIN_OFFSET, Partition
from onceflow.kafka.records import RecordRun

_RANGES_MAX: Final = 8
"""With more ranges in its state, a sorter releases all its records, so that the marker fits.

Each range takes a source that starts to deliver records older than all sources before it.
"""


def _split_at_gaps(offsets: list[int]) -> Iterator[range]:
    if offsets and offsets[-1] - offsets[0] + 1 == len(offsets):
        yield range(offsets[0], offsets[-1] + 1)
    elif offsets:
        yield from _split_at_gaps(offsets[: len(offsets) // 2])
        yield from _split_at_gaps(offsets[len(offsets) // 2 :])


class PartitionSorter:
    """Holds the records of one partition until no older ones can arrive.

    Args:
        state: What the last commit has processed.
        create_buffer: Returns an empty buffer.
        delivered: The uncommitted records that the engine already has. They had no sort keys.

    Attributes:
        read: The offset up to which the partition has been read.
        held: The number of records that have not been released.
    """

    def __init__(
        self,
        partition: Partition,
        state: SortState,
        create_buffer: Callable[[], SortBuffer],
        delivered: Iterable[RecordRun] = (),
    ) -> None:
        self.partition = partition
        self._restored, self._done = state, state.done
        self._restored_end = state.end
        self._create_buffer = create_buffer
        self._open = create_buffer()
        self._closed: deque[SortBuffer] = deque()
        """Buffers that come before ``_open``, and wait for nothing."""
        self._ends_without_keys = False
        self._positions: deque[range] = deque()
        self._delivered = deque(delivered)
        self._released: deque[RecordRun] = deque()
        self._is_emptied = False
        """Whether compaction has removed all records that the restored state was waiting for."""
        self.held = 0
        self.read = state.fetch_offset
        if self._delivered:
            self.read = self._delivered[-1].offsets[-1] + 1

    @property
    def _is_restoring(self) -> bool:
        return self.read < self._restored_end

    @property
    def has_records(self) -> bool:
        """Whether `pop_run` may have yet to return a record that was read."""
        return bool(self.held or self._released or self._is_restoring)

    @property
    def is_empty(self) -> bool:
        """Whether all records are committed. `get_state` then returns None until others arrive."""
        return not (self.has_records or self._delivered or self._is_emptied or self._done)

    def add_run(self, run: RecordRun) -> None:
        """Take polled records."""
        rows, restored = to_rows(run), self._restored
        positions = run.offsets[bisect_left(run.offsets, restored.position) :]
        self._positions.extend(_split_at_gaps(positions))
        if self._is_restoring:
            env.reach("sort_state_restored")
            rows = [each for each in rows if not restored.is_done(*each[:2])]
        self.held += len(rows)
        if self._is_restoring and restored.next_offset in run.offsets:
            self._closed.appendleft(self._create_buffer())
            self._closed[0].add([each for each in rows if each[1] == restored.next_offset])
            rows = [each for each in rows if each[1] != restored.next_offset]
        is_sorted = all(map(itemgetter(0), rows))
        for has_keys, part in [(True, rows)] if is_sorted else groupby(rows, lambda e: bool(e[0])):
            self._add_rows(sorted(part), run.size_bytes // len(run), has_keys=has_keys)
        self.advance(run.offsets[-1] + 1)

    def _add_rows(self, rows: list[Row], mean_bytes: int, *, has_keys: bool) -> None:
        if not has_keys and not (self._ends_without_keys and self._closed):
            self._close_buffer()
            self._closed.append(self._create_buffer())
        (self._open if has_keys else self._closed[-1]).add(rows, mean_bytes)
        self._ends_without_keys = not has_keys

    def _close_buffer(self) -> None:
        if self._open.first is not None:
            self._closed.append(self._open)
            self._open = self._create_buffer()

    def advance(self, offset: int) -> None:
        """Note that no further record precedes ``offset``."""
        was_restoring, self.read = self._is_restoring, max(self.read, offset)
        if was_restoring and not self._is_restoring and sum(map(len, self._positions)) != self.held:
            # Compaction has removed records since the commit, and with them their offsets.
            self._positions = deque(filter(None, [range(self.read - self.held, self.read)]))
            self._is_emptied = not self.held

    def pop_run(self, records_max: int, bounds: Sequence[Bound]) -> RecordRun | None:
        """Return the next records in time order, or None if ``bounds`` do not release any."""
        if not (self._released or self._is_restoring):
            rows = self._pop_rows(bounds)
            self.held -= len(rows)
            for start in range(0, len(rows), records_max):
                part = rows[start : start + records_max]
                self._released.append(to_run(self.partition, part, self._pop_positions(len(part))))
        if not self._released:
            return None
        self._delivered.append(self._released.popleft())
        return self._delivered[-1]

    def _pop_rows(self, bounds: Sequence[Bound]) -> list[Row]:
        while self._closed:
            if rows := self._closed[0].pop(LAST_KEY, math.inf):
                return rows
            self._closed.popleft()
        for poll, key in bounds:
            # A poll says nothing about the predecessors of a record that was written after it.
            if rows := self._open.pop(key, poll.written.get(self.partition, MIN_OFFSET)):
                return rows
        return []

    def _pop_positions(self, count: int) -> list[int]:
        found: list[int] = []
        while missing := count - len(found):
            invariant(
                self._positions, "INV-SORT-1: every record has a position", partition=self.partition
            )
            first = self._positions.popleft()
            found += first[:missing]
            if rest := first[missing:]:
                self._positions.appendleft(rest)
        return found

    def rewind(self, position: int) -> None:
        """Let `pop_run` continue at an uncommitted ``position``."""
        before, after = self._split_runs(position)
        self._delivered, self._released = deque(before), deque(after)

    def _split_runs(self, position: int) -> tuple[list[RecordRun], list[RecordRun]]:
        before, after = list[RecordRun](), list[RecordRun]()
        for run in (*self._delivered, *self._released):
            count = bisect_left(run.offsets, position)
            if 0 < count < len(run):
                before.append(slice_record_run(run, 0, count))
                after.append(slice_record_run(run, count, len(run)))
            else:
                (before if count else after).append(run)
        return before, after

    @property
    def next_key(self) -> bytes:
        """A lower bound for the records that were read, but that `pop_run` has yet to return."""
        if self._released or self._closed or self._is_restoring:
            return NO_KEY
        return (self._open.first or (LAST_KEY,))[0]

    def find_overtaken_key(self, position: int) -> bytes:
        """Return a lower bound for the keys of the overtaken records from ``position`` on.

        A record is *overtaken* if it arrives after a newer one was released, and waits behind it.
        """
        if self._is_restoring:
            return NO_KEY
        _, runs = self._split_runs(position)
        spans = [(_get_sort_pair(run, 0)[0], _get_sort_pair(run, -1)[0]) for run in runs]
        spans += [(e.first[0], LAST_KEY) for e in (*self._closed, self._open) if e.first]
        found, highest = LAST_KEY, NO_KEY
        for first, last in spans:
            found = min(found, first) if first < highest else found
            highest = max(highest, last)
        return found

    def get_state(self, position: int) -> SortState | None:
        """Return the state to commit with ``position``; None if the offset says it all."""
        if self._is_restoring:
            return self._restored
        before, after = self._split_runs(position)
        buffers = (*self._closed, self._open)
        firsts = [_get_sort_pair(run, 0) for run in after] + [e.first for e in buffers if e.first]
        if not firsts:
            invariant(
                not self._positions,
                "INV-SORT-1: every position has a record",
                partition=self.partition,
            )
            is_unmoved = self._is_emptied and position == self._restored.position
            return self._restored if is_unmoved else None
        lowest = [each.lowest_offset for each in buffers if each.first]
        start = min(lowest + [min(run.log_offsets or run.offsets) for run in after])
        done = reduce_ranges([*self._done, *map(_get_done_range, before)], start)
        if not done and max(firsts)[0] == NO_KEY:
            return None
        done = reduce_ranges([*done, DoneRange(self.read, min(firsts))], start)
        has_position = after or any(each.first for each in self._closed)
        return SortState(position, start, done, firsts[0][1] if has_position else -1)

    def on_commit(self, position: int, state: SortState | None) -> None:
        """Forget the records before ``position``, which was committed with ``state``."""
        self._done = () if state is None else state.done
        while self._delivered and self._delivered[0].offsets[-1] < position:
            self._delivered.popleft()
        if len(self._done) > _RANGES_MAX:
            self._close_buffer()

    def close(self) -> None:
        for each in (*self._closed, self._open):
            each.close()


def _get_sort_pair(run: RecordRun, index: int) -> tuple[bytes, int]:
    return run.sort_keys[index] if run.sort_keys else NO_KEY, run.get_log_offset(index)


def _get_done_range(run: RecordRun) -> DoneRange:
    key, offset = _get_sort_pair(run, -1)
    return DoneRange(max(run.log_offsets or run.offsets) + 1, (key, offset + 1))
