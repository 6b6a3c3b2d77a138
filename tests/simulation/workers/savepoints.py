"""Takes savepoints of generated programs while their producers run, and restores them.

The transactions before the cut, followed by those of the restored application, must have the
results of a sequential program that was never interrupted.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from onceflow.engine.commit.savepoint_hold import SavepointHold
from onceflow.errors import DataAtRisk, Unreachable
from onceflow.simulation.faults import inject_faults
from onceflow.simulation.kafka import CommittedTransaction
from onceflow.simulation.scheduler import SimulatedProcess
from onceflow.simulation.simulation import CommandKilled, Simulation
from onceflow.simulation.worker import SimulatedWorker, WorkerExit
from simulation.savepoint_command import (
    REPEATS,
    count_commits_before_cut,
    read_saved_offsets,
    run_savepoint_command,
)
from simulation.workers import rescales
from simulation.workers.capacities import SMALL_COMMAND_CAPACITIES, override_capacities
from simulation.workers.rescale_design import FIRST, GROUPED, INPUT, Agent, Design, draw_settings
from simulation.workers.rescales import RunFailedError
from simulation.workers.savepoint_design import KEYS, Round, draw_design, draw_rounds
from simulation.workers.savepoint_oracle import Oracle
from simulation.workers.savepoint_program import Database, Service, make_app

_OUTPUTS = ("out", "late", "counts", "relayed")
_REFUSALS_MAX = 3
_CAPACITIES = (*SMALL_COMMAND_CAPACITIES, ("operate.savepoint.files._BATCH_ROWS", 2))


@contextmanager
def _ignore_holds(workers: list[SimulatedWorker]) -> Generator[None]:
    """Make these workers overlook holds, so that they go on committing during the cut."""
    check = SavepointHold.check

    def check_in_others(hold: SavepointHold) -> None:
        if not any(e.process and e.process is e.process.scheduler.current for e in workers):
            check(hold)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SavepointHold, "check", check_in_others)
        yield


class Run(rescales.Run):
    """An operator who takes only the steps that the manual or a command names.

    Attributes:
        commits: The broker's commit log, without the transactions that a restore has undone.
        is_judged: Whether the oracle checks new commits. It cannot from a bad deployment on.
        undone_rows: The sink rows of the undone transactions, each with its count of restores.
        owed_rows: Those of them that must still arrive, because their outbox stays in use.
    """

    def __init__(self, simulation: Simulation, design: Design) -> None:
        super().__init__(simulation, design, 2)
        self.service, self.database = Service(), Database(simulation.scheduler)
        self.oracle, self.is_judged = Oracle(simulation, design, self.producers), True
        self.commits = list[CommittedTransaction]()
        self.undone_rows, self.owed_rows = set[tuple[int, int]](), set[tuple[int, int]]()
        self.requests_until_kill, self.options = 0, list[str]()
        self.producers.keys, self.producers.gaps = [*KEYS, KEYS[0]], (0, 0, 1, 3)
        self.producers.intervals_s = (0.02, 0.02, 0.2, 0.5)
        self.kafka.create_topic("counts", 1)
        self.kafka.create_topic("relayed", self.partitions)

    @property
    def location(self) -> Path:
        return self.simulation.directory / f"savepoint-{self.database.restores}"

    def make_app(self):
        app = make_app(self.design, self.partitions, self.service, self.database)
        self.record_keys |= dict.fromkeys(
            [*app.tables, *["aggregate"] * self.design.has("aggregate")], "same"
        )
        return app

    def add_commit(self, transaction: CommittedTransaction) -> None:
        self.commits.append(transaction)
        if self.is_judged:
            self.oracle.add_commit(transaction)

    def is_expected_exit(self, ended: WorkerExit) -> bool:
        is_unreachable = ended.was_starting and isinstance(ended.error, Unreachable)
        return is_unreachable or super().is_expected_exit(ended)

    def kill_command(self, process: SimulatedProcess, request: str) -> None:
        super().kill_command(process, request)
        if self.requests_until_kill and process.name.startswith("command"):
            self.requests_until_kill -= 1
            if not self.requests_until_kill:
                self.simulation.scheduler.call_later(0, process.kill)

    def fail(self, kind: str, detail: object) -> None:
        self.simulation.report_problem(kind, str(detail))
        raise RunFailedError

    def compact(self) -> None:
        self.kafka.clean_logs()
        self.simulation.scheduler.call_later(0.1, self.compact)

    def run_command(self, name: str, *options: str) -> tuple[int | None, str]:
        """Return the exit code, which is None after a kill, and the last message."""
        self.note(name)
        try:
            return run_savepoint_command(
                self.simulation,
                self.make_app,
                self.database.list_in_doubt,
                name,
                self.location,
                *options,
            )
        except CommandKilled:
            self.note(f"{name} killed")
            self.simulation.sleep(0.05)
            return None, "killed"

    def read_part_of_lag(self) -> None:
        """Let old records follow newer ones into a sorted topic, in which the newer ones wait."""
        network, producers, sleep = self.kafka.network, self.producers, self.simulation.sleep
        usual = network.latency_s, producers.intervals_s
        network.stalled_partitions.add(partition := self.rng.choice(self.list_partitions(INPUT)))
        producers.intervals_s = (0.06,)
        sleep(1.2)
        network.latency_s, network.fetch_records_max[INPUT] = (0.03,), 1
        network.stalled_partitions.clear()
        sleep(0.25)
        network.stalled_partitions.add(partition)
        network.fetch_records_max.clear()
        network.latency_s, producers.intervals_s = usual
        sleep(1)

    def create(self, round_: Round) -> int:
        """Take a savepoint, and return the number of commits before its cut."""
        simulation, network = self.simulation, self.kafka.network
        if round_.has("workers stopped", "workers killed"):
            self.stop_workers(is_killed=round_.has("workers killed"))
        usual = network.latency_s, self.producers.intervals_s
        if round_.has("busy"):  # Only a hold leaves enough time between two transactions.
            network.latency_s, self.producers.intervals_s = (0.015,), (0.08,)
        elif round_.has("slow network"):
            network.latency_s = (0.001, 0.005, 0.03)
        inject = partial(inject_faults, simulation, round_.faults, [self.database])
        faults = simulation.spawn(inject, "faults")
        self.requests_until_kill = self.rng.randrange(1, 100) * round_.has("create killed")
        with _ignore_holds(simulation.workers[: round_.has("hold ignored")]):
            code, message = self.run_command("create")
        self.requests_until_kill = 0
        network.latency_s, self.producers.intervals_s = usual
        is_complete = (self.location / "manifest.json").exists()
        if code or not is_complete:
            faults.join()
            self.repeat_create(round_, code, message)
        cut = count_commits_before_cut(self.commits, self.location)
        delivered = {each["number"] for each in self.read_rows()}
        if missing := self.find_rows(self.commits[:cut]) - delivered:
            self.fail("savepoint before delivery", f"the sink lacks the rows {sorted(missing)}")
        faults.join()
        return cut

    def repeat_create(self, round_: Round, code: int | None, message: str) -> None:
        """Run the command again after the faults, with workers that obey the hold."""
        self.note("create repeated", message)
        is_disturbed = code is None or round_.faults or round_.has("hold ignored", "workers killed")
        is_explained = re.search(r"(?i)(start|let) the workers", message)
        if not is_disturbed and not (
            is_explained and (self.design.steps or round_.has("workers stopped"))
        ):
            self.fail("create failed", message)
        self.kafka.network.stalled_partitions.clear()
        self.start_workers()  # They must also outlast the hold of a killed command.
        backlogs = [each for each in self.kafka.topics() if each.endswith("-backlog")]
        self.simulation.sleep(3 * bool(backlogs))
        code, message = self.run_command("create")
        if code != 0:
            self.fail("create failed again", message)

    def run_until_incident(self, round_: Round) -> None:
        self.kafka.network.stalled_partitions.clear()
        if round_.has("bad deployment"):
            self.stop_workers()
            self.service.is_bad, self.is_judged = True, False
            self.start_workers()
        self.database.is_available = not (self.design.has("outbox") and round_.has("sink down"))
        self.simulation.sleep(self.rng.uniform(0.1, 0.7))
        self.stop_workers(is_killed=round_.has("crash before the restore"))
        self.database.is_available, self.is_judged = True, False

    def move_to_mirror(self) -> None:
        """Lose the cluster. Another one has the input, at lower or higher offsets."""
        inputs, counts = {e: self.kafka.records(e) for e in self.design.inputs}, self.kafka.topics()
        self.producers.gaps = gaps = self.rng.choice([(0,), (0,), (0, 1, 9)])
        self.kafka.replace()
        for topic in (*inputs, *_OUTPUTS):
            self.kafka.create_topic(topic, counts[topic])
            for each in inputs.get(topic, ()):
                place = {"partition": each.partition, "gap": self.rng.choice(gaps)}
                self.kafka.append(
                    topic,
                    each.key,
                    each.value,
                    timestamp_ms=each.timestamp_ms,
                    headers=each.headers,
                    **place,
                )

    def prepare_target(self, round_: Round) -> None:
        self.service.is_bad = False
        if round_.has("mirror"):
            self.move_to_mirror()
        if round_.has("old input expires"):
            for partition, saved in read_saved_offsets(self.location).items():
                if partition.topic in self.design.inputs:
                    self.kafka.delete_records(partition, saved.offset or 0)
        if round_.has("other id"):
            self.design = replace(self.design, app_id=f"copy{self.database.restores}")
        if round_.has("other id", "mirror"):
            self.database.abandon_prepared()
        for worker in self.simulation.workers * round_.has("new disks", "other id", "mirror"):
            worker.lose_disk()

    def restore(self, round_: Round, cut: int) -> None:
        """Run the command until it succeeds, or until workers accept what a killed one has left."""
        self.kills, outcomes, begin = [*round_.kills], [], len(self.commits)
        while len(outcomes) <= len(round_.kills) + _REFUSALS_MAX:
            was_open = self.kafka.has_open_transactions()
            code, message = self.run_command("restore", "--execute", *REPEATS, *self.options)
            topics = {e.topic for each in self.commits[begin:] for e in each.records}
            if foreign := [e for e in topics if not e.startswith((self.design.app_id, "relayed"))]:
                self.fail("restore wrote to others' topics", foreign)
            end = len(self.commits)
            has_rows = any(each.endswith(("-changelog", "-repartition")) for each in topics)
            is_tried = code is None and has_rows and round_.has("workers after a kill")
            if code == 0 or is_tried:
                self.database.restores += 1
                if self.try_workers((DataAtRisk,) * is_tried):
                    self.kills = []
                    self.undo_commits(round_, cut, end)
                    return
                self.database.restores -= 1
            elif code is not None:
                self.follow_refusal(message, was_open=was_open)
                begin = len(self.commits)
            outcomes.append(message)
        self.fail("restore never finished", outcomes)

    def try_workers(self, expected_errors: tuple[type, ...]) -> bool:
        self.expected_errors = expected_errors
        self.start_workers()
        if is_running := bool(self.list_running()):
            self.expected_errors = ()
        else:
            self.note("workers refused")
            self.stop_workers()
        return is_running

    def follow_refusal(self, message: str, *, was_open: bool) -> None:
        self.note("refusal", message)
        if "--at-end relayed" in message and not self.options:
            self.options = ["--at-end", "relayed"]
        elif self.database.list_in_doubt() and "in doubt" in message.replace("-", " "):
            self.start_workers()
            self.stop_workers()
        elif stale := re.findall(r"[\w-]+-added-changelog", message):
            self.kafka.delete_topic(stale[0])
        elif was_open and "transaction" in message:
            self.wait_for(self.kafka.has_open_transactions)
        else:
            self.fail("restore refused", message)

    def find_rows(self, commits: list[CommittedTransaction]) -> set[int]:
        """Return the numbers of the sink rows that these transactions have committed."""
        records = [e for each in commits for e in each.records if e.topic == "out"]
        outputs = [json.loads(e.value) for e in records if self.design.has("two_phase", "outbox")]
        return {number for name, number, *_ in outputs if name == FIRST}

    def undo_commits(self, round_: Round, cut: int, end: int) -> None:
        """Remove the commits between the cut and the restore, and judge all others anew."""
        rows = {(e, self.database.restores - 1) for e in self.find_rows(self.commits[cut:end])}
        self.undone_rows |= rows
        self.owed_rows |= set() if round_.has("other id", "mirror") else rows
        del self.commits[cut:end], self.producers.closed[:]
        self.note("restored", cut)
        self.oracle, self.is_judged = Oracle(self.simulation, self.design, self.producers), True
        for transaction in self.commits:
            self.oracle.add_commit(transaction)

    def read_rows(self) -> list[dict]:
        rows = self.database.rows
        return [e for e in rows if (e["number"], e["restores"]) not in self.undone_rows]

    def check_undone_rows(self) -> None:
        found = Counter((each["number"], each["restores"]) for each in self.database.rows)
        if wrong := [e for e in self.undone_rows if found[e] not in (1, e in self.owed_rows)]:
            self.fail("wrong rows", f"of the undone rows, {sorted(wrong)} are lost or repeated")

    def run_rounds(self, rounds: list[Round]) -> None:
        if self.design.has("compaction"):
            self.compact()
        self.begin()
        for step in self.design.steps:
            self.build_lag(step.features)
            self.rescale(step)
            self.read_backlog(step)
        for round_ in rounds:
            if round_.has("lag partly read") and self.design.agents[1:]:
                self.read_part_of_lag()
            else:
                self.build_lag(round_.features)
            # A window that closes after the cut is open again after the restore.
            self.oracle.closed = []
            cut = self.create(round_)
            self.run_until_incident(round_)
            self.prepare_target(round_)
            self.restore(round_, cut)
        self.simulation.sleep(0.3)
        self.check_results()
        self.check_undone_rows()
        # The command warns that keys change in mirrored, repartition and pending topics.
        is_direct = self.design.agents[0].style != "key order"
        if is_direct and not any(each.has("other id", "mirror") for each in rounds):
            for job, keys in self.service.idempotency_keys.items():
                if job[0] == FIRST and len(keys) > 1:
                    self.fail("idempotency key changed", f"{job} had {sorted(keys)}")


def savepoints(simulation: Simulation) -> None:
    rng = simulation.scheduler.get_random("savepoints")
    _run_design(simulation, draw_design(rng), draw_rounds(rng))


def savepoint_of_sorted_backlog(simulation: Simulation) -> None:
    """Cut while a sorted topic has processed records behind unprocessed ones."""
    agents = Agent(FIRST, "plain", ()), Agent(GROUPED, "plain", ("timers",))
    settings = draw_settings(simulation.scheduler.get_random("savepoints"), ("sorted",))
    rounds = [Round(("lag partly read",), (), ())]
    _run_design(simulation, Design(agents, ("sorted",), settings, ()), rounds)


def savepoint_of_busy_workers(simulation: Simulation) -> None:
    """Cut while each commit follows the previous one at once, and no fault excuses a failure."""
    features = ("two workers",)
    settings = draw_settings(simulation.scheduler.get_random("savepoints"), features)
    design = Design(
        (Agent(FIRST, "plain", ()),), features, settings | {"commit_interval_ms": 5}, ()
    )
    _run_design(simulation, design, [Round(("busy",), (), ())])


def _run_design(simulation: Simulation, design: Design, rounds: list[Round]) -> None:
    simulation.scheduler.trace("design", str(design), str(rounds))
    with override_capacities(_CAPACITIES * design.has("small limits")), suppress(RunFailedError):
        Run(simulation, design).run_rounds(rounds)
    simulation.problems[:] = [
        each._replace(detail=f"{each.detail}; in {design} with {rounds}")
        for each in simulation.problems[:1]
    ]
