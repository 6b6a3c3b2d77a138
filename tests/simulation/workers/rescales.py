"""Rescales generated programs to counts that are no multiples, while their producers run.

The operator takes only the steps that the manual or the command names.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress

from onceflow.decisions.rescale_plan import RescaleStage
from onceflow.engine.clients.topic_creation import PENDING_SUFFIX
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import Partition
from onceflow.operate.rescale.planning import InputProducerRunState, RescaleRequest
from onceflow.simulation.faults import inject_faults
from onceflow.simulation.kafka import CommittedTransaction
from onceflow.simulation.scheduler import SimulatedProcess
from onceflow.simulation.simulation import CommandKilled, Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from onceflow.simulation.worker import WorkerExit
from simulation.rescale_command import run_rescale
from simulation.workers.capacities import SMALL_COMMAND_CAPACITIES, override_capacities
from simulation.workers.model import WRITES
from simulation.workers.rescale_design import INPUT, SETTLE_S, Design, Step, draw_design
from simulation.workers.rescale_input import Producers
from simulation.workers.rescale_oracle import Oracle
from simulation.workers.rescale_program import Service, make_app
from simulation.workers.time_bound import MARGIN_S, failover_terms

_SESSION_S = 2.0
_REFUSALS_MAX = 4
_CHUNKING_MODULES = "rescale.unread_records", "state.changelog_rows"
_WRITES = (*WRITES, "CreateTopics", "CreatePartitions", "OffsetCommit", "DeleteRecords")


class RunFailedError(Exception):
    """Ends a run at its first problem."""


class Run:
    def __init__(self, simulation: Simulation, design: Design, partitions: int) -> None:
        self.simulation, self.design, self.kafka = simulation, design, simulation.kafka
        self.rng = simulation.scheduler.get_random("operator")
        self.service, self.database = Service(), SimulatedDatabase(simulation.scheduler)
        self.producers = Producers(simulation, design)
        self.oracle = Oracle(simulation, design, self.producers)
        self.partitions = partitions
        """The partition count in the program's code."""
        self.kills: list[int] = []
        self.kills_in_copy: list[int] = []
        """Those that count from the first commit to a backlog topic, near the command's end."""
        self.record_keys: dict[str, str] = {}
        self.expected_errors: tuple[type, ...] = ()
        for topic in (*design.inputs, "out", "late"):
            self.kafka.create_topic(topic, self.partitions if topic in design.inputs else 1)
        for _ in range(1 + design.has("two workers")):
            simulation.add_worker(self.make_app)
        simulation.is_expected_exit = self.is_expected_exit
        self.kafka.network.session_s_max = _SESSION_S
        self.kafka.network.on_request.append(self.kill_command)
        self.kafka.on_commit.extend([self.add_commit, self.arm_kills_in_copy])

    def make_app(self):
        app = make_app(self.design, self.partitions, self.service, self.database)
        self.record_keys |= dict.fromkeys(app.tables, "same")  # They have too few keys to verify.
        return app

    def add_commit(self, transaction: CommittedTransaction) -> None:
        self.oracle.add_commit(transaction)

    def is_expected_exit(self, ended: WorkerExit) -> bool:
        return isinstance(ended.error, self.expected_errors)

    def kill_command(self, process: SimulatedProcess, request: str) -> None:
        if self.kills and request in _WRITES and process.name.startswith("command"):
            self.kills[0] -= 1
            if self.kills[0] < 0:
                del self.kills[0]
                self.simulation.scheduler.call_later(0, process.kill)

    def arm_kills_in_copy(self, transaction: CommittedTransaction) -> None:
        if self.kills_in_copy and any(e.topic.endswith("-backlog") for e in transaction.records):
            self.kills, self.kills_in_copy = self.kills_in_copy, []

    def note(self, event: str, *details: object) -> None:
        self.simulation.scheduler.trace("operator", event, *details)
        self.simulation.scheduler.count_path(f"operator.{event}")

    def wait_for(self, describe_missing: Callable[[], object], idle_s: float = 0) -> None:
        simulation = self.simulation
        bound_s = MARGIN_S + idle_s + sum(failover_terms(self.design.settings, _SESSION_S).values())
        if not simulation.wait_until(
            lambda: simulation.problems or not describe_missing(), bound_s
        ):
            simulation.report_problem("no progress", f"after {bound_s:.0f} s: {describe_missing()}")
        if simulation.problems:
            raise RunFailedError

    def list_running(self) -> list:
        return [each for each in self.simulation.workers if each.process]

    def start_workers(self) -> None:
        """Start the workers, and wait until they have claimed the input or exited."""
        self.note("start")
        before, inputs = self.kafka.committed(self.design.app_id), self.list_partitions(INPUT)
        for worker in self.simulation.workers:
            worker.start()
            worker.restart_s = None

        def list_unclaimed() -> list[Partition]:
            committed = self.kafka.committed(self.design.app_id)
            return [each for each in inputs if committed.get(each) == before.get(each)]

        self.wait_for(lambda: self.list_running() and list_unclaimed())

    def list_partitions(self, topic: str) -> list[Partition]:
        return [Partition(topic, number) for number in range(self.partitions)]

    def stop_workers(self, *, is_killed: bool = False) -> None:
        self.note("kill" if is_killed else "stop")
        for worker in self.simulation.workers:
            worker.shut_down()
            if is_killed:
                worker.kill()
        self.wait_for(lambda: self.list_running() or self.kafka.has_members(self.design.app_id))
        self.kafka.network.stalled_partitions.clear()
        self.expected_errors = ()

    def run_workers(self, duration_s: float) -> None:
        self.start_workers()
        self.simulation.sleep(duration_s)
        self.stop_workers()

    def build_lag(self, features: tuple[str, ...]) -> None:
        self.simulation.sleep(self.rng.uniform(0.2, 1))
        if "lagging partition" in features:
            internal = [each for each in self.kafka.topics() if each.endswith("-repartition")]
            topic = self.rng.choice([INPUT, *self.design.inputs, *internal])
            self.note("lag", partition := self.rng.choice(self.list_partitions(topic)))
            self.kafka.network.stalled_partitions.add(partition)
        self.simulation.sleep(self.rng.uniform(0.5, 2))

    def grow_input(self, step: Step) -> None:
        """Add partitions as another team would. The workers have state, so they must exit."""
        self.note("growth")
        self.expected_errors = (DataAtRisk,)
        for worker in self.simulation.workers:
            worker.restart_s = None
        for topic in self.design.inputs if "all inputs grow" in step.features else [INPUT]:
            self.kafka.add_partitions(topic, step.grown)
        self.simulation.sleep(self.rng.uniform(0, SETTLE_S))
        if "workers killed" not in step.features:
            self.wait_for(self.list_running)

    def rescale(self, step: Step) -> None:
        if step.grown > step.before:
            self.grow_input(step)
        self.stop_workers(is_killed="workers killed" in step.features)
        state = InputProducerRunState.RUNNING
        if "producers stopped" in step.features:
            self.simulation.sleep(self.rng.uniform(0, 1.5))
            state, self.producers.is_running = InputProducerRunState.STOPPED, False
        self.kills, self.producers.stale_count = [*step.kills], 0
        is_aimed = self.kills and "last kill in the copy" in step.features
        self.kills_in_copy = [self.kills.pop() % 10] if is_aimed else []
        request = RescaleRequest(INPUT, step.after, SETTLE_S, state, self.record_keys)
        self.repeat_command(step, request)
        self.partitions = step.after
        self.producers.stale_count = step.before * self.design.has("stale producer")
        self.producers.start()

    def repeat_command(self, step: Step, request: RescaleRequest) -> None:
        simulation, outcomes = self.simulation, []
        while len(outcomes) <= len(step.kills) + _REFUSALS_MAX:
            try:
                stage = run_rescale(simulation, self.make_app, request, self.database)
            except CommandKilled:
                self.note(outcome := "command killed")
                simulation.sleep(0.05)
                # Workers would wait a minute for a transaction that the command has left open.
                is_open = self.kafka.has_open_transactions()
                if "workers after a kill" in step.features and not is_open:
                    self.expected_errors = (DataAtRisk, ConfigError)
                    self.run_workers(0.3)
            except (ConfigError, DataAtRisk) as error:
                self.note("refusal", outcome := str(error))
                if "command killed" in outcomes and f"has {step.after} partitions" in outcome:
                    return  # It was killed after its last write.
                self.follow_advice(outcome, len(outcomes))
            else:
                if stage is RescaleStage.DONE:
                    return
                self.note(outcome := "settling")
                has_workers = "workers while settling" in step.features
                (self.run_workers if has_workers else simulation.sleep)(SETTLE_S)
            outcomes.append(outcome)
        simulation.report_problem("rescale never finished", str(outcomes))
        raise RunFailedError

    def follow_advice(self, refusal: str, attempts: int) -> None:
        if "until the pending topic has no lag" in refusal:
            pending = [each for each in self.kafka.topics() if each.endswith(PENDING_SUFFIX)]
            self.start_workers()
            self.simulation.sleep(SETTLE_S * max(1, attempts))
            self.wait_for(lambda: self.kafka.lag(self.design.app_id, pending), idle_s=60)
            self.stop_workers()
        elif re.search(r"(?i)(start|let) the workers", refusal):
            self.run_workers(SETTLE_S * max(1, attempts))
        elif "run the command after that" in refusal:
            self.simulation.sleep(SETTLE_S)
        else:
            self.simulation.report_problem("rescale refused", refusal)
            raise RunFailedError

    def read_backlog(self, step: Step) -> None:
        attempts = self.service.attempts
        self.start_workers()
        self.wait_for(lambda: self.service.attempts == attempts and "no agent has got a record")
        inject_faults(self.simulation, step.faults)
        self.simulation.sleep(self.rng.uniform(0, 0.2))

    def read_rows(self) -> list[dict]:
        return self.database.rows

    def check_results(self) -> None:
        oracle, read_rows, is_idle = self.oracle, self.read_rows, self.design.has("idle end")
        self.producers.is_running = False
        if not is_idle:
            self.producers.write_sentinels()
        expected, idle_s = {*oracle.expect()}, 2 * self.simulation.scheduler.now * is_idle
        self.wait_for(lambda: oracle.list_missing(expected, read_rows()), idle_s)
        self.simulation.sleep(0.4)  # A duplicate would be in the next commit.
        self.wait_for(lambda: oracle.list_missing(expected, read_rows()))
        oracle.check_rows(read_rows())
        oracle.check_changelogs(self.partitions)
        oracle.check_idempotency_keys(self.service.idempotency_keys)

    def begin(self) -> None:
        if self.design.has("prices"):
            self.producers.write_initial_load()
        self.start_workers()
        self.producers.start()
        self.producers.tick()

    def run(self) -> None:
        *earlier, last = steps = self.design.steps
        self.begin()
        self.build_lag(steps[0].features)
        for step in earlier:
            self.rescale(step)
            if "backlog unread" not in step.features:
                self.read_backlog(step)
                if "backlog partly read" not in step.features:
                    self.build_lag(last.features)
        self.rescale(last)
        self.read_backlog(last)
        self.simulation.sleep(0.5)
        self.check_results()


def rescales(simulation: Simulation) -> None:
    design = draw_design(simulation.scheduler.get_random("rescales"))
    simulation.scheduler.trace("design", str(design))
    capacities = [(f"operate.{each}.RESCALE_PIECE_RECORDS", 5) for each in _CHUNKING_MODULES]
    capacities += SMALL_COMMAND_CAPACITIES
    with override_capacities(capacities * design.has("small limits")), suppress(RunFailedError):
        Run(simulation, design, design.steps[0].before).run()
    simulation.problems[:] = [
        each._replace(detail=f"{each.detail}; in {design}") for each in simulation.problems[:1]
    ]
