"""Lets agents answer the ``ask()`` of a window or timer callback.

No record is normally processed while a callback runs, and before a commit the offsets are already
fixed. So from a callback's first request until its end, the gate is *read-only*: it delivers the
records of the request's topic, but rejects their sends and writes. A record without effects may be
committed by a later transaction. Its reply is sent outside the transaction.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from onceflow.engine.execution.side_effect_guard import (
    CallbackRequestFailed,
    mark_attempt_uncommittable,
)
from onceflow.environment import env
from onceflow.errors import StaleAttempt

if TYPE_CHECKING:
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.execution.record_event import RecordEvent

_POLL_S: Final = 0.001
"""How often a finished callback checks whether the answering agent has finished its record."""


def prepare_request(gate: RecordDeliveryGate, record: RecordEvent, topic: str) -> None:
    """Make the gate read-only if a callback will wait for ``record``'s request to ``topic``.

    Raises:
        StaleAttempt: The callback must be repeated.
    """
    is_from_callback = gate.is_read_only or not record.channel.is_read
    if not (is_from_callback and is_in_flight(gate, record)):
        return
    gate.is_read_only = True
    if topic not in gate.answering_topics:
        gate.answering_topics.add(topic)
        # Between records, any agent's task may be running the callback, even the one it asks.
        if gate.is_punctuating:
            error = StaleAttempt(
                f"A callback sent its first request to {topic}. The transaction is repeated once, "
                "so that the topic's agent is free to answer. No action is needed."
            )
            mark_attempt_uncommittable(gate, error)
            raise error


def is_in_flight(gate: RecordDeliveryGate, record: RecordEvent) -> bool:
    """Return whether the current transaction of ``gate`` is waiting for ``record``."""
    return bool(record.live) and record.batch.attempt_id is gate.attempt_id


async def finish_requests(gate: RecordDeliveryGate, timeout_s: float) -> None:
    """Wait for the records that a callback's requests have let through, and allow writes again."""
    attempt_id, deadline_s = gate.attempt_id, env.monotonic() + timeout_s
    while gate.attempt_id is attempt_id and gate.rejected is None:
        is_idle = not (gate.awaited_topics or any(each.in_progress for each in gate.cursors))
        if is_idle and (gate.is_punctuating or gate.is_drained()):
            gate.is_read_only = False
            return
        if env.monotonic() > deadline_s:
            error = CallbackRequestFailed(
                f"The agent that a callback called with ask() did not finish within {timeout_s} s. "
                "The transaction was not committed. Fix the agent, or raise record_timeout_s."
            )
            mark_attempt_uncommittable(gate, error)
        await asyncio.sleep(_POLL_S)
