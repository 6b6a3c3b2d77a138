"""Bounded runs, cutovers, rescales and resets while an agent in key order has pending records.

Each scenario begins with a slow call. Later records of its key wait, and all others are finished.
"""

from __future__ import annotations

import asyncio
import json
import re
from dataclasses import replace
from functools import partial
from string import ascii_letters

from onceflow.decisions.event_time.end_of_input import WorkerExitCondition
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import DataAtRisk
from onceflow.kafka.partitioner import partition_for
from onceflow.operate.rescale.execute import collect_rescale_facts, execute_rescale
from onceflow.operate.rescale.planning import (
    InputProducerRunState,
    RescaleRequest,
    check_rescale_allowed,
    plan_rescale,
)
from onceflow.operate.reset.execute import collect_app_state, execute_reset
from onceflow.operate.reset.planning import ResetRequest, ResetStartPosition, plan_reset
from onceflow.operate.stopped_app.lockout_plan import TableResetMode
from onceflow.operate.upgrade.cutover import CutoverOptions, cut_over
from onceflow.simulation.simulation import Simulation
from simulation.workers.key_order import Run, key_order
from simulation.workers.key_order_design import FIRST, Design, Ticket
from simulation.workers.key_order_oracle import read_table
from simulation.workers.key_order_program import APP_ID, make_app

KEYS = 4
TICKETS = tuple(Ticket(n, None, 0, trouble="slow" * (n == 1)) for n in range(4 * KEYS))
BEFORE, AFTER = TICKETS[: 2 * KEYS], TICKETS[2 * KEYS :]
FINISHED = len(BEFORE) - 2
COMMAND_S = 60


class PendingRun(Run):
    """``partition`` is the one that its keys would have among two."""

    def __init__(self, simulation: Simulation, *features: str, partition: int = 0) -> None:
        self.keys = [each for each in ascii_letters if partition_for(each.encode(), 2) == partition]
        super().__init__(simulation, Design(1, 3, features, {"record_timeout_s": 2}))
        self.write(BEFORE)
        self.worker = self.start_worker()
        self.wait_for_results(FINISHED)

    def write(self, tickets: tuple[Ticket, ...]) -> None:
        super().write(tuple(each._replace(key=self.keys[each.number % KEYS]) for each in tickets))

    def load_app(self, **settings):
        """Return the application as a command loads it."""
        app = self.make_app(**settings)
        get_runtime(app).state_registry.declare_hidden_state()
        return app

    def wait_for_results(self, count: int) -> None:
        self.wait_for("no progress", lambda: max(0, count - len(self.kafka.records("out"))))

    def end_slow_call(self, after_s: float) -> None:
        self.simulation.scheduler.call_later(after_s, setattr, self.service, "is_slow", False)

    def stop(self) -> None:
        self.worker.shut_down()
        assert self.simulation.wait_until(lambda: not self.worker.process, COMMAND_S)
        self.service.is_slow = False
        self.simulation.sleep(5)

    def check(self, tickets: tuple[Ticket, ...], skipped: int = 0) -> None:
        """Check that each ticket has one result, which saw all earlier tickets of its key."""
        results = [json.loads(each.value) for each in self.kafka.records("out")[skipped:]]
        found = sorted((number, seen["history"]) for _, number, seen in results)
        if found != [(n, [f"{FIRST}:{e}" for e in range(n % KEYS, n, KEYS)]) for n, *_ in tickets]:
            self.simulation.report_problem("wrong result", str(found))

    def continue_and_check(self, skipped: int = 0, app_id: str = APP_ID) -> None:
        self.write(AFTER)
        self.wait_for_results(skipped + len(TICKETS))
        self.simulation.sleep(1)
        self.check(TICKETS, skipped)
        self.wait_for(
            "marks left", lambda: read_table(self.simulation, f"{FIRST}-finished", app_id)
        )


def bounded_run_finishes_pending_records(simulation: Simulation) -> None:
    async def run_to_end(app) -> None:
        bounded_run = get_runtime(app).bounded_run
        bounded_run.until = WorkerExitCondition.CLOSED
        await bounded_run.run_to_end()

    run = PendingRun(simulation, "window")
    run.end_slow_call(after_s=6)
    run.worker.call(run_to_end, COMMAND_S)
    run.check(BEFORE)
    run.stop()
    if (count := sum(int(each.value) for each in run.kafka.records("closed"))) != len(BEFORE):
        simulation.report_problem("wrong result", f"the closed windows have {count} records")
    if marks := read_table(simulation, f"{FIRST}-finished"):
        simulation.report_problem("marks left", str(marks))


def cutover_finishes_pending_records(simulation: Simulation) -> None:
    async def switch() -> None:
        await cut_over(get_runtime(run.load_app(**version)), CutoverOptions(wait_s=COMMAND_S), str)

    run, version = PendingRun(simulation), {"version": 2, "upgrade_from": APP_ID}
    run.start_worker(**version)
    simulation.sleep(5)
    run.end_slow_call(after_s=8)
    simulation.run_command(switch)
    run.check(BEFORE)
    run.continue_and_check(app_id=f"{APP_ID}-v2")


def _rescale(run: PendingRun) -> None:
    async def rescale() -> None:
        app = run.load_app()
        request = RescaleRequest(
            "tickets", 2, 0, InputProducerRunState.STOPPED, {"history": "same"}
        )
        facts = await collect_rescale_facts(app, request, [], str, str)
        check_rescale_allowed(plan := plan_rescale(APP_ID, request, facts))
        await asyncio.to_thread(execute_rescale, app, plan, facts, str, str)

    simulation = run.simulation
    run.stop()
    try:
        simulation.run_command(rescale)
    except DataAtRisk as refusal:
        if not re.search(r"(unread|pending) record", str(refusal)):
            raise
        simulation.scheduler.count_path("program.command_refused")
        run.worker.start()
        run.wait_for_results(len(BEFORE))
        run.stop()
        simulation.run_command(rescale)
    run.make_app = partial(make_app, replace(run.design, partitions=2), run.service, run.database)
    run.start_worker()
    run.continue_and_check()


def rescale_with_pending_keys_that_move(simulation: Simulation) -> None:
    _rescale(PendingRun(simulation, partition=1))


def rescale_with_pending_keys_that_stay(simulation: Simulation) -> None:
    _rescale(PendingRun(simulation, partition=0))


def _reset(simulation: Simulation, request: ResetRequest) -> PendingRun:
    async def reset() -> None:
        app = run.load_app()
        plan = plan_reset(APP_ID, request, await collect_app_state(app, request, []))
        assert not plan.refusals, plan.refusals
        await asyncio.to_thread(execute_reset, app, plan, str)

    run = PendingRun(simulation)
    run.stop()
    simulation.run_command(reset)
    run.worker.start()
    return run


def reset_discards_pending_records(simulation: Simulation) -> None:
    _reset(simulation, ResetRequest()).continue_and_check(skipped=FINISHED)


def reset_with_tables_keeps_pending_records(simulation: Simulation) -> None:
    positions = ResetStartPosition.KEPT, ResetStartPosition.LATEST
    start_at = simulation.scheduler.get_random("reset").choice(positions)
    _reset(simulation, ResetRequest(start_at, tables=TableResetMode.KEPT)).continue_and_check()


KEY_ORDER_SCENARIOS = {
    each.__name__: each
    for each in (
        key_order,
        bounded_run_finishes_pending_records,
        cutover_finishes_pending_records,
        rescale_with_pending_keys_that_move,
        rescale_with_pending_keys_that_stay,
        reset_discards_pending_records,
        reset_with_tables_keeps_pending_records,
    )
}
