"""Collects records into lists for ``Stream.take()`` and its variants.

Each list holds records of only one partition. So if the agent writes to a table while it
processes a list, it is clear which partition of the table to write to.

Until the agent receives a list, its records count as unread and are not decoded.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass
from operator import itemgetter
from typing import TYPE_CHECKING, Any

import faust

from onceflow.engine.adapter.stream_selection import report_undecoded
from onceflow.engine.execution.cursor import BufferedTakeRecords
from onceflow.engine.execution.record_event import (
    FILTERED,
    CurrentRecordWeakRef,
    RecordEvent,
    current_event_ref,
    track_unacknowledged,
)
from onceflow.engine.execution.record_turns import Turn
from onceflow.engine.execution.stream_reader import InFlightBatch, StreamReader
from onceflow.engine.runtime.runtime import get_punctuator
from onceflow.ids import MIN_OFFSET, AttemptId, Partition

if TYPE_CHECKING:
    from onceflow.engine.adapter.topic import Topic


@dataclass(eq=False)
class TakeBuffer:
    """Collects the records for one stream's ``take()``, in one list per partition.

    The subscription's cursor, which tracks the read position, refers to the same lists in
    ``self.cursor.collected``. After an abort or the loss of a partition, the cursor drops the
    affected lists. This buffer still holds those lists, but they are now stale.

    Fields:
        held: Maps each partition to its list of collected records. A stale list must not be
            delivered.
        out_of_turn: The partitions whose due lists wait for a record of another merged input.
    """

    stream: faust.Stream
    reader: StreamReader
    process: Callable[[Any], Awaitable[Any]]
    channel: Topic
    max_size: int
    within_s: float | None

    def __post_init__(self) -> None:
        self.decode, self.values_of = self.channel.reading()
        self.cursor = self.channel.cursor
        self.gate = self.cursor.gate
        self.held: dict[Partition, BufferedTakeRecords] = {}
        self.out_of_turn: set[Partition] = set()
        self.attempt_id: AttemptId = self.gate.attempt_id

    async def iterate_event_lists(self) -> AsyncGenerator[list[RecordEvent]]:
        """Yield the lists of events that ``take()`` delivers to the agent.

        The caller must pass each list to one of two methods:

        - `defer_acks`, if the agent acknowledges its events manually.
        - `ack_events` otherwise.
        """
        while not self.stream.should_stop:
            if self.attempt_id is not self.gate.attempt_id or not all(
                each.records for each in self.held.values()
            ):
                self._drop_stale_lists()
            partition = self._find_partition_to_deliver()
            if partition is None:
                try:
                    await self._collect_records()
                except StopAsyncIteration:
                    return  # the subscription ended
                continue
            punctuator = get_punctuator(self.stream.app)
            if punctuator and punctuator.must_pause(self.cursor, *self.held[partition].records[0]):
                await punctuator.fire_callbacks_or_wait(partition)
                continue
            events = await self._take_due_events(partition)
            if events:
                yield events
            if (merge := self.cursor.find_merge(partition)) is not None:
                merge.on_batch_left()

    def ack_events(self, events: list[RecordEvent]) -> None:
        for event in events:
            event.ack()

    def defer_acks(self, events: list[RecordEvent]) -> None:
        """Keep ``events`` marked as in progress until the agent itself acknowledges them."""
        for event in events:
            track_unacknowledged(event)

    def _drop_stale_lists(self) -> None:
        """Drop the lists that were aborted or lost, or that another reader has delivered."""
        for partition, collected in list(self.held.items()):
            if collected not in self.cursor.collected:
                del self.held[partition]
        self.attempt_id = self.gate.attempt_id

    def _count_deliverable_records(self, partition: Partition) -> int:
        """Return how many buffered records of ``partition`` the agent may receive now.

        Normally the agent may receive all of them. There are two exceptions:

        - While processing is paused for a commit, only the records that belong to that commit
          count.
        - While reading is restricted to other partitions, the result is 0.
        """
        held = self.held[partition].records
        if not self.gate.closed:
            return len(held) if self.gate.only is None or partition in self.gate.only else 0
        limit = self.gate.limits.get(partition)
        if limit is None:
            return 0
        return sum(1 for batch, index in held if batch.run.offsets[index] < limit)

    def _find_partition_to_deliver(self) -> Partition | None:
        """Return a partition whose collected records should go to the agent now, or None."""
        now_s = asyncio.get_running_loop().time()
        self.out_of_turn.clear()
        for partition, collected in self.held.items():
            admitted = self._count_deliverable_records(partition)
            if not admitted:
                continue
            # Deliver an incomplete list if a commit waits for its records.
            is_due = (
                self.gate.closed
                or self.cursor.is_awaited
                or len(collected.records) >= self.max_size
                or now_s >= collected.due_s
            )
            if is_due and self._try_admit(partition, min(admitted, self.max_size)):
                return partition
        return None

    def _try_admit(self, partition: Partition, count: int) -> bool:
        """Return whether it is the turn of the first ``count`` collected records."""
        records = self.held[partition].records[:count]
        if (merge := self.cursor.find_merge(partition)) and not merge.try_deliver(records):
            self.out_of_turn.add(partition)
            return False
        turns = self.cursor.turns
        return turns is None or turns.try_admit(partition, _collect_keys(records))

    def _is_waiting(self, partition: Partition) -> bool:
        return self.cursor.turns is not None and self.cursor.turns.is_waiting(partition)

    async def _collect_records(self) -> None:
        """Move unread records into the lists that ``take()`` will yield, one per partition.

        If no record can be collected now, wait until one of these happens: records arrive, a
        list reaches its ``within`` timeout, or processing resumes after a commit.
        """
        batch = self.cursor.get_readable_batch()
        if batch is not None and batch.attempt_id is not self.gate.attempt_id:
            self.cursor.drop_batch(batch)
            return
        if batch is None or (self.gate.closed and not self._is_below_commit_offset_limit(batch)):
            if batch is not None and self.cursor.requeue_if_at_commit_limit(batch):
                return
            self.gate.mark_reader_idle(self.cursor)
            await self._wait_for_records()
            return
        index = self.cursor.index
        if (
            self._is_waiting(batch.partition)
            or self.cursor.find_turn_end(batch, index + 1) == index
        ):
            self.cursor.set_batch_aside()
            return
        if self.cursor.selection is not None and self._skip_unselected_records(batch):
            return
        collected = self.held.get(batch.partition) or self._join_or_start_list(batch.partition)
        self.held[batch.partition] = collected
        capacity = max(self.max_size - len(collected.records), 1)
        stop = min(len(batch.run.offsets), self.cursor.index + capacity)
        stop = self.cursor.find_turn_end(batch, stop)
        if self.gate.closed and self.cursor.merge is not None:
            # Later records have not had their turn, and the next commit would force them through.
            stop = min(stop, self.gate.find_batch_read_limit(batch))
        collected.records.extend((batch, index) for index in range(self.cursor.index, stop))
        self.cursor.advance_to(batch, stop)

    def _skip_unselected_records(self, batch: InFlightBatch) -> bool:
        """Pass over unselected records that would start a list, and return whether there are any.

        Such a list would hold the offset and the watermark back for nothing. Within a list, they
        count towards its size, which limits the input that waits behind a rare selected record.
        """
        cursor, stop = self.cursor, len(batch.run.offsets)
        if cursor.selection is None or any(
            e.partition == batch.partition for e in cursor.collected
        ):
            return False
        if self.gate.closed:
            stop = self.gate.find_batch_read_limit(batch)
        start, stop = cursor.index, cursor.find_turn_end(batch, stop)
        first = cursor.selection.find_first_included(batch.run, start, stop)
        cursor.advance_to(batch, first)
        return first > start

    def _join_or_start_list(self, partition: Partition) -> BufferedTakeRecords:
        """Concurrent readers share a list, so that no full list overtakes an unfinished one."""
        for each in self.cursor.collected:
            if each.partition == partition:
                return each
        due_s = asyncio.get_running_loop().time() + (self.within_s or math.inf)
        self.cursor.collected.append(BufferedTakeRecords(partition, due_s))
        return self.cursor.collected[-1]

    def _is_below_commit_offset_limit(self, batch: InFlightBatch) -> bool:
        limit = self.gate.limits.get(batch.partition)
        return limit is not None and batch.run.offsets[self.cursor.index] < limit

    async def _wait_for_records(self) -> None:
        if self.gate.closed:
            # The commit may need records whose turn has yet to come, as in a merge.
            await self.cursor.waiters.wait()
            return
        timeout_s = None
        due = [
            each.due_s
            for partition, each in self.held.items()
            if not (partition in self.out_of_turn or self._is_waiting(partition))
        ]
        if (due_s := min(due, default=math.inf)) < math.inf:
            timeout_s = max(0.0, due_s - asyncio.get_running_loop().time())
        try:
            await asyncio.wait_for(self.cursor.waiters.wait(), timeout_s)
        except TimeoutError:
            return

    async def _take_due_events(self, partition: Partition) -> list[RecordEvent]:
        """Remove records of ``partition`` from the buffer, to form the next list of ``take()``.

        At most ``max_size`` records are removed. Each record is decoded, passed through the
        stream's processors, and returned as an event. Records that are filtered out or cannot be
        decoded are omitted, so the list may be empty.
        """
        collected = self.held[partition]
        count = min(self._count_deliverable_records(partition), self.max_size)
        due, collected.records = collected.records[:count], collected.records[count:]
        if not collected.records:
            del self.held[partition]
            self.cursor.collected.remove(collected)
        self.cursor.is_awaited = self.cursor.is_awaited and bool(self.cursor.collected)
        last, index = due[-1]
        taken = self.cursor.taken
        taken[partition] = max(taken.get(partition, MIN_OFFSET), last.run.offsets[index] + 1)
        self.cursor.in_progress += len(due)
        # A failure here is attributed to the single record, not to the list.
        self.reader.delivered_range = None
        turns, turn = self.cursor.turns, None
        if turns is not None:
            time_ms = max([batch.run.event_times[index] for batch, index in due])
            turn = turns.begin(last, _collect_keys(due), time_ms)
        events: list[RecordEvent] = []
        try:
            events = await self._build_events(due, turn)
        finally:
            if turns is not None and turn is not None and not events:
                turns.end(turn, last)
        if events:
            # The last record that was decoded may have been filtered out.
            self.stream.current_event = events[-1]
            events[-1].list_batches = [*dict.fromkeys(map(itemgetter(0), due))]
            events[-1].listed_with = events[:-1]
            current_event_ref.set(CurrentRecordWeakRef(events[-1]))
            self.stream.events_total += len(events)
        self.gate.signal_progress()
        return events

    async def _build_events(
        self, due: list[tuple[InFlightBatch, int]], turn: Turn | None
    ) -> list[RecordEvent]:
        events: list[RecordEvent] = []
        for batch, index in due:
            if events and (undo := self.gate.undo) is not None:
                # The processors may read what they wrote for the previous record, as
                # `deduplicate` does. That record can then no longer be rolled back alone.
                undo.make_final()
            event = await self._build_event(batch, index, turn)
            if event is not None:
                events.append(event)
            elif batch.attempt_id is self.gate.attempt_id:
                self.cursor.in_progress -= 1
        return events

    async def _build_event(
        self, batch: InFlightBatch, index: int, turn: Turn | None
    ) -> RecordEvent | None:
        try:
            value: Any = self.decode(self.values_of(batch.run)[index])
        except Exception as error:  # noqa: BLE001 - loop root: a record is to blame
            report_undecoded(self.channel, batch, index, error)
            return None
        event = RecordEvent(self.channel, batch, index, value)
        if turn is not None:
            event.turn = turn
        current_event_ref.set(CurrentRecordWeakRef(event))
        self.stream.current_event = event
        event.value = await self.process(value)
        if event.held_values:
            event.held_values.store_changes(event, is_final=event.value is FILTERED)
        if event.value is FILTERED:
            event.live = False
            if self.gate.oversized:
                self.gate.hooks.check_oversized()
            return None
        return event


def _collect_keys(records: list[tuple[InFlightBatch, int]]) -> set[bytes | None]:
    return {batch.run.keys[index] for batch, index in records}
