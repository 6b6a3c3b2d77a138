"""Handles records that cannot be processed: retry alone, dead-letter, skip, or stop the worker.

`decisions.error_policy` decides. This module reports failures to it, and aborts the epoch
accordingly. `isolation` tries a suspect record alone, and `dead_letters` ends it. While a record
waits for its next attempt, only its partition is held back: otherwise it would delay all others by
up to 5 s.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from onceflow.decisions.commit import events as ev
from onceflow.decisions.error_policy import (
    WITHOUT_END,
    Ending,
    EndNow,
    Failure,
    FailureKind,
    FailureOptions,
    FailurePolicy,
    Replay,
    without_retries,
)
from onceflow.engine.clients.context import Context, wall_ms
from onceflow.engine.execution.batch_slicing import part_of
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded, Inbox
from onceflow.engine.execution.event import RecordEvent, current_record, suspected
from onceflow.engine.execution.gate import Cursor, Gate, limit
from onceflow.engine.execution.reader_lockstep import go_first, order, too_long
from onceflow.engine.execution.savepoints import Undo
from onceflow.engine.execution.stream_reader import (
    Acks,
    Batch,
    Blamed,
    HandedOut,
    Reader,
    Suspected,
)
from onceflow.engine.execution.subscription import Subscription, explained
from onceflow.engine.failures.poison_pill_search import Isolation
from onceflow.engine.failures.skip_without_abort import EndingHere, Fault, failure_of, narrowed
from onceflow.environment import env
from onceflow.errors import (
    ConfigError,
    DataAtRisk,
    Fenced,
    InvariantViolation,
    OnceflowError,
    OutcomeUnknown,
    RecordError,
    RowsRefused,
    StaleAttempt,
    TransactionAborted,
    Unreachable,
)
from onceflow.ids import CommitEpoch, Offset, Partition, Stamp
from onceflow.limits import REFUSED_BACKOFF_S, RETRY_BACKOFF_S_MAX, WATCH_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.redaction import redact_text
from onceflow.safe_text import text_of
from onceflow.settings import OnError, Settings

if TYPE_CHECKING:
    from onceflow.engine.failures.dead_letters import DeadLetters

log = EventLogger(__name__)

_NOT_THE_RECORD = (ConfigError, DataAtRisk, InvariantViolation)
"""Errors that no replay can change and no record is to blame for: the worker stops."""

_OF_THE_ATTEMPT = (StaleAttempt, TransactionAborted, OutcomeUnknown, Fenced)
"""Errors that end an attempt; its records are processed again."""

_UNDO_S = 60.0
"""How long an agent's records take savepoints after one of them has failed with effects."""


def options_of(
    settings: Settings,
    policy: OnError | None = None,
    retries_max: int | None = None,
    backoff_ms: int | None = None,
) -> FailureOptions:
    """Return how failures of an agent are handled: as it says itself, or as the settings say."""
    on_error = policy or settings.on_error
    retries_max = settings.retries_max if retries_max is None else retries_max
    backoff_ms = settings.retry_backoff_ms if backoff_ms is None else backoff_ms
    retrying = FailureOptions(
        ending=Ending(settings.on_retries_exhausted.value),
        retries_max=WITHOUT_END if on_error is OnError.WAIT else retries_max,
        backoff_s=backoff_ms / 1000,
        backoff_s_max=max(RETRY_BACKOFF_S_MAX, backoff_ms / 1000),
    )
    if on_error in {OnError.RETRY, OnError.WAIT}:
        return retrying
    return without_retries(
        FailureOptions(ending=Ending(on_error.value), backoff_s=retrying.backoff_s)
    )


class _Watched(NamedTuple):
    held: HandedOut
    since_s: float


@dataclass(eq=False)
class Failures(EndsWithEpoch):
    """Handles the failing records of one worker.

    Fields:
        watched: per reader the records that it had in hand at the last `watch`.
        at_closing: records that were in hand when the gate closed last.
        handled, handled_at: the last errors of tasks that agents started, and their attempt. The
            agent and its task may both report the same error.
        undo_until_s: per agent, until when its records take savepoints, on the monotonic clock.
        aborts: how many attempts were aborted.
        seals_failed: seals that failed in a row; 0 again after a commit.
        let_rest: holds a partition back for a while, after one of its records has cost an attempt.
        waits_for_kafka: returns whether Kafka may be the reason why a record takes long.
    """

    context: Context
    gate: Gate
    inbox: Inbox
    policy: FailurePolicy
    letters: DeadLetters
    isolation: Isolation
    let_rest: Callable[[Partition], None]
    waits_for_kafka: Callable[[], bool]

    def __post_init__(self) -> None:
        self.watched: dict[int, _Watched] = {}
        self.at_closing: list[HandedOut] = []
        self._second_look: asyncio.TimerHandle | None = None
        self.aborts = 0
        self.handled: list[BaseException] = []
        self.handled_at: Stamp | None = None
        self.undo_until_s: dict[str, float] = {}
        self.seals_failed = 0
        self.here = EndingHere(self.context, self.gate, self.inbox, self.policy, self.letters)
        self.gate.untimed = self._untimed

    def _untimed(self, batch: Batch, agent: str) -> None:
        """Handle the only record of a batch, which has no event time."""
        self._unreadable(batch, 0, agent, batch.run.untimed[batch.run.offsets[0]])

    def undecodable(
        self, channel: Subscription, batch: Batch, index: int, error: Exception
    ) -> None:
        """Handle a record whose value cannot be decoded; it has had no effects."""
        if batch.stamp is not self.gate.stamp:
            return  # a list of an aborted attempt; the replay comes to the record again
        error = explained(channel, batch.run.values[index], error)
        self._unreadable(batch, index, channel.cursor.owner, error)

    def _unreadable(self, batch: Batch, index: int, agent: str, error: Exception) -> None:
        offset = batch.run.offsets[index]
        text = self.letters.remember(batch.partition, offset, agent, error)
        failure = Failure(
            batch.partition,
            Offset(offset),
            Offset(offset + 1),
            1,
            agent,
            FailureKind.DECODE,
            text.reason,
        )
        verdict = self.policy.record_failed(failure)
        if isinstance(verdict, EndNow):
            self.letters.end(verdict.ending, batch.run, index, agent)
        else:
            self._abort(batch.partition, batch.stamp, verdict)

    def failed(self, reader: Reader, error: BaseException, aborts: int | None = None) -> None:
        """Blame a record, abort the attempt or stop the worker, because an agent raised.

        ``aborts`` is the number of aborts before the actor began. After a further one no record is
        blamed: the actor is about to be replaced, and its records are read again.
        """
        if isinstance(error, StaleAttempt):
            self._refused(reader, error)
            return
        if isinstance(error, _OF_THE_ATTEMPT):
            self.inbox.refused(error)
            return
        if isinstance(error, _NOT_THE_RECORD):
            self.context.fail(error)
            return
        if isinstance(error, Unreachable) and (held := reader.in_hand()) is not None:
            self._replay_later(held.batch.stamp, error)
            return
        if aborts in {None, self.aborts}:
            self._blame_raised(reader, error)

    def refused(self, reader: Reader, error: Exception) -> RecordEvent | None:
        """Return the record that a reader has in hand, if it could be ended at once for an error.

        The reader goes on. Else the error is to be raised in the agent.
        """
        held = reader.in_hand()
        if held is None or isinstance(error, (*_NOT_THE_RECORD, *_OF_THE_ATTEMPT, Unreachable)):
            return None
        fault = Fault(Suspected(reader.agent, held.batch.stamp, held.blamed), held.record, error)
        if not self.here.can_end(fault):
            return None
        self.here.end(fault)
        return held.record

    def refused_rows(self, faults: Sequence[Fault]) -> bool:
        """End the records of refused rows, all or none; return whether it did."""
        can_end = bool(faults) and all(map(self.here.can_end, faults))
        for fault in faults if can_end else ():
            self.here.end(fault)
        return can_end

    def row_refused(self, suspected: Suspected, error: RowsRefused) -> None:
        """Blame the record of a row that a sink refused; it is processed again."""
        self._handle(suspected, error)

    def row_doubted(self, suspected: Suspected, error: RowsRefused) -> None:
        """Let the record of a refused row be tried alone: another one may have caused that."""
        self.policy.doubted(failure_of(suspected, error))

    def _blame_raised(self, reader: Reader, error: BaseException) -> None:
        """Blame the record on which an agent raised.

        The context of the agent's task names it, unless the agent reads in several tasks. In that
        case all that it read in this epoch is tried again in parts, until one record is left.
        """
        record = current_record()
        # An aborted attempt may end before its agent sees the error of a task that it started.
        stamp = self.handled_at if record is None else self.gate.stamp
        if self._is_handled(error, stamp):
            return
        if record is not None and not record.acked:
            self._blame_record(reader, record, error)
            return
        self._note_handled(error)
        gate = self.gate
        cursors = [c for c in gate.cursors if c.in_progress and c.owner == reader.agent]
        readers = [each for each, _ in working(cursors)]
        if not cursors or (sum(c.in_progress for c in cursors) == 1 and len(readers) == 1):
            self._blame(readers[0] if readers else reader, error)
            return
        self._blame_all_read(cursors, error)

    def _blame_all_read(
        self, cursors: Iterable[Cursor], error: BaseException, kind: FailureKind | None = None
    ) -> None:
        """Blame all that these cursors have read in this epoch, so that it is retried in parts."""
        committed = self.inbox.machine.committed_offsets
        for cursor in cursors:
            for partition in cursor.done:
                start, stop = committed[partition], cursor.position(partition) or 0
                if start < stop:
                    blamed = Blamed(partition, start, stop, max(2, stop - start))
                    self._handle(Suspected(cursor.owner, self.gate.stamp, blamed), error, kind)

    def _blame_record(self, reader: Reader, record: RecordEvent, error: BaseException) -> None:
        """Blame the record that an agent was processing when it raised."""
        held = suspected(record, reader)
        fault = Fault(narrowed(held, error), record, error)
        was_given_up = record.live is None
        can_go_on = self.here.can_go_on(reader, record, held.blamed)
        self._undo(record, held, is_restarted_alone=can_go_on)
        if can_go_on and (was_given_up or self.here.can_end(fault)):
            if held.blamed.records > 1:
                self.here.leave_out(fault, held.blamed)
            elif not was_given_up:
                self.here.end(fault)
            self.here.go_on(record)
        elif can_go_on and not was_given_up and self.here.can_wait(fault):
            self._try_again(fault, record)
        elif was_given_up:
            # Its dead letter has the reason. Effects of the agent after that must not be committed.
            failure = failure_of(fault.suspected, error, FailureKind.REFUSED)
            self.policy.record_failed(failure)
            self.let_rest(failure.partition)
            self._abort(failure.partition, fault.suspected.stamp, Replay())
        else:
            self._handle(fault.suspected, error)

    def _undo(self, record: RecordEvent, held: Suspected, *, is_restarted_alone: bool) -> None:
        """Take back the effects of a record that failed, if that spares the epoch its abort.

        A suspect is left to `Isolation`, which has counted its attempt.
        """
        if record.is_untouched:
            return
        self.undo_until_s[held.agent] = env.monotonic() + _UNDO_S
        undo, is_suspect = record.has_effects, held.blamed.partition in self.policy.suspected
        if isinstance(undo, Undo):
            is_single = held.blamed.records == 1 and record.live is True
            if is_restarted_alone and is_single and not is_suspect:
                undo.roll_back()
            undo.keep()

    def _try_again(self, fault: Fault, record: RecordEvent) -> None:
        """Let a record without effects wait for its next attempt, while all others go on."""
        agent, partition = fault.suspected.agent, record.batch.partition
        at = self.isolation.inputs[partition]
        failed, at.fails_since_ms = at.failed, at.fails_since_ms or wall_ms()
        tried = failed[record.offset, agent] = failed.get((record.offset, agent), 0) + 1
        verdict = cast(
            "EndNow | Replay", self.untouched_failed(fault.suspected, fault.error, None, tried)
        )
        if isinstance(verdict, EndNow):
            del failed[record.offset, agent]
            at.fails_since_ms = None
            self.here.leave(record, agent)
        elif verdict.stop_message is not None:
            self._abort(partition, record.batch.stamp, verdict)
            return
        else:
            cursor = record.channel.cursor
            alone = part_of(record.batch.run, record.index, record.index + 1)
            cursor.give_back([Batch(alone, record.batch.stamp, readers=0)])
            order(partition, self.isolation.cursors(partition))
            cursor.resting.add(partition)
            cursor.taken.pop(partition, None)
            self.gate.targets.pop(partition, None)
            if partition in self.gate.limits:
                limit(self.gate, partition)  # the epoch ends without the record
            self.isolation.rest(cursor, partition, tried, verdict.after_s)
        self.here.go_on(record)

    def _refused(self, reader: Reader, error: StaleAttempt) -> None:
        """Ignore the error if the agent worked for an aborted attempt; else stop the worker.

        The record of a present attempt would stay in progress without a reader: its epoch would
        time out and be replayed for ever, and no policy would apply.
        """
        last = reader.last()
        if last is None or last.batch.stamp is not self.gate.stamp:
            return
        if self.gate.rejected is error:
            self.inbox.refused(error)
            return
        present = StaleAttempt(
            f"An operation of {reader.agent} was refused as work of an aborted attempt, although "
            f"the agent's record belongs to the current transaction: {error} The current "
            "transaction will not be committed. If the agent awaits a task that it started for an "
            "earlier record, await the task while processing that earlier record. Otherwise, "
            "report this as a bug in onceflow."
        )
        present.__cause__ = error
        self.context.fail(present)

    def reader_left(
        self,
        cursor: Cursor,
        reader: Reader,
        held: list[RecordEvent],
        acks: Acks,
        task: asyncio.Task[Any] | None,
    ) -> None:
        """Finish or give up the records of a reader that leaves; called while its iteration ends.

        A reader that leaves on purpose (``break``, ``return``) has finished its records. If it
        failed or was cancelled, the open epoch is aborted and they are processed again. Python
        closes the generator alike in both cases; the state of the reader's task tells them apart.
        An agent that raised reports the failure itself.

        ``held`` are the records handed out last. ``task`` began this iteration; others may read the
        same stream.
        """
        error = sys.exc_info()[1]
        unfinished = [event for event in held if not event.acked]
        if isinstance(error, GeneratorExit) and self._left_on_purpose(task):
            if acks is Acks.OF_STREAM:
                for event in unfinished:
                    event.ack()
                return
            if reader.is_restarted:
                return  # The agent may acknowledge them yet.
        elif (failure := _failure_of(task)) and cursor.owner and unfinished:
            # A task that the agent started to read: perhaps nothing else sees its error.
            self._reader_failed(reader, unfinished, failure)
            return
        elif error is None or (reader.is_restarted and not _is_cancelled(task)):
            return
        if cursor.in_progress and (unfinished or len(cursor.readers) == 1):
            self._abandoned(reader)

    def _left_on_purpose(self, task: asyncio.Task[Any] | None) -> bool:
        """Return whether the reader's task goes on, or ended, without an error."""
        if task is None or _is_cancelled(task) or self.context.app.crashed:
            return False
        return not task.done() or task.exception() is None

    def _replay_later(self, stamp: Stamp, error: Unreachable) -> None:
        """Abort the attempt without blaming a record, because a service of the engine is down."""
        self.client_failed(error)
        self.inbox.post(ev.RecordFailed(stamp, REFUSED_BACKOFF_S))

    def _reader_failed(self, reader: Reader, held: list[RecordEvent], error: BaseException) -> None:
        """Handle a task that an agent started, and that failed while it held records."""
        stamp = self.gate.stamp
        if self._is_handled(error, stamp):
            return
        self._note_handled(error)
        if isinstance(error, (*_NOT_THE_RECORD, *_OF_THE_ATTEMPT)):
            self.failed(reader, error)
            return
        if isinstance(error, Unreachable):
            self._replay_later(held[0].batch.stamp, error)
            return
        first, last = held[0], held[-1]
        blamed = Blamed(first.batch.partition, first.offset, last.offset + 1, len(held))
        self._handle(Suspected(reader.agent, first.batch.stamp, blamed), error)

    def _note_handled(self, error: BaseException) -> None:
        before = self.handled if self.handled_at is self.gate.stamp else []
        self.handled, self.handled_at = [*before, error], self.gate.stamp

    def _is_handled(self, error: BaseException, stamp: Stamp | None) -> bool:
        """Return whether an error, or one of its group, was handled in this attempt."""
        parts = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        is_known = any(each is known for each in (error, *parts) for known in self.handled)
        return is_known and self.handled_at is stamp

    def _blame(self, reader: Reader, error: BaseException, kind: FailureKind | None = None) -> None:
        held = reader.in_hand()
        if held is None:
            log.error(
                LogEvent.RECORD_FAILED, agent=reader.agent, error=text_of(error, redact_text).reason
            )
            self.context.fail(error)
            return
        self._handle(Suspected(reader.agent, held.batch.stamp, held.blamed), error, kind)

    def _handle(
        self, suspected: Suspected, error: BaseException, kind: FailureKind | None = None
    ) -> str | None:
        """Log a failure and abort by the policy; return why the worker then stops, or None."""
        suspected = narrowed(suspected, error)
        _, stamp, blamed = suspected
        if stamp is not self.gate.stamp:
            return None
        failure = self._noted(suspected, error, kind)
        verdict = self.policy.record_failed(failure)
        if failure.agent in self.policy.given_up(blamed.partition).get(failure.offset, ()):
            self.let_rest(blamed.partition)
        if isinstance(verdict, EndNow):
            message = (
                "only records that cannot be deserialized are dead-lettered or skipped immediately"
            )
            raise TypeError(message)
        self._abort(blamed.partition, stamp, verdict)
        return verdict.stop_message

    def _noted(
        self, suspected: Suspected, error: BaseException, kind: FailureKind | None
    ) -> Failure:
        """Log and count a failure; return it for the policy."""
        for each in [each for each in self.gate.cursors if each.owner == suspected.agent]:
            go_first(each)
        text = self.letters.failed(suspected, error)
        self.context.trouble.note(error)
        return failure_of(suspected, error, kind, text.reason)

    def untouched_failed(
        self, suspected: Suspected, error: BaseException, kind: FailureKind | None, tried: int
    ) -> EndNow | Replay | None:
        """Handle the failure of a record without effects; None if the worker ends.

        ``tried`` counts its failed attempts, or the failed calls ahead of its agent.
        """
        if isinstance(error, _NOT_THE_RECORD):
            self.context.fail(error)
            return None
        return self.policy.untouched_failed(self._noted(suspected, error, kind), tried)

    def _abort(self, partition: Partition, stamp: Stamp, verdict: Replay) -> None:
        self.isolation.wait(partition, verdict.after_s)
        self.inbox.post(ev.RecordFailed(stamp, 0.0, verdict.stop_message))

    def draining(self) -> None:
        """Note which records are in flight when the gate closes, and shortly afterwards."""
        self.at_closing = []
        self._note_in_flight()
        if self._second_look is not None:
            self._second_look.cancel()
        after_s = min(WATCH_S, self.context.settings.record_bound_s / 4)
        self._second_look = asyncio.get_running_loop().call_later(after_s, self._note_in_flight)

    def _note_in_flight(self) -> None:
        self.at_closing += [held for _, held in working(self.gate.cursors)]

    def overdue(self, commit_epoch: CommitEpoch) -> None:
        """Handle a drain that took longer than the record bound.

        The record to blame was in flight for nearly all of that time, or a ``noack()`` stream's
        reader never acknowledged it. If there is none, a reader had too much to read until it
        reached the others' position; the attempt is then replayed in smaller pieces. No record is
        to blame while Kafka does not answer, because it may be waiting for a topic or a query.
        """
        if self.waits_for_kafka():
            self._log_overdue()
            self.inbox.post(ev.DrainTimedOut(commit_epoch))
            return
        for reader, held in working(self.gate.cursors):
            if held in self.at_closing:
                self._blame(reader, self._too_slow(), FailureKind.TOO_SLOW)
                return
        unacknowledged = self.gate.unacknowledged()
        if unacknowledged is not None:
            self._handle(unacknowledged, self._never_acknowledged(), FailureKind.TOO_SLOW)
            return
        if untracked := [each for each in self.gate.cursors if _has_untracked_records(each)]:
            self._blame_all_read(untracked, self._too_slow(), FailureKind.TOO_SLOW)
            return
        self._log_overdue()
        too_long(self.isolation.inputs.busy)
        self.inbox.post(ev.DrainTimedOut(commit_epoch))

    def _log_overdue(self) -> None:
        for waited in self.gate.waited_for():
            log.warning(
                LogEvent.EPOCH_ABORTED,
                agent=waited.owner,
                records_in_progress=waited.in_progress,
                positions={
                    f"{p.topic}-{p.number}": {"read_up_to": position, "wanted": wanted}
                    for p, (position, wanted) in waited.behind.items()
                },
                error="the records in flight did not finish within "
                f"record_bound_s={self.context.settings.record_bound_s}",
                meaning="the transaction is aborted; its records will be reprocessed, in smaller "
                "runs if several agents read the same topic",
                action="if this repeats, find out what blocks these agents, or increase "
                "record_bound_s",
            )

    def _never_acknowledged(self) -> Exception:
        return TimeoutError(
            "a record from a noack() stream was not acknowledged within "
            f"record_bound_s={self.context.settings.record_bound_s} after a commit became due. The "
            "transaction is aborted and its records will be reprocessed. Call event.ack() for each "
            "record without waiting for later records, which are delivered only after the commit."
        )

    def _too_slow(self) -> Exception:
        return TimeoutError(
            f"the record took longer than record_bound_s={self.context.settings.record_bound_s} "
            "(the processing timeout). The transaction is aborted, its output is discarded, and "
            "its records will be reprocessed. Increase the setting or make the agent faster. An "
            "agent must not wait for later records of another stream or for the results of its own "
            "sends, because they arrive only after the current record has finished."
        )

    def _abandoned(self, reader: Reader) -> None:
        """Abort the attempt, because a reader ended before it had finished its records.

        They are processed again by its successor, or after the next start. Does nothing once the
        epochs have stopped.
        """
        if not self.inbox.is_running or self.inbox.stopped.is_set():
            return
        last = reader.last()
        at: dict[str, Any] = {}
        if last is not None:
            partition, offset, *_ = last.blamed
            at = {"topic": partition.topic, "partition": partition.number, "offset": offset}
        log.warning(
            LogEvent.EPOCH_ABORTED,
            agent=reader.agent,
            **at,
            error="an agent failed or was cancelled while processing a record",
            meaning="the transaction is aborted, and the record will be reprocessed",
        )
        stamp = self.gate.stamp
        self.inbox.post(ev.RecordFailed(stamp, 0.0, None))

    def seal_failed(self, error: RecordError) -> None:
        """Handle changes that cannot be sealed; no single record is known to be to blame.

        A sum exceeds 64 bits, or a window's callback raised. The same records fail again at each
        replay; after ``retries_max`` of them the worker stops, so that nothing blocks silently.
        """
        log.error(
            LogEvent.RECORD_FAILED, commit_epoch=self.inbox.machine.commit_epoch, error=str(error)
        )
        self.seals_failed += 1
        if self.seals_failed > self.context.settings.retries_max:
            self.context.fail(error)

    def retry_in_parts(self, suspects: list[Suspected], error: OnceflowError) -> str | None:
        """Try suspects again in parts, to find the record to blame; return as `_handle` does."""
        by_partition: dict[Partition, list[Suspected]] = {}
        for each in suspects:
            by_partition.setdefault(each.blamed.partition, []).append(each)
        records = sum(each.records for each in {each.blamed for each in suspects})
        stop_message = None
        for found in by_partition.values():
            last = found[-1]
            blamed = last.blamed
            if records > 1:
                # Never a single record while another may be to blame: it would be given up.
                count = sum(each.records for each in {each.blamed for each in found})
                end_offset = max(each.blamed.end_offset for each in found)
                start = min(each.blamed.offset for each in found)
                blamed = Blamed(blamed.partition, start, end_offset, max(2, count))
            stop_message = self._handle(last._replace(blamed=blamed), error) or stop_message
        return stop_message

    def watch(self) -> None:
        """Blame records that take longer than the bound; called about once a second."""
        now_s = env.monotonic()
        bound_s = self.context.settings.record_bound_s
        seen: dict[int, _Watched] = {}
        for reader, held in working(self.gate.cursors):
            before = self.watched.get(id(reader))
            if before is None or before.held != held or self.waits_for_kafka():
                seen[id(reader)] = _Watched(held, now_s)
            elif now_s - before.since_s > bound_s:
                # Always an abort: it is the only way to stop an actor that is still running.
                self._blame(reader, self._too_slow(), FailureKind.TOO_SLOW)
            else:
                seen[id(reader)] = before
        self.watched = seen

    def aborted(self, ended: EpochEnded) -> None:
        """Count the abort."""
        del ended
        self.aborts += 1

    def committed(self, ended: EpochEnded) -> None:
        """Forget the failures that the epoch has left behind."""
        self.seals_failed = 0
        for at in [at for at in ended.inputs if at.failed]:
            committed = ended.offsets.get(at.partition, 0)
            for offset, agent in [each for each in at.failed if each[0] < committed]:
                del at.failed[offset, agent]
                at.fails_since_ms = None
                self.policy.call_healed(agent)
        if not self.policy.quiet:
            self.policy.committed(ended.offsets, self.inbox.machine.committed_attempts)
        if self.policy.quiet:
            self.letters.errors.clear()

    def client_failed(self, error: BaseException) -> None:
        """Handle an error of the poll thread: a passing one is logged, others end the worker."""
        if isinstance(error, TransactionAborted) or self.context.trouble.is_transient(error):
            self.context.trouble.note(error)
            log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(error))
        else:
            self.context.fail(error)


def working(cursors: Iterable[Cursor]) -> list[tuple[Reader, HandedOut]]:
    """Return the readers that have records in hand, with these records."""
    return [
        (reader, held)
        for cursor in cursors
        for reader in cursor.readers
        if (held := reader.in_hand()) is not None
        # An agent of an aborted attempt may still run; the gate does not wait for it.
        and held.batch.stamp is cursor.gate.stamp
        and (held.blamed.partition, held.blamed.end_offset - 1) not in cursor.unacknowledged
    ]


def _has_untracked_records(cursor: Cursor) -> bool:
    """Return whether a record is in flight that no reader knows.

    A stream that several tasks read knows only the record that it handed out last.
    """
    tracked = dict(working([cursor])).values()
    return cursor.in_progress > sum(held.blamed.records for held in tracked)


def _failure_of(task: asyncio.Task[Any] | None) -> BaseException | None:
    """Return the exception of a task; None while it runs, or if it ended well or was cancelled."""
    return None if task is None or not task.done() or task.cancelled() else task.exception()


def _is_cancelled(task: asyncio.Task[Any] | None) -> bool:
    return task is not None and (task.cancelled() or task.cancelling() > 0)
