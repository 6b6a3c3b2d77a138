"""Pauses stream readers between two records, so that a transaction can be committed.

A *reader* is a loop over a stream, usually in an agent. Several readers may read one partition.

A transaction must contain *all* effects of the records before the committed offset, and no
effects of later records (INV-EPOCH-2, INV-EPOCH-3). So all readers of a partition must stop
at the same offset.

A reader gets its records from a subscription to a topic. Each subscription has a
`SubscriptionCursor`, which holds the read position. Before a commit, the `RecordDeliveryGate`
*closes*, and every cursor stops before its next record. If several readers share a partition,
the slower readers first catch up with the fastest.

A commit always waits for the records in progress, even if an agent spends a long time in an
``await``. So no record is being processed when a callback begins or a transaction commits
(INV-EPOCH-9), and no record spans two transactions.

The hot path costs one attribute read per record (``gate.closed``). This module runs only on
the event loop. It must not depend on Kafka, tables or transactions.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left
from collections.abc import Callable, Collection, Generator, Iterable
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.execution.closed_sessions import ClosedSessions
from onceflow.engine.execution.cross_thread_calls import WorkerEventLoop
from onceflow.engine.execution.cursor import (
    BufferedTakeRecords,
    SubscriptionCursor,
    set_drain_limit,
)
from onceflow.engine.execution.oversized_entries import OversizedEntries
from onceflow.engine.execution.reader_pacing import ReaderPacer
from onceflow.engine.execution.record_turns import lend_turn
from onceflow.engine.execution.stream_reader import (
    FailureOffsetRange,
    InFlightBatch,
    SuspectedFailureRecords,
)
from onceflow.errors import invariant
from onceflow.ids import MIN_OFFSET, AttemptId, Partition

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.execution.gate_hooks import GateHooks
    from onceflow.engine.execution.undo_log import RecordUndoLog


@dataclass(slots=True, eq=False)
class EpochAbortFlag:
    """Records whether one transaction was aborted.

    Each transaction gets a new flag. Work that outlives its transaction keeps the flag, and
    can check it later. For example, a send for an aborted transaction is dropped, because
    the input record will be reprocessed.
    """

    is_aborted: bool = False


class CommitBlockingSubscription(NamedTuple):
    """A subscription that delays a commit, because it lags or has records in progress.

    ``behind`` has an entry for each partition in which the subscription lags. The value is
    ``(current offset, offset to reach before the commit)``.
    """

    owner: str
    in_progress: int
    behind: dict[Partition, tuple[int | None, int]]


class RecordDeliveryGate:
    """Pauses and resumes the delivery of records to all agents, so that an epoch can commit.

    An epoch is the work of one Kafka transaction. A *reader* is a loop over a stream, usually
    in an agent. Before each commit, the gate *closes*, and readers stop before their next
    record. If several readers share a partition, the slower readers first catch up with the
    fastest. The gate opens again for the next epoch.

    Fields:
        closed: whether delivery is paused. Streams check this before every record.
        opened: an asyncio event that is set while the gate is open.
        is_committing: true from the time a commit is requested until the next epoch opens.
        first_delivery_s: when the epoch's first record was delivered, or None. An abort loses no
            work from before that time.
        is_epoch_full: whether the epoch has reached its record limit; see `epoch_size_limit`.
        spare_work_s: the work allowance beyond the interval and the records' time, for callbacks.
        is_punctuating: whether callbacks are running between two records; see `punctuation`.
        is_read_only: whether only a callback may send and write; see `callback_requests`.
        answering_topics: the topics to which callbacks have sent requests.
        partitions: the partitions that were assigned to this worker when the gate closed.
        limits: while the gate is closed, maps each partition to the offset that every reader
            must reach before the commit. A partition that was not read in this epoch may have
            no entry.
        progress: an asyncio event that is set when a reader runs out of records or gets
            closer to ``limits``.
        closed_cursor_offsets: how far each partition was read by subscriptions that ended
            during this epoch. The commit must include the records that they read.
        awaited_topics: an agent may wait for another agent's reply in the middle of a record.
            This dict counts those waits by the input topic of the replying agent. These
            topics are read even while the gate is closed, or the replies would never come.
        only: the partitions that may be read in this epoch. None allows all partitions.
        targets: the offsets that the epoch must reach before it ends. They are set when
            records are retried in isolation.
        attempt_id: identifies the current assignment and transaction attempt. Batches with a
            different id are dropped.
        abort_flag: a flag that is set if the current epoch aborts. Events on in-memory
            channels check it.
        rejected: the error for a rejected send or write of the current attempt, or None. An
            attempt with such an error is never committed (INV-EPOCH-8).
        excluded_records: the records that were skipped or dead-lettered, or are being
            retried. Their sink rows are dropped.
        oversized: the table entries that their records must shrink before they end.
        closed_sessions: the sessions that records have closed, and whose callbacks have yet to run.
        undo: the rollback points for undoing the current record's writes and sends. It is None
            unless the running agent has failed recently.
        loop: the worker's event loop, on which calls from other threads run.
        has_merges: whether the application has merged inputs.
        hooks: the functions that `connect` has given the gate.
    """

    def __init__(self, attempt_id: AttemptId, timeout_s: float = 0.0) -> None:
        """Create a closed gate. ``timeout_s`` is how long a commit waits for the readers."""
        self.closed = True
        self.awaited_topics: dict[str, int] = {}
        self.closed_cursor_offsets: dict[Partition, int] = {}
        self.excluded_records: set[Any] = set()
        self.is_committing = False
        self.is_epoch_full = False
        self.spare_work_s = 0.0
        self.first_delivery_s: float | None = None
        self.is_punctuating = False
        self.is_read_only = False
        self.answering_topics: set[str] = set()
        self.limits: dict[Partition, int] = {}
        self.loop = WorkerEventLoop()
        self.partitions: Collection[Partition] = ()
        self.targets: dict[Partition, int] = {}
        self.only: frozenset[Partition] | None = None
        self.cursors: list[SubscriptionCursor] = []
        self.abort_flag = EpochAbortFlag()
        self.rejected: BaseException | None = None
        self.pacer = ReaderPacer(self, timeout_s)
        self.oversized = OversizedEntries()
        self.closed_sessions = ClosedSessions()
        self.has_merges = False
        self.hooks: GateHooks
        self.undo: RecordUndoLog | None = None
        self.attempt_id = attempt_id
        self.opened = asyncio.Event()
        self.progress = asyncio.Event()

    def connect(self, hooks: GateHooks) -> None:
        """Connect the gate to the layers above it. Call this once, before the first record."""
        self.hooks = hooks

    def add(self, cursor: SubscriptionCursor) -> None:
        """Register a subscription, so that every commit waits for the subscription's readers."""
        self.cursors.append(cursor)

    def discard(self, cursor: SubscriptionCursor) -> None:
        """Unregister a subscription that has ended, so that commits no longer wait for it.

        The records that it has read are still committed with the current transaction.
        """
        if cursor in self.cursors:
            self.cursors.remove(cursor)
            for partition in cursor.done:
                position = cursor.get_position(partition)
                if position is not None:
                    self.closed_cursor_offsets[partition] = max(
                        self.closed_cursor_offsets.get(partition, MIN_OFFSET), position
                    )
            self.signal_progress()

    def close(
        self, partitions: Collection[Partition], read: Iterable[Partition] | None = None
    ) -> None:
        """Pause record delivery for a commit: stop all readers before their next record.

        A commit stores only one offset per partition. So if several agents read a partition,
        the slower ones continue until they have caught up with the fastest.

        Args:
            partitions: all partitions of this worker.
            read: the partitions from which the current transaction has read; None for all.
        """
        self.closed = True
        self.opened.clear()
        self.limits, self.partitions = {}, partitions
        moved = partitions if read is None else {*read, *self.targets, *self.closed_cursor_offsets}
        for partition in partitions if self.awaited_topics else moved:
            if partition in partitions:
                set_drain_limit(self, partition)
        for cursor in self.cursors:
            if cursor.collected or cursor.paused or self.has_merges or self.pacer.paces:
                # A `take()` that holds records must notice that the gate closes, and so must a
                # reader that waits for another one.
                cursor.waiters.wake_all()
        self.progress.set()

    @contextmanager
    def awaiting_reply(self, topic: str) -> Generator[None]:
        """Keep delivering records from ``topic`` while one agent waits for another's reply.

        An agent may send a request to a second agent in the middle of a record. ``topic`` is the
        second agent's input topic. A commit normally pauses all delivery, and then waits for the
        records in flight. If ``topic`` were paused too, the request would never be delivered, and
        the commit would deadlock.
        """
        self.awaited_topics[topic] = self.awaited_topics.get(topic, 0) + 1
        self._recompute_drain_limits(topic)
        try:
            with lend_turn():
                yield
        finally:
            self.awaited_topics[topic] -= 1
            if not self.awaited_topics[topic]:
                del self.awaited_topics[topic]
                self._recompute_drain_limits(topic)

    def _recompute_drain_limits(self, topic: str) -> None:
        for partition in [p for p in self.partitions if p.topic == topic]:
            set_drain_limit(self, partition)
        if self.closed:
            # Wake readers and `wait_drained`, so that they see the new limits.
            self.opened.set()
            self.opened.clear()
            self.signal_progress()
        may_wait = self.closed or self.has_merges or self.pacer.paces
        for cursor in self.cursors:
            if cursor.turns is not None:
                cursor.turns.drop_claims()
            elif may_wait:
                cursor.waiters.wake_all()

    def restrict_reading(self, only: frozenset[Partition] | None) -> None:
        """Allow records to be read only from the given partitions; None allows all partitions.

        Call this method only while no record is in progress, that is, while `is_drained` is true.
        """
        if only is None and self.only is None:
            return
        self.only = only
        for cursor in self.cursors:
            cursor.requeue_if_blocked(only)

    def open(self) -> None:
        """Resume all readers."""
        self.is_committing = False
        self.limits = {}
        self.closed_cursor_offsets = {}
        self.pacer.end_rounds()
        self.closed = False
        self.opened.set()
        for cursor in self.cursors:
            cursor.was_idle = False
            if self.has_merges:  # The merges may have changed.
                cursor.set_batch_aside()
            cursor.requeue_if_blocked(None)

    def mark_reader_idle(self, cursor: SubscriptionCursor) -> None:
        """Record that a reader has nothing left to read."""
        may_wait = self.has_merges or self.pacer.paces or cursor.turns
        cursor.was_idle |= not (cursor.batches and may_wait)
        self.progress.set()
        self.hooks.on_reader_idle(cursor)

    def signal_progress(self) -> None:
        """Wake `wait_drained`, because a reader has finished a record or has stopped.

        The call does nothing unless delivery is paused for a commit.
        """
        if self.closed:
            self.progress.set()

    def is_drained(self) -> bool:
        """Return whether the agents have finished their work, so that the epoch can commit.

        This is the case when no record or callback is being processed, and every reader has reached
        the offsets in ``limits``.
        """
        if self.is_punctuating:
            return False
        for cursor in self.cursors:
            if cursor.in_progress:
                return False
            # Between batches, `done` has all positions of a cursor.
            done, is_in_batch = cursor.done, cursor.batch or cursor.begun or cursor.collected
            for partition, limit in self.limits.items():
                may_be_behind = is_in_batch or done.get(partition, limit) < limit
                if may_be_behind and cursor.is_behind(partition, limit):
                    return False
        return True

    def list_commit_blockers(self) -> list[CommitBlockingSubscription]:
        """Return the topic subscriptions whose readers are holding up the next commit.

        A reader holds up the commit while it is processing a record, or has not yet reached the
        offsets to commit.
        """
        found: list[CommitBlockingSubscription] = []
        for cursor in self.cursors:
            behind = {
                partition: (cursor.get_position(partition), limit)
                for partition, limit in self.limits.items()
                if cursor.is_behind(partition, limit)
            }
            if cursor.in_progress or behind:
                found.append(CommitBlockingSubscription(cursor.owner, cursor.in_progress, behind))
        return found

    def find_unacknowledged_record(self) -> SuspectedFailureRecords | None:
        """Return the oldest record that a ``noack()`` stream has not acknowledged, or None.

        Only the records of the current transaction attempt are considered.
        """
        for cursor in self.cursors:
            for place, batch in cursor.unacknowledged.items():
                if batch.attempt_id is self.attempt_id:
                    return SuspectedFailureRecords(
                        cursor.owner, self.attempt_id, FailureOffsetRange.from_offset(*place)
                    )
        return None

    def find_batch_read_limit(self, batch: InFlightBatch) -> int:
        """Return the index at which a reader of ``batch`` must stop for the pending commit.

        Before a commit, a lagging reader catches up to the offset that will be committed. The
        result is the index of the first record at or after that offset. It is the length of the
        batch if the whole batch may be read.
        """
        limit = self.limits.get(batch.partition)
        offsets = batch.run.offsets
        return bisect_left(offsets, limit) if limit is not None else len(offsets)

    async def wait_drained(self) -> None:
        """Wait until record processing has reached a point at which the worker can commit.

        Several readers may share a partition, but the partition has only one committed offset.
        So every reader must reach that offset, and no record may be in progress. `is_drained`
        is then true.

        This method has no timeout, so the caller must apply one.
        """
        while not self.is_drained():
            self.progress.clear()
            await self.progress.wait()

    async def wait_until_record_allowed(
        self, cursor: SubscriptionCursor, batch: InFlightBatch
    ) -> bool:
        """Return whether the next record of ``batch`` may be read during the pause for a commit.

        Before a commit, all readers of a partition must reach the same offset. Return True if
        this reader has not reached that offset yet.

        Otherwise return False, possibly after waiting for the pause to end. ``batch`` may have
        been dropped or requeued by then, so the reader must get a batch from ``cursor`` again.
        """
        if batch.attempt_id is not self.attempt_id:
            cursor.drop_batch(batch)
            return False
        if cursor.requeue_if_at_commit_limit(batch):
            return False
        limit = self.limits.get(batch.partition)
        if limit is not None and batch.run.offsets[cursor.index] < limit:
            return True
        self.signal_progress()
        cursor.wake_merged_readers(cursor.merge)
        await self.opened.wait()
        return False

    def get_commit_offsets(self) -> dict[Partition, int]:
        """Return the offset to commit for each partition.

        Call this method only while `is_drained` is true. No record is then in progress, and all
        readers of a partition are at the same position (INV-EPOCH-2, INV-EPOCH-3).
        """
        invariant(self.is_drained(), "INV-EPOCH-2: offsets are taken only when drained")
        return dict(self.limits)


def release_lists(
    gate: RecordDeliveryGate, is_due: Callable[[BufferedTakeRecords], bool] = lambda _: True
) -> bool:
    """Make ``take()`` deliver its incomplete lists now. Return whether there were any."""
    due = [(cursor, each) for cursor in gate.cursors for each in cursor.collected if is_due(each)]
    for cursor, each in due:
        each.due_s = -math.inf
        cursor.waiters.wake_all()
    return bool(due)


def set_attempt_id(gate: RecordDeliveryGate, attempt_id: AttemptId) -> None:
    """Switch the gate to a new attempt id, and keep the unfinished batches valid.

    The attempt id changes after an abort, or when the partition assignment changes. A batch
    is dropped if its id differs from the gate's, so the unfinished batches get the new id
    too.
    """
    if attempt_id == gate.attempt_id:
        return
    gate.attempt_id = attempt_id
    # A batch is dropped if its attempt id differs from the gate's.
    for cursor in gate.cursors:
        held = [batch for each in cursor.collected for batch, _ in each.records]
        for batch in [*cursor.list_unfinished_batches(), *held]:
            batch.attempt_id = attempt_id


def get_delivery_gate(app: AppT) -> RecordDeliveryGate:
    """Return the `RecordDeliveryGate` of an app. The app's broker must be ``onceflow://``."""
    return get_component_registry(app)[RecordDeliveryGate]
