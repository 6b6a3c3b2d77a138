"""The one entry point for the effects of a record: `admit_effect`.

Sends, table writes, timers, aggregates, sink rows, late records and dead letters all call it before
they change the open epoch. It rejects an effect that would land in another transaction than the
offset of its record, and it marks the record so that a later failure aborts the epoch.

`tests/codebase/test_effects.py` lists the code that may change an epoch, so a new kind of effect
cannot bypass this function.
"""

from __future__ import annotations

from collections.abc import Callable
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final

from onceflow.engine.execution.engine_loop import WrongThread
from onceflow.errors import OnceflowError, OutsideRecord, StaleAttempt

if TYPE_CHECKING:
    from onceflow.engine.execution.event import RecordEvent
    from onceflow.engine.execution.gate import Gate
    from onceflow.engine.execution.savepoints import Savepoint

SEND: Final = "A send to topic"
TABLE_WRITE: Final = "A write to table"
AGGREGATE_UPDATE: Final = "An update of aggregate"
SINK_ROWS: Final = "A yield to sink"
LATE_RECORD: Final = "A late record of table"
CHANNEL_PUT: Final = "A value for an in-memory channel of"
"""The kinds of effect, worded as the subject of an error message."""


def admit_effect(
    gate: Gate,
    record: RecordEvent | None,
    kind: str,
    name: str,
    target: Any = None,
    savepoint_of: Callable[[Any], Savepoint | None] | None = None,
) -> None:
    """Admit one effect into the open epoch, or raise.

    By default only an abort can take the effect back. There are two exceptions: an effect with a
    savepoint (see `undo`), and rows for two-phase sinks, which stay in memory until the commit and
    are dropped if their record is in `Gate.left_out`.

    Args:
        gate: of the application that owns the topic, table or sink.
        record: the record being processed. None for an effect that the engine has on behalf of a
            record that no agent is processing, such as its dead letter.
        kind: one of the constants above.
        name: of the topic, table or sink.
        target: the producer or table partition that is about to change.
        savepoint_of: returns a savepoint of ``target``, or None if it has none.

    Raises:
        OutsideRecord: the record is finished, or belongs to another application.
        StaleAttempt: the record will be processed again, so the effect is dropped.
        WrongThread: the caller is not on the worker's event loop.
    """
    # A send has been moved to the worker's loop before it gets here.
    if kind is not SEND and get_ident() != gate.loop.thread_id and gate.loop.is_elsewhere:
        raise WrongThread(f"{kind} {name}", gate.loop)
    if gate.is_committing or (
        record is not None and not (record.live and record.batch.stamp is gate.stamp)
    ):
        raise _rejection(gate, record, f"{kind} {name}")
    if record is not None and kind is not SINK_ROWS:
        undo = gate.undo
        record.has_effects = (
            undo is None or savepoint_of is None or undo.before(record, target, savepoint_of)
        )


def _rejection(gate: Gate, record: RecordEvent | None, effect: str) -> OnceflowError:
    """Return the error for an effect that `admit_effect` rejects."""
    if record is not None and not record.live:
        return OutsideRecord(
            f"{effect} happened after its input record had finished processing, for example in a "
            "task that the agent did not await. It was rejected, because the record may already be "
            "committed. Await the work before the agent takes the next record."
        )
    if record is not None and record.batch.stamp is not gate.stamp:
        return StaleAttempt(
            f"{effect} belongs to a transaction that was aborted. It was discarded, and the record "
            "will be reprocessed. No action is needed."
        )
    return reject_untimely(gate, effect)


def reject_untimely(gate: Gate, effect: str) -> StaleAttempt:
    """Fail the attempt for an effect that came while no transaction was open; return the error."""
    error = StaleAttempt(
        f"{effect} happened while no transaction was open. It was discarded, and the record will "
        "be reprocessed. No action is needed."
    )
    fail_attempt(gate, error)
    return error


def fail_attempt(gate: Gate, error: BaseException) -> None:
    """Keep an attempt that lacks an effect from being committed, even if the error is caught."""
    gate.rejected = gate.rejected or error
