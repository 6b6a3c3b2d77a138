"""What operators and clients do while a program runs: strong queries, pauses and restarts."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.decisions.event_time.end_of_input import WorkerExitCondition
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import DataAtRisk, OutcomeUnknown, Unanswered, Unreachable
from onceflow.operate.agent_pause import PauseAction, pause_or_resume_agent
from onceflow.operate.rescale.execute import collect_rescale_facts, execute_rescale
from onceflow.operate.rescale.planning import (
    InputProducerRunState,
    RescaleRequest,
    check_rescale_allowed,
    plan_rescale,
)
from onceflow.operate.reset.execute import collect_app_state, execute_reset
from onceflow.operate.reset.planning import ResetRequest, plan_reset
from onceflow.operate.state.table_reader import find_table_changelog
from onceflow.operate.state_edit import apply_state_edit, plan_state_edit
from onceflow.operate.stopped_app.fencing import RESET_WRITER_NAME
from onceflow.simulation.kafka import CommittedTransaction
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from onceflow.simulation.worker import SimulatedWorker, WorkerUnavailable
from simulation.workers.external_sends import is_up
from simulation.workers.ledger import Ledger
from simulation.workers.model import APP_ID, AgentPause, Query, Restart, StateEdit
from simulation.workers.program import Program

QUERY_WAIT_S = 0.3
PAUSE_NOTICED_S = 11
"""Workers apply a pause within 10 s. The rest is for the records that they had already read."""
STOP_S = 60
EDIT_ATTEMPTS = 20
EDIT_RETRY_S = 3


class QueryClient:
    """Sends strong queries, and checks that they are linearizable."""

    def __init__(self, simulation: Simulation, ledger: Ledger) -> None:
        self._simulation = simulation
        self._ledger = ledger
        self._history: defaultdict[tuple[str, str], list[int | None]] = defaultdict(lambda: [None])
        """The values that each queried key has had after each commit."""

    def add_commit(self) -> None:
        for query in self._ledger.plan.queries:
            value = self._ledger.changelogs[query.table].get(query.key)
            self._history[query.table, query.key].append(value)

    def run(self, start_s: float) -> None:
        simulation = self._simulation
        for query in self._ledger.plan.queries:
            simulation.sleep(max(0, start_s + query.at_s - simulation.scheduler.now))
            for worker in simulation.workers:
                self._send(query, worker)

    def _send(self, query: Query, worker: SimulatedWorker) -> None:
        async def look_up(app: Any) -> int | None:
            table = app.tables[query.table]
            return (await table.lookup(query.key, read="strong", wait=QUERY_WAIT_S)).value

        history = self._history[query.table, query.key]
        first = len(history) - 1
        try:
            value = worker.call(look_up, timeout_s=10 * QUERY_WAIT_S)
        except Unanswered, WorkerUnavailable:
            self._simulation.scheduler.count_path("program.query_unanswered")
            return
        self._simulation.scheduler.count_path("program.query_answered")
        for partition, committed in self._simulation.kafka.committed(APP_ID).items():
            try:
                parse_marker(committed.metadata)
            except DataAtRisk as error:  # Commands and earlier versions would exit with it.
                self._simulation.report_problem(
                    "strong query: invalid metadata", f"{partition}: {error}"
                )
        if value not in history[first:]:
            kind = "stale value" if value in history else "uncommitted value"
            detail = f"{worker} answered {query} with {value}, expected one of {history[first:]}"
            self._simulation.report_problem(f"strong query: {kind}", detail)


class Operator:
    """Runs the code of the commands ``agent``, ``state set``, ``reset`` and ``rescale``."""

    def __init__(self, simulation: Simulation, ledger: Ledger, program: Program) -> None:
        self._simulation = simulation
        self._ledger = ledger
        self._program = program
        self.is_rewriting = False
        """Whether a command is deleting or moving state. Its transactions are no results."""

    def pause_agent(self, pause: AgentPause) -> None:
        """Pause an agent and resume it. Without faults, it must not make progress in between."""
        simulation, ledger = self._simulation, self._ledger
        agent = next(each for each in ledger.plan.agents if each.name == pause.agent)
        simulation.sleep(pause.at_s)
        simulation.wait_until(lambda: ledger.commits, STOP_S)  # the application's topics exist
        self._send_pause(pause.agent, PauseAction.PAUSE)
        simulation.sleep(PAUSE_NOTICED_S)
        consumed = ledger.consumed[ledger.source_topic(agent) or ""]
        count = len(consumed)
        simulation.sleep(pause.duration_s - PAUSE_NOTICED_S)
        if consumed[count:] and not ledger.plan.faults:
            simulation.report_problem("paused agent made progress", str(consumed[count:]))
        self._send_pause(pause.agent, PauseAction.RESUME)

    def _send_pause(self, agent: str, pause: PauseAction) -> None:
        async def command() -> None:
            pause_or_resume_agent(self._program.make_app(), agent, pause, "operator")

        while True:
            with suppress(Unreachable, OutcomeUnknown):  # The operator repeats it after an outage.
                return self._simulation.run_command(command)

    def add_commit(self, transaction: CommittedTransaction) -> None:
        """Note what an edit adds to a sum. Call this before the ledger has the transaction."""
        edit, ledger = self._ledger.plan.state_edit, self._ledger
        if (
            edit
            and transaction.transactional_id.endswith(RESET_WRITER_NAME)
            and transaction.records
        ):
            before = ledger.changelogs[edit.table].get(edit.key, 0)
            ledger.edits[edit.table, edit.key] = edit.value - before

    def restart(self, databases: list[SimulatedDatabase]) -> None:
        """Stop all workers, make the plan's change, and start the workers again."""
        simulation, ledger, plan = self._simulation, self._ledger, self._ledger.plan
        simulation.wait_until(lambda: ledger.offsets, STOP_S)
        if plan.state_edit:
            self._run_offline(partial(self._set_state, plan.state_edit), databases)
        elif plan.restart is Restart.RESET:
            self._run_offline(self._reset, databases)
        elif plan.restart is Restart.RESCALE:
            self._run_offline(self._rescale, databases)
        elif not self._stop_workers():
            simulation.report_problem("workers did not stop", f"before {plan.restart}")
        if plan.restart is Restart.RAISE_GRACE:  # The oracles keep the old one as a lower bound.
            self._program.plan = replace(plan, grace_s=plan.grace_s + 30)
        ledger.active = plan.versions[0]
        self._program.deploy(ledger.active)
        for worker in simulation.workers:
            worker.start()

    def _run_offline(self, command: Callable, databases: list[SimulatedDatabase]) -> None:
        simulation, refusal = self._simulation, None
        for attempt in range(1, EDIT_ATTEMPTS):
            is_stopped = self._stop_workers() and not any(each.prepared for each in databases)
            if is_stopped:
                try:
                    return simulation.run_command(command)
                except DataAtRisk as error:  # sessions and transactions have to expire
                    simulation.scheduler.count_path("program.command_refused")
                    refusal = error
            # Only workers can resolve transactions that are in doubt, or drain an outbox.
            if not is_stopped or attempt % 6 == 0:
                for worker in simulation.workers:
                    worker.start()
            simulation.sleep(EDIT_RETRY_S)
        return simulation.report_problem("command: never applied", str(refusal))

    async def _reset(self) -> None:
        app, request = self._program.make_app(), ResetRequest()
        plan = plan_reset(APP_ID, request, await collect_app_state(app, request, []))
        if plan.refusals:
            raise DataAtRisk(str(plan.refusals))
        self.is_rewriting = True
        await asyncio.to_thread(execute_reset, app, plan, str)
        self._ledger.start_over()
        self.is_rewriting = False

    async def _rescale(self) -> None:
        app, ledger = self._program.make_app(), self._ledger
        count = 2 * ledger.plan.partitions
        keys = {each.name: "same" for each in get_runtime(app).state_registry.list_state_sources()}
        request = RescaleRequest(
            ledger.plan.topics[0], count, 0, InputProducerRunState.STOPPED, keys
        )
        facts = await collect_rescale_facts(app, request, [], str, str)
        check_rescale_allowed(plan := plan_rescale(APP_ID, request, facts))
        self.is_rewriting = True
        await asyncio.to_thread(execute_rescale, app, plan, facts, str, str)
        self._program.plan = ledger.plan = replace(ledger.plan, partitions=count)
        self.is_rewriting = False

    def _stop_workers(self) -> bool:
        workers = self._simulation.workers
        for worker in workers:
            if worker.process is None and worker.restart_s is not None:
                worker.start()  # instead of its supervisor, which would do so later
            worker.restart_s = None
        self._simulation.sleep(0.01)
        for worker in workers:
            worker.stop()
        return self._simulation.wait_until(lambda: not any(w.process for w in workers), STOP_S)

    async def _set_state(self, edit: StateEdit) -> None:
        app = self._program.make_app()
        source = await find_table_changelog(app, edit.table, None)
        change = plan_state_edit(app, source, edit.key, str(edit.value))
        await asyncio.to_thread(
            apply_state_edit, app, change, await collect_app_state(app, ResetRequest(), [])
        )


def run_until_end(simulation: Simulation, worker: SimulatedWorker) -> bool:
    """Let the only worker close all windows and exit (``--until-end``); return if it did."""

    async def finish(app: Any) -> None:
        ending = get_runtime(app).bounded_run
        ending.until = WorkerExitCondition.CLOSED
        await ending.run_to_end()

    simulation.wait_until(
        lambda: is_up(worker) and worker.runtime.context.topology.subscribed_partitions, STOP_S
    )
    process, is_finished = worker.process, False
    try:
        worker.call(finish, 2 * STOP_S)
    except WorkerUnavailable as error:  # After an exit, the next process continues.
        if process is not None and process.is_alive:
            simulation.report_problem("bounded run: never ended", str(error))
    else:
        simulation.scheduler.count_path("program.bounded_run")
        is_finished = True
    worker.stop()
    return is_finished
