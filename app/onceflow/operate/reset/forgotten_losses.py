"""Finds the failures that a reset would forget, although it may not process their input again."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from onceflow.decisions.commit.sink_commit_history import SinkLoss, resume_history
from onceflow.decisions.harms import Harm, HarmName
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.delivery.sink_loss_detection import ExpectedCommits
from onceflow.engine.metadata import kinds
from onceflow.engine.upgrade.dead_letter_reader import count_waiting_dead_letters
from onceflow.ids import LEADER_SUFFIX, Partition
from onceflow.limits import FINISH_S_MAX
from onceflow.operate.progress_reporting import pluralize
from onceflow.operate.stopped_app.guards import parse_marker_or_none

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.operate.reset.planning import ResetPlan
    from onceflow.operate.stopped_app.state import StoppedAppState


async def find_forgotten_losses(
    runtime: EngineRuntime, plan: ResetPlan, state: StoppedAppState
) -> list[Harm]:
    """Return the harms to dead letters of internal topics, and to rows that a sink has lost."""
    if state.is_standby or _restarts_all_input(plan, state):
        return []
    harms = await _find_obsolete_letters(runtime, plan, state) if plan.obsolete_letters else []
    starts = {partition: after for partition, _, after in plan.moves}
    for name, loss in sorted((await _find_sink_losses(runtime, state)).items()):
        if missed := {p: at for p, at in loss.offsets.items() if starts.get(p, 0) > at.start}:
            harms.append(Harm(HarmName.UNDELIVERED_ROWS, _describe_lost_rows(name, missed)))
    return harms


def _is_internal(topic: str, state: StoppedAppState) -> bool:
    return topic in state.between or topic.endswith((REPARTITION_SUFFIX, LEADER_SUFFIX))


def _restarts_all_input(plan: ResetPlan, state: StoppedAppState) -> bool:
    return all(
        after <= (state.metadata.get(kinds.FIRST_OFFSET, partition) or 0)
        for partition, _, after in plan.moves
        if not (_is_internal(partition.topic, state) or partition.topic in state.followed)
    )


async def _find_obsolete_letters(
    runtime: EngineRuntime, plan: ResetPlan, state: StoppedAppState
) -> list[Harm]:
    """A dead letter of an internal topic does not say which input record it came from."""
    rewound = [p for p, at, to in plan.moves if at is None or state.is_rewind(p, at, to)]
    waiting = await count_waiting_dead_letters(runtime.clients, plan.app_id, state.metadata)
    count = sum(records for topic, records in waiting.items() if _is_internal(topic, state))
    if not (count and rewound):
        return []
    text = (
        f"{pluralize(count, 'dead-letter record')} of internal topics would become obsolete, and "
        "be lost if their input lies before the new offsets. First run the workers, and replay "
        "them with 'onceflow dlq replay MODULE:APP --all --execute'."
    )
    return [Harm(HarmName.LOST_DEAD_LETTERS, text)]


async def _find_sink_losses(runtime: EngineRuntime, state: StoppedAppState) -> dict[str, SinkLoss]:
    """Compare the two-phase sinks with their commit histories, unless commits are under way."""
    stored, sinks = state.metadata.scan(kinds.SINK_COMMITS), runtime.participants
    if not stored or state.members or state.in_doubt or state.guards:
        return {}
    try:
        await sinks.start()
        scope = sinks.reports.scope.scope if sinks.reports.scope else ""
        histories = {
            p: resume_history(
                stored.get(p), parse_marker_or_none(at.metadata), at.offset, scope, sinks.names
            )
            for p, at in state.committed.items()
            if at.offset is not None
        }
        found: dict[str, SinkLoss] = {}
        for each in sinks:
            own = {partition: history.sinks[each.name] for partition, history in histories.items()}
            expected = ExpectedCommits(each.participant, own, ())
            found[each.name] = await each.call(expected.find_loss, timeout_s=FINISH_S_MAX)
        return found
    finally:
        await sinks.stop()


def _describe_lost_rows(sink: str, missed: Mapping[Partition, range]) -> str:
    offsets = ", ".join(
        f"{p.topic}[{p.number}] from {at.start}" for p, at in sorted(missed.items())
    )
    return (
        f"Committed rows are missing in the sink {sink}, and workers would no longer report that. "
        f"The reset does not process their input again: {offsets}. Follow "
        "'onceflow docs disaster-recovery#restore-with-two-phase-commit'."
    )
