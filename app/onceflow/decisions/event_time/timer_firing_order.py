"""Orders a task's due windows and timers, so that each fires once, in event-time order.

At the end of an epoch all entries that are due at the task's watermark are handled: a window's
result is emitted, a timer fires. Each is deleted in the same transaction, so this happens once. If
an epoch has no time for all of them, the rest stays in the store and comes first in the next epoch,
also on another worker.

Entries are found through a timer index, which holds the time at which to check each entry. That
time may be early, but never late (INV-ALARM-1). A window is indexed by its due time, which its key
contains.

Handling one entry may change other tables: counts per key, for instance, may go into a table of
maxima, which has to be handled after them. So the order is that of due times over all tables. At
equal times it is the order in which the app declares the tables, with timers last (INV-DUE-1),
and within a table the order of the keys. During a call, every window that comes later in this order
is open, even if the watermark has passed it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from heapq import heappop, heappush
from typing import Generic, NamedTuple, TypeVar

from onceflow.errors import invariant

Key = TypeVar("Key", bytes, str, int)

_END_MS = 1 << 63
"""A sentinel that is later than any timestamp."""


class DueWindowOrTimerQueue(Generic[Key]):
    """The windows or timers of one table that are due at a watermark, earliest first.

    Fields:
        complete_until_ms: the queue returns every window or timer that is due up to this time. The
            queue skips entries that are due after the watermark. All skipped entries are due later
            than this time.
        earliest_ms: nothing is due before this time.
    """

    def __init__(
        self,
        index_entries: Iterator[tuple[int, Key]],
        due_of: Callable[[Key], int | None],
        watermark_ms: int,
    ) -> None:
        """Create the queue.

        Args:
            index_entries: the timer index entries up to the watermark, as sorted (time, key) pairs.
                Read lazily.
            due_of: returns an entry's current due time, or None if it was deleted. Called again
                before an entry is returned, because earlier callbacks may have changed it.
            watermark_ms: the task's watermark.
        """
        self.complete_until_ms = _END_MS
        self._index_entries = index_entries
        self._next_index_entry = next(index_entries, None)
        self.earliest_ms = _END_MS if self._next_index_entry is None else self._next_index_entry[0]
        self._due_of = due_of
        self._watermark_ms = watermark_ms
        self._due_heap: list[tuple[int, Key]] = []
        """A heap of (due time, key). Invariant: its first entry is due before all others."""

    def requeue(self, key: Key) -> None:
        """Queue an entry that was created or changed after its index entry was read."""
        due_ms = self._due_of(key)
        if due_ms is not None:
            self._enqueue(due_ms, key)

    def _enqueue(self, due_ms: int, key: Key) -> None:
        if due_ms > self._watermark_ms:
            self.complete_until_ms = min(self.complete_until_ms, due_ms - 1)
        else:
            heappush(self._due_heap, (due_ms, key))
            self.earliest_ms = min(self.earliest_ms, due_ms)

    def next_due_ms(self) -> int | None:
        """Return the due time of the next entry, or None if no entry is due."""
        while self._load_earliest_due_entry():
            expected_ms, key = self._due_heap[0]
            if self._due_of(key) == expected_ms:
                self.earliest_ms = expected_ms
                return expected_ms
            heappop(self._due_heap)
            self.requeue(key)
        self.earliest_ms = _END_MS
        return None

    def _load_earliest_due_entry(self) -> bool:
        """Read from the timer index until the earliest due entry is at the top of the heap.

        Return whether any entry is due.
        """
        while self._next_index_entry is not None and not (
            self._due_heap and self._due_heap[0] <= self._next_index_entry
        ):
            index_time_ms, key = self._next_index_entry
            due_ms = self._due_of(key)
            invariant(
                due_ms is None or due_ms >= index_time_ms,
                "INV-ALARM-1: an alarm must fire on time",
                key=key,
                alarm_ms=index_time_ms,
                due_ms=due_ms,
            )
            if due_ms is not None:
                self._enqueue(due_ms, key)
            self._next_index_entry = next(self._index_entries, None)
        return bool(self._due_heap)

    def pop(self) -> Key:
        """Remove and return the key that ``next_due_ms`` found. The caller deletes the entry."""
        return heappop(self._due_heap)[1]


class FiringOrderKey(NamedTuple):
    """The sort key that determines when a window or timer fires.

    Windows and timers are sorted by their due time first, and then by the rank of their table.
    """

    due_ms: int
    rank: int


class FiringQueue(Generic[Key]):
    """Merges the due windows and timers of all tables of a task into one firing order.

    Fields:
        now: the position of the entry being handled. Advanced by ``pop``. Invariant (INV-DUE-1): it
            never decreases.
    """

    def __init__(self, tables: Sequence[DueWindowOrTimerQueue[Key]]) -> None:
        self.now = FiringOrderKey(-(1 << 63), 0)
        self._tables = tables

    def peek_next(self) -> FiringOrderKey | None:
        """Return the position of the next due window or timer, or None if none is left.

        The commit marker records whether any due entry is left.
        """
        while self._tables:
            least_ms = [each.earliest_ms for each in self._tables]
            due_ms = min(least_ms)
            rank = least_ms.index(due_ms)
            if due_ms == _END_MS:
                break
            if self._tables[rank].next_due_ms() == due_ms:
                return FiringOrderKey(due_ms, rank)
        return None

    def pop(self, position: FiringOrderKey) -> Key:
        """Remove the window or timer at ``position`` from the queue, and return its key.

        ``position`` is the result of ``peek_next``. The caller deletes the entry from the store.
        """
        invariant(
            position >= self.now,
            "INV-DUE-1: due windows and timers must be handled in time order",
            now=self.now,
            turn=position,
        )
        self.now = position
        return self._tables[position.rank].pop()

    def complete_until_ms(self) -> int:
        """Return the time up to which this epoch's queue contains every due window and timer."""
        return min([each.complete_until_ms for each in self._tables], default=_END_MS)

    def get_watermarks_during_callback_ms(self) -> list[int]:
        """Return the watermark of each table, as the running window or timer callback sees it.

        These watermarks decide whether the callback's writes are late.
        """
        due_ms, now = self.now
        return [due_ms if rank <= now else due_ms - 1 for rank in range(len(self._tables))]
