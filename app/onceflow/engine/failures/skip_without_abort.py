"""Dead-letters or skips a failed record without aborting the Kafka transaction.

This is possible under two conditions: a retry cannot help, and the agent has not sent or written
anything for the record. The other records of the transaction are then not reprocessed, and the
other agents are not interrupted.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, cast

from faust.exceptions import DecodeError

from onceflow.decisions.error_policy import FailureKind, FailurePolicy, RecordFailure
from onceflow.engine.execution.batch_slicing import slice_record_run
from onceflow.engine.execution.cursor import has_handled_later_record
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.engine.execution.stream_reader import (
    FailureOffsetRange,
    InFlightBatch,
    StreamReader,
    SuspectedFailureRecords,
)
from onceflow.engine.failures.error_origin import find_closed_read
from onceflow.engine.failures.service_errors import read_retry_after_s
from onceflow.engine.output.oversized_records import RecordTooLarge
from onceflow.errors import (
    ColumnDecodeError,
    DeserializationError,
    RecordError,
    RowsRefused,
    SerializationError,
    StaleAttempt,
)
from onceflow.ids import Offset
from onceflow.public_names import get_public_name

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.execution.record_event import RecordEvent
    from onceflow.engine.failures.dead_letters import DeadLetterWriter

_SKIPPED_PER_TURN = 4
"""How many failed records an agent skips or dead-letters before it lets other agents run.

Handling this many records takes about a millisecond. The agent's turn is kept this short
so that it uses less than a tenth of a busy worker's time, even if all its records fail.
"""

_DATA_ERRORS = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    LookupError,
    NameError,
    RecordError,
    TypeError,
    ValueError,
)
"""The exception types that usually mean that a record contains bad data.

Other exception types may be caused by an external service.
"""

_UNREADABLE = (DecodeError, DeserializationError)
"""The exceptions that an agent gets when a record's key or a column cannot be decoded."""


class AgentRecordFailure(NamedTuple):
    """An agent's exception, together with the records that may have caused it.

    ``record`` is the Faust event object for one of those records, or None if none is known.
    """

    suspected: SuspectedFailureRecords
    record: RecordEvent | None
    error: BaseException


@dataclass(eq=False)
class FailedRecordSkipper:
    """Dead-letters or skips failed records without aborting the current transaction.

    It handles records that have just failed. It also handles records that used up their retries
    in an aborted transaction, when those records are read again.
    """

    context: WorkerContext
    gate: RecordDeliveryGate
    inbox: CommitEventInbox
    policy: FailurePolicy
    dead_letters: DeadLetterWriter

    def __post_init__(self) -> None:
        self._skipped = 0

    def on_exhausted_record(self, batch: InFlightBatch, agent: str) -> None:
        """Dead-letter or skip the one record of ``batch``, which has no retries left."""
        self.dead_letters.apply_failure_action(
            self.policy.get_options(agent).action, batch.run, 0, agent
        )

    def can_skip_without_abort(self, fault: AgentRecordFailure) -> bool:
        """Return whether a failed record can be skipped or dead-lettered immediately.

        If so, the record is not retried and the transaction is not aborted.
        """
        suspected, record, error = fault
        return (
            suspected.culprits.records == 1
            and suspected.attempt_id is self.gate.attempt_id
            and record is not None
            and record.has_no_sends_or_writes
            and self.policy.get_action_if_not_retried(build_record_failure(suspected, error))
            is not None
        )

    def skip_record(self, fault: AgentRecordFailure) -> None:
        """Log a failure, and dead-letter or skip the failed record.

        Call this only if `can_skip_without_abort` returned True. Later sends and table writes for
        the record are rejected.
        """
        suspected, record, error = fault
        failure = build_record_failure(suspected, error)
        self.policy.on_action_applied(failure)
        self.dead_letters.report_failure(suspected, error)
        if record is not None:
            self.apply_failure_action(record, suspected.agent)

    def apply_failure_action(self, record: RecordEvent, agent: str) -> None:
        """Dead-letter or skip a record, and discard the rows that it produced for sinks.

        Later sends and table writes for the record are rejected.
        """
        self.gate.excluded_records.add(record)
        self.dead_letters.apply_failure_action(
            self.policy.get_options(agent).action,
            record.batch.run,
            record.index,
            agent,
            event=record,
        )
        record.live = None if record.live else record.live

    async def yield_periodically(self) -> None:
        """Yield to the event loop every few skipped records, so that other agents can run."""
        self._skipped += 1
        if self._skipped % _SKIPPED_PER_TURN == 0:
            await asyncio.sleep(0)

    def can_restart_actor(
        self, reader: StreamReader, record: RecordEvent, held: FailureOffsetRange
    ) -> bool:
        """Return whether a failed agent can be restarted without aborting the transaction.

        ``held`` is the range of records that the agent was processing when it raised. An
        abort is necessary in these cases, among others:

        - The agent has other unfinished records. A restart would lose them.
        - ``held`` has several records, and another instance of the agent has moved past
          them. The records can then no longer be requeued.
        """
        cursor = record.channel.cursor
        own = [each for each in self.gate.cursors if each.owner == cursor.owner]
        # A restart would lose the agent's other unfinished records.
        is_alone = own == [cursor] and cursor.in_progress == 1 and not cursor.collected
        # The records cannot be requeued once another agent instance has processed later records.
        is_last = held.records == 1 or cursor.get_position(held.partition) == held.end_offset
        return is_alone and is_last and reader.is_restarted

    def can_retry_without_abort(self, fault: AgentRecordFailure) -> bool:
        """Return whether a failed record can be retried without aborting the transaction."""
        suspected, record, _ = fault
        partition = suspected.culprits.partition
        # No other agent may have read the record, because a transaction can commit only when all
        # agents are at the same offset. Nor may a merge give it to another agent first.
        return (
            suspected.culprits.records == 1
            and suspected.attempt_id is self.gate.attempt_id
            and record is not None
            and record.has_no_sends_or_writes
            and ((merge := record.channel.cursor.find_merge(partition)) is None or merge.is_first)
            and not has_handled_later_record(record.channel.cursor, partition, record.offset)
            and all(
                each.get_reached_offset(partition) <= record.offset
                for each in self.gate.cursors
                if each is not record.channel.cursor
            )
        )

    def try_repeat_in_turn(self, record: RecordEvent) -> bool:
        """Repeat a record that has overtaken others and used a table, unless a retry would."""
        cursor = record.channel.cursor
        if (
            cursor.turns is None
            or not record.channel.used_tables
            or self.policy.get_options(cursor.owner).retries_max
            or record.batch.attempt_id is not self.gate.attempt_id
            or not cursor.turns.try_defer(record, self.inbox.machine.committed_offsets)
        ):
            return False
        error = StaleAttempt(
            "A record failed while earlier ones were unfinished. The transaction is repeated, and "
            "the record then waits for them. No action is needed."
        )
        mark_attempt_uncommittable(self.gate, error)
        self.inbox.on_send_rejected(error)
        return True

    def requeue_batch_skipping_failed_record(
        self, fault: AgentRecordFailure, held: FailureOffsetRange
    ) -> None:
        """Requeue a failed batch, so that the agent processes all records except the failed one.

        ``held`` is the range of records that the agent was processing together. They all go back
        into the agent's queue, with a flag on the failed record. When the agent reaches that
        record, possibly in a later transaction, the record is dead-lettered or skipped.
        """
        suspected, record, error = fault
        failure = build_record_failure(suspected, error)
        self.policy.handle_failure(failure)
        self.dead_letters.report_failure(suspected, error)
        batch, start = cast("RecordEvent", record).batch, cast("RecordEvent", record).index
        at, agents = batch.run.offsets.index(failure.offset, start), frozenset({failure.agent})
        parts = [
            InFlightBatch(
                slice_record_run(batch.run, *each),
                batch.attempt_id,
                readers=0,
                exhausted_by=exhausted_by,
            )
            for *each, exhausted_by in (
                (start, at, frozenset[str]()),
                (at, at + 1, agents),
                (at + 1, start + held.records, frozenset[str]()),
            )
            if each[0] < each[1]
        ]
        cast("RecordEvent", record).channel.cursor.requeue_unprocessed(parts)

    def restart_actor(self, record: RecordEvent) -> None:
        """Acknowledge a failed record, and restart the agent instance (actor) that raised."""
        self.gate.excluded_records.add(record)
        record.ack()
        agents = self.context.app.agents
        self.inbox.spawn(agents[record.channel.cursor.owner].replace_actor_for_record(record))


def narrow_to_failed_record(
    suspected: SuspectedFailureRecords, error: BaseException
) -> SuspectedFailureRecords:
    """Reduce the suspected records to a single record, if the error gives its offset.

    Otherwise, return ``suspected`` unchanged.
    """
    culprits = suspected.culprits
    if (
        isinstance(error, ColumnDecodeError)
        and error.partition == culprits.partition
        and culprits.contains(error.offset)
    ):
        return suspected._replace(
            culprits=FailureOffsetRange.from_offset(culprits.partition, error.offset)
        )
    return suspected


def build_record_failure(
    suspected: SuspectedFailureRecords,
    error: BaseException,
    kind: FailureKind | None = None,
    reason: str = "",
) -> RecordFailure:
    """Build the `RecordFailure` that describes an error to the retry policy.

    By default, ``kind`` is derived from ``error``. ``reason`` is the error text to report if this
    failure stops the worker.
    """
    agent, _, culprits = suspected
    if isinstance(error, RecordTooLarge):
        kind = kind or FailureKind.TOO_LARGE
    elif find_closed_read(error):
        kind = kind or FailureKind.LATE
    is_permanent = isinstance(error, _UNREADABLE) or (
        isinstance(error, (RowsRefused, SerializationError)) and error.is_lasting
    )
    return RecordFailure(
        culprits.partition,
        Offset(culprits.offset),
        Offset(culprits.end_offset),
        culprits.records,
        agent,
        kind or (FailureKind.REFUSED if is_permanent else FailureKind.RAISED),
        reason,
        _fingerprint_error(error),
        error,
        read_retry_after_s(error),
    )


def _fingerprint_error(error: BaseException) -> str:
    """Return a string that identifies an error by its type and the line that raised it.

    Return "" for an error that may be transient.
    """
    if not isinstance(error, _DATA_ERRORS):
        return ""
    location, trace = "", error.__traceback__
    while trace is not None:
        location = f"{trace.tb_frame.f_code.co_filename}:{trace.tb_lineno}"
        trace = trace.tb_next
    return f"{get_public_name(type(error))} {location}"
