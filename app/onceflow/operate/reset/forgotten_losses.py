"""Finds the failures that a reset would forget, although it may not process their input again."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from onceflow.decisions.harms import Harm, HarmName
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.metadata import kinds
from onceflow.engine.upgrade.dead_letter_reader import count_waiting_dead_letters
from onceflow.ids import LEADER_SUFFIX
from onceflow.operate.progress_reporting import pluralize
from onceflow.operate.undelivered_rows import find_undelivered_rows

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.operate.reset.planning import ResetPlan
    from onceflow.operate.stopped_app.state import StoppedAppState


async def find_forgotten_losses(
    runtime: EngineRuntime, plan: ResetPlan, state: StoppedAppState
) -> list[Harm]:
    """Return the harms of a reset to dead letters of internal topics, and to two-phase sinks."""
    if state.is_standby:
        return []
    starts = {partition: after for partition, _, after in plan.moves}
    inputs = {
        p: at
        for p, at in starts.items()
        if not (_is_internal(p.topic, state) or p.topic in state.followed)
    }
    # A dead letter may be older than the first offset, which a reset or an upgrade has set.
    repeats_all_failures = all(at <= 0 and p not in state.made_again for p, at in inputs.items())
    harms = [] if repeats_all_failures else await _find_obsolete_letters(runtime, plan, state)
    if all(at <= (state.metadata.get(kinds.FIRST_OFFSET, p) or 0) for p, at in inputs.items()):
        starts = {}  # All rows are written again, also those behind internal topics.
    return harms + await find_undelivered_rows(runtime, state, starts)


def _is_internal(topic: str, state: StoppedAppState) -> bool:
    return topic in state.between or topic.endswith((REPARTITION_SUFFIX, LEADER_SUFFIX))


async def _find_obsolete_letters(
    runtime: EngineRuntime, plan: ResetPlan, state: StoppedAppState
) -> list[Harm]:
    """A dead letter of an internal topic does not say which input record it came from."""
    counts = Counter[str]()
    for version in sorted({each.version for each in plan.untraced_letters}):
        places = {each.place for each in plan.untraced_letters if each.version == version}
        waiting = await count_waiting_dead_letters(runtime.clients, version, state.metadata, places)
        counts += Counter({version: waiting.total()})
    if not counts:
        return []
    commands = " and ".join(
        f"'onceflow dlq replay MODULE:APP --all --execute{f' --of {e}' * (e != plan.app_id)}'"
        for e in counts
    )
    text = (
        f"{pluralize(counts.total(), 'dead-letter record')} of internal topics would become "
        "obsolete, and be lost if their input lies before the new offsets. First run the workers, "
        f"and replay them with {commands}."
    )
    return [Harm(HarmName.LOST_DEAD_LETTERS, text)]
