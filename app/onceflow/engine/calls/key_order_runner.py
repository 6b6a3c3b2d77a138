"""Runs the records of an agent's pending topic concurrently, and each key's records in order.

As with ``ahead=``, the records wait in the queues of `RecordIntake` meanwhile. So the committed
offset stays before every unfinished record, and lag, watermarks, bounded runs and upgrades need no
other account of them. `effect_applier` lets a finished record take effect before the offset can
pass it. No other agent reads the topic, so none has to wait.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from onceflow.decisions.call_throttling import CallAttempt
from onceflow.decisions.error_policy import AbortAndRetry, FailureKind
from onceflow.decisions.key_order import RecordStage
from onceflow.engine.calls.call_pacing import CallPacer, TimedCallThrottle
from onceflow.engine.calls.earlier_offsets import take_earlier_offset
from onceflow.engine.calls.key_order_calls import AgentCall, AgentCalls, AgentInstance, StepRunner
from onceflow.engine.calls.pending_record import (
    KeyOrderedAgent,
    PendingPartition,
    PendingRecord,
    RecordWork,
)
from onceflow.engine.execution.commit_event_queue import EpochEnded
from onceflow.engine.execution.detached_event import BufferedEffects, DetachedEvent
from onceflow.engine.execution.record_event import RecordEvent, identify_failure_suspects
from onceflow.engine.execution.stream_reader import InFlightBatch, StreamReader
from onceflow.engine.failures.service_errors import read_retry_after_s
from onceflow.errors import ProcessingError
from onceflow.ids import MIN_OFFSET, AttemptId, Offset, OnRetriesExhausted, Partition
from onceflow.kafka.records import RecordRun
from onceflow.limits import REFUSED_BACKOFF_S
from onceflow.observe import metric_definitions

if TYPE_CHECKING:
    from onceflow.engine.calls.async_call_manager import AsyncCallManager
    from onceflow.engine.calls.effect_applier import EffectApplier
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.intake.record_intake import RecordIntake

_BUFFERED_RECORDS_MAX: Final = 100
"""While so many finished records wait for a transaction, only a partition's first record starts."""

_GATHER_S: Final = 0.005
"""How long applied records gather while others are ready, so that the offset passes them together.

They have taken effect, so only a watermark can wait for this.
"""


@dataclass(eq=False)
class KeyOrderRunner:
    """Starts, retries and times out the records of one agent."""

    agent: KeyOrderedAgent
    concurrency: int
    timeout_s: float
    pacer: CallPacer
    create_instance: Callable[[int], AgentInstance]
    intake: RecordIntake
    calls: AsyncCallManager
    applier: EffectApplier

    def __post_init__(self) -> None:
        self.name, self.agent.on_change = self.agent.name, self._on_stage_changed
        self._context = self.intake.context
        self._partitions: dict[Partition, PendingPartition] = {}
        self._slots: dict[PendingRecord, asyncio.Task[None] | None] = {}
        """The started records. Only those that had to wait before their call have a task."""
        self._steps = StepRunner(self.applier.failures)
        self._calls = AgentCalls(self, self._steps, self.calls.track_task)
        self._gathering: dict[PendingPartition, asyncio.TimerHandle] = {}
        self._checked_tables: dict[str, object] = {}
        self._throttle = TimedCallThrottle(self.concurrency, self._schedule_starts)
        self._probe: PendingRecord | None = None
        self._failed: set[PendingRecord] = set()
        """The records that wait for a retry."""
        self._due: dict[PendingRecord, None] = {}
        """The failed records whose backoffs have ended, in that order."""
        self._has_retried_last = False
        self._suspended: set[Partition] = set()
        self._is_start_scheduled = self._is_draining = False
        self.is_halted = False
        """Whether the agent has turned out to need a transaction, so no further run counts."""
        self._is_retired = False

    def retire(self) -> None:
        """Leave all records to the agent's subscription, which skips the marked ones."""
        self._is_retired = True
        self._suspended.clear()
        self.drop_partitions(frozenset(self._partitions))
        self.applier.contention.key_ordered_agents.discard(self.name)

    # -- the queues --

    def add_run(self, run: RecordRun) -> None:
        if self._is_retired:
            return
        if (at := self._partitions.get(run.partition)) is None:
            at = self._partitions[run.partition] = PendingPartition(self.agent, run.partition)
        batch = InFlightBatch(run, AttemptId(0, 0), readers=0)
        for index, offset in enumerate(run.offsets):
            at.queue.add(offset, run.keys[index], RecordWork(at, run, index, batch))
        self._schedule_starts()

    def count_deliverable(self, run: RecordRun) -> int:
        """Return how many records at the head of a partition's queue the offset can pass."""
        if (at := self._partitions.get(run.partition)) is None:
            return len(run) if self._is_retired else 0
        if not at.owned.is_set():  # By now, its tables are restored and loaded.
            committed = self.intake.inbox.machine.committed_offsets
            self._forget(at, committed.get(run.partition, MIN_OFFSET))
            self._suspended.discard(run.partition)
            at.owned.set()
        self._schedule_starts()
        for count, offset in enumerate(run.offsets):
            record = at.queue.records.get(offset)
            if record is None or record.stage < RecordStage.APPLIED:
                at.head = offset
                return count or int(record is not None and self._has_turn(record))
        return len(run)

    def _has_turn(self, record: PendingRecord) -> bool:
        unread = self.agent.channel.cursor.iter_unfinished_batches(record.work.at.partition)
        return (
            record.stage is RecordStage.BUFFERED
            and record.is_next_of_key
            and self.applier.must_wait_for_turn(record)
            and not any(unread)
            and not self.applier.awaits_early_records(record)
            and self.applier.check_reads(record)
        )

    def finish(self, event: RecordEvent, reader: StreamReader) -> Awaitable[None]:
        """Process a record for the agent's subscription."""
        record = self._partitions[event.batch.partition].queue.records[event.offset]
        return self.applier.finish(record, reader)

    def on_reader_idle(self, cursor: SubscriptionCursor) -> None:
        if self.applier.buffered.records:
            self._schedule_starts()
            for at in self._partitions.values() if cursor.owner == self.name else ():
                self._on_change(at)

    def _on_stage_changed(self, record: PendingRecord) -> None:
        at = record.work.at
        if record.stage is not RecordStage.APPLIED or not at.queue.may_have_ready:
            self._on_change(at)
            return
        if at not in self._gathering:
            self._gathering[at] = self._steps.call_later(_GATHER_S, self._on_change, at)
        self._schedule_starts()

    def _on_change(self, at: PendingPartition) -> None:
        if (timer := self._gathering.pop(at, None)) is not None:
            timer.cancel()
        if at.owned.is_set():
            self.calls.schedule_delivery(at.partition)
        self._schedule_starts()

    # -- starts --

    def _schedule_starts(self) -> None:
        if not self._is_start_scheduled:
            self._is_start_scheduled = True
            self._steps.call_soon(self._start_records)

    def _start_records(self) -> None:
        """Fill the free slots. The partitions take turns."""
        self._is_start_scheduled = False
        self.applier.apply_early()
        buffered = self.applier.buffered.counts.get(self.agent, 0)
        is_full = buffered >= max(self.concurrency, _BUFFERED_RECORDS_MAX)
        turns = [*filter(self._may_start, self._partitions.values())]
        ready = self._iter_ready(turns, is_full=is_full)
        if not is_full and len(self._slots) + len(self._due) >= self.concurrency:
            self._start_probe()  # Or the retries would take every slot.
        while len(self._slots) + self._throttle.reserved < self.concurrency:
            if (record := self._choose_next(ready)) is None:
                break
            self._start(record)
        if not is_full:
            self._start_probe()

    def _iter_ready(
        self, turns: list[PendingPartition], *, is_full: bool
    ) -> Iterator[PendingRecord]:
        for at in turns:
            record = at.queue.find_ready()
            if record and record not in self._slots and (not is_full or record.offset <= at.head):
                self._partitions[at.partition] = self._partitions.pop(at.partition)
                turns.append(at)
                yield record

    def _choose_next(self, ready: Iterator[PendingRecord]) -> PendingRecord | None:
        """Prefer a retry, but leave every other start to the others if it fails on its own."""
        throttle = self._throttle
        retry = self._find_retry() if self._due else None
        is_retry_next = retry is not None and not (
            self._has_retried_last and throttle.is_isolated(retry.work.at.partition, retry.offset)
        )
        record = retry if is_retry_next or throttle.is_paused else next(ready, retry)
        if record is not None:
            self._has_retried_last = record is retry
        return record

    def _find_retry(self) -> PendingRecord | None:
        due = (e for e in self._due if e not in self._slots and self._may_start(e.work.at))
        return next(due, None)

    def _start_probe(self) -> None:
        """Run a record in a slot that failed records hold back."""
        throttle, partitions = self._throttle, self._partitions
        if not (throttle.reserved or throttle.is_paused or self._has_suspect_due()):
            return
        if self._probe is not None or len(self._slots) >= self.concurrency:
            return
        found = throttle.find_probe(
            [at.partition for at in partitions.values() if self._may_start(at)],
            lambda each, newest: partitions[each].queue.iter_ready(is_newest_first=newest),
            lambda each, offset: partitions[each].queue.records[offset].key,
        )
        if found and (record := partitions[found[0]].queue.records[found[1]]) not in self._slots:
            self._start(record, is_probe=True)

    def _has_suspect_due(self) -> bool:
        return not all(self._throttle.is_isolated(e.work.at.partition, e.offset) for e in self._due)

    def _start(self, record: PendingRecord, *, is_probe: bool = False) -> None:
        """Give a record a slot, and try it once."""
        work = record.work
        event = self._build_event(work)
        self._failed.discard(record)
        self._due.pop(record, None)
        self._slots[record] = None
        if is_probe:
            self._probe = record
        work.at.queue.set_stage(record, RecordStage.RUNNING)
        if event is None:
            self.applier.set_stage(record, RecordStage.DONE)
            self._steps.call_soon(self._free_slot, record)
        elif self._must_wait(work):
            task = self._slots[record] = asyncio.create_task(self._wait_and_call(record, event))
            task.add_done_callback(lambda _: self._free_slot(record))
            self.calls.track_task(task)
        else:
            self._begin_call(self._calls.idle.pop(), record, event, self._free_slot)

    def _must_wait(self, work: RecordWork) -> bool:
        contention = self.applier.contention
        return not self._calls.idle or self.pacer.has_limit or contention.must_take_turn(work)

    def _may_start(self, at: PendingPartition) -> bool:
        return at.owned.is_set() and not (
            self._context.is_stopping
            or self._is_draining
            or self.is_halted
            or at.is_leaving
            or self.name in self.intake.paused
            or self.intake.inputs[at.partition].is_held_by_sink
        )

    def _free_slot(self, record: PendingRecord) -> None:
        del self._slots[record]
        if record is self._probe:
            self._probe = None
        if record.stage is RecordStage.RUNNING and record not in self._failed:
            self.applier.set_stage(record, RecordStage.WAITING)
        self._schedule_starts()

    # -- runs --

    async def _wait_and_call(self, record: PendingRecord, event: DetachedEvent) -> None:
        """Wait for an instance, for the record's tables and for the rate limit."""
        if (instance := await self._calls.take_instance(event)) is None:
            await asyncio.sleep(REFUSED_BACKOFF_S)
            return
        ended = asyncio.Event()
        has_begun = False
        try:
            async with self.applier.contention.take_turn(record.work, event.effects):
                await self.pacer.wait_for_turn()
                if self._may_start(record.work.at):
                    has_begun = True
                    self._begin_call(instance, record, event, lambda _: ended.set())
                    await ended.wait()
        finally:
            if not has_begun:
                self._calls.return_instance(instance)

    def _build_event(self, work: RecordWork) -> DetachedEvent | None:
        """Return None if the record has taken effect already, or the subscription will skip it."""
        run, index = work.run, work.index
        is_skipped = self.calls.is_record_for_other_agents(self.name, run, index)
        if is_skipped or run.offsets[index] in run.untimed or self.agent.marks.has(run, index):
            return None
        event = DetachedEvent(self.agent.channel, work.batch, index, None)
        event.agent = self.name
        event.checked_tables = self._checked_tables
        event.effects = BufferedEffects()
        event.find_buffered = self.applier.find_buffered
        event.is_owned = work.at.owned.is_set
        prefix = self._context.record_id_prefixes.get(run.topic, run.topic)
        event.earlier_offset = take_earlier_offset(self.agent.marks.table, event, prefix)
        return event

    def _begin_call(
        self,
        instance: AgentInstance,
        record: PendingRecord,
        event: DetachedEvent,
        on_ended: Callable[[PendingRecord], None],
    ) -> None:
        attempt = self._throttle.begin_attempt(
            record.work.at.partition, [record.offset], [record.key], is_probe=record is self._probe
        )
        self._calls.begin(AgentCall(record, event, instance, attempt, on_ended))

    def _cancel_attempt(self, record: PendingRecord) -> None:
        if (call := self._calls.running.get(record)) is not None:
            self._calls.withdraw(call)
        elif (task := self._slots[record]) is not None:
            task.cancel()

    def decode_value(self, event: RecordEvent) -> None:
        self._calls.decode_value(event)

    def on_success(self, call: AgentCall) -> None:
        """Take the effects of a loop body that has reached its end."""
        effects = call.event.effects
        failures = self.applier.failures
        if not (self.is_halted or effects.is_void or failures.stores.has_damaged_store):
            self._throttle.on_success(call.attempt)
            if call.record.work.failures:
                failures.policy.on_retry_succeeded(self.name)
            self.applier.add(call.record, effects)

    def on_failure(self, call: AgentCall, error: BaseException, kind: FailureKind | None) -> None:
        """Retry the record of a failed call later, or give it up."""
        record = call.record
        event = call.event
        attempt = call.attempt
        if self.is_halted or event.effects.is_void or not event.is_owned():
            return
        self._context.metrics.update(metric_definitions.CALL_FAILURES, 1, self.name)
        asked_s = read_retry_after_s(error)
        is_excused = attempt.is_probe or (asked_s and self._throttle.try_excuse_refusal(attempt))
        after_s = 0 if is_excused else self._apply_error_policy(record, event, error, kind)
        retry = None
        if after_s is not None:
            self._failed.add(record)
            retry = partial(self._queue_again, record, attempt)
        self._throttle.back_off(attempt, retry, after_s or 0, asked_s)

    def _queue_again(self, record: PendingRecord, attempt: CallAttempt) -> None:
        if record not in self._failed:
            return  # It was forgotten meanwhile.
        if attempt.is_probe:
            self._failed.remove(record)
            record.work.at.queue.set_stage(record, RecordStage.WAITING)
        else:
            self._due[record] = None

    def _apply_error_policy(
        self,
        record: PendingRecord,
        event: DetachedEvent,
        error: BaseException,
        kind: FailureKind | None,
    ) -> float | None:
        """Count a failure. Return the record's backoff, or None if it gets no retry."""
        work, failures = record.work, self.applier.failures
        if failures.try_excuse_failed_call(error):
            return REFUSED_BACKOFF_S
        work.failures += 1
        suspected = identify_failure_suspects(event)
        verdict = failures.on_failure_before_writes(suspected, error, kind, work.failures)
        if isinstance(verdict, AbortAndRetry):
            if verdict.stop_message is not None:
                self._context.fail(ProcessingError(verdict.stop_message))
            work.conflicts = 0
            return verdict.after_s
        if verdict is not None:  # It is given up only if it has not failed on outdated entries.
            failures.policy.forget_exhausted_record(work.at.partition, Offset(record.offset))
            give_up = partial(self._give_up, event, verdict.action, error)
            self.applier.add(record, BufferedEffects(event.effects.reads, sends=[give_up]))
        return None

    def _give_up(
        self, event: DetachedEvent, action: OnRetriesExhausted, error: BaseException
    ) -> None:
        run, dead_letters = event.batch.run, self.applier.failures.dead_letters
        dead_letters.store_error(run.partition, event.offset, self.name, error)
        dead_letters.apply_failure_action(action, run, event.index, self.name, event=event)

    # -- commits and rebalances --

    @property
    def running(self) -> int:
        return sum(at.running for at in self._partitions.values())

    @property
    def is_busy(self) -> bool:
        return bool(self._slots or self._failed)

    def on_commit(self, ended: EpochEnded) -> None:
        for at in self._select(each.partition for each in ended.inputs):
            self._forget(at, ended.offsets.get(at.partition, MIN_OFFSET))
            self._on_change(at)

    def on_abort(self) -> None:
        """Do nothing: `EffectApplier` buffers the effects again."""

    def _select(self, partitions: Iterable[Partition]) -> list[PendingPartition]:
        return [self._partitions[each] for each in sorted(self._partitions.keys() & {*partitions})]

    def _forget(self, at: PendingPartition, end: float) -> None:
        for record in at.queue.pop_before(end):
            self.applier.discard(record)
            self._failed.discard(record)
            self._due.pop(record, None)
            self._throttle.forget_records(at.partition, [record.offset])
            if record in self._slots:
                self._cancel_attempt(record)

    def prepare_handover(self, partitions: frozenset[Partition]) -> bool:
        leaving = [at for at in self._select(partitions) if at.owned.is_set()]
        for at in leaving:
            at.is_leaving = True
        return not (any(at.running for at in leaving) or self.applier.has_early_records)

    def suspend(self, partitions: frozenset[Partition]) -> None:
        """Keep the work of revoked partitions. If they return, all of it is checked again."""
        self._suspended |= partitions

    def drop_partitions(self, partitions: frozenset[Partition]) -> None:
        for partition in partitions:
            if partition.topic in self.agent.channel.topics:
                self.agent.marks.on_dropped(partition.number)
        self.applier.take_back(selected := self._select(partitions))
        for at in selected:
            at.owned.clear()
            at.is_leaving = False
        self.cancel(partitions - self._suspended)

    def cancel(self, partitions: frozenset[Partition]) -> None:
        self._suspended -= partitions
        for at in self._select(partitions):
            if not at.owned.is_set():
                self._forget(self._partitions.pop(at.partition), math.inf)
        if self._context.is_stopping or self._is_retired:
            for record in [*self._slots]:
                self._cancel_attempt(record)
            self._calls.stop()

    def begin_drain(self) -> None:
        self._is_draining = True

    @property
    def is_drained(self) -> bool:
        return not (self.running or self.applier.has_early_records)
