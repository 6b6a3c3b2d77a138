"""Processes suspected poison pills alone, as planned by `decisions.error_policy`.

A *suspect* is a record that may have caused a failure. While there is a suspect, records wait in
the queues of `RecordIntake`, before they reach any agent. So the same code works for agents that
read single records, batches or lists. Without a suspect, this module delays no records. Each epoch
gets the records that its plan allows: first all records below the suspect, then only the suspect.
So the committed offset metadata (the commit marker) names the suspect, and an attempt that kills
the process is attributed to that record only.

Offsets have gaps. Example: of the records 5 and 9, 9 is suspect. While 5 is unread, the epoch ends
at 6 (`_find_epoch_end`): at 9 it would wait for a reader that has nothing to read in between. The
next one ends at 9, which the marker then names.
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
    from onceflow.engine.execution.processing_gate import RecordDeliveryGate, SubscriptionCursor
    from onceflow.engine.failures.dead_letters import DeadLetterWriter

log = EventLogger(__name__)

BACKOFF_FACTOR: Final = 9.0
"""The back-off after aborted attempts, as a multiple of their duration.

With this factor, aborted attempts take at most a tenth of the worker's time.
"""

_LOST_S_MAX: Final = 0.5
"""How long the retries of suspected poison pills may block other partitions.

After this time, further retries are postponed. The time is enough for all attempts of one record.
"""


@dataclass(eq=False)
class PoisonPillIsolator:
    """Holds records back so that a suspected poison pill is processed in an epoch of its own.

    Fields:
        inputs: the partitions of this worker.
        cursors: returns the cursors of a partition.
        release: delivers the queued records of a partition.
        plan: how the open epoch is read; None without restriction.
        performed: whether the planned records of the suspect's partition were handed out.
        is_lost: whether the epoch makes no progress on other partitions, because it was aborted or
            isolates a suspect.
        lost_s: the total duration of such epochs, minus that of the other epochs divided by
            `BACKOFF_FACTOR`.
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
        """Pause a cursor's partition until its failed record is retried, in any epoch."""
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
        if self.inbox.is_open:
            self.inbox.post(ev.CommitDue(ev.CommitReason.ISOLATION))

    @property
    def delayed_partitions(self) -> frozenset[Partition]:
        """The partitions in which a suspected poison pill is waiting for its next retry."""
        return frozenset([each for each, at in self.inputs.items() if at.retry is not None])

    @property
    def is_needed(self) -> bool:
        """Whether records may have to wait because a suspected poison pill is being isolated."""
        return self.plan is not None or bool(self.policy.partitions_with_failing_records)

    def plan_epoch(self, next_offsets: Mapping[Partition, Offset]) -> None:
        """Plan the new epoch. ``next_offsets`` has the first queued offset of each partition."""
        self.gate.targets.clear()
        self._update_isolation_time()
        self.plan = (
            self._choose_plan(next_offsets) if self.policy.partitions_with_failing_records else None
        )
        self.is_lost = isinstance(
            self.plan, CommitAttemptCountBeforeRetry | ProcessRecordsInOwnEpoch
        )
        self.performed = False
        match self.plan:
            case ProcessRecordsInOwnEpoch(partition, _):
                self.gate.restrict_reading(frozenset({partition}))
            case CommitAttemptCountBeforeRetry(partition):
                self.gate.restrict_reading(frozenset())
                self.inbox.post(ev.SingleRecordAttemptDue(partition))
            case _:
                self.gate.restrict_reading(None)

    def _update_isolation_time(self) -> None:
        """Update ``lost_s``, the time that other partitions have lost to failing records.

        The time increases if the last epoch only served suspected poison pills. Otherwise it
        decreases.
        """
        before_s, self._opened_s = self._opened_s, env.monotonic()
        passed_s = self._opened_s - before_s
        lost_s = self.lost_s + (passed_s if self.is_lost else -passed_s / BACKOFF_FACTOR)
        self.lost_s = min(max(0.0, lost_s), _LOST_S_MAX + RETRY_BACKOFF_S_MAX / BACKOFF_FACTOR)

    def _choose_plan(self, next_offsets: Mapping[Partition, Offset]) -> IsolationPlan | None:
        """Return the error policy's plan for isolating suspected poison pills in this epoch.

        Retries that have blocked other partitions for too long are postponed.
        """
        committed = self.inbox.machine.committed_offsets
        plan = self.policy.plan_isolation(committed, next_offsets, self.delayed_partitions)
        is_next = isinstance(plan, CommitAttemptCountBeforeRetry) or (
            isinstance(plan, ProcessRecordsInOwnEpoch) and not plan.is_recorded
        )
        if not is_next or self.lost_s <= _LOST_S_MAX:
            return plan
        match self.policy.plan_isolation(committed, next_offsets, frozenset(committed)):
            case PauseSuspectPartitions(held, _) if any(
                at.partition not in held for at in self.inputs.busy
            ):
                return PauseSuspectPartitions(held, frozenset())
            case ReadUntilSuspectRecord() as others:
                return others
            case _:
                return plan

    def count_deliverable(self, at: InputPartition, run: RecordRun) -> int:
        """Return how many of a partition's next records the isolation plan allows to be read."""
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
        """Return how many records of ``run`` precede the suspect record.

        If there are none, request the end of the epoch.
        """
        records = bisect_left(run.offsets, offset)
        if not records and not self.performed:
            self.performed = True
            self.gate.targets[run.partition] = self._find_epoch_end(run.partition, offset)
            self.inbox.post(ev.CommitDue(ev.CommitReason.ISOLATION))
        return records

    def _find_epoch_end(self, partition: Partition, offset: int) -> int:
        """Return the offset at which to end the epoch that precedes a suspected poison pill.

        ``offset`` is the offset of the suspected record. Offsets can have gaps. If earlier records
        are unread, the epoch ends right after the last of those records. The next epoch then
        advances over the gap to ``offset``.
        """
        cursors = self.cursors(partition)
        unread = [
            batch.next_offset
            for cursor in cursors
            for batch in cursor.list_unfinished_batches()
            if batch.partition == partition
        ]
        if unread:
            return max(unread)
        for cursor in cursors:
            cursor.done[partition] = offset
        return offset

    def _count_records_to_isolate(self, run: RecordRun, records: int) -> int:
        """Return how many records at the start of ``run`` this epoch processes in isolation."""
        if self.performed:
            return 0
        end_offset = self.policy.get_isolation_end_offset(run.partition)
        if end_offset is not None:
            records = min(records, max(1, bisect_left(run.offsets, end_offset)))
        return records

    def on_records_delivered(
        self, run: RecordRun, excluded: frozenset[str]
    ) -> list[SubscriptionCursor]:
        """Request a commit if the delivered records are being processed in isolation.

        Return the cursors of the agents that skip the record because they have no retries left.

        The agents in ``excluded`` do not receive the record, so their failed attempts no longer
        count.
        """
        match self.plan:
            case ProcessRecordsInOwnEpoch(partition, _) if (
                partition == run.partition and self.inbox.is_open
            ):
                self.performed = True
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
        """Apply the failure action for agents with no retries left, and return their cursors."""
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
        """Forget the plan of an aborted attempt."""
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
