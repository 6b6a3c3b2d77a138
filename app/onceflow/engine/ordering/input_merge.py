"""Lets the agents of a task that share state take turns, so that the oldest record comes first.

Batches reach the cursors as usual. Before each record, a reader compares its time with the *head*
of every other input of the merge: the time of that input's next record. If a head is older, the
reader gives way, and may work on another task meanwhile. Heads are derived from the cursors each
time, so an abort, a retry or a rebalance leaves nothing to repair.

Several merged agents on one partition get each record in the order of their declaration. Any other
reader of the partition *trails* them. If it were ahead, a commit would force them to catch up.

The records that ``take()`` has collected are the head of their input. Their list ends as soon as
another reader waits for them.

The one exception to time order is a record that has failed for lack of a table entry: the inputs
that supply the table overtake it; see `ordering.entry_waits`.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from onceflow.engine.execution.agent_handoff import AgentHandoff, Turn
from onceflow.ids import MIN_OFFSET

if TYPE_CHECKING:
    from onceflow.engine.execution.cursor import BufferedTakeRecords, SubscriptionCursor
    from onceflow.engine.execution.input_partition import InputPartitions
    from onceflow.engine.execution.missed_lookups import EntryWait, EntryWaits
    from onceflow.engine.execution.stream_reader import InFlightBatch
    from onceflow.ids import Partition
    from onceflow.kafka.records import RecordRun

REQUEST_MS: Final = -20
"""The merge time of a request of ``ask()``. It never waits, since its sender may have the turn."""

UNKNOWN_HEAD_MS: Final = -10
"""The head of an input whose next record is in flight, or has yet to be fetched."""

AT_ONCE_MS: Final = -1
"""The merge time of a record without a usable timestamp, or of a table's initial load."""


@dataclass(slots=True, eq=False)
class MergedInput:
    """One partition in a merge.

    Fields:
        cursors: The subscriptions that take part, in the order in which they get each record.
        get_times: Returns the times by which a run's records are merged.
        find_undelivered_ms: Returns the head if the cursors have no record. The argument is the
            arrival time of the record that asks; later records need not be waited for.
        on_progress: Lets the other inputs check whether it is their turn.
        peers: The other inputs, each with 1 if it goes first at equal times, or else 0.
        readers: All subscriptions of all inputs of the merge.
    """

    partition: Partition
    cursors: Sequence[SubscriptionCursor]
    get_times: Callable[[RecordRun], list[int]]
    find_undelivered_ms: Callable[[float], float]
    on_progress: Callable[[Partition], None]
    inputs: InputPartitions
    entry_waits: EntryWaits
    peers: list[tuple[MergedInput, int]] = field(default_factory=list[Any])
    readers: Sequence[SubscriptionCursor] = ()

    def find_next(self) -> tuple[SubscriptionCursor, InFlightBatch | None, int] | None:
        """Return the cursor whose turn it is, with a batch and an index; no batch if it is busy."""
        found, lowest = None, math.inf
        for cursor in self.cursors:
            if cursor.in_progress and _may_be_processing(cursor, self.partition):
                return cursor, None, 0
            batch, index = cursor.batch, cursor.index
            if cursor.collected and (held := self._find_list(cursor)):
                batch, index = held.records[0]
            elif batch is None or batch.partition != self.partition:
                batch = cursor.batches.get_head(self.partition)
                index = 0 if batch is None else cursor.begun.get(batch, 0)
            if batch is not None and batch.run.offsets[index] < lowest:
                found, lowest = (cursor, batch, index), batch.run.offsets[index]
        return found

    def _find_list(self, cursor: SubscriptionCursor) -> BufferedTakeRecords | None:
        own = (each for each in cursor.collected if each.partition == self.partition)
        return next((each for each in own if each.records), None)

    def end_list(self, cursor: SubscriptionCursor) -> bool:
        """Make ``take()`` deliver the records that it has collected. Return whether it has any."""
        held = self._find_list(cursor)
        if held is not None and held.due_s > -math.inf:
            held.due_s = -math.inf
            cursor.waiters.wake_all()
        return held is not None

    def find_head_ms(self, arrived_s: float) -> float:
        """Return the time of this input's next record, for which the caller may have to wait."""
        if (found := self.find_next()) is None:
            return self.find_undelivered_ms(arrived_s)
        cursor, batch, index = found
        if cursor.collected:
            self.end_list(cursor)
        return UNKNOWN_HEAD_MS if batch is None else self.get_times(batch.run)[index]

    def find_limit(self, arrived_s: float) -> tuple[float, MergedInput]:
        """Return the time up to which this input may proceed, and the input that sets it."""
        in_order = self._find_lowest_head(self.peers, arrived_s)
        if not self.entry_waits or not (waits := self._find_entry_waits()):
            return in_order
        topics = set[str]().union(*[each.find_awaited_topics() for each in waits.values()])
        until_ms = max([each.until_ms for each in waits.values()])
        # Inputs that wait for entries must not wait for each other.
        suppliers = [e for e in self.peers if e[0].partition.topic in topics and e[0] not in waits]
        if self in waits and self._can_wait_for([peer for peer, _ in suppliers]):
            for peer, _ in suppliers:  # The retry comes after them, however slow they are.
                if (ms := peer.find_head_ms(waits[self].failed_s)) <= until_ms and ms < math.inf:
                    return UNKNOWN_HEAD_MS, peer
        if self.partition.topic not in topics:
            return in_order
        busy = [each for each in self.peers if (at := each[0].find_next()) and at[1] is None]
        ahead = self._find_lowest_head(suppliers + busy, arrived_s)
        return ahead if ahead[0] < until_ms else (max(until_ms, in_order[0]), in_order[1])

    def _find_lowest_head(
        self, peers: Iterable[tuple[MergedInput, int]], arrived_s: float
    ) -> tuple[float, MergedInput]:
        found = math.inf, self
        for peer, precedence in peers:
            if (limit_ms := peer.find_head_ms(arrived_s) - precedence) < found[0]:
                found = limit_ms, peer
        return found

    def _can_wait_for(self, suppliers: Iterable[MergedInput]) -> bool:
        """A supplier that fails may need this input, and none is read while a suspect is alone."""
        is_failing = any(self.inputs[each.partition].retry is not None for each in suppliers)
        return not is_failing and self.cursors[0].gate.only is None

    def _find_entry_waits(self) -> dict[MergedInput, EntryWait]:
        """Return the inputs of the merge whose next record still lacks a table entry."""
        found: dict[MergedInput, EntryWait] = {}
        for each in (self, *[peer for peer, _ in self.peers]):
            wait = self.entry_waits.get((each.partition, each.find_next_offset()))
            if wait is not None and wait.find_awaited_topics():
                found[each] = wait
        return found

    def find_next_offset(self) -> int:
        """Return the next record's offset, or `MIN_OFFSET` if it is in flight or not fetched."""
        if (found := self.find_next()) is None:
            queue = self.inputs[self.partition].queue
            return queue[0].run.offsets[0] if queue else MIN_OFFSET
        _, batch, index = found
        return MIN_OFFSET if batch is None else batch.run.offsets[index]

    def list_unfinished_runs(self) -> list[RecordRun]:
        """Return the fetched runs whose times are known and that have records to be processed."""
        runs = [each.run for each in self.cursors[-1].iter_unfinished_batches(self.partition)]
        return runs + [each.run for each in self.inputs[self.partition].queue if not each.lacking]

    @property
    def is_overtaking(self) -> bool:
        """Whether this input may be going ahead of a failed record."""
        return bool(self.entry_waits) and any(
            self.partition.topic in each.find_awaited_topics()
            for each in self._find_entry_waits().values()
        )

    def find_stop(self, run: RecordRun, start: int, stop: int) -> int:
        """Return the first index from ``start`` to ``stop`` that must wait for another input."""
        limit_ms, times_ms = self.find_limit(run.arrived_s)[0], self.get_times(run)
        return next((each for each in range(start, stop) if times_ms[each] > limit_ms), stop)

    def wake_readers(self) -> None:
        for cursor in self.readers:
            cursor.waiters.wake_all()


def _may_be_processing(cursor: SubscriptionCursor, partition: Partition) -> bool:
    held = [each.batch.partition for reader in cursor.readers if (each := reader.get_in_flight())]
    held += [each for each, _ in cursor.unacknowledged]
    return partition in held or not held  # A reader that has just failed is no longer listed.


class _NoWait:
    def __await__(self) -> Iterator[Any]:
        return iter(())


class MergeReader:
    """Tells the reader of one subscription when it may process the records of a merged input."""

    __slots__ = ("_cursor", "_handoff", "_input", "_rival", "_turn", "free_until")

    def __init__(
        self, cursor: SubscriptionCursor, merged: MergedInput, handoff: AgentHandoff
    ) -> None:
        self._cursor, self._input, self._handoff, self._turn = cursor, merged, handoff, Turn()
        self.free_until = 0
        """The index up to which the last successful `wait` holds."""
        self._rival: tuple[SubscriptionCursor, Partition, int] | None = None
        if merged.cursors == [cursor] and len(merged.peers) == 1 and cursor.turns is None:
            [(peer, precedence)] = merged.peers
            if len(peer.cursors) == 1:
                self._rival = peer.cursors[0], peer.partition, precedence

    @property
    def is_first(self) -> bool:
        """Whether this reader gets each record before the other readers of its partition."""
        return self._cursor is self._input.cursors[0]

    @property
    def is_overtaking(self) -> bool:
        return self._input.is_overtaking

    def find_stop(self, batch: InFlightBatch, start: int, stop: int) -> int:
        """Return the index, at most ``stop``, up to which the reader may go from ``start`` now."""
        merged, cursor, run = self._input, self._cursor, batch.run
        if run.topic in cursor.gate.awaited_topics:
            return stop
        if cursor not in merged.cursors:
            return stop if cursor.gate.closed else self._find_trailing_stop(batch, start, stop)
        if len(merged.cursors) > 1:
            first = cursor if (found := merged.find_next()) is None else found[0]
            is_busy = cursor.turns is not None and cursor.turns.is_busy(batch.number)
            is_busy |= bool(cursor.unacknowledged) and found is not None and found[1] is None
            if (first.collected and merged.end_list(first)) or is_busy or first is not cursor:
                return start
            stop = start + 1
        elif merged.is_overtaking:
            stop = start + 1  # Any record may write the awaited entry.
        # A commit needs only records that have had their turn with another agent.
        return stop if cursor.gate.closed else merged.find_stop(run, start, stop)

    def _find_trailing_stop(self, batch: InFlightBatch, start: int, stop: int) -> int:
        for each in self._input.cursors:
            if each.collected:
                self._input.end_list(each)
        position = min([each.get_reached_offset(batch.partition) for each in self._input.cursors])
        if batch.only and position < batch.next_offset:
            return start  # The reader may skip the batch as a whole.
        return bisect_left(batch.run.offsets, position, start, stop)

    def wait(self, batch: InFlightBatch, index: int) -> Any:
        """Return None if the record may be processed, or else something to await.

        After the wait, the cursor may have another batch.
        """
        handoff = self._handoff
        # Fast path: the only other input has a parked reader at its next record.
        if self._rival is not None:
            rival, partition, precedence = self._rival
            theirs = rival.batch
            if (
                rival in handoff.parked
                and theirs is not None
                and theirs.partition == partition
                and (their_ms := theirs.run.merge_times)
                and (own_ms := batch.run.merge_times)
                and handoff.successor is None
                and not rival.gate.awaited_topics
                and not self._input.entry_waits
            ):
                if own_ms[index] <= their_ms[rival.index] - precedence:
                    return None
                handoff.successor = handoff.parked.pop(rival)
                turn = handoff.parked[self._cursor] = self._turn
                return turn
        gate = self._cursor.gate
        stop = index + 1 if gate.closed or gate.awaited_topics else len(batch.run.offsets)
        self.free_until = self.find_stop(batch, index, stop)
        return None if self.free_until > index else self.give_way(batch)

    def give_way(self, batch: InFlightBatch) -> Any:
        """Pass the turn to the reader that ``batch`` waits for. Return something to await."""
        cursor, found = self._cursor, self._input.find_next()
        if found is not None and found[0] is cursor:
            found = self._input.find_limit(batch.run.arrived_s)[1].find_next()
        rival, theirs, _ = found or (cursor, None, 0)
        is_busy = rival.in_progress or rival.collected
        # A subscription with turns may have several readers, and only one could park.
        if theirs is None or is_busy or cursor.turns or cursor not in self._input.cursors:
            cursor.set_batch_aside()
            return _NoWait()
        if rival.batch is not theirs:
            rival.set_batch_aside()
            rival.batches.prepend(rival.batches.pop_head(theirs.partition))
        if rival is cursor:
            return _NoWait()
        self._handoff.pass_to(rival)
        self._handoff.parked[cursor] = self._turn
        return self._turn

    def on_batch_left(self) -> None:
        """Wake the other readers, whose turn it may be now."""
        self._input.on_progress(self._input.partition)
