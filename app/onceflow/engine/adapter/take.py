"""Collects lists of records for ``take()`` and its variants.

A list has records of one partition only, so that its table writes belong to that partition. Until
it is handed out, its records count as unread and are not decoded.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import faust

from onceflow.engine.execution.event import (
    FILTERED,
    RecordEvent,
    RecordRef,
    await_acknowledgement,
    current_event_ref,
)
from onceflow.engine.execution.gate import Collected
from onceflow.engine.execution.stream_reader import Batch, Reader
from onceflow.engine.runtime.runtime import punctuator_of, runtime_of
from onceflow.ids import Partition, Stamp

if TYPE_CHECKING:
    from onceflow.engine.adapter.topic import Topic


@dataclass(eq=False)
class Taker:
    """Collects unread records per partition for one stream.

    Fields:
        held: collected records per partition. The cursor's ``collected`` has the same objects; if
            one is missing there, it belongs to an aborted attempt or a lost partition.
    """

    stream: faust.Stream
    reader: Reader
    process: Callable[[Any], Awaitable[Any]]
    channel: Topic
    most: int
    within_s: float | None

    def __post_init__(self) -> None:
        self.decode, self.values_of = self.channel.reading()
        self.cursor = self.channel.cursor
        self.gate = self.cursor.gate
        self.held: dict[Partition, Collected] = {}
        self.stamp: Stamp = self.gate.stamp

    async def lists(self) -> AsyncGenerator[list[RecordEvent], None]:
        """Yield lists of events; the caller passes each to `finish` or `leave`."""
        punctuator = punctuator_of(self.stream.app)
        while not self.stream.should_stop:
            if self.stamp is not self.gate.stamp:
                self._forget_ghosts()
            partition = self._due()
            if partition is None:
                try:
                    await self._collect()
                except StopAsyncIteration:
                    return  # the subscription ended
                continue
            if punctuator and punctuator.interrupts(self.cursor, *self.held[partition].records[0]):
                await punctuator.step()
                continue
            events = await self._hand_out(partition)
            if events:
                yield events

    def finish(self, events: list[RecordEvent]) -> None:
        for event in events:
            event.ack()

    def leave(self, events: list[RecordEvent]) -> None:
        """Leave the records unfinished until the agent acknowledges them."""
        for event in events:
            await_acknowledgement(event)

    def _forget_ghosts(self) -> None:
        """Drop the lists that the cursor has dropped."""
        for partition, collected in list(self.held.items()):
            if collected not in self.cursor.collected:
                del self.held[partition]
        self.stamp = self.gate.stamp

    def _admitted(self, partition: Partition) -> int:
        """Return how many collected records of ``partition`` the gate admits now."""
        held = self.held[partition].records
        if not self.gate.closed:
            return len(held) if self.gate.only is None or partition in self.gate.only else 0
        limit = self.gate.limits.get(partition)
        if limit is None:
            return 0
        return sum(1 for batch, index in held if batch.run.offsets[index] < limit)

    def _due(self) -> Partition | None:
        """Return a partition whose list is full or overdue, or must finish for the closing gate."""
        moment = asyncio.get_running_loop().time()
        for partition, collected in self.held.items():
            admitted = self._admitted(partition)
            if not admitted:
                continue
            if self.gate.closed or self.cursor.is_awaited or len(collected.records) >= self.most:
                return partition
            if self.within_s is not None and moment >= collected.due_s:
                return partition
        return None

    async def _collect(self) -> None:
        """Move unread records into the lists, or wait for records, a deadline or the gate."""
        batch = self.cursor.ready_batch()
        if batch is not None and batch.stamp is not self.gate.stamp:
            self.cursor.drop(batch)
            return
        if batch is None or (self.gate.closed and not self._lags(batch)):
            if batch is not None and self.cursor.passes_on(batch):
                return
            self.gate.rests(self.cursor)
            await self._wait()
            return
        collected = self.held.get(batch.partition)
        if collected is None:
            due_s = asyncio.get_running_loop().time() + (self.within_s or 0.0)
            collected = self.held[batch.partition] = Collected(batch.partition, due_s)
            self.cursor.collected.append(collected)
        room = max(self.most - len(collected.records), 1)
        stop = min(len(batch.run.offsets), self.cursor.index + room)
        collected.records.extend((batch, index) for index in range(self.cursor.index, stop))
        self.cursor.index = stop
        if stop == len(batch.run.offsets):
            self.cursor.finish(batch)

    def _lags(self, batch: Batch) -> bool:
        limit = self.gate.limits.get(batch.partition)
        return limit is not None and batch.run.offsets[self.cursor.index] < limit

    async def _wait(self) -> None:
        if self.gate.closed:
            await self.gate.opened.wait()
            return
        timeout_s = None
        if self.within_s is not None and self.held:
            due_s = min([each.due_s for each in self.held.values()])
            timeout_s = max(0.0, due_s - asyncio.get_running_loop().time())
        try:
            await asyncio.wait_for(self.cursor.waiters.wait(), timeout_s)
        except TimeoutError:
            return

    async def _hand_out(self, partition: Partition) -> list[RecordEvent]:
        """Decode and process the due records of ``partition``, and return their events."""
        collected = self.held[partition]
        count = min(self._admitted(partition), self.most)
        due, collected.records = collected.records[:count], collected.records[count:]
        if not collected.records:
            del self.held[partition]
            self.cursor.collected.remove(collected)
        self.cursor.is_awaited = self.cursor.is_awaited and bool(self.cursor.collected)
        last, index = due[-1]
        taken = self.cursor.taken
        taken[partition] = max(taken.get(partition, 0), last.run.offsets[index] + 1)
        self.cursor.in_progress += len(due)
        # A record that fails here is to blame alone, not the list.
        self.reader.handed_out = None
        events: list[RecordEvent] = []
        for batch, index in due:
            event = await self._event(batch, index)
            if event is not None:
                events.append(event)
            elif batch.stamp is self.gate.stamp:
                self.cursor.in_progress -= 1
        if events:
            # The last record that was decoded may have been filtered out.
            self.stream.current_event = events[-1]
            current_event_ref.set(RecordRef(events[-1]))
            self.stream.events_total += len(events)
        self.gate.progressed()
        return events

    async def _event(self, batch: Batch, index: int) -> RecordEvent | None:
        failures = runtime_of(self.stream.app).failures
        try:
            value: Any = self.decode(self.values_of(batch.run)[index])
        except Exception as error:  # noqa: BLE001 - loop root: a record is to blame
            failures.undecodable(self.channel, batch, index, error)
            return None
        event = RecordEvent(self.channel, batch, index, value)
        current_event_ref.set(RecordRef(event))
        self.stream.current_event = event
        event.value = await self.process(value)
        if event.value is FILTERED:
            event.live = False
            return None
        return event
