"""Runs the program of one seed on simulated workers, and has it judged."""

from __future__ import annotations

import importlib.util
import json
import math
import pkgutil
import re
import sys
import time
from pathlib import Path

import onceflow
from onceflow.errors import ConfigError
from onceflow.simulation.faults import inject_faults
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.scheduler import START_WALL_S
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.plain import database
from simulation.plain.conditions import STALL_S
from simulation.plain.design import draw_design
from simulation.plain.program import PARTITIONERS_DIFFER, RESULTS

STEP_S = 0.25
AFTER_REFUSAL_S = 1.0
"""How long a run goes on after a refusal, in which workers restart and might commit."""
_SHOWN_SUFFIXES = "-changelog", "-dead-letter", "-late"


class Run:
    def __init__(self, design, simulation):
        self._design = design
        self._simulation = simulation
        self._program = design.build_program()
        self._records = design.draw_records(self._program)
        self._committed = design.create_committed()
        self._start_s = design.start_s
        self._assignments = {}
        self._awaits_refusals = PARTITIONERS_DIFFER in self._program.mistakes
        """Whether a result may be wrong until the worker with the missing record has refused."""
        self._existing_topics = set()
        self._path = simulation.directory / "shop.py"
        self._path.write_text(self._program.write_source(), "utf-8")
        simulation.kafka.on_commit.append(self._on_commit)
        simulation.on_log.append(self._note_assignment)
        simulation.is_expected_exit = self._note_refusal

    def play(self):
        """Return the `Verdict`."""
        simulation, design = self._simulation, self._design
        self._create_surroundings()
        if design.arrival != "first start":
            self._start_workers()
            if self._start_s is None:
                simulation.wait_until(self._have_workers_started, STALL_S)
        if self._start_s is None:
            self._start_s = math.ceil(simulation.scheduler.now)
        simulation.sleep(self._start_s - simulation.scheduler.now)
        for record in [*self._records, *design.list_background(self._program, self._records)]:
            if record.at_s >= 0:
                simulation.scheduler.call_later(record.at_s, self._write, record)
        length_s = self._records[-1].at_s
        if design.arrival == "outage":
            simulation.sleep(length_s * 0.3)
            for worker in simulation.workers:
                worker.shut_down()
            simulation.sleep(length_s * 0.6)
            simulation.wait_until(lambda: not any(e.process for e in simulation.workers), STALL_S)
        elif design.arrival == "first start":
            simulation.sleep(length_s * 0.9)
        if self._awaits_refusals or not self._committed.refusals:
            self._start_workers()
            inject_faults(simulation, design.draw_faults())
        return self._wait_for_verdict(max(self._start_s + length_s, simulation.scheduler.now))

    def _wait_for_verdict(self, calm_s):
        simulation, committed = self._simulation, self._committed
        judge = self._design.create_judge(
            self._program, self._records, START_WALL_S + self._start_s
        )
        judged = None
        while simulation.scheduler.now < calm_s + self._design.stall_s and not simulation.problems:
            if judged != committed.size:
                judged = committed.size
                verdict = judge.judge(committed)
            if committed.refusals:
                simulation.sleep(AFTER_REFUSAL_S)
                if self._awaits_refusals and judge.judge(committed).wrong:
                    continue
                break
            is_done = not verdict.missing and simulation.scheduler.now > calm_s
            simulation.sleep(STEP_S)
            if (verdict.wrong and not self._awaits_refusals) or is_done:
                break
        return judge.judge(committed)

    def _create_surroundings(self):
        simulation = self._simulation
        for name, topic in self._program.inputs.items():
            if not topic.is_new:
                simulation.kafka.create_topic(name, topic.partitions)
                self._existing_topics.add(name)
        for record in self._records:
            if record.at_s < 0:
                self._write(record)
        database.tables.clear()
        for name in self._program.sinks:
            database.tables[name] = SimulatedDatabase(simulation.scheduler, name)
            self._committed.rows[name] = database.tables[name].rows
        for _ in range(self._design.workers):
            simulation.add_worker(self._import_app)

    def _start_workers(self):
        for worker in self._simulation.workers:
            worker.start()

    def _have_workers_started(self):
        return self._committed.refusals or self._simulation.problems or self._assignments

    def _import_app(self):
        spec = importlib.util.spec_from_file_location("shop", self._path)
        module = sys.modules["shop"] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        return module.app

    def _write(self, record):
        at_ms = round((START_WALL_S + self._start_s + record.timestamp_s) * 1000)
        topic = self._program.inputs[record.topic]
        if record.topic not in self._existing_topics:
            self._simulation.kafka.create_topic(record.topic, topic.partitions)
            self._existing_topics.add(record.topic)
        key = topic.encode_key(record.key)
        value = json.dumps(record.value).encode()
        self._simulation.kafka.append(
            record.topic, key, value, partition=record.partition, timestamp_ms=at_ms
        )

    def _note_assignment(self, log_record):
        message = log_record.getMessage()
        if message.startswith("partitions_assigned"):
            numbers = re.findall(r"'(?:orders|returns)-(\d+)'", message)
            self._assignments[self._simulation.scheduler.current.name] = {*map(int, numbers)}
        elif self._awaits_refusals and re.match(r"worker_failed .*partitioners_differ:", message):
            owned = self._assignments.get(self._simulation.scheduler.current.name, set())
            self._committed.refused_partitions |= owned

    def _note_refusal(self, ended):
        """Return whether a worker has refused. Only the first that does so restarts."""
        if not isinstance(ended.error, ConfigError):
            return False
        if self._committed.refusals:
            for worker in self._simulation.workers:
                if worker.exits and worker.exits[-1] is ended:
                    worker.restart_s = None
        self._committed.refusals.append(str(ended.error))
        return True

    def _on_commit(self, transaction):
        for record in transaction.records:
            self._committed.add(record, START_WALL_S + self._simulation.scheduler.now)


def run_request(request):
    """Run ``seed`` with the optional ``changes`` to its design. Return the fields of `Outcome`."""
    assert Path(onceflow.__file__).is_relative_to(request["sources"]), onceflow.__file__
    began_s = time.process_time()
    design = draw_design(request["seed"], **request.get("changes", {}))
    with temporary_run_directory() as directory:
        simulation = Simulation(design.seed, directory)
        if request.get("is_verbose"):
            _print_events(simulation)
        verdict = simulation.run(Run(design, simulation).play)
    paths = {f"exception.{each}": 1 for each in verdict.exceptions}
    if verdict.refused_for:
        paths[f"refused.{verdict.refused_for}"] = 1
    return {
        "problems": [*simulation.problems, *verdict.problems],
        "paths": paths,
        "digest": simulation.digest,
        "virtual_s": simulation.scheduler.now,
        "cpu_s": time.process_time() - began_s,
    }


def _print_events(simulation):
    def show(text):
        print(f"{simulation.scheduler.now:8.3f} {text}")

    def show_log_record(record):
        if record.name.startswith("onceflow"):
            show(f"{simulation.scheduler.current.name} {record.getMessage().split(' stack=')[0]}")

    def show_commit(transaction):
        for each in transaction.records:
            if each.topic.startswith((RESULTS, "final.")) or each.topic.endswith(_SHOWN_SUFFIXES):
                show(f"committed {each.topic}[{each.partition}] {each.key} {each.value}")

    simulation.on_log.append(show_log_record)
    simulation.kafka.on_commit.append(show_commit)


# Import once, before the server forks, what every child would otherwise import again.
for _module in pkgutil.walk_packages(onceflow.__path__, "onceflow."):
    if _module.name.split(".")[1] in {"engine", "state"}:
        importlib.import_module(_module.name)
