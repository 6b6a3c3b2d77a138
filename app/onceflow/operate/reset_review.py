"""Completes the plan of ``onceflow reset`` with everything that takes I/O to find."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from onceflow.decisions.harms import list_accepted_harms
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.runtime.runtime import EngineRuntime, get_runtime
from onceflow.operate.progress_reporting import pluralize
from onceflow.operate.record_search import RecordSearch
from onceflow.operate.repair.changelog_check import (
    add_repairs_to_reset_plan,
    block_reset_if_kept_tables_are_lost,
)
from onceflow.operate.repeated_effects import iter_row_harms, iter_upsert_notices
from onceflow.operate.replayed_copies import find_separated_copies
from onceflow.operate.reset.execute import collect_app_state
from onceflow.operate.reset.forgotten_losses import find_forgotten_losses
from onceflow.operate.reset.idempotency_keys import (
    add_unrecorded_move_to_reset_plan,
    iter_key_harms,
    iter_key_notices,
)
from onceflow.operate.reset.lost_input import (
    LostInput,
    build_first_input_records,
    iter_edit_harms,
    iter_lost_input,
)
from onceflow.operate.reset.offset_harms import (
    find_topics_of_results,
    iter_offset_harms,
    may_reach_table,
)
from onceflow.operate.reset.planning import (
    ResetPlan,
    ResetRequest,
    block_reset_if_redrives_duplicate,
    plan_reset,
)
from onceflow.operate.reset.rescaled_input import block_reset_if_input_is_misread
from onceflow.operate.shared_topics import select_shared_topics
from onceflow.operate.stopped_app.lockout_plan import TableResetMode
from onceflow.operate.stopped_app.state import StoppedAppState
from onceflow.operate.upgrade.dead_letter_impact import add_version_effects_to_reset_plan

_ROWS: Final = "The rows of reprocessed records"


class ResetReview(NamedTuple):
    """A complete plan. ``warnings`` has its side effects, and the harms that are accepted."""

    plan: ResetPlan
    lost: Sequence[LostInput]
    warnings: Sequence[str]


async def review_reset(
    app: Any, request: ResetRequest, in_doubt: Sequence[str], *, is_executed: bool
) -> ResetReview:
    """Plan a reset. Nothing is changed, unless it ``is_executed`` and nothing prevents it."""
    runtime, state = get_runtime(app), await collect_app_state(app, request, in_doubt)
    search, given = RecordSearch(runtime.clients.config), request
    plan = plan_reset(app.conf.id, request, state)
    results = await asyncio.to_thread(find_topics_of_results, search, plan, request, state)
    results -= await select_shared_topics(runtime, results)
    request = replace(request, at_end=request.at_end | results)
    plan = plan_reset(app.conf.id, request, state)
    plan, replayed = await add_version_effects_to_reset_plan(runtime, plan, state)
    plan = await block_reset_if_kept_tables_are_lost(app, plan, state)
    plan = await block_reset_if_input_is_misread(runtime, plan, state)
    if not request.skips_replayed:
        originals = [(each.source, each.offset) for each in replayed]
        plan = block_reset_if_redrives_duplicate(plan, state, originals)
    lost = await asyncio.to_thread(list, iter_lost_input(search, plan, request, state))
    sinks = [
        e for e in (state.topology.sinks if state.topology else ()) if e.name in plan.again.sinks
    ]
    harms = [
        *(each.harm for each in lost),
        *iter_edit_harms(plan, state),
        *await asyncio.to_thread(list, iter_offset_harms(search, plan, state)),
        *await find_separated_copies(runtime, plan, state, skips_copies=request.skips_replayed),
        *await asyncio.to_thread(list, iter_row_harms(runtime, _ROWS, sinks)),
        *iter_key_harms(runtime, plan, request, state),
        *await find_forgotten_losses(runtime, plan, state),
    ]
    plan = replace(plan, harms=harms)
    if is_executed and not plan.list_refusals():
        plan = await _add_final_records(runtime, plan, request, state)
    warnings = [
        *list_accepted_harms(harms, request.accepted),
        *_iter_omitted_input(plan, request, state),
        *_iter_notices(plan, request.at_end - given.at_end),
        *iter_upsert_notices(runtime, _ROWS, sinks),
        *iter_key_notices(request, state),
    ]
    return ResetReview(plan, lost, warnings)


async def _add_final_records(
    runtime: EngineRuntime, plan: ResetPlan, request: ResetRequest, state: StoppedAppState
) -> ResetPlan:
    plan = await add_repairs_to_reset_plan(runtime.app, plan)
    plan = replace(plan, notes=[*plan.notes, *build_first_input_records(plan, state)])
    return await add_unrecorded_move_to_reset_plan(runtime, plan, request, state)


def _iter_omitted_input(
    plan: ResetPlan, request: ResetRequest, state: StoppedAppState
) -> Iterator[str]:
    """Name the input that emptied tables will lack, because the request starts after it."""
    passed = {each.topic for each, _, start in plan.moves if start > state.bounds[each].low}
    topics = [
        each
        for each in sorted(passed - state.between - request.at_end)
        if not each.endswith(REPARTITION_SUFFIX) and may_reach_table(each, state)
    ]
    if topics and state.changelogs and plan.tables is TableResetMode.EMPTIED:
        yield (
            "The tables start empty, and get only the records from the new offsets on. They will "
            f"lack all earlier records of {', '.join(topics)}."
        )


def _iter_notices(plan: ResetPlan, skipped: frozenset[str]) -> Iterator[str]:
    if plan.again.topics:
        yield (
            f"Results will be sent again to {', '.join(plan.again.topics)}, in addition to the "
            "records that are already there."
        )
    if skipped:
        yield (
            f"The application will read {', '.join(sorted(skipped))} from the end, because it has "
            "written all records there, and will write them again."
        )
    if plan.obsolete_letters:
        yield (
            f"{pluralize(plan.obsolete_letters, 'dead-letter record')} can no longer be replayed "
            "after the reset, because the original input is processed again."
        )
