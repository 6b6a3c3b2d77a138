"""Finds poison pills by retrying each suspected record in a transaction of its own.

A *suspect* is a record that may have caused a failure. `decisions.error_policy` plans which
records each epoch (the work of one Kafka transaction) may read:

1. The records before the suspect are processed and committed. The committed offset and its
   metadata (the commit marker) now identify the suspect.
2. A later epoch processes only the suspect. If the process crashes, no other record is blamed.

While there is a suspect, records are held back in the queues of `RecordIntake`, before they
reach any agent. So the same code works for agents that read single records, batches or
lists. Without a suspect, this module delays no records.

Step 1 can take two epochs, because offsets can have gaps. Suppose that a partition has
records at offsets 5 and 9, and record 9 is the suspect. The epoch that processes record 5
ends at offset 6 (`_find_epoch_end`). It cannot end at 9: the commit would wait for the agent
to reach 9, but the agent has nothing more to read. The next epoch skips the gap and commits
offset 9.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.error_policy import (
    CommitAttemptCountBeforeRetry,
    FailurePolicy,
    IsolationPlan,
    PauseSuspectPartitions,
    ProcessRecordsInOwnEpoch,
    ReadUntilSuspectRecord,
)
from onceflow.engine.execution.input_partition import InputPartition, InputPartitions
from onceflow.environment import env
from onceflow.ids import Offset, OnRetriesExhausted, Partition
from onceflow.kafka.records import RecordRun
from onceflow.limits import RETRY_BACKOFF_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.failures.dead_letters import DeadLetterWriter

log = EventLogger(__name__)

BACKOFF_FACTOR: Final = 9.0
"""The pause after an aborted transaction, as a multiple of that transaction's duration.

With this factor, aborted transactions take at most a tenth of the worker's time.
"""

_LOST_S_MAX: Final = 0.5
"""How many seconds other partitions may be held up by the retries of poison pills.

A suspected poison pill is retried alone, so all other partitions must wait. Once they have
waited this long, further retries are postponed. The limit leaves enough time for all retries
of one record.
"""


@dataclass(eq=False)
class PoisonPillIsolator:
    """Delays other records so that a suspected poison pill is processed alone.

    The suspected record gets its own epoch (the work of one Kafka transaction). The other
    partitions make no progress during that epoch, so its duration counts as *lost time*. An
    aborted epoch is lost time too. When too much time has been lost, further retries of
    suspected records are postponed.

    Fields:
        inputs: the input partitions of this worker.
        cursors: a function that returns the agents' read positions (cursors) in a partition.
        release: a function that delivers a partition's queued records to the agents.
        plan: which records the current epoch may read. None means that there is no
            restriction.
        performed: whether the records that ``plan`` allows in the suspected record's partition
            have been delivered.
        is_lost: whether the current epoch counts as lost time.
        lost_s: a running total of the lost time, in seconds. A lost epoch adds its duration.
            Any other epoch subtracts its duration divided by `BACKOFF_FACTOR`.
    """

    inbox: CommitEventInbox
    gate: RecordDeliveryGate
    policy: FailurePolicy
    dead_letters: DeadLetterWriter
    inputs: InputPartitions
    cursors: Callable[[Partition], list[SubscriptionCursor]]
    release: Callable[[InputPartition], None]

    def __post_init__(self) -> None:
        self.plan: IsolationPlan | None = None
        self.performed = False
        self.is_lost = False
        self.lost_s = self._opened_s = 0.0
        self._delivered = 0
        """How many records of the plan's partition the current epoch has delivered."""
        self._records_max: dict[Partition, int] = {}
        """How many records an epoch may read of a partition whose search has timed out."""
        self._postponement: asyncio.TimerHandle | None = None

    def delay_retry(self, partition: Partition, after_s: float) -> None:
        """Delay the next retry of a partition's suspected poison pill.

        Other partitions are read in the meantime.
        """
        if after_s > 0:
            at = self.inputs[partition]
            at.cancel_retry_timer()
            at.retry = asyncio.get_running_loop().call_later(after_s, self._on_delay_ended, at)

    def pause_until_retry(
        self, cursor: SubscriptionCursor, partition: Partition, tried: int, after_s: float
    ) -> None:
        """Let an agent retry its failed record after a pause of ``after_s`` seconds.

        The caller has already paused ``partition`` for the agent's ``cursor``. This method starts
        the timer that ends the pause. Transactions may commit in the meantime. ``tried`` is the
        number of failed attempts so far.
        """
        at = self.inputs[partition]
        at.cancel_retry_timer()
        at.retry = asyncio.get_running_loop().call_later(
            after_s, self._on_pause_ended, cursor, at, tried
        )

    def _on_pause_ended(self, cursor: SubscriptionCursor, at: InputPartition, tried: int) -> None:
        at.cancel_retry_timer()
        if at.partition in cursor.paused:  # else an abort has taken the record back
            _log_retry(at.partition, cursor.get_position(at.partition), 1, tried)
            cursor.paused.discard(at.partition)
            cursor.waiters.wake_one()
        self.release(at)

    def _on_delay_ended(self, at: InputPartition) -> None:
        at.cancel_retry_timer()
        self._plan_again()

    def _plan_again(self) -> None:
        if self.inbox.is_open:
            self.inbox.post(ev.CommitDue(ev.CommitReason.ISOLATION))

    @property
    def delayed_partitions(self) -> frozenset[Partition]:
        """The partitions in which a suspected poison pill is waiting for its next retry."""
        return frozenset([each for each, at in self.inputs.items() if at.retry is not None])

    @property
    def is_needed(self) -> bool:
        """Whether a search for a poison pill is in progress.

        During the search, each suspected record is retried in a transaction of its own, so other
        records may have to wait.
        """
        return self.plan is not None or bool(self.policy.partitions_with_failing_records)

    def is_searching(self, partition: Partition) -> bool:
        """Return whether the search, and not the lockstep, limits a partition's deliveries."""
        match self.plan:
            case ProcessRecordsInOwnEpoch(isolated, _) if isolated == partition:
                return True
            case _:
                return partition in self.policy.partitions_with_failing_records

    def is_reading_up_to_suspect(self, partition: Partition) -> bool:
        return isinstance(self.plan, ReadUntilSuspectRecord) and self.plan.partition == partition

    def is_isolating_one_record(self, partition: Partition) -> bool:
        """Return whether the current epoch processes nothing but one record of ``partition``."""
        match self.plan:
            case ProcessRecordsInOwnEpoch(isolated, 1):
                return isolated == partition and not self.gate.awaited_topics
            case _:
                return False

    def plan_epoch(self, next_offsets: Mapping[Partition, Offset]) -> None:
        """Decide which records the new transaction may read.

        A record that is suspected of being a poison pill must be retried in a transaction of its
        own. Reading may therefore be limited to one partition, or paused until the next commit.
        Without a suspect, all records may be read.

        ``next_offsets`` maps each partition to the offset of its first queued record.
        """
        self.gate.targets.clear()
        if self._postponement is not None:
            self._postponement.cancel()
        self._update_isolation_time()
        failing = self.policy.partitions_with_failing_records
        self._records_max = {p: most for p, most in self._records_max.items() if p in failing}
        self.plan = self._choose_plan(next_offsets) if failing else None
        self.is_lost = isinstance(
            self.plan, CommitAttemptCountBeforeRetry | ProcessRecordsInOwnEpoch
        )
        self.performed, self._delivered = False, 0
        match self.plan:
            case ProcessRecordsInOwnEpoch(partition, _):
                self.gate.restrict_reading(frozenset({partition}))
            case CommitAttemptCountBeforeRetry(partition):
                self.gate.restrict_reading(frozenset())
                self.inbox.post(ev.SingleRecordAttemptDue(partition))
            case _:
                self.gate.restrict_reading(None)

    def _update_isolation_time(self) -> None:
        """Update ``lost_s`` with the duration of the epoch that has just ended.

        ``lost_s`` measures how long failing records have kept other partitions from making
        progress. An epoch counts as lost if it was aborted, or if its only purpose was to isolate
        a suspected record. A lost epoch increases ``lost_s``, and a normal epoch decreases it.

        While ``lost_s`` exceeds `_LOST_S_MAX`, `_choose_plan` postpones retries.
        """
        before_s, self._opened_s = self._opened_s, env.monotonic()
        first_s, self.gate.first_delivery_s = self.gate.first_delivery_s, None
        if self.is_lost and self.plan is None:  # Until then, the epoch held up no partition.
            before_s = max(before_s, first_s or 0)
        passed_s = self._opened_s - before_s
        lost_s = self.lost_s + (passed_s if self.is_lost else -passed_s / BACKOFF_FACTOR)
        self.lost_s = min(max(0.0, lost_s), _LOST_S_MAX + RETRY_BACKOFF_S_MAX / BACKOFF_FACTOR)

    def _choose_plan(self, next_offsets: Mapping[Partition, Offset]) -> IsolationPlan | None:
        """Return a plan that says which records the next transaction may read.

        Normally this is the error policy's plan, which retries each suspected poison pill alone.
        Other partitions must wait during those retries. If they have waited too long
        (`_LOST_S_MAX`) and have records to process, the plan postpones the retries instead.
        """
        committed = self.inbox.machine.committed_offsets
        plan = self.policy.plan_isolation(committed, next_offsets, self.delayed_partitions)
        is_next = isinstance(plan, CommitAttemptCountBeforeRetry) or (
            isinstance(plan, ProcessRecordsInOwnEpoch) and not plan.is_recorded
        )
        if not is_next or self.lost_s <= _LOST_S_MAX:
            return plan
        failing = self.policy.partitions_with_failing_records
        has_other_work = any(at.partition not in failing for at in self.inputs.busy)
        match self.policy.plan_isolation(committed, next_offsets, frozenset(committed)):
            case PauseSuspectPartitions(held, _) if has_other_work:
                plan = PauseSuspectPartitions(held, frozenset())
            case ReadUntilSuspectRecord(partition) as others if (
                has_other_work or partition in next_offsets
            ):
                plan = others
            case _:
                return plan
        # The other records may be waiting themselves, and then nothing else ends the epoch.
        self._postponement = asyncio.get_running_loop().call_later(
            (self.lost_s - _LOST_S_MAX) * BACKOFF_FACTOR, self._plan_again
        )
        return plan

    def count_deliverable(self, at: InputPartition, run: RecordRun) -> int:
        """Return how many records at the start of ``run`` may be delivered to agents now.

        Records may have to wait while a suspected poison pill is retried alone.
        """
        if not self.is_needed:
            return len(run) if at.retry is None else 0
        # Records that are processed await replies from these topics.
        partition, is_free = run.partition, run.topic in self.gate.awaited_topics
        if self.inbox.is_open:
            match self.plan:
                case ReadUntilSuspectRecord(suspect, offset, _) if suspect == partition:
                    return self._count_before_suspect(run, offset)
                case ProcessRecordsInOwnEpoch(suspect, records) if suspect == partition:
                    return self._count_records_to_isolate(run, records)
                case None:
                    is_free = True
                case _ if at.retry is not None:
                    is_free = False
                case ReadUntilSuspectRecord(_, _, held):
                    is_free = is_free or partition not in held
                case PauseSuspectPartitions(held, awaited):
                    is_free = partition not in held | awaited
                    if partition in awaited:
                        # The record that the plan awaits is there: end the epoch and plan again.
                        self.inbox.post(ev.CommitDue(ev.CommitReason.ISOLATION))
                case _:
                    pass  # Only the suspect is read, and replies.
        return len(run) if is_free else 0

    def _count_before_suspect(self, run: RecordRun, offset: int) -> int:
        """Return how many records of ``run`` precede the suspected poison pill at ``offset``.

        The suspect must be retried in a transaction of its own, so only these records may be
        delivered now. Once the suspect is the next record, or the transaction is full, this method
        also requests a commit to end the current transaction.
        """
        records = self._limit_to_epoch(run.partition, bisect_left(run.offsets, offset))
        if not records and not self.performed:
            self.performed = True
            end = min(offset, run.offsets[0])
            self.gate.targets[run.partition] = self._find_epoch_end(run.partition, end)
            self.inbox.post(ev.CommitDue(ev.CommitReason.ISOLATION))
        return records

    def _find_epoch_end(self, partition: Partition, offset: int) -> int:
        """Return the offset at which the current transaction ends, just before ``offset``.

        The record at ``offset`` is left to a later transaction, usually because it is a suspect.
        """
        cursors = self.cursors(partition)
        unread = [
            batch.next_offset
            for cursor in cursors
            for batch in cursor.iter_unfinished_batches(partition)
        ]
        if unread:
            # This can be lower than `offset`, because offsets can have gaps. The next transaction
            # advances over the gap.
            return max(unread)
        for cursor in cursors:
            cursor.done[partition] = offset
        return offset

    def _count_records_to_isolate(self, run: RecordRun, records: int) -> int:
        """Return how many records from the start of ``run`` to retry in isolation.

        To find a poison pill, the worker retries a few suspect records in a transaction of
        their own. ``records`` is the planned number of records. The result is lower if ``run``
        has fewer suspect records than that. The result is 0 if suspect records were already
        delivered in the current transaction.
        """
        if self.performed:
            return 0
        end_offset = self.policy.get_isolation_end_offset(run.partition)
        if end_offset is not None:
            records = min(records, max(1, bisect_left(run.offsets, end_offset)))
        return self._limit_to_epoch(run.partition, records)

    def _limit_to_epoch(self, partition: Partition, records: int) -> int:
        """Return how many of ``records`` further records the current epoch has room for."""
        most = self._records_max.get(partition)
        return records if most is None else min(records, max(0, most - self._delivered))

    def shrink_epochs(self) -> None:
        """Let the search read fewer records per epoch, because an agent did not finish in time.

        A commit waits until every agent has read all records that the search has delivered. An
        agent that is too slow for that would otherwise time out in every attempt.
        """
        match self.plan:
            case ReadUntilSuspectRecord(partition) | ProcessRecordsInOwnEpoch(partition) if (
                self._delivered
            ):
                self._records_max[partition] = max(1, self._delivered // 4)
            case _:
                pass

    def on_records_delivered(
        self, run: RecordRun, excluded: frozenset[str]
    ) -> list[SubscriptionCursor]:
        """Request a commit if the delivered records are suspected poison pills.

        Suspected records are retried in a transaction of their own, so the commit must come
        right after the last of these records.

        Args:
            run: the records that are being delivered to the agents.
            excluded: the agents that do not receive these records. Earlier failures of these
                agents are ignored.

        Returns:
            The read positions (cursors) of the agents that have no retries left for the
            suspected record. These agents must skip the record. The list is always empty if
            ``run`` has more than one record.
        """
        match self.plan:
            case ReadUntilSuspectRecord(partition) if partition == run.partition:
                self._delivered += len(run)
                return []
            case ProcessRecordsInOwnEpoch(partition, _) if (
                partition == run.partition and self.inbox.is_open
            ):
                self.performed, self._delivered = True, len(run)
                skipping = self._apply_failure_actions(run, excluded) if len(run) == 1 else []
                if len(skipping) < len(self.cursors(partition)):
                    tried = self.policy.count_failed_attempts(partition, Offset(run.offsets[0]))
                    if tried is not None:
                        _log_retry(partition, run.offsets[0], len(run), tried)
                self.gate.targets[partition] = run.offsets[-1] + 1
                self.inbox.post(ev.CommitDue(ev.CommitReason.ISOLATION))
                return skipping
            case _:
                return []

    def _apply_failure_actions(
        self, run: RecordRun, excluded: frozenset[str]
    ) -> list[SubscriptionCursor]:
        """Apply ``on_error`` to a failed record, for each agent that has no retries left.

        Args:
            run: A batch that holds only the failed record.
            excluded: The names of agents to ignore.

        Returns:
            The read positions (cursors) of the agents whose ``on_error`` action was applied.
        """
        actions: dict[SubscriptionCursor, OnRetriesExhausted] = {}
        for cursor in self.cursors(run.partition):
            action = self.policy.get_failure_action(
                run.partition, Offset(run.offsets[0]), cursor.owner
            )
            if action is not None and cursor.owner not in excluded:
                actions[cursor] = action
        exhausted = [
            each.owner for each in actions if actions[each] is OnRetriesExhausted.DEAD_LETTER
        ]
        if exhausted:
            self.dead_letters.apply_failure_action(
                OnRetriesExhausted.DEAD_LETTER, run, 0, *exhausted
            )
        for cursor, action in actions.items():
            if action is not OnRetriesExhausted.DEAD_LETTER:
                self.dead_letters.apply_failure_action(action, run, 0, cursor.owner)
        return list(actions)

    def clear_plan(self) -> None:
        """Discard the aborted transaction's plan for isolating poison pills.

        Each plan applies to only one transaction.
        """
        self.plan, self.is_lost = None, True
        self.gate.targets.clear()


def _log_retry(partition: Partition, offset: int | None, records: int, tried: int) -> None:
    log.info(
        LogEvent.RECORD_RETRIED,
        topic=partition.topic,
        partition=partition.number,
        offset=offset,
        records=records,
        failed_alone=tried,
    )
