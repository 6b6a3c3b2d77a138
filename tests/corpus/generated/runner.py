"""Runs designs in the simulation of a version: ``python -m corpus.generated.runner SOURCES``.

Each line of the standard input is a job, which is answered with a line when it is done. It leaves
an `Outcome` in the file that it names.
"""

from __future__ import annotations

import importlib.util
import json
import pickle
import pkgutil
import sys
from functools import partial
from pathlib import Path

import pyarrow as pa

import onceflow
from corpus.generated import outside
from corpus.generated.design import DATABASES, Design, HoldUp, Part
from corpus.generated.outcome import Outcome, compact
from corpus.generated.source import write_source
from corpus.generated.traffic import BAD_USER, MIDDLE_S, RECOVERY_S, list_inputs
from corpus.runner import table_rows
from onceflow.simulation.runner import run_in_subprocesses, temporary_run_directory
from onceflow.simulation.scheduler import START_WALL_S
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from onceflow.testing import TopologyDriver

STEP_S = 0.25
QUIET_S = 1.5
"""A run ends when everything is processed and closed, and nothing has appeared for so long."""
RUN_S_MAX = 45


class Run:
    """One worker that runs a design's program on its input."""

    def __init__(self, design, simulation):
        self._design = design
        self._simulation = simulation
        self._inputs = list_inputs(design)
        self._outcome = Outcome()
        self._last_result_s = 0
        self._path = simulation.directory / "shop.py"
        self._path.write_text(write_source(design), "utf-8")
        self._worker = simulation.add_worker(self._import_app)
        simulation.kafka.on_commit.append(self._on_commit)
        simulation.on_log.append(self._connect_host)

    def play(self):
        simulation, design = self._simulation, self._design
        self._create_surroundings()
        call_later = simulation.scheduler.call_later
        for record in self._inputs:
            call_later(record.written_s, self._write, record)
        if design.hold_up:
            call_later(0 if design.hold_up.is_from_start else MIDDLE_S, self._hold_up, True)
            call_later(RECOVERY_S, self._hold_up, False)
        self._worker.start()
        while not self._is_over():
            simulation.sleep(STEP_S)
            self._collect_rows()
        simulation.sleep(STEP_S)  # The worker applies a commit to its stores after the broker.
        return self._finish()

    def _create_surroundings(self):
        simulation = self._simulation
        for each in outside.requests, outside.failing, outside.databases:
            each.clear()
        for part in self._design.parts:
            for name in part.inputs:
                simulation.kafka.create_topic(name, self._design.partitions)
            for name, form in part.outputs.items():
                if form in DATABASES:
                    outside.databases[name] = SimulatedDatabase(simulation.scheduler, name)

    def _import_app(self):
        spec = importlib.util.spec_from_file_location("shop", self._path)
        module = sys.modules["shop"] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        return module.app

    def _connect_host(self, record):
        """Give the started application its clients, as a web server that embeds it would."""
        if record.getMessage().startswith("partitions_assigned"):
            for part in self._design.parts:
                for name in part.services if part.client == "host" else ():
                    setattr(self._worker.app, name.replace("-", "_"), outside.Client(name))

    def _write(self, record):
        key, value = record.key.encode(), json.dumps(record.value).encode()
        at_ms = round((START_WALL_S + record.time_s) * 1000)
        self._simulation.kafka.append(record.topic, key, value, timestamp_ms=at_ms)

    def _hold_up(self, is_on):
        hold_up = self._design.hold_up
        if hold_up.kind == "load":
            limits = self._simulation.kafka.network.fetch_records_max
            limits[hold_up.target] = 0 if is_on else None
        elif hold_up.target in outside.databases:
            outside.databases[hold_up.target].is_available = not is_on
        elif is_on and hold_up.kind in {"outage", "bad key"}:
            user = BAD_USER if hold_up.kind == "bad key" else None
            outside.failing[hold_up.target] = user, hold_up.has_retry_after
        else:
            outside.failing.clear()

    def _on_commit(self, transaction):
        now_s = self._simulation.scheduler.now
        for each in transaction.records:
            time_ms = each.timestamp_ms - round(START_WALL_S * 1000)
            record = each.key, each.value, time_ms, each.headers or (), each.partition, now_s
            self._outcome.records.setdefault(each.topic, []).append(record)
            if not each.topic.endswith(("-positions", "-changelog")):
                self._last_result_s = now_s

    def _collect_rows(self):
        for name, database in outside.databases.items():
            rows = self._outcome.rows.setdefault(name, [])
            for row in database.rows[len(rows) :]:
                self._last_result_s = self._simulation.scheduler.now
                rows.append((self._last_result_s, row))

    def _is_over(self):
        simulation = self._simulation
        now_s = simulation.scheduler.now
        if simulation.problems or now_s > RUN_S_MAX:
            return True
        last_event_s = RECOVERY_S if self._design.hold_up else self._inputs[-1].written_s
        if now_s < max(last_event_s, self._last_result_s) + QUIET_S:
            return False
        topics = {each.topic for each in (*simulation.kafka.committed("shop"), *self._inputs)}
        is_in_doubt = any(each.prepared for each in outside.databases.values())
        has_work = is_in_doubt or any(map(self._has_work, self._design.parts))
        return not (has_work or simulation.kafka.lag("shop", topics))

    def _has_work(self, part):
        """Return whether a window or a timeout is open, or an outbox has undelivered rows."""
        records = self._outcome.records
        closing = [*part.callbacks, *["window"] * (part.window == "aggregate")]
        return any(
            compact(records.get(f"shop-{part.name}-{each}-changelog", ())) for each in closing
        ) or any(
            len(records.get(f"shop-{outside.name_sink(name)}-outbox", ()))
            > len(self._outcome.rows[name])
            for name, form in part.outputs.items()
            if form == "outbox"
        )

    def _finish(self):
        outcome = self._outcome
        outcome.is_complete = self._simulation.scheduler.now < RUN_S_MAX
        for at_s, name, value, key in outside.requests:
            outcome.requests.setdefault(name, []).append((at_s - START_WALL_S, value, key))
        if self._worker.exits:
            error = self._worker.exits[0].error
            outcome.error = f"{type(error).__name__}: {error}"
        else:
            self._worker.call(self._read_as_a_test_would, 10)
        return outcome

    async def _read_as_a_test_would(self, app):
        driver, outcome = TopologyDriver(app, self._simulation.directory), self._outcome
        outcome.tables = {f"table-{name}": table_rows(driver, name) for name in app.tables}
        outcome.diagnostics = {each.selector for each in driver.diagnostics}
        outcome.advice = {each.selector for each in driver.advice}


def run_job(job):
    design = job["design"]
    parts = tuple(Part(**each) for each in design["parts"])
    hold_up = design["hold_up"] and HoldUp(**design["hold_up"])
    with temporary_run_directory() as directory:
        simulation = Simulation(job["timing"], directory)
        if job["is_verbose"]:
            simulation.on_log.append(partial(_print_log_record, simulation))
        run = Run(Design(**design | {"parts": parts, "hold_up": hold_up}), simulation)
        Path(job["path"]).write_bytes(pickle.dumps(simulation.run(run.play)))


def _print_log_record(simulation, record):
    if record.name.startswith("onceflow"):
        print(f"{simulation.scheduler.now:8.3f} {record.getMessage().partition(' stack=')[0]}")


def main(sources):
    assert Path(onceflow.__file__).is_relative_to(sources), onceflow.__file__
    jobs = map(json.loads, sys.stdin)
    for _, crash in run_in_subprocesses("corpus.generated.runner:run_job", jobs):
        print(repr(crash.message) if crash else "done", flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
else:  # Import once, before the server forks, what every child would otherwise import again.
    for each in pkgutil.walk_packages(onceflow.__path__, "onceflow."):
        if each.name.split(".")[1] in {"columns", "engine", "state"}:
            importlib.import_module(each.name)
    pa.array([0])  # Arrow imports pandas at its first conversion
