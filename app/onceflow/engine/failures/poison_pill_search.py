"""Lets suspect records be tried alone, by the plan of `decisions.error_policy`.

Suspects are held back before the agents, so that agents of all kinds, batches and lists are tried
by the same code. Without a suspect, nothing here holds records back. Otherwise they wait in the
queues of `Intake`. Each epoch gets the records that its plan allows: first all records below the
suspect, then only the suspect. So the marker names the suspect, and an attempt that kills the
process blames only it.

Offsets have gaps. Example: of the records 5 and 9, 9 is suspect. While 5 is unread, the epoch ends
at 6 (`_reached`): at 9 it would wait for a reader that has nothing to read in between. The next one
ends at 9, which the marker then names.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit import events as ev
from onceflow.decisions.error_policy import (
    Ending,
    FailurePolicy,
    Hold,
    NoteFirst,
    Plan,
    ReadUpTo,
    TryAlone,
)
from onceflow.engine.execution.input_partition import Input, Inputs
from onceflow.environment import env
from onceflow.ids import Offset, Partition
from onceflow.kafka.records import Run
from onceflow.limits import RETRY_BACKOFF_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.execution.epoch_inbox import Inbox
    from onceflow.engine.execution.gate import Cursor, Gate
    from onceflow.engine.failures.dead_letters import DeadLetters

log = EventLogger(__name__)

REST_FACTOR: Final = 9.0
"""Wait after lost attempts, relative to their duration: they take a tenth of the time."""

_LOST_S_MAX: Final = 0.5
"""How long suspects may hold up other partitions before they have to wait: enough for all attempts
of one record."""


@dataclass(eq=False)
class Isolation:
    """Decides which records may be processed while one is suspect.

    Fields:
        inputs: the partitions of this worker.
        cursors: returns the cursors of a partition.
        release: lets the queued records of a partition go on.
        plan: how the open epoch is read; None without restriction.
        performed: whether the planned records of the suspect's partition were handed out.
        is_lost: whether the epoch has nothing for other partitions: it was aborted, or is a
            suspect's.
        lost_s: how long such epochs took, less the tenth of the other ones that makes up for it.
    """

    inbox: Inbox
    gate: Gate
    policy: FailurePolicy
    letters: DeadLetters
    inputs: Inputs
    cursors: Callable[[Partition], list[Cursor]]
    release: Callable[[Input], None]

    def __post_init__(self) -> None:
        self.plan: Plan | None = None
        self.performed = False
        self.is_lost = False
        self.lost_s = self._opened_s = 0.0

    def wait(self, partition: Partition, after_s: float) -> None:
        """Delay the next attempt at a partition's suspect; other partitions are read meanwhile."""
        if after_s > 0:
            at = self.inputs[partition]
            at.end_wait()
            at.retry = asyncio.get_running_loop().call_later(after_s, self._waited, at)

    def rest(self, cursor: Cursor, partition: Partition, tried: int, after_s: float) -> None:
        """Let a partition rest until its record is tried again, in whatever epoch is open then."""
        at = self.inputs[partition]
        at.end_wait()
        at.retry = asyncio.get_running_loop().call_later(after_s, self._rested, cursor, at, tried)

    def _rested(self, cursor: Cursor, at: Input, tried: int) -> None:
        at.end_wait()
        if at.partition in cursor.resting:  # else an abort has taken the record back
            _log_retry(at.partition, cursor.position(at.partition), 1, tried)
            cursor.resting.discard(at.partition)
            cursor.waiters.wake_one()
        self.release(at)

    def _waited(self, at: Input) -> None:
        at.end_wait()
        if self.inbox.is_open:
            self.inbox.post(ev.CommitDue(ev.CommitReason.ISOLATION))

    @property
    def waiting(self) -> frozenset[Partition]:
        """The partitions whose suspect is tried later."""
        return frozenset([each for each, at in self.inputs.items() if at.retry is not None])

    @property
    def is_needed(self) -> bool:
        """Whether records may have to wait for a suspect."""
        return self.plan is not None or bool(self.policy.suspected)

    def opened(self, in_hand: Mapping[Partition, Offset]) -> None:
        """Plan the epoch that begins; ``in_hand`` has the first queued offset of each partition."""
        self.gate.targets.clear()
        self._reckon()
        self.plan = self._planned(in_hand) if self.policy.suspected else None
        self.is_lost = isinstance(self.plan, NoteFirst | TryAlone)
        self.performed = False
        match self.plan:
            case TryAlone(partition, _):
                self.gate.only_read(frozenset({partition}))
            case NoteFirst(partition):
                self.gate.only_read(frozenset())
                self.inbox.post(ev.NoteAttempt(partition))
            case _:
                self.gate.only_read(None)

    def _reckon(self) -> None:
        """Add the time since the gate opened last to what is lost, or make up for that."""
        before_s, self._opened_s = self._opened_s, env.monotonic()
        passed_s = self._opened_s - before_s
        lost_s = self.lost_s + (passed_s if self.is_lost else -passed_s / REST_FACTOR)
        self.lost_s = min(max(0.0, lost_s), _LOST_S_MAX + RETRY_BACKOFF_S_MAX / REST_FACTOR)

    def _planned(self, in_hand: Mapping[Partition, Offset]) -> Plan | None:
        """Return the plan of the policy; without suspects if these have held up others for long."""
        committed = self.inbox.machine.committed_offsets
        plan = self.policy.plan(committed, in_hand, self.waiting)
        is_next = isinstance(plan, NoteFirst) or (isinstance(plan, TryAlone) and not plan.is_noted)
        if not is_next or self.lost_s <= _LOST_S_MAX:
            return plan
        match self.policy.plan(committed, in_hand, frozenset(committed)):
            case Hold(held, _) if any(at.partition not in held for at in self.inputs.busy):
                return Hold(held, frozenset())
            case ReadUpTo() as others:
                return others
            case _:
                return plan

    def admitted(self, at: Input, run: Run) -> int:
        """Return how many records of a run the plan allows now; it is the next of its partition."""
        if not self.is_needed:
            return len(run) if at.retry is None else 0
        # Records that are processed await replies from these topics.
        partition, is_free = run.partition, run.topic in self.gate.asked
        if self.inbox.is_open:
            match self.plan:
                case ReadUpTo(suspect, offset, _) if suspect == partition:
                    return self._below(run, offset)
                case TryAlone(suspect, records) if suspect == partition:
                    return self._alone(run, records)
                case None:
                    is_free = True
                case _ if at.retry is not None:
                    is_free = False
                case ReadUpTo(_, _, held):
                    is_free = is_free or partition not in held
                case Hold(held, awaited):
                    is_free = partition not in held | awaited
                    if partition in awaited:
                        # The record that the plan awaits is there: end the epoch and plan again.
                        self.inbox.post(ev.CommitDue(ev.CommitReason.ISOLATION))
                case _:
                    pass  # Only the suspect is read, and replies.
        return len(run) if is_free else 0

    def _below(self, run: Run, offset: int) -> int:
        """Return how many records of a run lie below a suspect; end the epoch where none does."""
        records = bisect_left(run.offsets, offset)
        if not records and not self.performed:
            self.performed = True
            self.gate.targets[run.partition] = self._reached(run.partition, offset)
            self.inbox.post(ev.CommitDue(ev.CommitReason.ISOLATION))
        return records

    def _reached(self, partition: Partition, offset: int) -> int:
        """Return the offset at which the epoch before the suspect at ``offset`` ends.

        Offsets have gaps: an epoch with records ends after the last of them, and the next epoch
        bridges the gap.
        """
        cursors = self.cursors(partition)
        unread = [
            batch.next_offset
            for cursor in cursors
            for batch in cursor.unfinished()
            if batch.partition == partition
        ]
        if unread:
            return max(unread)
        for cursor in cursors:
            cursor.done[partition] = offset
        return offset

    def _alone(self, run: Run, records: int) -> int:
        """Return how many records, from the first of a run on, are tried alone in this epoch."""
        if self.performed:
            return 0
        end_offset = self.policy.end_of_try(run.partition)
        if end_offset is not None:
            records = min(records, max(1, bisect_left(run.offsets, end_offset)))
        return records

    def began(self, run: Run, excluded: frozenset[str]) -> list[Cursor]:
        """End the epoch after records that are tried alone; return the cursors that skip them.

        The ``excluded`` agents do not get the record, so their failed attempts no longer count.
        """
        match self.plan:
            case TryAlone(partition, _) if partition == run.partition and self.inbox.is_open:
                self.performed = True
                skipping = self._endings(run, excluded) if len(run) == 1 else []
                if len(skipping) < len(self.cursors(partition)):
                    tried = self.policy.tried(partition, Offset(run.offsets[0]))
                    if tried is not None:
                        _log_retry(partition, run.offsets[0], len(run), tried)
                self.gate.targets[partition] = run.offsets[-1] + 1
                self.inbox.post(ev.CommitDue(ev.CommitReason.ISOLATION))
                return skipping
            case _:
                return []

    def _endings(self, run: Run, excluded: frozenset[str]) -> list[Cursor]:
        """End the record for agents that have no attempts left; return their cursors."""
        endings: dict[Cursor, Ending] = {}
        for cursor in self.cursors(run.partition):
            ending = self.policy.ending(run.partition, Offset(run.offsets[0]), cursor.owner)
            if ending is not None and cursor.owner not in excluded:
                endings[cursor] = ending
        given_up = [each.owner for each in endings if endings[each] is Ending.DEAD_LETTER]
        if given_up:
            self.letters.end(Ending.DEAD_LETTER, run, 0, *given_up)
        for cursor, ending in endings.items():
            if ending is not Ending.DEAD_LETTER:
                self.letters.end(ending, run, 0, cursor.owner)
        return list(endings)

    def aborted(self) -> None:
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
