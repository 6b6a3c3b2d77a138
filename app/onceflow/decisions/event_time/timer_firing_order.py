"""Orders a task's due windows and timers, so that each fires once, in event-time order.

Before each commit, the worker fires the windows and timers that are due at the task's watermark. A
window fires by emitting its result. A fired window or timer is deleted in the same transaction, so
it fires only once. If time runs out, the remaining windows and timers stay in the store. They fire
first in the next transaction, even on another worker.

A timer index holds the time at which to check each window or timer. That time may be earlier than
the due time, but never later (INV-ALARM-1). A window is indexed by its due time, which is part of
its key.

A callback may write to other tables. For example, a window of counts may feed a table of maxima,
which must fire afterwards. So all tables share one firing order (INV-DUE-1):

1. Earlier due times fire first. A table's `WatermarkHold` postpones its due times.
2. At equal times, tables fire in the order of their declaration, and timers fire last. But a table
   follows those whose results it needs (`StageGraph.sort_for_firing`).
3. Within a table, keys fire in sorted order.

During a callback, every window that comes later in this order is still open, even if the watermark
has passed it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from heapq import heappop, heappush

from msgspec import Struct

from onceflow.decisions.event_time.watermark_holds import WatermarkHold
from onceflow.errors import invariant

_END_MS = 1 << 63
"""A sentinel that is later than any timestamp."""


class DueWindowOrTimerQueue[Key: (bytes, str, int)]:
    """A queue of one table's windows or timers that are due at a watermark, earliest first.

    The candidates come from the timer index. A candidate's actual due time can be later than its
    time in the index. If the due time is after the watermark, the queue skips the candidate.

    Fields:
        complete_until_ms: 1 ms before the earliest due time of any skipped candidate.
        earliest_ms: a lower bound on the next due time.
    """

    def __init__(
        self,
        index_entries: Iterator[tuple[int, Key]],
        due_of: Callable[[Key], int | None],
        watermark_ms: int,
    ) -> None:
        """Create the queue of one table's due windows or timers.

        Args:
            index_entries: sorted (time, key) pairs from the timer index, up to the watermark. The
                queue reads them lazily.
            due_of: returns the current due time for a key, or None if its window or timer was
                deleted. The queue calls it again just before it returns a key, because earlier
                callbacks may have changed the due time.
            watermark_ms: the task's watermark.
        """
        self.complete_until_ms = _END_MS
        self._index_entries = index_entries
        self._next_index_entry = next(index_entries, None)
        self.earliest_ms = _END_MS if self._next_index_entry is None else self._next_index_entry[0]
        self._due_of = due_of
        self._watermark_ms = watermark_ms
        self._due_heap: list[tuple[int, Key]] = []
        """A min-heap of (due time, key) pairs. Invariant: the first pair is due first."""

    def requeue(self, key: Key) -> None:
        """Queue the window or timer of ``key`` at its current due time.

        Call this method if the window or timer was created or changed after the queue read the
        timer index.
        """
        due_ms = self._due_of(key)
        if due_ms is not None:
            self._enqueue(due_ms, key)

    def _enqueue(self, due_ms: int, key: Key) -> None:
        if due_ms > self._watermark_ms:
            if due_ms <= self.complete_until_ms:
                self.complete_until_ms = due_ms - 1
        else:
            heappush(self._due_heap, (due_ms, key))
            if due_ms < self.earliest_ms:  # noqa: PLR1730 - `min` is slower
                self.earliest_ms = due_ms

    def next_due_ms(self) -> int | None:
        """Return the due time of the next window or timer, or None if nothing is due."""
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
        """Make sure that the top of the heap is the window or timer that is due first.

        Entries are read lazily from the timer index, which is sorted by time, and are pushed onto
        a heap that is sorted by due time. An entry may be due later than its time in the index,
        but never earlier. So reading can stop once the top of the heap comes no later than the
        next unread entry of the index.

        Return whether any entry is due.
        """
        while self._next_index_entry is not None and not (
            self._due_heap and self._due_heap[0] <= self._next_index_entry
        ):
            index_time_ms, key = self._next_index_entry
            due_ms = self._due_of(key)
            if due_ms is not None:
                if due_ms < index_time_ms:
                    invariant(
                        due_ms >= index_time_ms,
                        "INV-ALARM-1: an alarm must fire on time",
                        key=key,
                        alarm_ms=index_time_ms,
                        due_ms=due_ms,
                    )
                self._enqueue(due_ms, key)
            self._next_index_entry = next(self._index_entries, None)
        return bool(self._due_heap)

    def pop(self) -> Key:
        """Remove the earliest window or timer from the queue, and return its key.

        Call ``next_due_ms`` first. The caller must delete the window or timer from the store.
        """
        return heappop(self._due_heap)[1]

    def pop_simultaneous(self) -> Key | None:
        """After `pop`, remove and return the next key, if the index lists it for the same time.

        No other table can have its turn between the two. If the result is None, `next_due_ms` has
        to decide what follows.
        """
        entry, heap = self._next_index_entry, self._due_heap
        if entry is None or entry[0] != self.earliest_ms or (heap and heap[0] <= entry):
            return None
        if self._due_of(entry[1]) != entry[0]:
            return None
        self._next_index_entry = next(self._index_entries, None)
        return entry[1]


class HeldQueue[Key: (bytes, str, int)]:
    """Shows a table's queue with the input watermarks at which its hold releases the entries."""

    def __init__(self, queue: DueWindowOrTimerQueue[Key], hold: WatermarkHold) -> None:
        self._queue, self._to_input_ms, self.pop = queue, cache(hold.to_input_ms), queue.pop

    @property
    def earliest_ms(self) -> int:
        return min(_END_MS, self._to_input_ms(self._queue.earliest_ms))

    @property
    def complete_until_ms(self) -> int:
        return min(_END_MS, self._to_input_ms(self._queue.complete_until_ms + 1) - 1)

    def next_due_ms(self) -> int | None:
        return None if self._queue.next_due_ms() is None else self.earliest_ms


class FiringOrderKey(Struct, frozen=True, order=True, gc=False):
    """The sort key that orders the firing of windows and timers: due time, then ``rank``.

    Each window or timer belongs to a table. ``rank`` is that table's index in the task's list of
    tables.
    """

    due_ms: int
    rank: int


class FiringQueue[Key: (bytes, str, int)]:
    """Merges the due windows and timers of all tables of a task into one firing order.

    Fields:
        now: the sort key of the window or timer that is currently firing. ``pop`` advances it.
            Invariant (INV-DUE-1): it never decreases.
    """

    def __init__(
        self,
        tables: Sequence[DueWindowOrTimerQueue[Key]],
        holds: Mapping[int, WatermarkHold] | None = None,
    ) -> None:
        """``holds`` has the hold of each table that has one, by its index in ``tables``."""
        self.now = FiringOrderKey(-(1 << 63), 0)
        self._queues, self._holds = tables, holds or {}
        self._tables: list[DueWindowOrTimerQueue[Key] | HeldQueue[Key]] = [*tables]
        for rank in self._holds:
            self._tables[rank] = HeldQueue(tables[rank], self._holds[rank])
        self._own_due_ms = self.now.due_ms
        """The due time of the current entry without its table's hold."""

    def peek_next(self) -> FiringOrderKey | None:
        """Return the sort key of the next due window or timer, or None if nothing is due."""
        tables, verified = self._tables, None
        while tables:
            first = tables[0]
            for each in tables:
                if each.earliest_ms < first.earliest_ms:
                    first = each
            due_ms = first.earliest_ms
            if due_ms == _END_MS:
                break
            if first is verified or first.next_due_ms() == due_ms:
                return FiringOrderKey(due_ms, tables.index(first))
            verified = first  # Its lower bound is now exact.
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
        self.now, self._own_due_ms = position, self._queues[position.rank].earliest_ms
        return self._tables[position.rank].pop()

    def complete_until_ms(self) -> int:
        """Return the time up to which this queue is known to have every window and timer.

        A window or timer is left out of the queue if it turns out to be due after the task's
        watermark. The result is 1 ms before the earliest due time that was left out, or
        ``_END_MS`` if nothing was left out.
        """
        return min([each.complete_until_ms for each in self._tables], default=_END_MS)

    def get_watermarks_during_callback_ms(self) -> list[int]:
        """Return the watermark of each table for the callback that is now firing.

        A window or timer callback may write to other tables, and these watermarks decide whether
        such a write is late. The task's watermark would be wrong for this purpose: it may have
        passed windows that have yet to fire, and these windows must still accept writes. So the
        result is based on the callback's due time instead.

        The list has one item per table, in the queue's order of tables.
        """
        due_ms, fired = self.now.due_ms, self.now.rank + 1
        # Tables that fire later get 1 ms less, so that their windows with the same due time are
        # still open.
        count = len(self._tables)
        found_ms = [due_ms] * min(fired, count) + [due_ms - 1] * (count - fired)
        for rank in self._holds:
            # A hold may release several due times at once.
            is_firing = rank == self.now.rank
            found_ms[rank] = (
                self._own_due_ms if is_firing else self._holds[rank].to_table_ms(found_ms[rank])
            )
        return found_ms
