"""The effects of a reset on idempotency keys; see `engine.clients.record_id_prefixes`."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

from onceflow.decisions.harms import Harm, HarmName
from onceflow.engine.metadata.first_topic_ids import UNKNOWN_FIRST_IDS, iter_first_id_records
from onceflow.engine.metadata.stored_facts import find_history
from onceflow.engine.runtime.topology_description import EdgeKind, find_reachable_nodes
from onceflow.operate.repeated_effects import find_idempotency_key_users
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


def iter_key_harms(
    runtime: EngineRuntime, plan: ResetPlan, request: ResetRequest, state: StoppedAppState
) -> Iterator[Harm]:
    """Yield the harms to applications that use idempotency keys."""
    if state.is_standby or not (users := find_idempotency_key_users(runtime)):
        return
    # With kept tables, the user has named the first unprocessed record of a replaced topic.
    replaced = {
        partition.topic
        for partition, _, after in plan.moves
        if request.tables is TableResetMode.EMPTIED and f"topic:{partition.topic}" in users
        if partition in state.made_again and after < state.bounds[partition].high
    }
    if replaced:
        yield Harm(
            HarmName.REPEATED_CALLS,
            f"The records of {', '.join(sorted(replaced))} get new idempotency keys, because the "
            "topic was recreated or mirrored. If it has records that were processed before, a "
            "service cannot recognize their calls, and would act on them twice.",
        )
    if resent := sorted(_iter_rewritten_topics(plan, state, users)):
        yield Harm(
            HarmName.REPEATED_CALLS,
            f"The application writes the records of {', '.join(resent)} again, and they get new "
            "idempotency keys. A service cannot recognize their calls, and would act on them "
            "twice.",
        )
    if (
        any(at.metadata for at in state.committed.values())
        and find_history(state.metadata) is None
        and runtime.context.settings.idempotency_keys != "topic_id"
        and not _may_be_unrecorded_move(request, state)
    ):
        yield Harm(
            HarmName.SKIPPED_CALLS,
            "No offset backup shows which topics the application has read. If they were recreated "
            "or mirrored, set idempotency_keys=topic_id, or new records get the idempotency keys "
            "of earlier ones. If they are the same topics, this does no harm.",
        )


def _iter_rewritten_topics(
    plan: ResetPlan, state: StoppedAppState, users: set[str]
) -> Iterator[str]:
    """Yield the topics of ``users`` that get their records again, at other offsets."""
    rewound = [
        f"topic:{p.topic}"
        for p, _, to in plan.moves
        if state.is_rewind(p, plan.known.get(p, 0), to)
    ]
    edges = [
        e for e in (state.topology.edges if state.topology else ()) if e.kind is not EdgeKind.LOGS
    ]
    reached = find_reachable_nodes(rewound, edges)
    written = {each.end for each in edges if each.start in reached} & users
    yield from (each.removeprefix("topic:") for each in written if each.startswith("topic:"))


def iter_key_notices(request: ResetRequest, state: StoppedAppState) -> Iterator[str]:
    if _may_be_unrecorded_move(request, state):
        yield (
            "No offset backup shows which topics the application has read, so idempotency keys "
            "will include the topic id. If the workers cannot use an offset backup topic, set "
            "idempotency_keys=topic_id for that."
        )
