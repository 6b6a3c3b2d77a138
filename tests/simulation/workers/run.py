"""Runs one seed. The subprocesses of a sweep import this module and call `run_request`."""

from __future__ import annotations

import importlib
import logging
import pkgutil
import time
from collections import deque
from functools import partial

import msgspec
import pyarrow as pa

import onceflow
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.workers.billing import billing
from simulation.workers.billing_design import is_billing
from simulation.workers.coverage import PAIR_WINDOW_S, RARE_PATHS
from simulation.workers.directed_catalogue import SCENARIOS
from simulation.workers.inputs import is_transactional
from simulation.workers.kafka_sink import KAFKA_SINK_SCENARIOS
from simulation.workers.plan import Plan, draw_plan
from simulation.workers.rescales import rescales
from simulation.workers.savepoints import (
    savepoint_of_busy_workers,
    savepoint_of_sorted_backlog,
    savepoints,
)
from simulation.workers.scenario import run_plan
from simulation.workers.service_failures import service_failures

GENERATED = {
    "billing": billing,
    "rescales": rescales,
    "savepoints": savepoints,
    "service_failures": service_failures,
    "savepoint_of_busy_workers": savepoint_of_busy_workers,
    "savepoint_of_sorted_backlog": savepoint_of_sorted_backlog,
    **KAFKA_SINK_SCENARIOS,
}
"""The scenarios that draw their own programs and faults from the seed."""


def run_request(request: dict) -> dict:
    """Run the plan of a seed; or a given plan or directed scenario, with the seed's timing."""
    seed = request["seed"]
    if name := request.get("scenario"):
        scenario = (SCENARIOS | GENERATED)[name]
    elif is_billing(seed) and not request.get("plan"):
        scenario = billing
    else:
        plan = msgspec.convert(request["plan"], Plan) if request.get("plan") else draw_plan(seed)
        scenario = partial(run_plan, plan)
    started_s = time.process_time()
    with temporary_run_directory() as directory:
        simulation = Simulation(seed, directory)
        simulation.kafka.has_transactional_input = is_transactional(seed)
        pairs = record_pairs(simulation)
        if request.get("is_verbose"):
            print_events(simulation)
        simulation.run(partial(scenario, simulation))
    return {
        "problems": simulation.problems[:20],
        "digest": simulation.digest,
        "paths": simulation.scheduler.paths,
        "pairs": sorted(pairs),
        "virtual_s": simulation.scheduler.now,
        "cpu_s": time.process_time() - started_s,
    }


def record_pairs(simulation: Simulation) -> set[tuple[str, str]]:
    """Return a set that collects the pairs of rare paths that are reached close together."""
    pairs, recent = set(), deque()

    def reached(path: str) -> None:
        if path in RARE_PATHS:
            now = simulation.scheduler.now
            while recent and recent[0][0] < now - PAIR_WINDOW_S:
                recent.popleft()
            pairs.update((min(path, other), max(path, other)) for _, other in recent)
            recent.append((now, path))

    simulation.scheduler.on_count.append(reached)
    return pairs


def print_events(simulation: Simulation) -> None:
    scheduler, formatter = simulation.scheduler, logging.Formatter()

    def print_record(record: logging.LogRecord) -> None:
        print(f"{scheduler.now:.6f} {scheduler.current} {formatter.format(record)}")

    scheduler.on_trace.append(lambda text: "('log'," in text or print(text))
    simulation.on_log.append(print_record)


# Import once, before the server forks, what every run would otherwise import again.
for module in pkgutil.walk_packages(onceflow.__path__, "onceflow."):
    if module.name.split(".")[1] in {"columns", "engine", "state"}:
        importlib.import_module(module.name)
pa.array([0])  # Arrow imports pandas at its first conversion
