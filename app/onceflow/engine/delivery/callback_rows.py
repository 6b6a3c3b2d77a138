"""Passes the rows that window, timer and expiry callbacks yield to their table's sinks.

The rows join the callback's transaction through `RowDispatcher`, as the rows of agents do. That is
why a sink gets the rows of a partition number in the order in which they were yielded.

Each row is treated as a record of the table's *rows topic*, but is not produced to it. So a row is
dead-lettered by itself, and ``onceflow dlq replay`` sends it to that topic, whose agent writes it
to the sinks.

If a row has to be retried, or has already reached another sink, the transaction is aborted. The
callback then runs again, and its row is recognized by its `CallbackRowId`.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, cast

from msgspec.structs import replace

from onceflow.decisions.error_policy import AbortAndRetry
from onceflow.decisions.outage_evidence import OutageEvidence
from onceflow.engine.delivery.callback_outages import CallbackOutages
from onceflow.engine.delivery.callback_row_batch import CallbackRowBatch, CallbackRowId
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.record_event import (
    CurrentRecordWeakRef,
    RecordEvent,
    current_event_ref,
    current_record,
)
from onceflow.engine.execution.side_effect_guard import SINK_ROWS, admit_send_or_write
from onceflow.engine.execution.stream_reader import (
    DeliveredRecords,
    StreamReader,
)
from onceflow.engine.failures.call_observer import CallObserver
from onceflow.engine.failures.dead_letters import NO_OFFSET
from onceflow.engine.failures.skip_without_abort import build_record_failure
from onceflow.engine.output.oversized_records import RecordTooLarge, find_size_error
from onceflow.engine.serde.sink_row_codec import EncodedCallbackRow
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.environment import env
from onceflow.errors import ParticipantUnavailable, ProcessingError, SerializationError
from onceflow.ids import OnRetriesExhausted, Partition
from onceflow.kafka.records import RecordRun
from onceflow.limits import (
    DEAD_LETTER_HEADER_BYTES_MAX,
    PARTICIPANT_ROWS_BYTES_MAX,
    REFUSED_BACKOFF_S,
)
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.text_sanitizing import REASON_BYTES_MAX

if TYPE_CHECKING:
    from onceflow.engine.delivery.callback_pausing import CallbackPauser
    from onceflow.engine.delivery.row_dispatch import RowDispatcher
    from onceflow.engine.event_time.window_and_timer_callbacks import (
        CallbackBatch,
        FailedCallbackTracker,
    )
    from onceflow.engine.failures.failure_handler import FailureHandler
    from onceflow.sinks.outbox import OutboxSink
    from onceflow.sinks.participant import Participant

log = EventLogger(__name__)

_EPOCH_BYTES_MAX: Final = PARTICIPANT_ROWS_BYTES_MAX // 8
"""The size of rows at which a transaction ends, well before a sink would reject more."""

_FUNCTION_SHARE: Final = 1 / 4
"""The share of a callback's timeout after which no further function sink is called in it.

The remaining rows pass through the rows topic, where each has a timeout of its own.
"""

_FORGET_S: Final = 600.0
"""How long after its retry was due a failure is forgotten. Its timer may have been cancelled."""

_DEAD_LETTER_HEADERS: Final = [("", bytes(DEAD_LETTER_HEADER_BYTES_MAX + 2 * REASON_BYTES_MAX))]
"""Takes at least as much space as the headers that a dead letter adds."""


class RowsAgent(Protocol):
    """The agent of a rows topic, which has the table's sinks."""

    name: str
    participants: list[Participant]
    outbox_sinks: list[OutboxSink]

    @property
    def has_function_sinks(self) -> bool: ...

    async def send_to_faust_sinks(self, value: Any, reader: StreamReader | None = None) -> None:
        """Pass a value to the sinks that are topics, agents or functions."""


class _RowFailure(NamedTuple):
    run: RecordRun
    called_ms: Sequence[int]
    error: Exception
    tried: int
    excused: int
    """How many of those attempts have met an outage, and use up no retry."""
    is_exhausted: bool
    forget_at_s: float
    is_varying: bool
    """Whether the row has failed with another time and content before."""


@dataclass(eq=False)
class CallbackRowWriter(EpochListener):
    """Adds the rows of callbacks to the transaction, and applies the error policy to each row."""

    dispatcher: RowDispatcher
    failures: FailureHandler
    callbacks: FailedCallbackTracker
    pauser: CallbackPauser

    def __post_init__(self) -> None:
        self.callbacks.try_wait = CallbackOutages(self.pauser).try_wait
        self._failed: dict[CallbackRowId, _RowFailure] = {}
        self._observers: dict[str, CallObserver] = {}
        """The outcomes of the calls of function sinks, by the agent of the rows topic."""
        self._awaited: set[CallbackRowId] = set()
        """The failed rows that this transaction has not come to yet."""
        self._positions: Counter[tuple[Partition, bytes | None, int | None]] = Counter()
        self._rows = self._size_bytes = 0
        self._rows_max = math.inf
        """Limits a transaction's rows after a failed PREPARE, which may have been too slow."""

    async def write(
        self,
        agent: RowsAgent,
        topic: Any,
        key: bytes | None,
        rows: Sequence[EncodedCallbackRow],
        begun_s: float,
    ) -> Sequence[EncodedCallbackRow]:
        """Pass the rows of the callback that has run since ``begun_s`` to the sinks.

        Return the rows that the caller must send to the rows ``topic``, as when no time is left.
        """
        event = cast("RecordEvent", current_record())
        admit_send_or_write(self.failures.gate, event, SINK_ROWS, agent.name)
        event.has_effects = True
        callback = cast("CallbackBatch", event.batch)
        partition = Partition(topic.get_topic_name(), callback.number)
        times_ms = callback.run.kafka_timestamps
        is_wall = callback.table.kind.time_source is ExpiryTimeSource.WALL
        call = partition, callback.entry_id, None if is_wall else times_ms[0]
        timeout_s = self.failures.context.settings.record_timeout_s
        until_s = begun_s + timeout_s * _FUNCTION_SHARE
        for index, row in enumerate(rows):
            if agent.has_function_sinks and env.monotonic() > until_s:
                log.warning(
                    LogEvent.CALLBACK_ROWS_DEFERRED,
                    table=callback.table.name,
                    rows=len(rows) - index,
                    meaning="these rows reach the sinks later, so newer rows can overtake them",
                    action="move slow functions from sink= to an agent, or raise record_timeout_s",
                )
                self.callbacks.is_epoch_full = True
                return rows[index:]
            self._positions[call] += 1
            run = RecordRun(
                partition, [NO_OFFSET], [key], [row.value], times_ms, [row.headers], 0, 0
            )
            row_id = CallbackRowId(*call, self._positions[call])
            recorded = self.failures.context.mode.recorded_failures
            if recorded and recorded.has_row(run, (row_id, *times_ms), has_exact_time=not is_wall):
                continue
            batch = CallbackRowBatch(run, callback, agent.name, row_id)
            record = RecordEvent(topic, batch, 0, row.decode())
            token = current_event_ref.set(CurrentRecordWeakRef(record))
            try:
                is_awaited = row_id in self._awaited
                await self._write_row(agent, batch, record, begun_s + timeout_s)
                if record.held_values:
                    record.held_values.store_changes(record)
                if is_awaited:
                    self._on_awaited_row_written(row_id)
            finally:
                record.live = False
                current_event_ref.reset(token)
            self._size_bytes += len(row.value)
        self._rows += len(rows)
        if self._rows >= self._rows_max or self._size_bytes > _EPOCH_BYTES_MAX:
            self.callbacks.is_epoch_full = True
        return ()

    async def _write_row(
        self, agent: RowsAgent, batch: CallbackRowBatch, record: RecordEvent, deadline_s: float
    ) -> None:
        if (known := self._find_failure(batch)) and known.is_exhausted:
            self._apply_failure_action(batch, record, known.error)
            return
        in_flight = DeliveredRecords(
            batch, batch.suspected.culprits, is_finished=False, record=record
        )
        reader = StreamReader(lambda: in_flight, agent=agent.name)
        try:
            sinks = [*agent.participants, *agent.outbox_sinks]
            if left := self.dispatcher.try_add(sinks, record.value, reader):
                await self.dispatcher.add(left, record.value, reader, skips=True)
            await self._call_functions(agent, batch, record, reader, deadline_s)
        except Exception as error:
            if batch.attempt_id is not self.failures.gate.attempt_id:
                raise
            if isinstance(error, ParticipantUnavailable):
                self.failures.report_outage(error)
                self.pauser.pause_for(batch, REFUSED_BACKOFF_S)
            elif isinstance(error, RecordTooLarge) or not self.failures.is_caused_by_record(error):
                raise
            elif self.count_failure(batch, error) and record.has_no_sends_or_writes:
                if (
                    self.dispatcher.provisional
                    and isinstance(error, SerializationError)
                    and error.is_lasting
                ):
                    del self._failed[batch.row_id]  # After an abort, the row may fit.
                self._apply_failure_action(batch, record, error)
                return
            self.callbacks.note_retry(batch.callback)

    async def _call_functions(
        self,
        agent: RowsAgent,
        batch: CallbackRowBatch,
        record: RecordEvent,
        reader: StreamReader,
        deadline_s: float,
    ) -> None:
        """Pass a row to the remaining sinks. A success is evidence against the failing rows."""
        sending = agent.send_to_faust_sinks(record.value, reader)
        if agent.has_function_sinks:
            sending = asyncio.wait_for(sending, deadline_s - env.monotonic())
        observer = self._observers.get(agent.name)
        if observer is None or not observer.has_failures:
            await sending
            return
        call = observer.begin(batch.row_id)
        try:
            await sending
            observer.end(call, has_succeeded=True)
        except Exception as error:
            observer.fail(call, error)
            raise
        finally:
            observer.end(call)

    def _is_at_fault(self, batch: CallbackRowBatch, error: Exception) -> bool:
        """Return whether the calls for other rows show that a row's error is no outage."""
        if batch.agent not in self._observers:
            options = self.failures.policy.get_options(batch.agent)
            evidence = OutageEvidence(options.outage_failures_max)
            self._observers[batch.agent] = CallObserver(options.classify_error, evidence)
        observer = self._observers[batch.agent]
        if not observer.has_failures:  # Then `_call_functions` has not observed the call.
            observer.fail_record(batch.row_id, error, is_single=True)
        return observer.evidence.is_at_fault(batch.row_id)

    def _on_awaited_row_written(self, row_id: CallbackRowId) -> None:
        """End the transaction after a partition's last failed row.

        A longer transaction could meet a new failure in every attempt, and never commit.
        """
        self._awaited.discard(row_id)
        if not self.callbacks.has_new_failure:
            is_last = all(each.partition != row_id.partition for each in self._awaited)
            self.callbacks.is_epoch_full |= is_last

    def _find_failure(self, batch: CallbackRowBatch) -> _RowFailure | None:
        known, run = self._failed.get(batch.row_id), batch.run
        # A reprocessed record sets a wall-clock timer to another time, so the content counts too.
        if known and (
            known.is_varying
            or known.called_ms == batch.callback.run.event_times
            or known.run.values == run.values
        ):
            return known
        return None

    def count_failure(self, batch: CallbackRowBatch, error: Exception) -> bool:
        """Report a failed row, and return whether it is to be dead-lettered or skipped.

        Unless the caller does that immediately, it must abort the transaction.
        """
        failures, known = self.failures, self._find_failure(batch)
        if batch.attempt_id is not failures.gate.attempt_id:
            return False
        is_at_fault = self._is_at_fault(batch, error)
        reason = failures.dead_letters.report_failure(batch.suspected, error).reason
        tried, after_s = known.tried + 1 if known else 1, 0.0
        failure = build_record_failure(batch.suspected, error)
        if is_at_fault:
            failure = replace(failure, raised=None)  # The policy then sees no outage.
        is_excused = failures.policy.is_transient(failure)
        excused = (known.excused if known else 0) + is_excused
        counted = tried if is_excused else tried - excused
        verdict = failures.policy.choose_retry_or_action(failure, counted)
        if not isinstance(verdict, AbortAndRetry):
            failures.policy.on_action_applied(failure)
        elif verdict.stop_message is None:
            after_s = verdict.after_s
            self.pauser.pause_for(batch, after_s)
        else:
            table = batch.callback.table
            failures.context.fail(
                ProcessingError(
                    f"A sink rejected a row that {table.callback} of table {table.name} yielded: "
                    f"{reason.removesuffix('.')}. "
                    "The current transaction was not committed, and the callback is "
                    "called again when the worker restarts. Fix the callback or the sink, or "
                    "choose another on_error. See 'onceflow docs sinks'."
                )
            )
        is_exhausted = not isinstance(verdict, AbortAndRetry)
        forget_at_s = env.monotonic() + after_s + _FORGET_S
        is_varying = known.is_varying if known else batch.row_id in self._failed
        self._failed[batch.row_id] = _RowFailure(
            batch.run,
            batch.callback.run.event_times,
            error,
            tried,
            excused,
            is_exhausted,
            forget_at_s,
            is_varying,
        )
        return is_exhausted

    def find_dead_letter_size_error(self, batch: CallbackRowBatch) -> RecordTooLarge | None:
        """Return an error if a row does not fit into a dead letter, which is its only copy."""
        failures, run = self.failures, batch.run
        if failures.policy.get_options(batch.agent).action is not OnRetriesExhausted.DEAD_LETTER:
            return None
        limit = failures.dead_letters.sender.size_limits[failures.context.dead_letter_topic]
        return find_size_error(limit, run.keys[0], run.values[0], [*_DEAD_LETTER_HEADERS])

    def _apply_failure_action(
        self, batch: CallbackRowBatch, record: RecordEvent, error: Exception
    ) -> None:
        if too_large := self.find_dead_letter_size_error(batch):
            raise too_large from error  # The window or timer is dead-lettered, in parts.
        self.failures.dead_letters.store_error(batch.partition, NO_OFFSET, batch.agent, error)
        self.failures.skipper.apply_failure_action(record, batch.agent)

    def shrink_epochs(self) -> None:
        """Allow the next transaction half as many rows as the current one has."""
        if self._rows:
            self._rows_max = self._rows / 2

    def on_commit(self, ended: EpochEnded) -> None:
        now_s = env.monotonic()
        self._failed = {
            row_id: each
            for row_id, each in self._failed.items()
            if row_id in self._awaited and each.forget_at_s > now_s
        }
        for observer in self._observers.values():
            observer.evidence.forget(lambda row_id: row_id not in self._failed)
        if self._rows >= self._rows_max:
            self._rows_max = self._rows * 1.25
        self.on_abort(ended)

    def on_abort(self, ended: EpochEnded) -> None:
        del ended
        self._awaited = set(self._failed)
        self._positions.clear()
        self._rows = self._size_bytes = 0
