"""The effects of a reset on idempotency keys; see `engine.clients.record_id_prefixes`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

from onceflow.engine.metadata.first_topic_ids import UNKNOWN_FIRST_IDS, iter_first_id_records
from onceflow.engine.metadata.stored_facts import find_history
from onceflow.operate.reset.planning import ResetPlan, ResetRequest, ResetStartPosition
from onceflow.operate.stopped_app.lockout_plan import TableResetMode
from onceflow.operate.stopped_app.state import StoppedAppState

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime


def _may_be_unrecorded_move(request: ResetRequest, state: StoppedAppState) -> bool:
    """Return whether this is the reset of a planned move, on a cluster without the app's metadata.

    That reset has no record read again, so new keys do no harm if the topics are the old ones.
    """
    return (
        request.tables is TableResetMode.KEPT
        and request.start_at is ResetStartPosition.LATEST
        and not request.offsets
        and find_history(state.metadata) is None
    )


async def add_unrecorded_move_to_reset_plan(
    runtime: EngineRuntime, plan: ResetPlan, request: ResetRequest, state: StoppedAppState
) -> ResetPlan:
    """Give all topics new keys after such a move. This creates the offset backup topic."""
    if not _may_be_unrecorded_move(request, state):
        return plan
    await runtime.offset_backup.declare_topic()
    if not runtime.offset_backup.is_enabled:
        return plan
    records = iter_first_id_records(UNKNOWN_FIRST_IDS, state.metadata)
    return replace(plan, first_id_records=[*records])


def iter_key_warnings(
    plan: ResetPlan, request: ResetRequest, state: StoppedAppState
) -> Iterator[str]:
    """Yield the warnings for applications that use idempotency keys."""
    unread = (p for p, _, after in plan.moves if after < state.bounds[p].high)
    if replaced := sorted({each.topic for each in unread if each in state.made_again}):
        yield (
            f"The records of {', '.join(replaced)} get new idempotency keys, because the topic was "
            "recreated or mirrored. A service cannot recognize those that it has already received."
        )
    has_run = any(at.metadata for at in state.committed.values())
    if _may_be_unrecorded_move(request, state):
        yield (
            "No offset backup shows which topics the application has read, so idempotency keys "
            "will include the topic id. If the workers cannot use an offset backup topic, set "
            "idempotency_keys=topic_id for that."
        )
    elif has_run and find_history(state.metadata) is None:
        yield (
            "No offset backup shows which topics the application has read. If they were recreated "
            "or mirrored, set idempotency_keys=topic_id, or new records get the idempotency keys "
            "of earlier ones."
        )
