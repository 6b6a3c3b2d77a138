"""Checks each send and write (an *effect*) before it joins the current transaction.

Sends, table writes, timers, aggregates, sink rows, late records and dead-letter records all
go through `admit_send_or_write`, unless a grant covers them. That function does three things:

- It rejects an effect that would not be committed in the same transaction as the offset of
  the record that caused it.
- It notes that the record has effects. If the record fails later, they must be undone, by a
  rollback in memory or by aborting the transaction.
- It reports new edges of the dataflow graph.

A *grant* is what the first write or send has established for good: the subscription's edge is in
the graph, the input topic may write the table, and the output topic's codecs are ready. With a
grant, `StoredTable.part_for_write` and `SendGrant.try_send` admit the usual effect themselves.

A grant cannot become stale, and nothing revokes it, because it holds nothing that can change. The
state of the record, the gate and the sender, the table partition and the producer are read at each
use. Unless all are as usual, the effect takes the general path, which alone rejects, buffers or
takes rollback points. Grants outlast runs and commits, so a run of one record gains from them too.

`tests/codebase/test_effects.py` lists all code that may add to a transaction, so a new kind
of effect cannot bypass the check. It also fails if a use of a grant ignores a new condition.
"""

from __future__ import annotations

from collections.abc import Callable
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final

from onceflow.decisions.dataflow import Access
from onceflow.engine.execution.cross_thread_calls import WrongThreadError
from onceflow.errors import OnceflowError, OutsideRecord, StaleAttempt

if TYPE_CHECKING:
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.execution.record_event import RecordEvent
    from onceflow.engine.execution.undo_log import RollbackPoint

SEND: Final = "A send to topic"
TABLE_WRITE: Final = "A write to table"
AGGREGATE_UPDATE: Final = "An update of aggregate"
SINK_ROWS: Final = "A yield to sink"
LATE_RECORD: Final = "A late record of table"
CHANNEL_PUT: Final = "A value for an in-memory channel of"
"""The first words of the error message for a rejected ``put()`` on an in-memory channel."""


class CallbackRequestFailed(StaleAttempt):
    """An agent could not answer a callback. The abort counts as a failure of that callback."""


def admit_send_or_write(
    gate: RecordDeliveryGate,
    record: RecordEvent | None,
    kind: str,
    name: str,
    target: Any = None,
    create_point: Callable[[Any], RollbackPoint | None] | None = None,
) -> None:
    """Check that a send or table write (an *effect*) may join the current transaction.

    If the record fails later, its effects must be undone. So this function takes a rollback point
    where possible, and notes the effect in ``record.has_effects``. Without a rollback point, only
    aborting the transaction can undo the effect.

    Args:
        gate: the gate of the application that owns the topic, table or sink.
        record: the record being processed. None if the engine causes the effect, as with a
            dead letter.
        kind: the kind of effect, such as `SEND` or `TABLE_WRITE`.
        name: the name of the topic, table or sink.
        target: the producer or table partition that is about to change.
        create_point: a function that returns a rollback point of ``target``, or None if it cannot
            take one.

    Raises:
        OutsideRecord: the record is finished, or belongs to another application.
        StaleAttempt: the record will be processed again, so the effect is dropped.
        WrongThreadError: the caller is not on the worker's event loop.
    """
    # A send has been moved to the worker's loop before it gets here.
    if kind is not SEND and get_ident() != gate.loop.thread_id and gate.loop.is_other_thread:
        raise WrongThreadError(f"{kind} {name}", gate.loop)
    if gate.is_committing or (
        record is not None and not (record.live and record.batch.attempt_id is gate.attempt_id)
    ):
        raise _build_rejection_error(gate, record, f"{kind} {name}")
    if gate.is_read_only and (record is None or record.channel.is_read):
        raise _reject_while_read_only(gate, f"{kind} {name}")
    # Rows for two-phase sinks need no undo. They stay in memory until the commit, and are dropped
    # if their record is in `gate.excluded_records`.
    if record is not None and kind is not SINK_ROWS:
        if kind is SEND:
            if name not in record.channel.output_topics:
                gate.hooks.on_first_access(record, Access.SENDS, name)
        elif name not in record.channel.written_tables and kind is not CHANNEL_PUT:
            gate.hooks.on_first_access(record, Access.WRITES, name)
        undo = gate.undo
        record.has_effects = (
            undo is None
            or create_point is None
            or undo.save_before_write(record, target, create_point)
        )


def _build_rejection_error(
    gate: RecordDeliveryGate, record: RecordEvent | None, effect: str
) -> OnceflowError:
    """Return the error for a send or write that `admit_send_or_write` has rejected.

    The error is `OutsideRecord` if the agent had already finished with ``record``. It is
    `StaleAttempt` if the record's transaction was aborted, or if a commit is in progress. In
    the last case, this function also prevents the current attempt from committing.
    """
    if record is not None and not record.live:
        return OutsideRecord(
            f"{effect} happened after its input record had finished processing, for example in a "
            "task that the agent did not await. It was rejected, because the record may already be "
            "committed. Await the work before the agent takes the next record."
        )
    if record is not None and record.batch.attempt_id is not gate.attempt_id:
        return StaleAttempt(
            f"{effect} belongs to a transaction that was aborted. It was discarded, and the record "
            "will be reprocessed. No action is needed."
        )
    return reject_write_outside_transaction(gate, effect)


def _reject_while_read_only(gate: RecordDeliveryGate, effect: str) -> StaleAttempt:
    error = CallbackRequestFailed(
        f"{effect} happened while a callback was waiting for ask(). It could not be committed with "
        "its input offset, so the transaction was aborted. An agent that answers callbacks may "
        "only read tables and yield its reply. Use send() or cast() in the callback instead."
    )
    mark_attempt_uncommittable(gate, error)
    return error


def reject_write_outside_transaction(gate: RecordDeliveryGate, effect: str) -> StaleAttempt:
    """Return the error to raise for a send or write while no transaction is open.

    The function also prevents the current attempt from committing, so the record is
    reprocessed even if the agent catches the error. ``effect`` describes the send or write in
    the error message.
    """
    error = StaleAttempt(
        f"{effect} happened while no transaction was open. It was discarded, and the record will "
        "be reprocessed. No action is needed."
    )
    mark_attempt_uncommittable(gate, error)
    return error


def mark_attempt_uncommittable(gate: RecordDeliveryGate, error: BaseException) -> None:
    """Prevent the current transaction from committing, because a send or write was lost.

    Raising ``error`` is not enough: the agent could catch it, and the transaction would then
    commit without that send or write. So the gate remembers the first such error.
    """
    gate.rejected = gate.rejected or error
