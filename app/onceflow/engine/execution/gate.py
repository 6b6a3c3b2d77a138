"""The gate: stops readers between records so that an epoch can be sealed.

Each subscription reads through one `Cursor`. When the gate closes, every cursor stops before its
next record. Only a reader that lags behind another one of the same partition continues, up to the
other's position: an offset is committed only when *all* effects of the records below it, and none
of those above, are in the epoch (INV-EPOCH-2, INV-EPOCH-3).

Example: a reader has come to its limit in a long batch of partition 0. Behind that waits a batch of
partition 1, of which another reader has read more. If it did not put the first batch back
(`Cursor.passes_on`), the gate would wait for ever.

Positions count, and not Faust's acknowledgement of single messages: that costs time per record, and
has committed past records that were still in progress (faust-streaming #606).

An epoch always waits for the records in flight, however long an agent awaits. So no record is being
processed while callbacks run or a transaction commits (INV-EPOCH-9), and no record spans two
transactions.

The hot path costs one attribute read per record (``gate.closed``). Runs on the event loop only. It
must not know Kafka, tables or transactions.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Generator, Iterable
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from threading import get_ident
from typing import TYPE_CHECKING, Any, NamedTuple

from onceflow.engine.clients.components import components_of
from onceflow.engine.execution.engine_loop import EngineLoop
from onceflow.engine.execution.stream_reader import Batch, Blamed, Reader, Suspected
from onceflow.errors import invariant
from onceflow.ids import Partition, Stamp

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.execution.savepoints import Undo


_NO_BOUND = 2**63 - 1


@dataclass(slots=True, eq=False)
class EpochFate:
    """Whether an epoch was aborted, so that its records are processed again."""

    is_aborted: bool = False


class Waiters:
    """Readers that wait for records; each call of `wake_one` ends one wait."""

    __slots__ = ("_futures",)

    def __init__(self) -> None:
        self._futures: deque[asyncio.Future[None]] = deque()

    def wake_one(self) -> None:
        """Wake the reader that has waited longest."""
        while self._futures:
            future = self._futures.popleft()
            if not future.done():
                future.set_result(None)
                return

    def wake_all(self) -> None:
        """Wake every waiting reader."""
        for _ in range(len(self._futures)):
            self.wake_one()

    async def wait(self) -> None:
        """Wait to be woken; a reader that is cancelled after that wakes the next one instead."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._futures.append(future)
        try:
            await future
        except asyncio.CancelledError:
            if future.done() and not future.cancelled():
                self.wake_one()
            raise


@dataclass(slots=True, eq=False)
class Collected:
    """Records of one partition that a ``take()`` collected and has not handed out: still unread.

    ``due_s`` is the loop time at which the list is handed out although it is incomplete.
    Invariant: ``records`` (batches with indexes, in order) is never empty while a cursor has it.
    """

    partition: Partition
    due_s: float
    records: list[tuple[Batch, int]] = field(default_factory=list)

    @property
    def offset(self) -> int:
        """Return the offset of the first record."""
        batch, index = self.records[0]
        return batch.run.offsets[index]


@dataclass(slots=True, eq=False)
class Cursor:
    """The read position of one subscription, shared by all actors that read through it.

    Fields:
        batches: queued batches, in order of arrival.
        batch, index: the current batch and the index of its next record; the stream advances
            ``index`` *before* it hands out the record.
        in_progress: records handed out and not finished. Invariant: 0 at every seal.
        done: per partition the offset after the last finished batch, at first the start offset.
            Invariant: never moves back within one attempt.
        begun: half-read batches in the queue, with the index to continue at.
        collected: the records that each ``take()`` holds.
        taken: per partition the offset after the last record that a ``take()`` handed out; all
            records below it belong to the same epoch.
        owner: name of the agent that reads, for its ``on_error`` policy; "" for other streams.
        readers: the current iterations.
        unacknowledged: records of ``noack()`` streams whose reader took the next one without
            finishing them: (partition, offset) to batch, oldest first.
        has_rested: whether a reader had nothing left to read since the gate opened.
        resting: partitions whose next record failed, and is tried again after a wait; or in which
            another reader goes first. Here they are only read as far as a closing gate asks for.
        first_until_s: until when it reads before the other readers of a partition: while its
            records fail, or take long. So a record that fails has had no effects anywhere.
        followers: the readers that wait until this one has read what it has of a partition; see
            `lockstep.order`.
        is_awaited: whether another reader waits for the records that a ``take()`` has collected.
    """

    gate: Gate
    finished: Callable[[Batch], None]
    batches: deque[Batch] = field(default_factory=deque)
    batch: Batch | None = None
    index: int = 0
    in_progress: int = 0
    done: dict[Partition, int] = field(default_factory=dict)
    errors: deque[BaseException] = field(default_factory=deque)
    waiters: Waiters = field(default_factory=Waiters)
    collected: list[Collected] = field(default_factory=list)
    taken: dict[Partition, int] = field(default_factory=dict)
    begun: dict[Batch, int] = field(default_factory=dict)
    owner: str = ""
    readers: list[Reader] = field(default_factory=list)
    unacknowledged: dict[tuple[Partition, int], Batch] = field(default_factory=dict)
    has_rested: bool = False
    resting: set[Partition] = field(default_factory=set[Partition])
    first_until_s: float = 0.0
    followers: dict[Partition, list[Cursor]] = field(default_factory=dict[Any, Any])
    is_awaited: bool = False

    def push(self, batch: Batch) -> None:
        """Append a batch and wake one reader."""
        # A reader that joined late begins here: for it, the queued records are the first ones.
        self.done.setdefault(batch.partition, batch.run.offsets[0])
        self.batches.append(batch)
        if self.gate.closed and self._is_asked(batch):
            # The first records of a partition: it had no position when the gate set its limits.
            limit(self.gate, batch.partition)
        self.waiters.wake_one()

    def throw(self, error: BaseException) -> None:
        """Raise ``error`` in the reader that waits, or in the next one."""
        self.errors.append(error)
        self.waiters.wake_one()

    async def next_batch(self) -> Batch:
        """Return the batch to read from; wait for one. ``index`` is its next record.

        Raises:
            BaseException: whatever was thrown into the channel, such as StopAsyncIteration.
        """
        while True:
            batch = self.ready_batch()
            if batch is not None:
                return batch
            self.gate.rests(self)
            await self.waiters.wait()

    def ready_batch(self) -> Batch | None:
        """Return the batch to read from if there is one; raises as `next_batch`."""
        if self.errors:
            raise self.errors.popleft()
        if self.batch is None and self.followers:
            self._let_follow()
        if self.batch is None and self.batches:
            self.batch = self._next()
            while self.batch is not None and self._passes_by(self.batch):
                self.begun.pop(self.batch, None)
                self.finish(self.batch)
                self.batch = self._next() if self.batches else None
            if self.batch is not None:
                self.index = self.begun.pop(self.batch, 0)
        return self.batch

    def _passes_by(self, batch: Batch) -> bool:
        """Return whether this subscription skips a batch; end a record that it gave up."""
        if batch.stamp is not self.gate.stamp:
            return False
        if batch.belongs_to is not None:
            self.gate.strayed(batch)
        elif batch.only and self.owner not in batch.only:
            return True  # Even if it exhausted its retries before its version became a standby.
        elif self.owner in batch.given_up:
            self.gate.given_up(batch, self.owner)
        elif batch.run.untimed and batch.run.offsets[0] in batch.run.untimed:
            self.gate.untimed(batch, self.owner)
        else:
            return False
        # That was an effect: its epoch needs all earlier records, also those that a take() holds.
        self.taken[batch.partition] = batch.next_offset
        return True

    def _next(self) -> Batch | None:
        """Remove and return the first queued batch that may be read now."""
        only, closed = self.gate.only, self.gate.closed
        if only is None and not closed and not self.resting:
            return self.batches.popleft()
        for batch in self.batches:
            if batch.partition in self.resting and not self._is_behind(batch):
                continue
            is_open = only is None or batch.partition in only
            if not (is_open or self._is_asked(batch) or self._is_behind(batch)):
                continue
            if not closed or self._is_behind(batch):
                self.batches.remove(batch)
                return batch
        return None

    def _is_asked(self, batch: Batch) -> bool:
        return batch.partition.topic in self.gate.asked

    def _is_behind(self, batch: Batch) -> bool:
        """Return whether the closing gate waits for records of a queued batch."""
        limit = self.gate.limits.get(batch.partition)
        return limit is not None and batch.run.offsets[self.begun.get(batch, 0)] < limit

    def set_aside(self, only: frozenset[Partition] | None) -> None:
        """Put the current batch back if its partition rests, or is not in ``only``."""
        partition = None if self.batch is None else self.batch.partition
        if self.batch is not None and (
            partition in self.resting or (only is not None and partition not in only)
        ):
            self._put_back(self.batch)
        self.waiters.wake_all()

    def _let_follow(self) -> None:
        unread = {each.partition for each in (*self.batches, *self.collected)}
        for partition in self.followers.keys() - unread:
            for each in self.followers.pop(partition):
                each.resting.discard(partition)
                each.waiters.wake_all()

    def passes_on(self, batch: Batch) -> bool:
        """Put a batch back that reached its limit if the closing gate waits for a queued one."""
        limit = self.gate.limits.get(batch.partition)
        if limit is not None and batch.run.offsets[self.index] < limit:
            return False
        if not any(self._is_behind(queued) for queued in self.batches):
            return False
        self._put_back(batch)
        return True

    def _put_back(self, batch: Batch) -> None:
        self.begun[batch] = self.index
        self.batches.appendleft(batch)
        self.batch = None

    def give_back(self, parts: list[Batch]) -> None:
        """Queue parts of a batch again, in order, that a reader got and has done nothing with."""
        if self.batch is not None:
            self._put_back(self.batch)
        self.batches.extendleft(reversed(parts))
        self.begun.update(dict.fromkeys(parts, 0))

    def finish(self, batch: Batch) -> None:
        """Record that all of ``batch`` was handed out, or is held by a ``take()``."""
        self.batch = None
        done = self.done.get(batch.partition, 0)
        self.done[batch.partition] = max(done, batch.next_offset)  # more, if it was given back
        self._release(batch)

    def drop(self, batch: Batch) -> None:
        """Drop a stale batch: of an aborted attempt or a lost partition."""
        if self.batch is batch:
            self.batch = None
            self._release(batch)

    def _release(self, batch: Batch) -> None:
        batch.readers_left -= 1
        if batch.readers_left == 0:
            self.finished(batch)

    def position(self, partition: Partition) -> int | None:
        """Return the next offset to hand out; None if this cursor does not read the partition."""
        begun = self._begun_at(partition)
        return self.done.get(partition) if begun is None else begun

    def _begun_at(self, partition: Partition) -> int | None:
        """Return the first unread offset of batches that were begun; None if there are none."""
        held = [h.offset for h in self.collected if h.partition == partition]
        if held:
            return min(held)
        batch = self.batch
        if batch is not None and batch.partition == partition:
            offsets = batch.run.offsets
            return offsets[self.index] if self.index < len(offsets) else batch.next_offset
        begun = [b.run.offsets[i] for b, i in self.begun.items() if b.partition == partition]
        return min(begun, default=None)

    def is_behind(self, partition: Partition, limit: int) -> bool:
        """Return whether records below ``limit`` are unread here.

        Offsets have gaps: one reader may stand at the offset after a batch, and another one at the
        first record of the next batch. Both have read the same.
        """
        begun = self._begun_at(partition)
        if begun is not None:
            return begun < limit
        done = self.done.get(partition)
        if done is None or done >= limit:
            return False
        queued = next((b for b in self.batches if b.partition == partition), None)
        return queued is None or queued.run.offsets[0] < limit

    def acknowledge(self, batch: Batch, index: int) -> None:
        """Count a record as finished."""
        loop = self.gate.loop
        if get_ident() != loop.thread_id and loop.is_elsewhere:
            loop.post(partial(self.acknowledge, batch, index))
            return
        if self.unacknowledged:
            self.unacknowledged.pop((batch.partition, batch.run.offsets[index]), None)
        if batch.stamp is self.gate.stamp:
            self.in_progress -= 1
            self.gate.progressed()

    def reset(self) -> None:
        """Forget all batches and positions, because the attempt was aborted."""
        begun = {b.partition for b in self.unfinished()} | {h.partition for h in self.collected}
        self.leave(frozenset(self.done) | begun)
        self.unacknowledged.clear()
        self.resting.clear()
        self.in_progress = 0

    def leave(self, partitions: frozenset[Partition]) -> None:
        """Forget the batches and positions of partitions."""
        dropped = [b for b in self.unfinished() if b.partition in partitions]
        self.batches = deque(b for b in self.batches if b.partition not in partitions)
        if self.batch is not None and self.batch.partition in partitions:
            self.batch = None
        self.resting -= partitions
        for partition in partitions:
            self.done.pop(partition, None)
            self.taken.pop(partition, None)
        self.collected = [h for h in self.collected if h.partition not in partitions]
        for batch in dropped:
            self.begun.pop(batch, None)
            self._release(batch)
        self._let_follow()

    def unfinished(self) -> list[Batch]:
        """Return the batches with unread records."""
        return [*([self.batch] if self.batch is not None else []), *self.batches]


class Waited(NamedTuple):
    """Why the closing gate waits for one subscription: it has records in progress, or lags behind.

    ``behind`` has the present and the required position of each partition in which it lags.
    """

    owner: str
    in_progress: int
    behind: dict[Partition, tuple[int | None, int]]


class Gate:
    """Opens and closes all cursors together.

    Fields:
        asked: topics from which records in progress await a reply, with the number of these
            records. These topics are read even while the gate closes.
        closed: checked by streams before every record.
        fate: of the open epoch, for values that its records put on channels in memory.
        finished: called with each batch that all its readers have read.
        given_up: called with a record's batch when an agent that gave it up comes to it.
        left: per partition how far subscriptions that ended during this epoch have read.
        left_out: records that were given up, or are tried again: the epoch has no rows of them.
        is_committing: true from the request to commit until the next epoch opens.
        is_punctuating: whether callbacks are running between two records; see `punctuation`.
        limits: while closed, per partition the position that every reader has to reach. Partitions
            of which nothing was read have none.
        opened: set while the gate is open.
        partitions: those of this worker when the gate was closed.
        progress: set when a reader has nothing to read, or came closer to the limits.
        stamp: the present (assignment, attempt); a batch with another one is dropped.
        rejected: why an effect of the present attempt was rejected, if one was. Such an attempt is
            never committed (INV-EPOCH-8).
        loop: the worker's event loop, on which calls from other threads run.
        rested: called with a cursor whose reader has nothing left to read.
        strayed: called with the batch of a record that belongs to another partition, by each of its
            readers.
        targets: positions that the epoch must reach before it ends (records tried alone).
        undo: of the actor that runs at this moment, if its agent has failed lately; else None.
        untimed: called with the batch of a record without event time, by each of its readers.
        only: partitions that may be read in this epoch; None is all.
    """

    def __init__(self, stamp: Stamp) -> None:
        self.closed = True
        self.asked: dict[str, int] = {}
        self.left: dict[Partition, int] = {}
        self.left_out: set[Any] = set()
        self.is_committing = False
        self.is_punctuating = False
        self.limits: dict[Partition, int] = {}
        self.loop = EngineLoop()
        self.partitions: Collection[Partition] = ()
        self.targets: dict[Partition, int] = {}
        self.only: frozenset[Partition] | None = None
        self.cursors: list[Cursor] = []
        self.fate = EpochFate()
        self.finished: Callable[[Batch], None] = _ignore
        self.given_up: Callable[[Batch, str], None] = _ignore
        self.rejected: BaseException | None = None
        self.rested: Callable[[Cursor], None] = _nothing
        self.strayed: Callable[[Batch], None] = _ignore
        self.undo: Undo | None = None
        self.untimed: Callable[[Batch, str], None] = _ignore
        self.stamp = stamp
        self.opened = asyncio.Event()
        self.progress = asyncio.Event()

    def add(self, cursor: Cursor) -> None:
        """Register a cursor; it takes part in every epoch from here on."""
        self.cursors.append(cursor)

    def discard(self, cursor: Cursor) -> None:
        """Remove the cursor of an ended subscription; its last records belong to this epoch."""
        if cursor in self.cursors:
            self.cursors.remove(cursor)
            for partition in cursor.done:
                position = cursor.position(partition)
                if position is not None:
                    self.left[partition] = max(self.left.get(partition, 0), position)
            self.progressed()

    def close(
        self, partitions: Collection[Partition], read: Iterable[Partition] | None = None
    ) -> None:
        """Stop all readers before their next record; set the limits up to which laggards read.

        Args:
            partitions: of this worker.
            read: those of which anything was read in the epoch; None for all.
        """
        self.closed = True
        self.opened.clear()
        self.limits, self.partitions = {}, partitions
        moved = partitions if read is None else {*read, *self.targets, *self.left}
        for partition in partitions if self.asked else moved:
            if partition in partitions:
                limit(self, partition)
        for cursor in self.cursors:
            if cursor.collected or cursor.resting:
                # A `take()` that holds records must notice that the gate closes, and so must who
                # has to follow another reader.
                cursor.waiters.wake_all()
        self.progress.set()

    @contextmanager
    def answering(self, topic: str) -> Generator[None]:
        """Keep ``topic`` readable inside the block, in which a record awaits a reply from it.

        Otherwise a closing gate would deadlock: it waits for the record, the record for the reply.
        """
        self.asked[topic] = self.asked.get(topic, 0) + 1
        self._limit_again(topic)
        try:
            yield
        finally:
            self.asked[topic] -= 1
            if not self.asked[topic]:
                del self.asked[topic]
                self._limit_again(topic)

    def _limit_again(self, topic: str) -> None:
        for partition in [p for p in self.partitions if p.topic == topic]:
            limit(self, partition)
        if self.closed:
            # Wake readers and `wait_drained`, so that they see the new limits.
            self.opened.set()
            self.opened.clear()
            for cursor in self.cursors:
                cursor.waiters.wake_all()
            self.progressed()

    def only_read(self, only: frozenset[Partition] | None) -> None:
        """Restrict reading to these partitions (None: all). The gate must be drained."""
        if only is None and self.only is None:
            return
        self.only = only
        for cursor in self.cursors:
            cursor.set_aside(only)

    def open(self) -> None:
        """Let all readers go on."""
        self.is_committing = False
        self.limits = {}
        self.left = {}
        self.closed = False
        self.opened.set()
        for cursor in self.cursors:
            cursor.has_rested = False
            cursor.set_aside(None)

    def rests(self, cursor: Cursor) -> None:
        """Record that a reader has nothing left to read."""
        cursor.has_rested = True
        self.progress.set()
        self.rested(cursor)

    def progressed(self) -> None:
        """Signal that a reader finished a record or stopped; cheap while the gate is open."""
        if self.closed:
            self.progress.set()

    def is_drained(self) -> bool:
        """Return whether no record is in progress and all readers have reached the limits."""
        if self.is_punctuating:
            return False
        for cursor in self.cursors:
            if cursor.in_progress:
                return False
            if any(cursor.is_behind(partition, limit) for partition, limit in self.limits.items()):
                return False
        return True

    def waited_for(self) -> list[Waited]:
        """Return per subscription the reason why the closing gate is not drained."""
        found: list[Waited] = []
        for cursor in self.cursors:
            behind = {
                partition: (cursor.position(partition), limit)
                for partition, limit in self.limits.items()
                if cursor.is_behind(partition, limit)
            }
            if cursor.in_progress or behind:
                found.append(Waited(cursor.owner, cursor.in_progress, behind))
        return found

    def unacknowledged(self) -> Suspected | None:
        """Return the oldest record of this attempt that a ``noack()`` reader left unfinished."""
        for cursor in self.cursors:
            for place, batch in cursor.unacknowledged.items():
                if batch.stamp is self.stamp:
                    return Suspected(cursor.owner, self.stamp, Blamed.one(*place))
        return None

    def admitted(self, batch: Batch) -> int:
        """Return the index behind the last record of ``batch`` that the closing gate admits."""
        limit = self.limits.get(batch.partition)
        offsets = batch.run.offsets
        return bisect_left(offsets, limit) if limit is not None else len(offsets)

    async def wait_drained(self) -> None:
        """Wait until `is_drained`; the caller bounds the time."""
        while not self.is_drained():
            self.progress.clear()
            await self.progress.wait()

    async def admits(self, cursor: Cursor, batch: Batch) -> bool:
        """Return whether the next record of ``batch`` may be handed out while the gate is closed.

        After False the reader must ask its cursor for a batch again: this one was stale, was put
        back in favour of one that the gate waits for, or the gate has opened.
        """
        if batch.stamp is not self.stamp:
            cursor.drop(batch)
            return False
        if cursor.passes_on(batch):
            return False
        limit = self.limits.get(batch.partition)
        if limit is not None and batch.run.offsets[cursor.index] < limit:
            return True
        self.progressed()
        await self.opened.wait()
        return False

    def committable(self) -> dict[Partition, int]:
        """Return the offsets to commit. Call it only when drained.

        All readers of a partition then stand at the same position (INV-EPOCH-2, INV-EPOCH-3).
        """
        invariant(self.is_drained(), "INV-EPOCH-2: offsets are taken only when drained")
        return dict(self.limits)


def limit(gate: Gate, partition: Partition) -> None:
    """Set how far a partition is read while closing: without bound if a reply is awaited."""
    positions = {c: c.position(partition) for c in gate.cursors}
    # All readers finish what a `take()` handed out, so that no record below it is left.
    reached = [max(p, c.taken.get(partition, p)) for c, p in positions.items() if p is not None]
    if partition in gate.left:
        reached.append(gate.left[partition])
    if reached:
        bound = _NO_BOUND if partition.topic in gate.asked else 0
        gate.limits[partition] = max(*reached, gate.targets.get(partition, 0), bound)


def is_overtaken(cursor: Cursor, partition: Partition, offset: int) -> bool:
    """Return whether a cursor has handed out, or given up, a record behind this one.

    Then the record cannot count as unread: an epoch that ended before it would have the effects of
    later records (INV-EPOCH-3).
    """
    begun = cursor.begun if cursor.batch is None else {**cursor.begun, cursor.batch: cursor.index}
    return cursor.done.get(partition, 0) > offset + 1 or any(
        index and batch.partition == partition and batch.run.offsets[index - 1] > offset
        for batch, index in begun.items()
    )


def restamp(gate: Gate, stamp: Stamp) -> None:
    """Move unfinished and waiting batches to the attempt ``stamp``."""
    if stamp == gate.stamp:
        return
    gate.stamp = stamp
    for cursor in gate.cursors:
        held = [batch for each in cursor.collected for batch, _ in each.records]
        for batch in [*cursor.unfinished(), *held]:
            batch.stamp = stamp


def gate_of(app: AppT) -> Gate:
    """Return the gate of an app whose broker is ``onceflow://``."""
    return components_of(app)[Gate]


def _ignore(batch: Batch, agent: str = "") -> None:
    del batch, agent


def _nothing(cursor: Cursor) -> None:
    del cursor
