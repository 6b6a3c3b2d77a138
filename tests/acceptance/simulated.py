"""Deploys an application in the deterministic simulation."""

from __future__ import annotations

import json
import logging
import time
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial

import onceflow
from acceptance.applications import APPLICATIONS
from acceptance.conditions import CONDITIONS
from acceptance.model import APP_ID, DATABASE, DEAD_LETTERS, Observations, Record, Result
from acceptance.run import PARTITIONS, Run
from acceptance.service import Service
from onceflow.errors import DataAtRisk
from onceflow.observe.logs import StructuredLogMessage
from onceflow.operate.rescale.planning import RescaleRequest
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.rescale_command import run_rescale
from simulation.savepoint_command import count_commits_before_cut, run_savepoint_command
from simulation.workers.run import print_events

MARKER_S = 0.002


class SimulatedDeployment:
    PATIENCE_S = 15
    """How long to wait beyond the last deadline, to tell late results from missing ones."""

    def __init__(self, application, simulation: Simulation) -> None:
        self.workers = simulation.workers
        self._application = application
        self._simulation = simulation
        self._kafka = simulation.kafka
        self._seen = Observations()
        self._savepoint = simulation.directory / "savepoint"
        self._commits, self._effects = [], []
        """The broker's commit log, and the results and database rows of each transaction."""
        self._is_down = False
        self._partitions = PARTITIONS
        self._service = Service(lambda each: self._seen.calls.update([each]), lambda: self._is_down)
        self._database = SimulatedDatabase(simulation.scheduler)
        self.delay_offset_markers(
            MARKER_S
        )  # Slow markers are a condition of their own, not chance.
        self._kafka.on_commit.append(self._on_commit)
        simulation.on_log.append(self._on_log)

    @property
    def call_s(self) -> float:
        return self._service.call_s

    def create_topic(self, name: str, partitions: int, config: dict[str, str]) -> None:
        self._kafka.create_topic(name, partitions, config)

    def install(self, partitions: int, workers: int) -> None:
        self.set_partitions_in_code(partitions)
        for _ in range(workers):
            self._simulation.add_worker(self._make_app)
        self._watch_rows(0)

    def set_partitions_in_code(self, partitions: int) -> None:
        self._partitions = partitions

    def add_partitions(self, topic: str, partitions: int) -> None:
        self._kafka.add_partitions(topic, partitions)

    @contextmanager
    def collect_data_at_risk_errors(self):
        """Let workers exit with code 4 and stay down. Afterwards, the list has their errors."""
        errors = []
        self._simulation.is_expected_exit = lambda ended: ended.code == 4
        for worker in self.workers:
            worker.restart_s = None
        yield errors
        self._simulation.is_expected_exit = lambda _: False
        errors += [str(e.error) for worker in self.workers for e in worker.exits if e.code == 4]

    def start_rescale(self, topic: str, count: int, settle_s: int, same_keys: list[str]) -> Future:
        """Start ``onceflow rescale``, whose result is its stage or its error message."""
        keys = dict.fromkeys(same_keys, "same")
        request = RescaleRequest(topic, count, settle_s, record_keys=keys)

        def run() -> str:
            try:
                return run_rescale(self._simulation, self._make_app, request, self._database)
            except DataAtRisk as error:
                return str(error)

        return self._simulation.spawn(run, "operator").result

    def start_savepoint_command(self, name: str, *options: str) -> Future:
        """Start ``onceflow savepoint``, whose result is its exit code and its last message."""
        target = self._simulation, self._make_app, lambda: self._database.prepared
        run = partial(run_savepoint_command, *target, name, self._savepoint, *options)
        return self._simulation.spawn(run, "operator").result

    def forget_results_since_cut(self) -> None:
        cut = count_commits_before_cut(self._commits, self._savepoint)
        kept = {id(each) for effects in self._effects[:cut] for each in effects}
        results = self._seen.results
        self._seen.results = [
            e for e in results if id(e.value if e.output == DATABASE else e) in kept
        ]
        assert 0 < len(self._seen.results) < len(results), "the cut divides no results"

    def start(self, worker) -> None:
        worker.start()

    def stop(self, worker) -> None:
        worker.shut_down()

    def is_running(self, worker) -> bool:
        return worker.process is not None

    def write(self, record: Record, partition: int | None) -> None:
        key, value = record.key.encode(), json.dumps(record.value).encode()
        at_ms = round(record.time_s * 1000)
        self._kafka.append(record.topic, key, value, partition=partition, timestamp_ms=at_ms)

    def flush(self) -> None:
        """Do nothing, because `write` has no buffer."""

    def sleep_until(self, time_s: float) -> None:
        if (left_s := time_s - self._simulation.scheduler.wall_s) > 0:
            self._simulation.sleep(left_s)

    def prepare_long_load(self) -> int:
        """Return the size of reference data that takes four seconds to load.

        Processing takes hardly any virtual time, so the fetches are throttled instead.
        """
        self._kafka.network.latency_s = (0.02,)
        for record in self._application.reference("0", 0):
            partitions = self._application.INPUTS[record.topic] or PARTITIONS
            self._kafka.network.fetch_records_max[record.topic] = 20 // partitions
        return 2000

    def delay_offset_markers(self, delay_s: float) -> None:
        self._kafka.set_marker_delays(topics_s=MARKER_S, offsets_s=delay_s)

    def set_round_trip(self, round_trip_s: float) -> None:
        self._kafka.network.latency_s = (round_trip_s / 2,)

    def slow_down_dependency(self) -> None:
        match self._application.DEPENDENCY:
            case "kafka":
                self._kafka.network.latency_s = (0.02, 0.05, 0.1)
            case "database":
                self._database.row_s = 0.3
            case "service":
                self._service.call_s = 10

    @contextmanager
    def take_down_dependency(self):
        self._is_down, self._database.is_available = True, False
        if self._application.DEPENDENCY == "kafka":
            self._kafka.network.stop_broker()
        yield
        self._is_down, self._database.is_available = False, True
        self._kafka.network.start_broker()

    def observe(self) -> Observations:
        self._seen.exits = [each.detail for each in self._simulation.problems]
        return self._seen

    def _make_app(self) -> onceflow.App:
        app = onceflow.App(APP_ID, topic_partitions=self._partitions, web_enabled=False)
        dependencies = {"database": self._database.sink("two_phase"), "service": self._service}
        self._application.declare(app, dependencies.get(self._application.DEPENDENCY))
        return app

    def _add_result(self, output: str, key: str, value: object) -> None:
        self._seen.results.append(Result(output, key, value, self._simulation.scheduler.wall_s))

    def _on_commit(self, transaction) -> None:
        known = len(self._seen.results)
        for record in transaction.records:
            if record.topic in self._application.OUTPUTS:
                self._add_result(record.topic, record.key.decode(), json.loads(record.value))
            elif record.topic == DEAD_LETTERS:
                self._seen.dead_letters.append(dict(record.headers)["onceflow-error"].decode())
        effects = self._seen.results[known:]
        for branch, rows in self._database.prepared.items():
            if str(branch.incarnation) in transaction.transactional_id:
                effects += rows
        self._commits.append(transaction)
        self._effects.append(effects)

    def _watch_rows(self, known: int) -> None:
        for row in self._database.rows[known:]:
            self._add_result(DATABASE, row["key"], row)
        self._simulation.scheduler.call_later(0.25, self._watch_rows, len(self._database.rows))

    def _on_log(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.WARNING:
            is_own = isinstance(record.msg, StructuredLogMessage)
            event = record.msg.event.value if is_own else record.name
            self._seen.warnings.setdefault(event, record.getMessage())


def run_cell(request: dict) -> dict:
    """Run one application under one condition, in a subprocess of the simulation's runner."""
    application, condition = request["cell"].split("-")
    started_s = time.process_time()
    with temporary_run_directory() as directory:
        simulation = Simulation(request["seed"], directory)
        if request.get("is_verbose"):
            print_events(simulation)
        module = APPLICATIONS[application]
        run = Run(module, SimulatedDeployment(module, simulation))

        def play():
            CONDITIONS[condition](run)
            return run.finish()

        return {"symptoms": simulation.run(play), "cpu_s": time.process_time() - started_s}
