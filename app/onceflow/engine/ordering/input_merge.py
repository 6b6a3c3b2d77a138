"""Lets the agents of a task that share state take turns, so that the oldest record comes first.

Batches reach the cursors as usual. Before each record, a reader compares its time with the *head*
of every other input of the merge: the time of that input's next record. If a head is older, the
reader gives way, and may work on another task meanwhile. Heads are derived from the cursors, so
an abort, a retry or a rebalance leaves nothing to repair. `ordering.merge_heads` chooses whom to
ask.

Two rules keep records from overlapping, even if an older one arrives while a newer one is read:

- A reader gets a *permit* only while no other input has a record in flight. That also holds where
  times do not decide: when a reader catches up for a commit, and when ``take()`` delivers a list.
- A permit ends those of all peers. So one that has lasted through an ``await`` is still safe.

A request of ``ask()`` is exempt from the first rule, and so are the records ahead of it while its
sender waits. If they pass any other record than a sender, tables are checked for conflicts instead.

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
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Protocol

from onceflow.engine.execution.agent_handoff import AgentHandoff, Turn
from onceflow.engine.ordering.merge_heads import MergeHeads, Rest, find_lowest_head
from onceflow.engine.ordering.reader_rotation import (
    find_selected_turn,
    list_indexes,
    pass_over_until,
)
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

_PAIR: Final = 2


class MergeSource(Protocol):
    """What merges need to know of the intake. `MergedInputs` documents the members."""

    inputs: InputPartitions
    entry_waits: EntryWaits

    def get_times(self, run: RecordRun) -> list[int]: ...

    def find_undelivered_ms(self, partition: Partition, arrived_s: float) -> float: ...

    def find_undelivered_rest(self, partition: Partition) -> Rest | None: ...

    def request_end(self, partition: Partition, since_s: float) -> bool: ...

    def on_progress(self, *partitions: Partition) -> None: ...


class PeerGroup:
    """The inputs of a task with which some inputs are merged. A merge usually has one group.

    Attributes:
        tables: The inputs that tables follow.
        readers: The subscriptions of all inputs.
        turn_takers: For each subscription, its partitions that are merged with exactly this group.
        permitted: Of the readers of those partitions, the only one that may have a permit.
    """

    def __init__(self, inputs: Sequence[MergedInput], followed: Collection[str]) -> None:
        self.inputs = {each.partition: each for each in inputs}
        self.heads = MergeHeads(inputs)
        self.tables = [each for each in inputs if each.partition.topic in followed]
        self.readers = [*{cursor: None for each in inputs for cursor in each.readers}]
        self.turn_takers: dict[SubscriptionCursor, set[Partition]] = {}
        self.permitted: MergeReader | None = None


@dataclass(slots=True, eq=False)
class MergedInput:
    """One partition in a merge.

    Fields:
        rank: At equal times, the input with the lower rank goes first.
        cursors: The subscriptions that take part, in the order in which they get each record.
        readers: All subscriptions of the partition.
        group: This input and its *peers*, whose heads it compares with its records.
        groups: All groups that contain this input.
        awaited: The peer that set the limit in the last `find_stop`, for the reader that asked.
        resting: The subscriptions that have given way, and ask again before they read on.
    """

    partition: Partition
    rank: int
    cursors: Sequence[SubscriptionCursor]
    readers: Sequence[SubscriptionCursor]
    source: MergeSource
    group: PeerGroup = field(init=False)
    groups: list[PeerGroup] = field(default_factory=list[Any])
    awaited: MergedInput | None = None
    resting: set[SubscriptionCursor] = field(default_factory=set[Any])

    def list_peers(self) -> list[MergedInput]:
        return [each for each in self.group.inputs.values() if each is not self]

    def list_busy_peers(self) -> list[MergedInput]:
        """Return the peers that have a record in flight."""
        return [
            peer
            for peer in self.list_peers()
            if any(e.in_progress and _may_be_processing(e, peer.partition) for e in peer.cursors)
        ]

    def get_times(self, run: RecordRun) -> list[int]:
        """Return the times by which a run's records are merged."""
        return run.merge_times or self.source.get_times(run)

    def unsettle(self) -> None:
        """Note that this input's head may change."""
        for each in self.groups:
            each.heads.unsettle(self)

    def find_rest(self) -> Rest | None:
        """Return this input's state, unless its head can change without a call of `unsettle`."""
        for cursor in self.cursors:
            is_here = cursor.batch is not None and cursor.batch.partition == self.partition
            if (is_here and cursor not in self.resting) or (
                cursor.collected and self._find_list(cursor)
            ):
                return None
        if (found := self.find_next()) is None:
            return self.source.find_undelivered_rest(self.partition)
        _, batch, index = found
        if batch is None:
            return None
        return Rest(is_drained=False, at=self.get_times(batch.run)[index])

    def request_end(self, since_s: float) -> bool:
        """Request a poll if this input's end at ``since_s`` is unknown. Return whether it is."""
        return self.source.request_end(self.partition, since_s)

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
            return self.source.find_undelivered_ms(self.partition, arrived_s)
        cursor, batch, index = found
        if cursor.collected:
            self.end_list(cursor)
        return UNKNOWN_HEAD_MS if batch is None else self.get_times(batch.run)[index]

    def find_limit(self, arrived_s: float) -> tuple[float, MergedInput]:
        """Return the time up to which this input may proceed, and the input that sets it."""
        in_order = self.group.heads.find_limit(self, arrived_s)
        if not self.source.entry_waits or not (waits := self._find_entry_waits()):
            return in_order
        topics = set[str]().union(*[each.find_awaited_topics() for each in waits.values()])
        until_ms = max([each.until_ms for each in waits.values()])
        # Inputs that wait for entries must not wait for each other.
        suppliers = [e for e in self.list_peers() if e.partition.topic in topics and e not in waits]
        if self in waits and self._can_wait_for(suppliers):
            for peer in suppliers:  # The retry comes after them, however slow they are.
                if (ms := peer.find_head_ms(waits[self].failed_s)) <= until_ms and ms < math.inf:
                    return UNKNOWN_HEAD_MS, peer
        if self.partition.topic not in topics:
            return in_order
        ahead = find_lowest_head(self, suppliers + self.list_busy_peers(), arrived_s)
        return ahead if ahead[0] < until_ms else (max(until_ms, in_order[0]), in_order[1])

    def _can_wait_for(self, suppliers: Iterable[MergedInput]) -> bool:
        """A supplier that fails may need this input, and none is read while a suspect is alone."""
        is_failing = any(self.source.inputs[e.partition].retry is not None for e in suppliers)
        return not is_failing and self.cursors[0].gate.only is None

    def _find_entry_waits(self) -> dict[MergedInput, EntryWait]:
        """Return the inputs of the merge whose next record still lacks a table entry."""
        return {
            each: wait
            for (partition, offset), wait in self.source.entry_waits.items()
            if (each := self.group.inputs.get(partition)) is not None
            and each.find_next_offset() == offset
            and wait.find_awaited_topics()
        }

    def find_next_offset(self) -> int:
        """Return the next record's offset, or `MIN_OFFSET` if it is in flight or not fetched."""
        if (found := self.find_next()) is None:
            queue = self.source.inputs[self.partition].queue
            return queue[0].run.offsets[0] if queue else MIN_OFFSET
        _, batch, index = found
        return MIN_OFFSET if batch is None else batch.run.offsets[index]

    def list_unfinished_runs(self) -> list[RecordRun]:
        """Return the fetched runs whose times are known and that have records to be processed."""
        runs = [each.run for each in self.cursors[-1].iter_unfinished_batches(self.partition)]
        queue = self.source.inputs[self.partition].queue
        return runs + [each.run for each in queue if not each.lacking]

    @property
    def is_overtaking(self) -> bool:
        """Whether this input may be going ahead of a failed record."""
        return bool(self.source.entry_waits) and any(
            self.partition.topic in each.find_awaited_topics()
            for each in self._find_entry_waits().values()
        )

    def find_stop(self, run: RecordRun, start: int, stop: int) -> int:
        """Return the first index from ``start`` to ``stop`` that must wait for another input."""
        limit_ms, self.awaited = self.find_limit(run.arrived_s)
        times_ms = self.get_times(run)
        for index in range(start, stop):
            if times_ms[index] > limit_ms:
                return index
        return stop

    def find_drain_stop(self, run: RecordRun, start: int, stop: int) -> int:
        """Return `find_stop` for records that a commit needs, which wait for no older ones."""
        if not (busy := self.list_busy_peers()):
            return stop
        self.awaited = busy[0]
        return start + 1 if self.get_times(run)[start] == REQUEST_MS else start

    @property
    def is_in_time_order(self) -> bool:
        """Whether only heads decide: no commit, request or failed record lets others go ahead."""
        gate = self.cursors[0].gate
        return not (gate.closed or gate.awaited_topics or self.source.entry_waits)

    def wake_readers(self) -> None:
        for cursor in self.readers:
            cursor.waiters.wake_all()

    def wake_next_readers(self) -> None:
        """Wake the reader that gets this input's next record, if only heads decide."""
        found = self.find_next() if len(self.cursors) > 1 else None
        if found is None or found[0].collected:  # A list ends when another reader asks.
            self.wake_readers()
        else:
            found[0].waiters.wake_all()


def _may_be_processing(cursor: SubscriptionCursor, partition: Partition) -> bool:
    held = [each.batch.partition for reader in cursor.readers if (each := reader.get_in_flight())]
    held += [each for each, _ in cursor.unacknowledged]
    return partition in held or not held  # A reader that has just failed is no longer listed.


class _NoWait:
    def __await__(self) -> Iterator[Any]:
        return iter(())


class MergeReader:
    """Tells the reader of one subscription when it may process the records of a merged input."""

    __slots__ = (
        "_cursor",
        "_handoff",
        "_has_selections",
        "_input",
        "_rival",
        "_rotates",
        "_turn",
        "free_until",
    )

    def __init__(
        self, cursor: SubscriptionCursor, merged: MergedInput, handoff: AgentHandoff
    ) -> None:
        self._cursor, self._input, self._handoff, self._turn = cursor, merged, handoff, Turn()
        self.free_until = 0
        """The reader's permit: the index up to which it may read its batch without asking."""
        self._rival: tuple[SubscriptionCursor, Partition, int] | None = None
        self._rotates = (
            len(merged.cursors) > 1
            and cursor in merged.cursors
            and all(each.is_sequential for each in merged.cursors)
        )
        self._has_selections = self._rotates and any(each.selection for each in merged.cursors)
        # The fast path of `wait` does not report that heads change.
        is_pair = len(merged.group.inputs) == _PAIR and not any(
            each.heads.settles for each in merged.groups
        )
        if is_pair and merged.cursors == [cursor] and cursor.turns is None:
            [peer] = merged.list_peers()
            if len(peer.cursors) == 1:
                self._rival = peer.cursors[0], peer.partition, peer.rank < merged.rank

    @property
    def is_first(self) -> bool:
        """Whether this reader gets each record before the other readers of its partition."""
        return self._cursor is self._input.cursors[0]

    @property
    def is_overtaking(self) -> bool:
        return self._input.is_overtaking

    @property
    def is_overlapped(self) -> bool:
        """Whether another reader of the merge is working on a record, and waits for no reply."""
        return self._cursor in self._input.cursors and any(
            each.in_progress and not each.requests and _may_be_processing(each, peer.partition)
            for peer in self._input.group.inputs.values()
            for each in peer.cursors
            if each is not self._cursor
        )

    def find_stop(self, batch: InFlightBatch, start: int, stop: int) -> int:
        """Return the index, at most ``stop``, up to which the reader may go from ``start`` now."""
        merged, cursor = self._input, self._cursor
        merged.resting.discard(cursor)
        merged.unsettle()
        merged.awaited = None
        if cursor not in merged.cursors:
            stop = self._find_trailing_stop(batch, start, stop)
            self.free_until = min(start + 1, stop)
        elif (stop := self._find_merged_stop(batch, start, stop)) > start:
            self.permit(batch, start)
        return stop

    def permit(self, batch: InFlightBatch, index: int) -> None:
        """Let this reader begin a record, and make its peers ask again."""
        merged, gate, times_ms = self._input, self._cursor.gate, batch.run.merge_times
        for group in merged.groups:
            if group.permitted is not None:
                group.permitted.free_until = 0
        merged.group.permitted = self
        self.free_until = index + 1
        is_exempt = gate.awaited_topics or (times_ms and times_ms[index] == REQUEST_MS)
        if is_exempt and self.is_overlapped:
            gate.hooks.on_record_passed(self._cursor)

    def try_deliver(self, records: Sequence[tuple[InFlightBatch, int]]) -> bool:
        """Return whether ``take()`` may deliver a list now. If not, its reader will be woken.

        The records had their turn when they were collected, but an older one may have begun since.
        """
        merged, cursor = self._input, self._cursor
        if cursor not in merged.cursors:
            return True
        first = records[0]
        if merged.list_busy_peers() and merged.partition.topic not in cursor.gate.awaited_topics:
            requests = (e for e in records if merged.get_times(e[0].run)[e[1]] == REQUEST_MS)
            if (first := next(requests, None)) is None:
                return False
        self.permit(*first)
        return True

    def _find_merged_stop(self, batch: InFlightBatch, start: int, stop: int) -> int:
        merged, cursor, run = self._input, self._cursor, batch.run
        if run.topic in cursor.gate.awaited_topics:
            return stop
        if len(merged.cursors) > 1:
            first = cursor if (found := merged.find_next()) is None else found[0]
            is_busy = cursor.turns is not None and cursor.turns.is_busy(batch.number)
            is_busy |= bool(cursor.unacknowledged) and found is not None and found[1] is None
            if (first.collected and merged.end_list(first)) or is_busy or first is not cursor:
                return start
            stop = start + 1
        elif merged.is_overtaking:
            stop = start + 1  # Any record may write the awaited entry.
        if cursor.gate.closed:  # It needs only records that have had their turn with another agent.
            return merged.find_drain_stop(run, start, stop)
        return merged.find_stop(run, start, stop)

    def _find_trailing_stop(self, batch: InFlightBatch, start: int, stop: int) -> int:
        gate = self._cursor.gate
        if gate.closed or batch.run.topic in gate.awaited_topics:
            return stop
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
        # Fast path: the only other input has a parked reader, which has no permit.
        if self._rival is not None:
            rival, partition, precedence = self._rival
            theirs = rival.batch
            if (
                rival in handoff.parked
                and not rival.in_progress
                and theirs is not None
                and theirs.partition == partition
                and (their_ms := theirs.run.merge_times)
                and (own_ms := batch.run.merge_times)
                and handoff.successor is None
                and not rival.gate.awaited_topics
                and not self._input.source.entry_waits
            ):
                if own_ms[index] <= their_ms[rival.index] - precedence:
                    return None
                handoff.successor = handoff.parked.pop(rival)
                turn = handoff.parked[self._cursor] = self._turn
                return turn
        if self._rotates and (turn := self._rotate(batch)) is not None:
            return turn
        gate = self._cursor.gate
        stop = index + 1 if gate.closed or gate.awaited_topics else len(batch.run.offsets)
        self.free_until = self.find_stop(batch, index, stop)
        return None if self.free_until > index else self.give_way()

    def _rotate(self, batch: InFlightBatch) -> Any:
        """Give the turn to the next reader of a shared partition; see `reader_rotation`.

        Return something to await, or None if `find_stop` has to decide.
        """
        merged, cursor, run = self._input, self._cursor, batch.run
        gate, cursors = cursor.gate, merged.cursors
        is_plain = not batch.only and batch.belongs_to is None and run.topic not in gate.pacer.paces
        if not (is_plain and merged.is_in_time_order and (indexes := list_indexes(cursors, batch))):
            return None
        merged.resting.discard(cursor)
        if len(merged.groups) > 1:  # In its own group, the search for the limit does it.
            merged.unsettle()
        start = min(indexes)
        # A callback can become due between the turns of two agents.
        if self._has_selections and not gate.hooks.has_punctuator():
            index, reader = find_selected_turn(cursors, indexes, batch)
        else:
            index, reader = start, indexes.index(start)
        stop = merged.find_stop(run, start, min(index + 1, len(run.offsets)))
        if stop > index:
            pass_over_until(cursors, indexes, batch, (index, reader))
            return self._give_record(cursors[reader], batch, index)
        pass_over_until(cursors, indexes, batch, (stop, 0))
        return None if stop == start else _NoWait()

    def _give_record(self, cursor: SubscriptionCursor, batch: InFlightBatch, index: int) -> Any:
        """Pass the turn. A reader that is sure to run next need not ask for the record again."""
        handoff = self._handoff
        is_next = cursor is self._cursor or (handoff.successor is None and cursor in handoff.parked)
        reader = self if cursor is self._cursor else cursor.merge
        if is_next and cursor.batch is batch and reader is not None:
            reader.permit(batch, index)
            self._input.resting.discard(cursor)
        return _NoWait() if cursor is self._cursor else self._pass_turn(cursor, batch)

    def give_way(self) -> Any:
        """Pass the turn to the reader that this one waits for. Return something to await.

        Call this right after `find_stop` has refused the next record.
        """
        cursor, found = self._cursor, (self._input.awaited or self._input).find_next()
        rival, theirs, _ = found or (cursor, None, 0)
        is_busy = rival.in_progress or rival.collected
        # A subscription with turns may have several readers, and only one could park.
        if theirs is None or is_busy or cursor.turns or cursor not in self._input.cursors:
            cursor.set_batch_aside()
            return _NoWait()
        return self._pass_turn(rival, theirs)

    def _pass_turn(self, rival: SubscriptionCursor, theirs: InFlightBatch) -> Any:
        cursor = self._cursor
        if rival.batch is not theirs:
            rival.set_batch_aside()
            rival.batches.prepend(rival.batches.pop_head(theirs.partition))
        if rival is cursor:
            return _NoWait()
        self._handoff.pass_to(rival)
        self._handoff.parked[cursor] = self._turn
        self._input.resting.add(cursor)
        return self._turn

    def find_choice(self) -> tuple[Iterable[Partition], Collection[Partition]] | None:
        """Return the partitions whose turn it may be, and all those of which that is known."""
        group = self._input.group
        partitions = group.turn_takers.get(self._cursor, ())
        if len(partitions) <= 1 or not (group.heads.settles and self._input.is_in_time_order):
            return None
        candidates = group.heads.list_candidates()
        return [each.partition for each in candidates if each.partition in partitions], partitions

    def on_batch_left(self) -> None:
        """Wake the other readers, whose turn it may be now."""
        self._input.source.on_progress(self._input.partition)
