"""Finds the replayed dead letters of which a reset reads the copy, but not the original."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from onceflow.decisions.harms import Harm, HarmName
from onceflow.engine.context.worker_context import dead_letter_topic_name
from onceflow.engine.metadata.values import DeadLetterLocation
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.operate.dlq.redrive import REPLAY_HEADER
from onceflow.operate.progress_reporting import pluralize
from onceflow.operate.stopped_app.lockout_plan import LockoutPlan, TableResetMode
from onceflow.operate.stopped_app.state import StoppedAppState
from onceflow.operate.upgrade.dead_letter_impact import read_agent_failures
from onceflow.operate.upgrade_version_history import read_version_family

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime


async def find_separated_copies(
    runtime: EngineRuntime, plan: LockoutPlan, state: StoppedAppState, *, skips_copies: bool
) -> list[Harm]:
    """Return a harm if the reset starts between failed records and their copies."""
    if plan.tables is TableResetMode.KEPT:
        return []  # Such a copy is applied twice, like every other record that is read again.
    starts = {partition: after for partition, _, after in plan.moves}
    family, originals = await read_version_family(runtime), dict[bytes, DeadLetterLocation]()
    for version in family.former:
        for each in await read_agent_failures(runtime, family, version):
            if not each.was_replayed or each.offset >= starts.get(each.source, each.offset):
                continue
            # The copy rightly stands in for an original that has expired.
            if skips_copies or each.offset >= state.bounds[each.source].low:
                number, offset = each.place
                originals[f"{dead_letter_topic_name(version)}/{number}/{offset}".encode()] = each
    found = await asyncio.to_thread(
        list, _iter_copies(runtime, plan, state, originals, skips_copies=skips_copies)
    )
    if not found:
        return []
    original, place = found[0]
    name = HarmName.REPEATED_INPUT
    effect = "The tables would include them, but no other input from before the start"
    if skips_copies:
        name = HarmName.SKIPPED_INPUT
        effect = "Agents that skip the copies would never process these records"
    text = (
        f"The reset starts between the original and the copy of "
        f"{pluralize(len(found), 'record')} that 'onceflow dlq replay' has resent, such as "
        f"{original.source.topic}[{original.source.number}] at offset {original.offset}, with its "
        f"copy in {place}. {effect}. Start before the originals or after the copies."
    )
    return [Harm(name, text)]


def _iter_copies(
    runtime: EngineRuntime,
    plan: LockoutPlan,
    state: StoppedAppState,
    originals: Mapping[bytes, DeadLetterLocation],
    *,
    skips_copies: bool,
) -> Iterator[tuple[DeadLetterLocation, str]]:
    """Read the input that is processed again; after a rescale, a copy can be in any partition.

    Agents that skip copies also skip those that they have not reached yet.
    """
    topics = {each.source.topic for each in originals.values()}
    for partition, before, after in plan.moves:
        until = state.bounds[partition].high if before is None or skips_copies else before
        if partition.topic not in topics or not 0 <= after < until:
            continue
        for runs, _ in read_to_end(runtime.clients.config, partition, after, until=until):
            yield from (
                (originals[value], f"partition {partition.number} at offset {offset}")
                for run in runs
                for offset, headers in zip(run.offsets, run.headers or (), strict=False)
                for name, value in headers or ()
                if name == REPLAY_HEADER and value and value in originals
            )
