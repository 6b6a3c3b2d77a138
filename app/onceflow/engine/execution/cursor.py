"""Holds the read position of one subscription, and stops it between two records for a commit.

The `gate` explains why all readers of a partition must stop at the same offset.

To catch up, a reader may have to switch batches. Suppose that it stops in the middle of a
batch from partition 0, but still lags in partition 1, whose batch is next in its queue. The
reader then puts the unfinished batch back in the queue, and reads the batch from partition 1
(`SubscriptionCursor.requeue_if_at_commit_limit`). Otherwise the commit would wait forever.

The offsets to commit come from the cursors, not from Faust's acknowledgement of each message.
Faust's mechanism costs time per record, and has committed offsets beyond records that were
still in progress (faust-streaming #606).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from threading import get_ident
from typing import TYPE_CHECKING, Any

from onceflow.engine.execution.batch_queue import BatchQueue
from onceflow.engine.execution.stream_reader import (
    InFlightBatch,
    StreamReader,
)
from onceflow.environment import env
from onceflow.ids import MIN_OFFSET, Partition

if TYPE_CHECKING:
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.execution.merge_protocol import MergeParticipant
    from onceflow.engine.execution.record_selection import RecordSelection
    from onceflow.engine.execution.record_turns import SubscriptionTurns
    from onceflow.kafka.records import RecordRun


_NO_LIMIT = 2**63 - 1


class ReaderWaitQueue:
    """A FIFO queue of stream readers that are waiting for records."""

    __slots__ = ("_futures",)

    def __init__(self) -> None:
        self._futures: deque[asyncio.Future[None]] = deque()

    @property
    def has_waiters(self) -> bool:
        return not all(each.done() for each in self._futures)

    def wake_one(self) -> None:
        """Wake the reader that has waited longest."""
        while self._futures:
            future = self._futures.popleft()
            if not future.done():
                future.set_result(None)
                return

    def wake(self, count: int) -> None:
        """Wake up to ``count`` readers."""
        for _ in range(min(count, len(self._futures))):
            self.wake_one()

    def wake_all(self) -> None:
        """Wake every waiting reader."""
        self.wake(len(self._futures))

    async def wait(self) -> None:
        """Wait until `wake_one` or `wake_all` wakes this reader.

        If the reader is cancelled after it was woken, the next waiting reader is woken instead.
        """
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._futures.append(future)
        try:
            await future
        except asyncio.CancelledError:
            if future.done() and not future.cancelled():
                self.wake_one()
            raise


@dataclass(slots=True, eq=False)
class BufferedTakeRecords:
    """The records of one partition that ``stream.take()`` has buffered for its next list.

    The agent has not seen these records yet, so a commit treats them as unread. ``records``
    holds (batch, index) pairs in offset order. ``due_s`` is the event loop time at which the
    list is delivered even if it is not full; it is infinite without ``within``.

    Invariant: a buffer in `SubscriptionCursor.collected` is never empty.
    """

    partition: Partition
    due_s: float
    records: list[tuple[InFlightBatch, int]] = field(default_factory=list)

    @property
    def offset(self) -> int:
        """Return the offset of the first record."""
        batch, index = self.records[0]
        return batch.run.offsets[index]


@dataclass(slots=True, eq=False)
class SubscriptionCursor:
    """The queue of unread batches and the read position of one topic subscription.

    All agent instances (actors) that read the subscription share this object.

    Fields:
        batches: the queued batches, in order of arrival.
        batch, index: the current batch and the index of its next record. The stream advances
            ``index`` *before* it delivers the record.
        in_progress: the number of delivered records that are not finished. Invariant: it is 0
            at every commit.
        done: maps each partition to the offset after its last finished batch, initially the
            start offset. Invariant: the offset never decreases within one transaction attempt.
        begun: maps each partly read batch in the queue to the index of its next record.
        collected: the records that each ``take()`` has buffered.
        taken: maps each partition to the offset after the last record that ``take()``
            delivered. All earlier records must be committed in the same transaction.
        owner: the name of the reading agent, which selects the ``on_error`` policy. It is ""
            for streams outside agents.
        readers: the iterations over the stream that are currently running.
        unacknowledged: the records that a ``noack()`` stream has moved past without
            acknowledging them. It maps (partition, offset) to the batch, oldest first.
        was_idle: whether a reader has run out of records since delivery last resumed.
        woken_s: the time at which a reader last stopped waiting in `next_batch`.
        first_until_s: the time until which this subscription has *priority*. With priority, it
            reads a partition's records before other subscriptions do. It gets priority after one
            of its records has failed or was too slow. If another record then fails, the other
            agents have not seen that record yet, so none of their work needs to be undone.
        paused: the partitions that are waiting for a retry, or for another subscription that has
            priority. This subscription reads them only as far as a commit requires.
        followers: maps each partition to the other subscriptions that are paused until this one
            has read its queued records; see `reader_lockstep.make_readers_wait_for_priority`.
        is_awaited: whether another reader is waiting for the records that ``take()`` has
            buffered.
        is_ordered: whether records take effect one after another, as a merge needs.
        is_sequential: whether there is one ordered reader, which gets single records.
        is_starting: whether records may have to wait for the agent's set-up; see `set_up_hold`.
        has_delayed_commit: whether a commit has just timed out waiting for that set-up.
        merge: the merge in which the current or last batch takes part, if any.
        unfinished_merges: the merges that were left while another task of the agent still had a
            record in progress. Their readers are woken again when no record is in progress.
        requests: how many calls of ``ask()`` its records are waiting in; see `request_waits`.
        selection: the topic's ``select=``, if it has one.
        turns: set if the records may have to wait for others; see `record_turns`.
    """

    gate: RecordDeliveryGate
    batches: BatchQueue = field(default_factory=BatchQueue)
    batch: InFlightBatch | None = None
    index: int = 0
    in_progress: int = 0
    done: dict[Partition, int] = field(default_factory=dict)
    errors: deque[BaseException] = field(default_factory=deque)
    waiters: ReaderWaitQueue = field(default_factory=ReaderWaitQueue)
    collected: list[BufferedTakeRecords] = field(default_factory=list)
    taken: dict[Partition, int] = field(default_factory=dict)
    begun: dict[InFlightBatch, int] = field(default_factory=dict)
    owner: str = ""
    readers: list[StreamReader] = field(default_factory=list)
    unacknowledged: dict[tuple[Partition, int], InFlightBatch] = field(default_factory=dict)
    was_idle: bool = False
    paused: set[Partition] = field(default_factory=set[Partition])
    woken_s: float = 0.0
    first_until_s: float = 0.0
    followers: dict[Partition, list[SubscriptionCursor]] = field(default_factory=dict[Any, Any])
    is_awaited: bool = False
    is_ordered: bool = True
    is_sequential: bool = False
    is_starting: bool = True
    has_delayed_commit: bool = False
    merge: MergeParticipant | None = None
    unfinished_merges: dict[MergeParticipant, None] = field(default_factory=dict[Any, None])
    requests: int = 0
    decode_key: Callable[[RecordRun, int], Any] = lambda run, index: run.keys[index]
    selection: RecordSelection | None = None
    turns: SubscriptionTurns | None = None

    @property
    def is_working(self) -> bool:
        """Whether there are unread records, and their reader does not wait for its turn."""
        if not ((self.batch or self.batches) and self.readers):
            return False
        return bool(self.in_progress) or not self.waiters.has_waiters

    def push(self, batch: InFlightBatch) -> None:
        """Append a batch, and wake a reader for each of its records."""
        # A reader that joined late begins here: for it, the queued records are the first ones.
        self.done.setdefault(batch.partition, batch.run.offsets[0])
        self.batches.append(batch)
        if self.gate.closed and self._is_reply_awaited(batch):
            # The first records of a partition: it had no position when the gate set its limits.
            set_drain_limit(self.gate, batch.partition)
        self.waiters.wake(len(batch.run.offsets))

    def throw(self, error: BaseException) -> None:
        """Raise ``error`` in a waiting reader. If no reader waits, the next reader raises it."""
        self.errors.append(error)
        self.waiters.wake_one()

    async def next_batch(self) -> InFlightBatch:
        """Wait until a batch has records for this cursor to read, and return the batch.

        Afterwards, ``self.index`` is the position in the batch of the next record to read.

        Raises:
            BaseException: whatever was thrown into the channel, such as StopAsyncIteration.
        """
        if self.gate.is_epoch_full:
            await asyncio.sleep(0)  # lets the gate close
        while True:
            batch = self.get_readable_batch()
            if batch is not None:
                return batch
            self.gate.mark_reader_idle(self)
            await self.waiters.wait()
            self.woken_s = env.monotonic()

    def get_readable_batch(self) -> InFlightBatch | None:
        """Return the batch to read from, or None if no batch may be read right now.

        This is `next_batch` without the waiting. It too raises any error passed to `throw`.
        """
        if self.errors:
            raise self.errors.popleft()
        if self.batch is not None:
            return self.batch
        if self.followers:
            self._resume_waiting_readers()
        if self.merge is not None or self.unfinished_merges:
            self._leave_merge()
        if self.gate.pacer.paces:
            self.gate.pacer.end_rounds()
        if self.batches:
            self.batch = self._pop_readable_batch()
            while self.batch is not None and self._skip_if_excluded(self.batch):
                self.begun.pop(self.batch, None)
                self.finish_batch(self.batch)
                self._leave_merge()
                self.gate.pacer.end_rounds()
                self.batch = self._pop_readable_batch() if self.batches else None
            if self.batch is not None:
                self.index = self.begun.pop(self.batch, 0)
        return self.batch

    def _leave_merge(self) -> None:
        merge, self.merge = self.merge, None
        self.wake_merged_readers(merge)

    def wake_merged_readers(self, merge: MergeParticipant | None) -> None:
        """Let the readers of ``merge``, and of `unfinished_merges`, check whose turn it is."""
        if merge is not None:
            merge.on_batch_left()
            if self.in_progress:
                self.unfinished_merges[merge] = None
        while self.unfinished_merges and not self.in_progress:
            self.unfinished_merges.popitem()[0].on_batch_left()

    def _skip_if_excluded(self, batch: InFlightBatch) -> bool:
        """Return True if the batch must not be delivered to this subscription's agent.

        A batch that is addressed to other agents is simply skipped. In three other cases, a
        function of `GateHooks` is called to deal with the record:

        - ``on_misrouted``: the record belongs in another partition.
        - ``on_exhausted``: the record has no retries left in this agent.
        - ``on_missing_time``: the record has no event time.
        """
        if batch.attempt_id is not self.gate.attempt_id:
            return False
        if batch.belongs_to is not None:
            self.gate.hooks.on_misrouted(batch)
        elif batch.only and self.owner not in batch.only:
            return True  # Even if it exhausted its retries before its version became a standby.
        elif self.selection is not None and self.selection.excludes(batch.run, 0):
            return False  # The reader passes over the record, whatever is wrong with it.
        elif self.owner in batch.exhausted_by:
            self.gate.hooks.on_exhausted(batch, self.owner)
        elif batch.run.untimed and batch.run.offsets[0] in batch.run.untimed:
            self.gate.hooks.on_missing_time(batch, self.owner)
        else:
            return False
        # That was an effect: its epoch needs all earlier records, also those that a take() holds.
        self.taken[batch.partition] = batch.next_offset
        return True

    def _pop_readable_batch(self) -> InFlightBatch | None:
        """Remove and return the first queued batch that may be read now, or None.

        A batch normally waits in each of these cases:

        - Its partition is paused.
        - Reading is restricted to other partitions (``gate.only``).
        - Processing is paused for a commit (``gate.closed``).

        But if a commit is waiting for records in the batch, the batch can always be read. A batch
        of a merged or paced input, or of a subscription with ``turns``, also waits for its turn.
        """
        only, closed = self.gate.only, self.gate.closed
        takes_turns = self.gate.has_merges or self.gate.pacer.paces or self.turns
        if only is None and not closed and not self.paused and not takes_turns:
            return self.batches.pop_first()
        for batch in self._iter_candidates():
            if batch.partition in self.paused and not self._must_read_before_commit(batch):
                continue
            is_open = only is None or batch.partition in only
            if not (
                is_open or self._is_reply_awaited(batch) or self._must_read_before_commit(batch)
            ):
                continue
            if (not closed or self._must_read_before_commit(batch)) and self._try_turn(batch):
                return self.batches.pop_head(batch.partition)
        return None

    def _iter_candidates(self) -> Iterator[InFlightBatch]:
        """Yield the first batch of each partition, except where a merge rules that one out."""
        decided: dict[int, Collection[Partition]] = {}
        for batch in self.batches.iter_heads():
            if batch.partition in decided.get(batch.number, ()):
                continue
            yield batch
            if (merge := self.find_merge(batch.partition)) and (choice := merge.find_choice()):
                candidates, decided[batch.number] = choice
                heads = map(self.batches.get_head, candidates)
                yield from (each for each in heads if each is not None and each is not batch)

    def find_merge(self, partition: Partition) -> MergeParticipant | None:
        """Return this subscription's place in the merge of ``partition``, if that is merged."""
        gate = self.gate
        return gate.hooks.find_merge_reader(self, partition) if gate.has_merges else None

    def _try_turn(self, batch: InFlightBatch) -> bool:
        start, pacer = self.begun.get(batch, 0), self.gate.pacer
        if self.turns is not None and not self.turns.try_read(batch, start):
            return False
        if pacer.paces and not (
            self.gate.closed or self._is_reply_awaited(batch) or pacer.try_admit(batch)
        ):
            return False
        merge = self.find_merge(batch.partition)
        if merge is not None and merge.find_stop(batch, start, start + 1) == start:
            return False
        self.merge = merge
        if pacer.paces:
            pacer.on_begun(batch)
        return True

    def find_turn_end(self, batch: InFlightBatch, stop: int) -> int:
        """Return the index, at most ``stop``, at which a merge interrupts the current batch."""
        return stop if self.merge is None else self.merge.find_stop(batch, self.index, stop)

    def set_batch_aside(self) -> None:
        """Put the current batch, if any, back in the queue."""
        if self.batch is not None:
            self._requeue_batch(self.batch)

    def _is_reply_awaited(self, batch: InFlightBatch) -> bool:
        return batch.partition.topic in self.gate.awaited_topics

    def _must_read_before_commit(self, batch: InFlightBatch) -> bool:
        """Return whether this reader must read from a queued batch before the commit.

        Before a commit, all readers of a partition must reach the same offset; see
        `set_drain_limit`. The result is True if the batch's next unread record is below that
        offset.
        """
        limit = self.gate.limits.get(batch.partition)
        return limit is not None and batch.run.offsets[self.begun.get(batch, 0)] < limit

    def requeue_if_blocked(self, only: frozenset[Partition] | None) -> None:
        """Put the current batch back in the queue if its partition is blocked.

        A partition is blocked if it is paused, or if it is not in ``only``. If ``only`` is
        None, just the paused partitions are blocked.

        This method always wakes all waiting readers.
        """
        partition = None if self.batch is None else self.batch.partition
        if self.batch is not None and (
            partition in self.paused or (only is not None and partition not in only)
        ):
            self._requeue_batch(self.batch)
        self.waiters.wake_all()

    def _resume_waiting_readers(self) -> None:
        held = {each.partition for each in self.collected}
        for partition in [p for p in self.followers if p not in self.batches and p not in held]:
            for each in self.followers.pop(partition):
                each.paused.discard(partition)
                each.waiters.wake_all()

    def requeue_if_at_commit_limit(self, batch: InFlightBatch) -> bool:
        """Put ``batch`` back in the queue if it blocks batches that a pending commit needs.

        Before a commit, the subscription must read each partition up to a given offset, the
        commit limit. ``batch`` is in the way if it has no more records to read for the commit,
        while a queued batch still has some. Return whether ``batch`` was requeued.
        """
        limit = self.gate.limits.get(batch.partition)
        if limit is not None and batch.run.offsets[self.index] < limit:
            return False
        if not any(map(self._must_read_before_commit, self.batches.iter_heads())):
            return False
        self._requeue_batch(batch)
        return True

    def _requeue_batch(self, batch: InFlightBatch) -> None:
        self.begun[batch] = self.index
        self.batches.prepend(batch)
        self.batch = None

    def requeue_unprocessed(self, parts: list[InFlightBatch]) -> None:
        """Put records back at the front of the queue, so that they are delivered again.

        This is used after a failure, for records that an agent received but did not process.
        ``parts`` holds these records as slices of their batch, in delivery order. The cursor
        delivers ``parts`` first, and then continues with the batch that it was reading.
        """
        self.set_batch_aside()
        for part in reversed(parts):
            self.batches.prepend(part)
        self.begun.update(dict.fromkeys(parts, 0))

    def finish_batch(self, batch: InFlightBatch) -> None:
        """Mark a batch as read: each of its records was delivered or is buffered by ``take()``."""
        if self.batch is batch:
            self.batch = None
        done = self.done.get(batch.partition, MIN_OFFSET)
        self.done[batch.partition] = max(done, batch.next_offset)  # more, if it was given back
        self._release_batch(batch)

    def advance_to(self, batch: InFlightBatch, index: int) -> None:
        """Mark the records of the current batch before ``index`` as read."""
        self.index = index
        if index == len(batch.run.offsets):
            self.finish_batch(batch)

    def pass_over(self, batch: InFlightBatch, stop: int) -> None:
        """Do `advance_to` in a partition's next batch, for a reader that skips those records."""
        is_current = self.batch is batch
        if stop < len(batch.run.offsets):
            if is_current:
                self.index = stop
            else:
                self.begun[batch] = stop
            return
        if not is_current:
            self.begun.pop(self.batches.pop_head(batch.partition), None)
        self.finish_batch(batch)
        self.waiters.wake_all()  # It may have run out of records, which only the reader reports.

    def drop_batch(self, batch: InFlightBatch) -> None:
        """Stop reading a batch, because its transaction was aborted or its partition was lost."""
        if self.batch is batch:
            self.batch = None
            self._release_batch(batch)

    def _release_batch(self, batch: InFlightBatch) -> None:
        batch.readers_left -= 1
        if batch.readers_left == 0:
            self.gate.hooks.on_batch_finished(batch)

    def get_reached_offset(self, partition: Partition) -> int:
        """Return `get_position`, or `MIN_OFFSET` if there is none."""
        return MIN_OFFSET if (position := self.get_position(partition)) is None else position

    def get_position(self, partition: Partition) -> int | None:
        """Return the offset of the next record that this subscription delivers from a partition.

        Return None if the subscription does not read the partition.
        """
        begun = self._find_first_unread(partition)
        return self.done.get(partition) if begun is None else begun

    def _find_first_unread(self, partition: Partition) -> int | None:
        """Return the first offset that is still to be delivered from a partly read batch.

        Records that ``take()`` has buffered count as not delivered. Return None if the partition
        has no such records and no partly read batch.
        """
        if self.collected and (
            held := [h.offset for h in self.collected if h.partition == partition]
        ):
            return min(held)
        batch = self.batch
        if batch is not None and batch.partition == partition:
            offsets = batch.run.offsets
            return offsets[self.index] if self.index < len(offsets) else batch.next_offset
        if not self.begun:
            return None
        # Batches are only put back at the front.
        begun = takewhile(self.begun.__contains__, self.batches.iter_partition(partition))
        return min([each.run.offsets[self.begun[each]] for each in begun], default=None)

    def is_behind(self, partition: Partition, limit: int) -> bool:
        """Return whether this subscription has unread records before the offset ``limit``."""
        begun = self._find_first_unread(partition)
        if begun is not None:
            return begun < limit
        done = self.done.get(partition)
        if done is None or done >= limit:
            return False
        # Offsets have gaps: at position 10, a reader whose next batch starts at 12 is not behind
        # the limit 12.
        queued = self.batches.get_head(partition)
        return queued is None or queued.run.offsets[0] < limit

    def acknowledge(self, batch: InFlightBatch, index: int) -> None:
        """Count a record as finished."""
        loop = self.gate.loop
        if get_ident() != loop.thread_id and loop.is_other_thread:
            loop.post(partial(self.acknowledge, batch, index))
            return
        is_passed = self.unacknowledged and self.unacknowledged.pop(
            (batch.partition, batch.run.offsets[index]), None
        )
        if batch.attempt_id is self.gate.attempt_id:
            if self.gate.oversized:
                self.gate.hooks.check_oversized()
            self.in_progress -= 1
            if self.turns is not None:
                self.turns.on_ack()
            if is_passed and (merge := self.find_merge(batch.partition)) is not None:
                merge.on_batch_left()
            self.gate.signal_progress()

    def reset(self) -> None:
        """Forget all batches and read positions, because the transaction was aborted."""
        begun = {b.partition for b in self.list_unfinished_batches()} | {
            h.partition for h in self.collected
        }
        self.drop_partitions(frozenset(self.done) | begun)
        self.unacknowledged.clear()
        self.paused.clear()
        self.in_progress = 0
        if self.turns is not None:
            self.turns.reset()

    def drop_partitions(self, partitions: frozenset[Partition]) -> None:
        """Forget the batches and positions of partitions."""
        dropped = [b for b in self.list_unfinished_batches() if b.partition in partitions]
        self.batches.drop_partitions(partitions)
        if self.batch is not None and self.batch.partition in partitions:
            self.batch = None
        self.paused -= partitions
        for partition in partitions:
            self.done.pop(partition, None)
            self.taken.pop(partition, None)
        self.collected = [h for h in self.collected if h.partition not in partitions]
        for batch in dropped:
            self.begun.pop(batch, None)
            self._release_batch(batch)
        self._resume_waiting_readers()

    def list_unfinished_batches(self) -> list[InFlightBatch]:
        """Return the batches with unread records."""
        return [*([self.batch] if self.batch is not None else []), *self.batches]

    def iter_unfinished_batches(self, partition: Partition) -> Iterator[InFlightBatch]:
        """Yield a partition's batches with unread records."""
        if self.batch is not None and self.batch.partition == partition:
            yield self.batch
        yield from self.batches.iter_partition(partition)


def set_drain_limit(gate: RecordDeliveryGate, partition: Partition) -> None:
    """Set the offset that all readers of a partition must reach before the commit.

    Slower readers must catch up with the reader that is furthest ahead.

    There is one exception. While processing a record, an agent may send a request to a second
    agent and wait for the reply. The commit waits for that record, so the second agent must
    be able to read the request. Its input partitions are therefore read without a limit.
    """
    reached: list[int] = []
    for each in gate.cursors:
        may_read = partition in each.done or each.batch or each.begun or each.collected
        if may_read and (position := each.get_position(partition)) is not None:
            # All readers finish what a `take()` handed out, so that no record below it is left.
            reached += position, each.taken.get(partition, position)
    if partition in gate.closed_cursor_offsets:
        reached.append(gate.closed_cursor_offsets[partition])
    if reached:
        floor = _NO_LIMIT if partition.topic in gate.awaited_topics else MIN_OFFSET
        gate.limits[partition] = max(*reached, gate.targets.get(partition, MIN_OFFSET), floor)


def has_handled_later_record(cursor: SubscriptionCursor, partition: Partition, offset: int) -> bool:
    """Return whether a subscription has already handled a record after ``offset``.

    When the record at ``offset`` fails, the worker may want to commit only the records before
    it. That is unsafe if a later record has been handled. The transaction would then commit the
    later record's writes and sends, but not its offset (INV-EPOCH-3).
    """
    begun = cursor.begun if cursor.batch is None else {**cursor.begun, cursor.batch: cursor.index}
    return cursor.done.get(partition, MIN_OFFSET) > offset + 1 or any(
        index and batch.partition == partition and batch.run.offsets[index - 1] > offset
        for batch, index in begun.items()
    )
