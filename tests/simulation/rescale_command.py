"""Runs ``onceflow rescale --execute`` in the simulation."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import onceflow
from onceflow.decisions.rescale_plan import RescaleStage
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.operate.repair.changelog_check import survey_changelogs
from onceflow.operate.rescale.execute import collect_rescale_facts, execute_rescale
from onceflow.operate.rescale.planning import (
    RescaleRequest,
    check_rescale_allowed,
    is_rescale_in_progress,
    plan_rescale,
)
from onceflow.operate.stopped_app.fencing import fence_earlier_reset
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase


def run_rescale(
    simulation: Simulation,
    make_app: Callable[[], onceflow.App],
    request: RescaleRequest,
    database: SimulatedDatabase,
) -> RescaleStage:
    """Take the steps of `onceflow.cli.rescale`, and return the stage that the command prints."""

    def report(line: str) -> None:
        simulation.scheduler.trace("rescale", line.replace(str(simulation.directory), ""))

    async def command() -> RescaleStage:
        app, in_doubt = make_app(), [*map(str, database.prepared)]
        get_runtime(app).state_registry.declare_hidden_state()
        await asyncio.to_thread(fence_earlier_reset, app)
        facts = await collect_rescale_facts(app, request, in_doubt, str, report)
        if not is_rescale_in_progress(facts.state.committed):
            (await survey_changelogs(app)).require_complete(app.conf.id)
        check_rescale_allowed(plan := plan_rescale(app.conf.id, request, facts))
        await asyncio.to_thread(execute_rescale, app, plan, facts, str, report)
        report(f"stage {plan.stage}")
        return plan.stage

    return simulation.run_command(command)
