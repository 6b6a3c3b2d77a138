"""The operator of an upgrade: starts and stops versions, and runs the commands under faults."""

from __future__ import annotations

import re
import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import pairwise
from typing import Any

from onceflow.decisions.harms import HarmName
from onceflow.decisions.upgrade.cutover import UpgradeStage
from onceflow.engine.context.worker_context import dead_letter_topic_name
from onceflow.engine.runtime.runtime import EngineRuntime, get_runtime
from onceflow.errors import DataAtRisk, OnceflowError
from onceflow.kafka.committed_offsets import OffsetsPending
from onceflow.operate.upgrade.cutover import CutoverOptions, cut_over, roll_back
from onceflow.operate.upgrade.finish import (
    UpgradeFinishOptions,
    execute_upgrade_finish,
    plan_upgrade_finish,
)
from onceflow.simulation.faults import inject_faults
from onceflow.simulation.kafka import CommittedTransaction
from onceflow.simulation.scheduler import SimulatedProcess, SimulatedThread
from onceflow.simulation.simulation import CommandKilled, Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from onceflow.simulation.worker import SimulatedWorker
from simulation.workers import inputs
from simulation.workers.ledger import Ledger
from simulation.workers.model import WRITES, Action, AimedFault, Operation, Side, Sink, Version
from simulation.workers.oracle_upgrade import UpgradeChecker
from simulation.workers.program import Program
from simulation.workers.versions import app_id, owner_of

PATIENCE_S = 200
"""How long the operator waits for workers, or repeats a command, before the run has failed."""
RECOVERY_S = 20
"""For how long after a fault a command may fail: a session expires, and workers take over."""
WAIT_S = 60
"""The option ``--wait`` of a cutover."""
REPEAT_S = 1.0
SESSION_S = 2.0
"""Sessions expire early, because a wait with polling workers costs most of a run's CPU time."""

Command = Callable[[EngineRuntime], Awaitable[Any]]

_RIGHT_REFUSALS = {
    r"The rebuilt table (list|nested|model)_\w+ is computed from several": HarmName.REORDERED_INPUT,
    r"\S+ has dead-lettered \d+ records? in its internal topics": HarmName.LOST_DEAD_LETTERS,
}
"""Timing decides the order of the tags in these tables, and no dead letter is ever replayed."""


def _find_acceptable_harm(refusal: str) -> HarmName | None:
    return next((harm for text, harm in _RIGHT_REFUSALS.items() if re.match(text, refusal)), None)


class Upgrader:
    """Runs the operations of a plan, and appends its input meanwhile.

    Attributes:
        workers: of each version that has been started.
    """

    def __init__(
        self,
        simulation: Simulation,
        ledger: Ledger,
        program: Program,
        databases: dict[Sink, SimulatedDatabase],
    ) -> None:
        self.workers: dict[int, list[SimulatedWorker]] = {}
        self._simulation = simulation
        self._count = lambda path: simulation.scheduler.count_path(f"upgrade.{path}")
        self._ledger = ledger
        self._plan = ledger.plan
        self._program = program
        self._databases = list(databases.values())
        self._checker = UpgradeChecker(simulation, ledger, program.service)
        self._old = self._new = self._plan.versions[0]
        self._waiting: list[AimedFault] = []
        self._faults: list[SimulatedThread] = []
        self._fault_ended_s = float("-inf")
        self._command: SimulatedProcess | None = None
        self._writes_left: int | None = None
        self._input_until_s = 0.0
        self._progress = simulation.scheduler.create_event()
        if self._plan.operations:
            simulation.kafka.network.on_request.append(self._kill_command)
            simulation.kafka.network.session_s_max = SESSION_S

    def start_workers(self, version: Version) -> None:
        """Start the workers of a version, on the machines that it had before."""
        plan, number = self._plan, version.number
        if number not in self.workers:
            self.workers[number] = [
                self._simulation.add_worker(
                    partial(
                        self._program.make_app,
                        f"static-{each}" if plan.has_static_membership else None,
                        number,
                    ),
                    f"v{number}-worker" if plan.operations else "worker",
                )
                for each in range(plan.workers if number == 1 else version.workers)
            ]
        for worker in self.workers[number]:
            worker.start()

    def feed(self) -> None:
        """Append each record during its operation. Every change of roles lets the next one come."""
        simulation, last_s = self._simulation, 0.0
        random = simulation.scheduler.get_random("upgrade.input")
        for record in self._plan.records:
            if record.at_s == 0:
                continue
            while record.at_s >= self._input_until_s:
                self._progress.clear()
                self._progress.wait()
            self._progress.clear()
            is_overdue = any(
                record.at_s < e.at_s < self._input_until_s for e in self._plan.operations
            )
            if is_overdue or self._progress.wait(record.at_s - last_s):
                simulation.sleep(random.choice((0, 0.01, 0.05, 0.1)))
            last_s = record.at_s
            inputs.append(simulation.kafka, record)

    def run(self) -> None:
        """Run the scripts of all versions. Afterwards only the active one has workers."""
        versions = self._plan.versions
        ends_s = iter([*(each.at_s for each in self._plan.operations), float("inf")])
        self._release_input(next(ends_s))
        self._wait_for("the first claim", lambda: self._checker.roles)
        self._simulation.sleep(self._plan.operations[0].at_s)
        for self._old, self._new in pairwise(versions):
            for operation in self._new.operations:
                self._release_input(next(ends_s))
                if not self._simulation.problems:
                    self._perform(operation)
        self._await_faults()
        for number, workers in self.workers.items():
            for worker in workers if number != self._ledger.active.number else ():
                worker.shut_down()
                if Sink.FILES not in self._plan.sinks:  # It writes its last files as it stops.
                    worker.kill()

    def add_commit(self, transaction: CommittedTransaction) -> bool:
        """Check a transaction, and start the faults for new roles; return if it was a cutover."""
        if not self._plan.operations:
            return False
        checker, active = self._checker, self._ledger.active
        before = dict(checker.roles)
        for problem in checker.check_commit(transaction):
            self._simulation.report_problem(*problem)
        if changed := [role for n, role in checker.roles.items() if role != before.get(n)]:
            self._simulation.scheduler.trace(
                "roles", {n: r.stage.value for n, r in checker.roles.items()}
            )
            self._progress.set()
            for role in changed:
                self._inject(role.stage)
        return self._ledger.active is not active

    def _release_input(self, until_s: float) -> None:
        self._input_until_s = until_s
        self._progress.set()

    def _perform(self, operation: Operation) -> None:

        old, new = self._old, self._new
        self._simulation.scheduler.trace("operation", new.number, operation.action.value)
        if operation.action is Action.START:
            self.start_workers(new)
        self._waiting = list(operation.faults)
        self._inject(None)
        match operation.action:
            case Action.START:
                self._wait_for("a claim of the standby", lambda: new.number in self._checker.roles)
            case Action.CUTOVER:
                self._switch(operation, cut_over, new)
            case Action.ROLLBACK:
                self._switch(operation, roll_back, old)
            case Action.STOP_OLD:
                self._stop_workers(old)
            case Action.FINISH:
                self._finish(operation)
            case Action.RESTART:
                self._restart_without_flags()
            case Action.DELETE_INPUT:
                self._delete_input()
        self._count(operation.action)

    def _inject(self, stage: UpgradeStage | None) -> None:
        """Start the faults of the current operation that wait for a stage."""
        for aimed in [each for each in self._waiting if each.stage is stage]:
            self._waiting.remove(aimed)
            version = self._old if aimed.side is Side.OLD else self._new
            workers = self.workers.get(version.number, ())
            if any(worker.restart_s is not None for worker in workers):
                self._count(f"fault.{aimed.side}.{stage or 'any'}")
                run = partial(self._run_fault, aimed, workers)
                self._faults.append(self._simulation.spawn(run, "fault"))

    def _run_fault(self, aimed: AimedFault, workers: list[SimulatedWorker]) -> None:
        inject_faults(self._simulation, [aimed.fault], self._databases, workers)
        self._fault_ended_s = self._simulation.scheduler.now

    def _await_faults(self) -> None:
        self._waiting = []
        for thread in self._faults:
            thread.join()

    @property
    def _is_disturbed(self) -> bool:
        is_recovering = self._simulation.scheduler.now < self._fault_ended_s + RECOVERY_S
        return is_recovering or any(thread.is_alive() for thread in self._faults)

    def _wait_for(self, what: str, condition: Callable[[], object]) -> None:
        simulation = self._simulation
        if not simulation.wait_until(lambda: simulation.problems or condition(), PATIENCE_S):
            simulation.report_problem(
                f"upgrade: waited in vain for {what}", str(self._checker.roles)
            )

    def _stop_workers(self, version: Version) -> None:
        self._await_faults()  # A fault would let the supervisor restart a worker.
        workers = self.workers[version.number]
        for worker in workers:
            worker.shut_down()
        self._wait_for("workers to stop", lambda: not any(each.process for each in workers))

    def _restart_without_flags(self) -> None:
        # The command line would start its process again, to import the program with other names.
        if not (self._new.rebuilds_all and self._plan.has_app_group_by):
            self._program.without_flags.add(self._new.number)
        workers = self.workers[self._new.number]
        starts = [worker.starts for worker in workers]
        for worker in workers:
            worker.stop()
        self._wait_for(
            "restarts", lambda: all(w.starts > n for w, n in zip(workers, starts, strict=True))
        )

    def _delete_input(self) -> None:
        kafka = self._simulation.kafka
        for partition, at in kafka.committed(app_id(self._ledger.active.number)).items():
            if owner_of(partition.topic) is None:
                kafka.delete_records(partition, at.offset or 0)

    def _switch(self, operation: Operation, switch: Callable[..., Any], target: Version) -> None:
        """Run ``cutover`` or ``rollback`` until the target is active."""
        if all(worker.restart_s is None for worker in self.workers[target.number]):
            self.start_workers(target)
            self._count("inactive_version_restarted")

        async def command(runtime: EngineRuntime, accepted: tuple[HarmName, ...] = ()) -> None:
            try:
                await switch(runtime, CutoverOptions(wait_s=WAIT_S, accept=accepted), self._say)
            except DataAtRisk as error:
                harms = [_find_acceptable_harm(each) for each in str(error).splitlines()[:-1]]
                if not (harms and all(harms)):
                    raise
                await command(runtime, (*accepted, *harms))

        self._repeat(operation, command)
        if self._ledger.active is not target and not self._simulation.problems:
            self._simulation.report_problem(
                f"{operation.action}: no effect", str(self._checker.roles)
            )

    def _finish(self, operation: Operation) -> None:
        """Stop and remove all earlier versions. Their dead letters are given up."""
        kafka, earlier = self._simulation.kafka, self._plan.versions[: self._new.number - 1]
        queues = (dead_letter_topic_name(app_id(each.number)) for each in earlier)
        has_letters = any(map(kafka.records, queues))
        options = UpgradeFinishOptions(accept=[HarmName.LOST_DEAD_LETTERS] * has_letters)

        async def command(runtime: EngineRuntime) -> None:
            await execute_upgrade_finish(
                runtime, await plan_upgrade_finish(runtime, options), self._say
            )

        for version in earlier:
            self._stop_workers(version)
        groups = [app_id(each.number) for each in earlier]
        self._wait_for("sessions to expire", lambda: not any(map(kafka.has_members, groups)))
        self._repeat(operation, command)
        for version in () if self._simulation.problems else earlier:
            for problem in self._checker.check_finished(version):
                self._simulation.report_problem(*problem)

    def _repeat(self, operation: Operation, command: Command) -> None:
        """Run a command until it succeeds. Only a kill or a recent fault excuses a failure."""
        simulation, kills = self._simulation, list(operation.kills)
        until_s = simulation.scheduler.now + PATIENCE_S
        while not simulation.problems:
            self._writes_left = kills.pop(0) if kills else None
            try:
                simulation.run_command(partial(self._run_command, command))
            except CommandKilled:
                self._after_kill(operation)
            except Exception as error:  # noqa: BLE001 - reported
                self._say(repr(error))
                # The transaction of a killed worker can stay open for long after the fault.
                is_blocked = (
                    isinstance(error, OffsetsPending) and simulation.kafka.has_open_transactions()
                )
                is_excused = is_blocked or (isinstance(error, OnceflowError) and self._is_disturbed)
                if not is_excused or simulation.scheduler.now > until_s:
                    kind = f"{operation.action} failed: {type(error).__name__}"
                    simulation.report_problem(
                        kind, "".join(traceback.format_exception(error, limit=-3))
                    )
                self._count("command_failed")
                simulation.sleep(REPEAT_S)
            else:
                return

    async def _run_command(self, command: Command) -> None:
        self._command = self._simulation.scheduler.current
        runtime = get_runtime(self._program.make_app(None, self._new.number))
        runtime.context.has_shared_topic_names = False  # as `adopt_repartition_names` finds
        await command(runtime)

    def _kill_command(self, process: SimulatedProcess, request: str) -> None:
        if process is self._command and request in WRITES and self._writes_left is not None:
            self._writes_left -= 1
            if self._writes_left == -1:
                self._count(f"command_killed.{request}")
                self._simulation.scheduler.call_later(0, process.kill)

    def _after_kill(self, operation: Operation) -> None:
        self._simulation.sleep(0.05)  # Its last request arrives.
        stages = self._stages()
        self._count(f"{operation.action}_killed")
        if UpgradeStage.DRAINING in stages:
            killed_in = (
                UpgradeStage.READY if UpgradeStage.READY in stages else UpgradeStage.DRAINING
            )
            self._count(f"command_killed.{killed_in}")
            if operation.is_abandoned:
                self._wait_for(
                    "the workers to cancel", lambda: UpgradeStage.DRAINING not in self._stages()
                )
                self._count("cancelled_by_workers")

    def _stages(self) -> list[UpgradeStage]:
        return [role.stage for role in self._checker.roles.values()]

    def _say(self, text: str) -> None:
        self._simulation.scheduler.trace("command", text)
