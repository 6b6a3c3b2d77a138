"""Changes a table between a command and the next start, for `test_kept_state`."""

from __future__ import annotations

import asyncio
from functools import partial
from operator import add

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.operate.check.deployment import PlanRequest, build_deployment_plan
from onceflow.operate.reset.execute import collect_app_state, execute_reset
from onceflow.operate.reset.planning import ResetRequest, ResetStartPosition, plan_reset
from onceflow.operate.stopped_app.lockout_plan import TableResetMode
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.savepoint_command import run_savepoint_command
from simulation.shuffled_times import Run

TABLES = {
    "Berlin": lambda table: table().tumbling("day", zone="Europe/Berlin", grace=5),
    "Tokyo": lambda table: table().tumbling("day", zone="Asia/Tokyo", grace=5),
    "minutes": lambda table: table().tumbling(60, grace=5),
    "hours": lambda table: table().tumbling(3600, grace=5),
    "sessions": lambda table: table().session(60, merge=add),
    "longer": lambda table: table().session(90, merge=add),
    "plain": lambda table: table(),
    "text": lambda table: table(value_type=str),
}


class _TableRun(Run):
    def make_app(self):
        app = onceflow.App("shop", topic_partitions=self.count)
        table = TABLES[self.declarations[0]](partial(app.Table, "t", default=int))

        @app.agent(app.topic("in", key_type=str, value_serializer="json"), name="count")
        async def count(stream):
            async for event in stream.events():
                table[event.key] += 1

        return app

    def run_savepoint(self, *words):
        command, *options = words
        where = self.simulation.directory / "savepoint"
        done = run_savepoint_command(self.simulation, self.make_app, list, command, where, *options)
        assert done[0] == 0, done

    async def reset(self, tables):
        app, request = self.load_app(), ResetRequest(ResetStartPosition.LATEST, tables=tables)
        plan = plan_reset("shop", request, await collect_app_state(app, request, []))
        await asyncio.to_thread(execute_reset, app, plan, str)

    async def list_changes(self):
        plan = await build_deployment_plan(get_runtime(self.load_app()), PlanRequest(), 30)
        return [each.kind.value for each in plan.changes]


def _deploy(simulation, old, *steps):
    run, codes, (*commands, new) = _TableRun(simulation, rescales=True), set(), steps
    simulation.is_expected_exit = lambda ended: not codes.add(ended.code)
    run.start(old)
    run.send(["a"], 1)
    if "restore" in commands:
        run.run_savepoint("create")
    run.stop()
    for command in commands:
        if command == "restore":
            run.run_savepoint("restore", "--execute")
        elif command == "rescale":
            run.rescale(3)
        elif command in TABLES:  # This code runs meanwhile.
            run.start(command)
            run.stop()
            run.declarations = (old,)
        else:
            simulation.run_command(partial(run.reset, TableResetMode(command)))
    run.declarations = (new,)
    changes = simulation.run_command(run.list_changes)
    run.start()
    return (
        changes,
        [e.value for e in DiagnosticKind if simulation.scheduler.paths[f"log.{e}"]],
        2 in codes,
    )


def play(name: str) -> tuple:
    """Return the changes in the plan, the diagnostics, and whether the worker refused to start."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        return simulation.run(partial(_deploy, simulation, *name.split()))
