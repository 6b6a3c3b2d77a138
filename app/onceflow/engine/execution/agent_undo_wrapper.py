"""Wraps an agent instance (actor), so that a failed record's effects can be rolled back.

The effects are table writes and sends, and rollback points undo them; see `undo_log`. A
rollback point is valid only until the actor suspends at an ``await``. The wrapper therefore
drives the actor's coroutine itself, and discards the rollback points at each suspension.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from functools import partial
from types import coroutine
from typing import TYPE_CHECKING, Any

from onceflow.engine.execution.undo_log import RecordUndoLog
from onceflow.environment import env

if TYPE_CHECKING:
    from onceflow.engine.execution.gate import RecordDeliveryGate


@coroutine
def with_undo_log(
    actor: Awaitable[None], gate: RecordDeliveryGate, until_s: float
) -> Generator[Any, Any]:
    """Run an agent instance so that a failed record's writes and sends can be rolled back.

    ``actor`` is the instance's coroutine. Once the monotonic clock passes ``until_s``, the
    instance keeps running, but without rollback points.
    """
    steps: Any = actor.__await__()
    resume: Callable[[], Any] = partial(next, steps)
    while True:
        try:
            awaited = resume() if env.monotonic() > until_s else _resume_with_undo_log(resume, gate)
        except StopIteration:
            return
        try:
            yield awaited
            resume = partial(steps.send, None)
        except GeneratorExit:
            steps.close()
            raise
        except BaseException as error:  # noqa: BLE001 - the actor gets it
            resume = partial(steps.throw, error)


def _resume_with_undo_log(resume: Callable[[], Any], gate: RecordDeliveryGate) -> Any:
    """Run an agent instance until it next suspends, with rollback points enabled.

    A rollback point is taken before a record writes or sends anything, so that a failed record can
    be rolled back. If the agent raises, the rollback points of its last record are kept for that
    rollback. If the agent suspends, the rollback points are discarded.
    """
    undo = gate.undo = RecordUndoLog()
    try:
        awaited = resume()
    finally:
        gate.undo = None
        undo.release()
    undo.make_final()
    return awaited
