"""Handles a record that cannot be processed.

The worker retries the record in isolation, dead-letters it, skips it, or stops. The work
is divided between four modules:

- `decisions.error_policy` decides what to do about a failure.
- This module reports each failure to that policy, and aborts the transaction if
  necessary.
- `poison_pill_search` retries a suspected record in isolation.
- `dead_letters` dead-letters or skips the record, or stops the worker.

A record waits before each retry, by default for up to 5 s. Only the record's own
partition is paused during that backoff, so the other partitions are not delayed.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.error_policy import (
    AbortAndRetry,
    ApplyFailureActionNow,
    FailureKind,
    FailurePolicy,
    RecordFailure,
)
from onceflow.engine.context.worker_context import WorkerContext, wall_ms
from onceflow.engine.execution.batch_slicing import slice_record_run
from onceflow.engine.execution.commit_event_queue import CommitEventInbox, EpochEnded, EpochListener
from onceflow.engine.execution.cursor import SubscriptionCursor, set_drain_limit
from onceflow.engine.execution.gate import RecordDeliveryGate
from onceflow.engine.execution.in_flight_records import (
    has_untracked_records,
    list_in_flight_records,
)
from onceflow.engine.execution.reader_lockstep import (
    make_readers_wait_for_priority,
    prioritize_reader,
)
from onceflow.engine.execution.record_event import (
    RecordEvent,
    current_record,
    identify_failure_suspects,
)
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.engine.execution.stream_reader import (
    AckMode,
    DeliveredRecords,
    FailureOffsetRange,
    InFlightBatch,
    StreamReader,
    SuspectedFailureRecords,
)
from onceflow.engine.execution.task_interruption_check import get_task_exception, is_cancelled
from onceflow.engine.execution.topic_subscription import SubscribedTopic, explain_decode_error
from onceflow.engine.execution.undo_log import RecordUndoLog
from onceflow.engine.failures.call_observer import CallObserver
from onceflow.engine.failures.error_origin import (
    ATTEMPT_ERRORS,
    FATAL_ERRORS,
    find_engine_error,
    is_outage,
)
from onceflow.engine.failures.poison_pill_search import PoisonPillIsolator
from onceflow.engine.failures.skip_without_abort import (
    AgentRecordFailure,
    FailedRecordSkipper,
    build_record_failure,
    narrow_to_failed_record,
)
from onceflow.engine.failures.timeout_errors import (
    build_merged_timeout_error,
    build_missing_ack_error,
    build_timeout_error,
)
from onceflow.environment import env
from onceflow.errors import (
    OnceflowError,
    ParticipantUnavailable,
    RecordError,
    RowsRefused,
    StaleAttempt,
    TransactionAborted,
)
from onceflow.ids import MIN_OFFSET, AttemptId, CommitEpoch, Offset, Partition
from onceflow.limits import REFUSED_BACKOFF_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.redaction import redact_text
from onceflow.text_sanitizing import format_error

if TYPE_CHECKING:
    from onceflow.engine.failures.dead_letters import DeadLetterWriter
    from onceflow.engine.failures.store_failures import StoreFailureHandler

log = EventLogger(__name__)

WATCH_S = 2.0
"""The delay before a waiting commit checks again which records the agents are processing.

Before a commit, the worker pauses its input and waits for the agents to finish their
records. It checks which records are in progress when the wait begins, and again after this
delay. If the wait times out, a record that is still in progress is blamed only if one of
these checks saw it.

The delay is capped at a quarter of ``record_timeout_s``.
"""


_UNDO_S = 60.0
"""For how many seconds an agent takes rollback points after one of its records has failed.

A rollback point lets the engine undo a failed record's writes and sends without aborting the
transaction. If a record fails before it has written or sent anything, there is nothing to
undo, and the period does not start.
"""


class _InFlightRecordsSnapshot(NamedTuple):
    held: DeliveredRecords
    since_s: float


@dataclass(eq=False)
class FailureHandler(EpochListener):
    """Handles the records that fail in this worker, and aborts transactions when needed.

    Fields:
        watched: the records that each stream reader was processing at the last `check_timeouts`
            call.
        at_closing: the records in flight when the last commit began, for each subscription that had
            a reader.
        handled: the agent errors that were already handled. An agent and a task that it started may
            both report the same error.
        handled_at: the id of the transaction attempt in which the errors in ``handled`` occurred.
        undo_until_s: maps an agent to the monotonic time until which it takes rollback points. A
            rollback point allows one record's writes and sends to be undone.
        aborts: the number of aborted transactions.
        seals_failed: the number of errors in computing a transaction's results, such as a sum that
            overflows, since the last commit.
        back_off_partition: a function that pauses a partition for a while. It is called after a
            record of that partition has caused an abort.
        waits_for_kafka: a function that returns whether agents may be waiting for Kafka. While it
            returns True, no record is blamed for being slow.
        await_entries: a function that lets merged inputs supply what a failed record did not find.
    """

    context: WorkerContext
    gate: RecordDeliveryGate
    inbox: CommitEventInbox
    policy: FailurePolicy
    dead_letters: DeadLetterWriter
    isolation: PoisonPillIsolator
    stores: StoreFailureHandler
    back_off_partition: Callable[[Partition], None]
    waits_for_kafka: Callable[[], bool]
    await_entries: Callable[[RecordEvent, RecordFailure], None]

    def __post_init__(self) -> None:
        self.watched: dict[int, _InFlightRecordsSnapshot] = {}
        self.at_closing: dict[SubscriptionCursor, list[DeliveredRecords]] = {}
        self._resample_timer: asyncio.TimerHandle | None = None
        self.aborts = 0
        self.handled: list[BaseException] = []
        self.handled_at: AttemptId | None = None
        self._failed_writes: dict[int, AttemptId] = {}
        self.undo_until_s: dict[str, float] = {}
        self.seals_failed = 0
        self.skipper = FailedRecordSkipper(
            self.context, self.gate, self.inbox, self.policy, self.dead_letters
        )

    @property
    def is_attempt_void(self) -> bool:
        """Whether a store or the transaction has failed, so that no record may be blamed."""
        return self.gate.rejected is not None or self.stores.has_damaged_store

    def is_caused_by_record(self, error: BaseException) -> bool:
        """Return whether the error policy applies to an exception of the application's code."""
        return not self.is_attempt_void and find_engine_error(error) is None

    def check_oversized_entries(self) -> None:
        """Fail a record that has ended and left a table entry too large for Kafka."""
        if not self.is_attempt_void and (failure := self.gate.oversized.pop_failure()):
            suspected, error = failure
            if suspected is not None:
                self._report_and_abort(suspected, error)
            mark_attempt_uncommittable(self.gate, StaleAttempt(str(error)))

    def on_missing_event_time(self, batch: InFlightBatch, agent: str) -> None:
        """Handle a record that has no event time. ``batch`` contains only that record."""
        self._handle_unreadable_record(batch, 0, agent, batch.run.untimed[batch.run.offsets[0]])

    def on_decode_error(
        self, channel: SubscribedTopic, batch: InFlightBatch, index: int, error: Exception
    ) -> None:
        """Apply the error policy to a record whose value cannot be decoded.

        Nothing has been sent or written for the record yet. So the record can be dead-lettered or
        skipped without aborting the transaction.
        """
        if batch.attempt_id is not self.gate.attempt_id:
            return  # a list of an aborted attempt; the record will be reprocessed
        error = explain_decode_error(channel, batch.run.values[index], error)
        self._handle_unreadable_record(batch, index, channel.cursor.owner, error)

    def _handle_unreadable_record(
        self, batch: InFlightBatch, index: int, agent: str, error: Exception
    ) -> None:
        if self.stores.has_damaged_store:  # A codec or a timestamp extractor may read a table.
            return
        offset = batch.run.offsets[index]
        text = self.dead_letters.store_error(batch.partition, offset, agent, error)
        failure = RecordFailure(
            batch.partition,
            Offset(offset),
            Offset(offset + 1),
            1,
            agent,
            FailureKind.DECODE,
            text.reason,
        )
        verdict = self.policy.handle_failure(failure)
        if isinstance(verdict, ApplyFailureActionNow):
            self.dead_letters.apply_failure_action(verdict.action, batch.run, index, agent)
        else:
            self._abort_attempt(batch.partition, batch.attempt_id, verdict)

    def on_agent_error(
        self, reader: StreamReader, error: BaseException, aborts: int | None = None
    ) -> None:
        """Handle an agent's exception. This may abort the transaction or stop the worker.

        ``aborts`` is the abort count (``self.aborts``) from when the agent instance started. If
        there has been another abort since, no record is blamed for the error. The instance is
        about to be replaced, and its records will be read again.
        """
        if self.stores.has_damaged_store:
            # Only an abort replaces the agent instance, and there is none between two epochs.
            is_replaced = aborts != self.aborts or self.gate.rejected or reader.get_in_flight()
            if not is_replaced:
                self.context.fail(error)
        elif not self.is_caused_by_record(error):
            self._handle_engine_error(reader, find_engine_error(error) or error)
        elif aborts in {None, self.aborts}:
            with self.stores.abandon_if_damaged():  # The search for missed entries reads it.
                self._attribute_error_to_record(reader, error)

    def _handle_engine_error(self, reader: StreamReader, error: BaseException) -> None:
        """Abort the transaction or stop the worker after an error that no record has caused."""
        if isinstance(error, StaleAttempt):
            self._on_stale_attempt_error(reader, error)
        elif isinstance(error, FATAL_ERRORS):
            self.context.fail(error)
        elif isinstance(error, ATTEMPT_ERRORS):
            self.inbox.on_send_rejected(error)
        elif self.gate.rejected is not None:
            self.inbox.on_send_rejected(self.gate.rejected)
        elif (held := reader.get_in_flight()) is not None:
            self._abort_for_outage(held.batch.attempt_id, error)
        elif any(each.in_progress and each.owner == reader.agent for each in self.gate.cursors):
            self._abort_for_outage(self.gate.attempt_id, error)
        else:
            self.context.fail(error)

    def try_skip_current_record(self, reader: StreamReader, error: Exception) -> RecordEvent | None:
        """Try to dead-letter or skip an agent's current record without aborting the transaction.

        Return the record on success. Otherwise return None; the caller must then raise ``error`` in
        the agent.
        """
        held = reader.get_in_flight()
        if held is None or not self.is_caused_by_record(error):
            return None
        fault = AgentRecordFailure(
            SuspectedFailureRecords(reader.agent, held.batch.attempt_id, held.culprits),
            held.record,
            error,
        )
        if not self.skipper.can_skip_without_abort(fault):
            return None
        self.skipper.skip_record(fault)
        return held.record

    def try_skip_rejected_rows(self, faults: Sequence[AgentRecordFailure]) -> bool:
        """Try to dead-letter or skip the input records whose output rows a sink rejected.

        This is all or nothing. Return True if every record was dead-lettered or skipped. If any
        record needs a retry or an abort instead, change nothing and return False.
        """
        can_end = bool(faults) and all(map(self.skipper.can_skip_without_abort, faults))
        for fault in faults if can_end else ():
            self.skipper.skip_record(fault)
        return can_end

    def on_row_rejected(self, suspected: SuspectedFailureRecords, error: RowsRefused) -> None:
        """Count a failure for an input record, because a sink rejected the record's row.

        The transaction is aborted, so that the record is reprocessed.
        """
        self._report_and_abort(suspected, error)

    def isolate_rejected_row_record(
        self, suspected: SuspectedFailureRecords, error: RowsRefused
    ) -> None:
        """Schedule an input record to be retried alone, because a sink rejected its row.

        The record may be valid: an earlier record may have written a bad value to a table, which
        then ended up in this record's row. So no failure is counted for the record.
        """
        self.policy.isolate_possibly_failing_record(build_record_failure(suspected, error))

    def _attribute_error_to_record(self, reader: StreamReader, error: BaseException) -> None:
        """Find the record that caused an agent's exception, and handle the failure."""
        record = current_record()
        # An aborted attempt may end before its agent sees the error of a task that it started.
        attempt_id = self.handled_at if record is None else self.gate.attempt_id
        if self._is_error_handled(error, attempt_id):
            return
        if record is not None and not record.acked:
            self._handle_record_error(reader, record, error)
            return
        self._mark_error_handled(error)
        gate = self.gate
        cursors = [c for c in gate.cursors if c.in_progress and c.owner == reader.agent]
        readers = [each for each, _ in list_in_flight_records(cursors)]
        if not cursors or (sum(c.in_progress for c in cursors) == 1 and len(readers) == 1):
            self._fail_in_flight_records(readers[0] if readers else reader, error)
            return
        # The agent reads its stream in several tasks, so the record must be found by bisection.
        self._suspect_all_epoch_records(cursors, error)

    def _suspect_all_epoch_records(
        self,
        cursors: Iterable[SubscriptionCursor],
        error: BaseException,
        kind: FailureKind | None = None,
    ) -> None:
        """Blame all records that ``cursors`` have read in this transaction, and abort it.

        The records are then retried in smaller and smaller groups, to find the record that fails.
        """
        committed = self.inbox.machine.committed_offsets
        for cursor in cursors:
            for partition in cursor.done:
                start, stop = committed[partition], cursor.get_reached_offset(partition)
                if start < stop:
                    is_alone = self.isolation.is_isolating_one_record(partition)
                    span = (stop - 1, stop, 1) if is_alone else (start, stop, max(2, stop - start))
                    culprits = FailureOffsetRange(partition, *span)
                    self._report_and_abort(
                        SuspectedFailureRecords(cursor.owner, self.gate.attempt_id, culprits),
                        error,
                        kind,
                    )

    def _handle_record_error(
        self, reader: StreamReader, record: RecordEvent, error: BaseException
    ) -> None:
        """Handle an exception that an agent raised while it processed ``record``.

        The transaction is aborted only if that cannot be avoided.
        """
        if self.skipper.try_repeat_in_turn(record):
            return
        held = identify_failure_suspects(record, reader)
        fault = AgentRecordFailure(narrow_to_failed_record(held, error), record, error)
        was_skipped = record.live is None
        can_restart = self.skipper.can_restart_actor(reader, record, held.culprits)
        self.await_missed_entries(fault)
        self._roll_back_effects(record, held, is_restarted_alone=can_restart)
        if can_restart and (was_skipped or self.skipper.can_skip_without_abort(fault)):
            if held.culprits.records > 1:
                self.skipper.requeue_batch_skipping_failed_record(fault, held.culprits)
            elif not was_skipped:
                self.skipper.skip_record(fault)
            self.skipper.restart_actor(record)
        elif can_restart and not was_skipped and self._can_retry_without_abort(fault):
            self._retry_without_abort(fault, record)
        elif was_skipped:
            # Its dead letter has the reason. Effects of the agent after that must not be committed.
            failure = build_record_failure(fault.suspected, error, FailureKind.REFUSED)
            self.policy.handle_failure(failure)
            self.back_off_partition(failure.partition)
            self._abort_attempt(failure.partition, fault.suspected.attempt_id, AbortAndRetry())
        else:
            self._blame_unless_misled(fault, record)

    def _can_retry_without_abort(self, fault: AgentRecordFailure) -> bool:
        # An epoch that must reach a suspect would retry the record without its backoff.
        is_before_suspect = self.isolation.is_reading_up_to_suspect(
            fault.suspected.culprits.partition
        )
        return not is_before_suspect and self.skipper.can_retry_without_abort(fault)

    def await_missed_entries(self, fault: AgentRecordFailure) -> None:
        """Report a failure that a missing table entry may have caused, unlike a lost connection."""
        suspected, record, error = fault
        if record and record.missed_lookups and not isinstance(error, ConnectionError):
            self.await_entries(record, build_record_failure(suspected, error))

    def _blame_unless_misled(self, fault: AgentRecordFailure, record: RecordEvent) -> None:
        """Report a failure, unless the record may have read the writes of a failed record.

        Those writes stay visible until the abort, which is then already under way.
        """
        number, attempt_id = record.batch.partition.number, fault.suspected.attempt_id
        if self._failed_writes.get(number) is not attempt_id:
            if attempt_id is self.gate.attempt_id and not record.has_no_sends_or_writes:
                self._failed_writes[number] = attempt_id
            self._report_and_abort(fault.suspected, fault.error)

    def _roll_back_effects(
        self, record: RecordEvent, held: SuspectedFailureRecords, *, is_restarted_alone: bool
    ) -> None:
        """Undo a failed record's writes and sends, so that the transaction need not be aborted.

        Nothing is undone unless all of these conditions hold:

        - A rollback point was taken for the record.
        - No other record can have caused the failure.
        - The agent instance can be restarted without an abort (``is_restarted_alone``).

        Agents normally take no rollback points. If the record wrote or sent anything, this method
        turns rollback points on for `_UNDO_S` seconds, so that the agent's next failures can be
        undone.
        """
        if record.has_no_sends_or_writes:
            return
        self.undo_until_s[held.agent] = env.monotonic() + _UNDO_S
        undo, is_suspect = (
            record.has_effects,
            held.culprits.partition in self.policy.partitions_with_failing_records,
        )
        if isinstance(undo, RecordUndoLog):
            is_single = held.culprits.records == 1 and record.live is True
            # For a suspected poison pill, `PoisonPillIsolator` has already counted this attempt.
            if is_restarted_alone and is_single and not is_suspect:
                undo.roll_back()
            undo.make_final()

    def _retry_without_abort(self, fault: AgentRecordFailure, record: RecordEvent) -> None:
        """Schedule the retry of a failed record that has not sent or written anything.

        The transaction stays open, and other partitions are processed in the meantime.
        """
        agent, partition = fault.suspected.agent, record.batch.partition
        at = self.isolation.inputs[partition]
        failed, at.fails_since_ms = at.failed, at.fails_since_ms or wall_ms()
        tried = failed[record.offset, agent] = failed.get((record.offset, agent), 0) + 1
        self._observe_failure(fault.suspected, fault.error)
        verdict = cast(
            "ApplyFailureActionNow | AbortAndRetry",
            self.on_failure_before_writes(fault.suspected, fault.error, None, tried),
        )
        if isinstance(verdict, ApplyFailureActionNow):
            del failed[record.offset, agent]
            at.fails_since_ms = None
            self.skipper.apply_failure_action(record, agent)
        elif verdict.stop_message is not None:
            self._abort_attempt(partition, record.batch.attempt_id, verdict)
            return
        else:
            cursor = record.channel.cursor
            alone = slice_record_run(record.batch.run, record.index, record.index + 1)
            cursor.requeue_unprocessed([InFlightBatch(alone, record.batch.attempt_id, readers=0)])
            if cursor.find_merge(partition) is None:  # A merge has its own order of readers.
                make_readers_wait_for_priority(partition, self.isolation.cursors(partition))
            cursor.paused.add(partition)
            cursor.taken.pop(partition, None)
            self.gate.targets.pop(partition, None)
            if partition in self.gate.limits:
                set_drain_limit(self.gate, partition)  # the epoch ends without the record
            self.isolation.pause_until_retry(cursor, partition, tried, verdict.after_s)
        self.skipper.restart_actor(record)

    def _on_stale_attempt_error(self, reader: StreamReader, error: StaleAttempt) -> None:
        """Handle a `StaleAttempt` error that an agent raised.

        Normally the agent was still working on a record of an aborted transaction, and the error
        is ignored.

        If the record belongs to the current transaction, ignoring the error would leave the record
        unfinished forever. This method then does one of two things:

        - If the transaction is already uncommittable, abort it.
        - Otherwise, stop the worker.
        """
        last = reader.last()
        if last is None or last.batch.attempt_id is not self.gate.attempt_id:
            return
        if self.gate.rejected is not None:
            self.inbox.on_send_rejected(self.gate.rejected)
            return
        # The worker must stop, because no agent would finish the record. The transaction would time
        # out and be reprocessed forever, and no error policy would apply.
        present = StaleAttempt(
            f"An operation of {reader.agent} was refused as work of an aborted attempt, although "
            f"the agent's record belongs to the current transaction: {error} The current "
            "transaction will not be committed. If the agent awaits a task that it started for an "
            "earlier record, await the task while processing that earlier record. Otherwise, "
            "report this as a bug in onceflow."
        )
        present.__cause__ = error
        self.context.fail(present)

    def on_reader_exit(
        self,
        cursor: SubscriptionCursor,
        reader: StreamReader,
        held: list[RecordEvent],
        acks: AckMode,
        task: asyncio.Task[Any] | None,
    ) -> None:
        """Handle the end of an ``async for`` loop over a stream, and its unfinished records.

        ``task`` is the asyncio task that started the loop, and ``held`` lists the last records
        that the loop received. What happens to these records depends on how the loop ended:

        - After ``break`` or ``return``, they count as finished, unless the agent acknowledges
          its records itself.
        - After a failure or cancellation, they are reprocessed. If an agent raised the
          exception, the agent reports the failure, so this method does not.
        """
        error = sys.exc_info()[1]
        unfinished = [event for event in held if not event.acked]
        # Python closes the generator in the same way after a break, an error and a cancellation.
        # Only the state of the task distinguishes them.
        if isinstance(error, GeneratorExit) and self._is_clean_exit(task):
            if acks is AckMode.AUTOMATIC:
                for event in unfinished:
                    self._acknowledge_after_exit(reader, event)
                return
            if reader.is_restarted:
                return  # The agent may acknowledge them yet.
        elif (failure := get_task_exception(task)) and cursor.owner and unfinished:
            # A task that the agent started to read: perhaps nothing else sees its error.
            self._on_reader_task_failed(reader, unfinished, failure)
            return
        elif error is None or (reader.is_restarted and not is_cancelled(task)):
            return
        if cursor.in_progress and (unfinished or len(cursor.readers) == 1):
            self._abort_for_exited_reader(reader)

    def _acknowledge_after_exit(self, reader: StreamReader, event: RecordEvent) -> None:
        """Finish a record whose agent has left its loop, and so cannot get an error any more."""
        try:
            event.ack()
        except Exception as error:  # noqa: BLE001 - loop root: a changed value cannot be stored
            self._on_reader_task_failed(reader, [event], error)

    def _is_clean_exit(self, task: asyncio.Task[Any] | None) -> bool:
        """Return whether an ``async for`` loop over a stream ended by ``break`` or ``return``.

        The stream's generator cannot detect this: Python closes it in the same way after a
        ``break``, an error or a cancellation. So this method examines ``task``, which ran the loop.
        The exit was clean if the task is still running, or has ended without an error. No exit is
        clean if the app has crashed.
        """
        if task is None or is_cancelled(task) or self.context.app.crashed:
            return False
        return not task.done() or task.exception() is None

    def _abort_for_outage(self, attempt_id: AttemptId, error: BaseException) -> None:
        """Abort the transaction because a required service is down. No record is blamed."""
        self.report_outage(error)
        self.inbox.post(ev.RecordFailed(attempt_id, REFUSED_BACKOFF_S))

    def report_outage(self, error: BaseException) -> None:
        """Log that Kafka or a sink is unavailable."""
        self.context.transient_errors.record(error)
        if isinstance(error, ParticipantUnavailable):
            log.warning(LogEvent.PARTICIPANT_UNAVAILABLE, operation="encode", error=str(error))
        else:
            log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(error))

    def _on_reader_task_failed(
        self, reader: StreamReader, held: list[RecordEvent], error: BaseException
    ) -> None:
        """Handle the failure of an asyncio task that an agent started to read its stream.

        ``held`` lists the records that the task had not finished.
        """
        attempt_id = self.gate.attempt_id
        if self._is_error_handled(error, attempt_id):
            return
        self._mark_error_handled(error)
        if not self.is_caused_by_record(error):
            self.on_agent_error(reader, error)
            return
        first, last = held[0], held[-1]
        culprits = FailureOffsetRange(
            first.batch.partition, first.offset, last.offset + 1, len(held)
        )
        suspected = SuspectedFailureRecords(reader.agent, first.batch.attempt_id, culprits)
        self.await_missed_entries(AgentRecordFailure(suspected, last, error))
        self._report_and_abort(suspected, error)

    def _mark_error_handled(self, error: BaseException) -> None:
        before = self.handled if self.handled_at is self.gate.attempt_id else []
        self.handled, self.handled_at = [*before, error], self.gate.attempt_id

    def _is_error_handled(self, error: BaseException, attempt_id: AttemptId | None) -> bool:
        """Return whether ``error`` was already handled in the transaction attempt ``attempt_id``.

        An exception group counts as handled if any exception in the group was handled.
        """
        parts = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        is_known = any(each is known for each in (error, *parts) for known in self.handled)
        return is_known and self.handled_at is attempt_id

    def _fail_in_flight_records(
        self, reader: StreamReader, error: BaseException, kind: FailureKind | None = None
    ) -> None:
        held = reader.get_in_flight()
        if held is None:
            log.error(
                LogEvent.RECORD_FAILED,
                agent=reader.agent,
                error=format_error(error, redact_text).reason,
            )
            self.context.fail(error)
            return
        suspected = SuspectedFailureRecords(reader.agent, held.batch.attempt_id, held.culprits)
        self.await_missed_entries(AgentRecordFailure(suspected, held.record, error))
        self._report_and_abort(suspected, error, kind)

    def _report_and_abort(
        self,
        suspected: SuspectedFailureRecords,
        error: BaseException,
        kind: FailureKind | None = None,
    ) -> str | None:
        """Report a failure to the retry policy, and abort the transaction.

        If the policy decides to stop the worker, return the message that explains why. Otherwise
        return None.
        """
        suspected = narrow_to_failed_record(suspected, error)
        _, attempt_id, culprits = suspected
        if attempt_id is not self.gate.attempt_id or self.stores.has_damaged_store:
            return None
        self._observe_failure(suspected, error)
        failure = self._report_failure(suspected, error, kind)
        verdict = self.policy.handle_failure(failure)
        if failure.agent in self.policy.get_exhausted_records(culprits.partition).get(
            failure.offset, ()
        ):
            self.back_off_partition(culprits.partition)
        if isinstance(verdict, ApplyFailureActionNow):
            message = (
                "only records that cannot be deserialized are dead-lettered or skipped immediately"
            )
            raise TypeError(message)
        self._abort_attempt(culprits.partition, attempt_id, verdict)
        return verdict.stop_message

    def _observe_failure(self, suspected: SuspectedFailureRecords, error: BaseException) -> None:
        if observer := CallObserver.create(self.policy, suspected.agent, is_loop=True):
            observer.fail_records(suspected.culprits, error)

    def _report_failure(
        self, suspected: SuspectedFailureRecords, error: BaseException, kind: FailureKind | None
    ) -> RecordFailure:
        """Log and count a failure, and return a `RecordFailure` to pass to the retry policy."""
        for each in [each for each in self.gate.cursors if each.owner == suspected.agent]:
            prioritize_reader(each)
        text = self.dead_letters.report_failure(suspected, error)
        self.context.transient_errors.record(error)
        return build_record_failure(suspected, error, kind, text.reason)

    def try_excuse_failed_call(self, error: BaseException) -> bool:
        """Return whether an async call has met an outage, and is repeated without being counted."""
        cause = find_engine_error(error)
        is_excused = is_outage(cause) or self.stores.has_damaged_store
        if is_excused:
            self.report_outage(cause or error)
        return is_excused

    def on_failure_before_writes(
        self,
        suspected: SuspectedFailureRecords,
        error: BaseException,
        kind: FailureKind | None,
        tried: int,
    ) -> ApplyFailureActionNow | AbortAndRetry | None:
        """Decide what happens to a record that failed before it wrote or sent anything.

        ``tried`` is the number of times that the record has failed.

        Returns:
            - `ApplyFailureActionNow` to dead-letter or skip the record.
            - `AbortAndRetry` to retry the record or to stop the worker. Despite the name, the
              retry needs no abort, because the record has no effects to undo.
            - None if the error is fatal. This method has then already stopped the worker.
        """
        if isinstance(cause := find_engine_error(error), FATAL_ERRORS):
            self.context.fail(cause)
            return None
        return self.policy.handle_failure_without_side_effects(
            self._report_failure(suspected, error, kind), tried
        )

    def _abort_attempt(
        self, partition: Partition, attempt_id: AttemptId, verdict: AbortAndRetry
    ) -> None:
        self.isolation.delay_retry(partition, verdict.after_s)
        self.inbox.post(ev.RecordFailed(attempt_id, 0.0, verdict.stop_message))

    def on_commit_wait_started(self) -> None:
        """Remember which records the agents are still processing when a commit begins.

        If the commit times out, this list helps to identify the record that blocked the commit.
        """
        self.at_closing = {}
        self._sample_in_flight()
        if self._resample_timer is not None:
            self._resample_timer.cancel()
        after_s = min(WATCH_S, self.context.settings.record_timeout_s / 4)
        self._resample_timer = asyncio.get_running_loop().call_later(
            after_s, self._sample_in_flight
        )

    def _sample_in_flight(self) -> None:
        for cursor in [each for each in self.gate.cursors if each.readers]:
            in_flight = [held for _, held in list_in_flight_records([cursor])]
            self.at_closing.setdefault(cursor, []).extend(in_flight)

    def _find_timeout_error(self, held: DeliveredRecords) -> Exception | None:
        """Return an error if the records were in progress for nearly the whole wait of a commit.

        Merged agents take turns on a record, so their times add up. If they had no other work,
        smaller transactions cannot help.
        """
        timeout_s, partition = self.context.settings.record_timeout_s, held.culprits.partition
        if any(held in each for each in self.at_closing.values()):
            return build_timeout_error(timeout_s)
        cursors = self.isolation.cursors(partition)
        if not all(each in self.at_closing and each.find_merge(partition) for each in cursors):
            return None
        begun = {each.culprits for cursor in cursors for each in self.at_closing[cursor]}
        if begun != {held.culprits}:
            return None
        return build_merged_timeout_error(timeout_s, [each.owner for each in cursors])

    def on_commit_wait_timeout(self, commit_epoch: CommitEpoch) -> None:
        """Abort the transaction, because a commit has waited too long for the agents.

        Before a commit, the agents must finish their records. If one record held up the commit,
        that record counts as failed. No record is blamed while Kafka is unavailable.
        """
        # While Kafka is unavailable, no record is blamed: its agent may be waiting for a topic or a
        # query.
        if self.waits_for_kafka():
            self._log_commit_wait_timeout()
            self.inbox.post(ev.DrainTimedOut(commit_epoch))
            return
        for reader, held in list_in_flight_records(self.gate.cursors):
            if error := self._find_timeout_error(held):
                self._fail_in_flight_records(reader, error, FailureKind.TOO_SLOW)
                return
        timeout_s = self.context.settings.record_timeout_s
        unacknowledged = self.gate.find_unacknowledged_record()
        if unacknowledged is not None:
            self._report_and_abort(
                unacknowledged, build_missing_ack_error(timeout_s), FailureKind.TOO_SLOW
            )
            return
        if untracked := [each for each in self.gate.cursors if has_untracked_records(each)]:
            self._suspect_all_epoch_records(
                untracked, build_timeout_error(timeout_s), FailureKind.TOO_SLOW
            )
            return
        self._log_commit_wait_timeout()
        # One agent was too far behind the other agents, so reprocess in smaller batches.
        self.gate.pacer.slow_down(self.isolation.inputs.busy)
        blockers = {each.owner for each in self.gate.list_commit_blockers()}
        for each in self.gate.cursors:
            each.has_delayed_commit = each.owner in blockers and not each.readers
        self.isolation.shrink_epochs()
        self.inbox.post(ev.DrainTimedOut(commit_epoch))

    def _log_commit_wait_timeout(self) -> None:
        for blocker in self.gate.list_commit_blockers():
            log.warning(
                LogEvent.EPOCH_ABORTED,
                agent=blocker.owner,
                records_in_progress=blocker.in_progress,
                positions={
                    f"{p.topic}-{p.number}": {"read_up_to": position, "wanted": wanted}
                    for p, (position, wanted) in blocker.behind.items()
                },
                error="the records in flight did not finish within "
                f"record_timeout_s={self.context.settings.record_timeout_s}",
                meaning="the transaction is aborted; its records will be reprocessed, in smaller "
                "runs if several agents read the same topic",
                action="if this repeats, find out what blocks these agents, or increase "
                "record_timeout_s",
            )

    def _abort_for_exited_reader(self, reader: StreamReader) -> None:
        """Abort the transaction, because a loop over a stream ended with unfinished records.

        The records are reprocessed by the next loop over the stream, or after a restart.
        """
        if not self.inbox.is_running or self.inbox.stopped.is_set():
            return
        last = reader.last()
        at: dict[str, Any] = {}
        if last is not None:
            partition, offset, *_ = last.culprits
            at = {"topic": partition.topic, "partition": partition.number, "offset": offset}
        log.warning(
            LogEvent.EPOCH_ABORTED,
            agent=reader.agent,
            **at,
            error="an agent failed or was cancelled while processing a record",
            meaning="the transaction is aborted, and the record will be reprocessed",
        )
        attempt_id = self.gate.attempt_id
        self.inbox.post(ev.RecordFailed(attempt_id, 0.0, None))

    def on_epoch_results_failed(self, error: RecordError) -> None:
        """Log and count a failure to compute a transaction's results, such as an overflowing sum.

        No single input record caused the error, so there is no record to skip. The whole
        transaction is retried instead. If ``retries_max`` retries in a row fail too, this method
        stops the worker.
        """
        if self.stores.has_damaged_store:
            return
        log.error(
            LogEvent.RECORD_FAILED, commit_epoch=self.inbox.machine.commit_epoch, error=str(error)
        )
        self.seals_failed += 1
        # Every retry would fail in the same way, and block the worker silently.
        if self.seals_failed > self.context.settings.retries_max:
            self.context.fail(error)

    def bisect_suspect_records(
        self, suspects: list[SuspectedFailureRecords], error: OnceflowError
    ) -> str | None:
        """Abort, and retry the suspected records in smaller groups to find the bad record.

        Return the error message if the retry policy decides to stop the worker, otherwise None.
        """
        by_partition: dict[Partition, list[SuspectedFailureRecords]] = {}
        for each in suspects:
            by_partition.setdefault(each.culprits.partition, []).append(each)
        records = sum(each.records for each in {each.culprits for each in suspects})
        stop_message = None
        for found in by_partition.values():
            last = found[-1]
            blamed = last.culprits
            if records > 1:
                # Never a single record while another may be the culprit: it would be dead-lettered
                # or skipped.
                count = sum(each.records for each in {each.culprits for each in found})
                end_offset = max(each.culprits.end_offset for each in found)
                start = min(each.culprits.offset for each in found)
                blamed = FailureOffsetRange(blamed.partition, start, end_offset, max(2, count))
            stop_message = (
                self._report_and_abort(last._replace(culprits=blamed), error) or stop_message
            )
        return stop_message

    def check_timeouts(self) -> None:
        """Fail records that exceed the processing timeout. Called about once a second."""
        now_s = env.monotonic()
        timeout_s = self.context.settings.record_timeout_s
        seen: dict[int, _InFlightRecordsSnapshot] = {}
        for reader, held in list_in_flight_records(self.gate.cursors):
            before = self.watched.get(id(reader))
            if before is None or before.held != held or self.waits_for_kafka():
                seen[id(reader)] = _InFlightRecordsSnapshot(held, now_s)
            elif now_s - before.since_s > timeout_s:
                # Always an abort: it is the only way to stop an actor that is still running.
                self._fail_in_flight_records(
                    reader, build_timeout_error(timeout_s), FailureKind.TOO_SLOW
                )
            else:
                seen[id(reader)] = before
        self.watched = seen

    def on_abort(self, ended: EpochEnded) -> None:
        """Increment ``aborts``, the count of aborted transactions."""
        del ended
        self.aborts += 1
        self.policy.cancel_loop_calls(env.monotonic())

    def on_commit(self, ended: EpochEnded) -> None:
        """Discard the failure state of records that are now committed."""
        self.seals_failed = 0
        for at in [at for at in ended.inputs if at.failed]:
            committed = ended.offsets.get(at.partition, MIN_OFFSET)
            for offset, agent in [each for each in at.failed if each[0] < committed]:
                del at.failed[offset, agent]
                at.fails_since_ms = None
                self.policy.on_retry_succeeded(agent)
        self.policy.cancel_loop_calls(env.monotonic())
        self.policy.forget_transient_failures(ended.offsets)
        if not self.policy.has_no_pending_failures:
            self.policy.on_commit(ended.offsets, self.inbox.machine.committed_attempts)
        if self.policy.has_no_pending_failures:
            self.dead_letters.errors.clear()
        else:  # One record may be retried for days, while any number of others fail.
            self.dead_letters.forget_errors(ended.offsets)

    def on_client_error(self, error: BaseException) -> None:
        """Log a transient error of the Kafka client, or stop the worker for any other error."""
        if isinstance(error, TransactionAborted) or self.context.transient_errors.is_transient(
            error
        ):
            self.report_outage(error)
        else:
            self.context.fail(error)
