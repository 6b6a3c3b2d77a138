"""Runs one seed. The subprocesses of a sweep import this module and call `run_request`."""

from __future__ import annotations

import importlib.metadata
import pkgutil
import sys
import time
from functools import cache, partial

import msgspec
import pyarrow as pa
import pytest

import onceflow
from onceflow import cli
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.operations.careless import CarelessOperator
from simulation.operations.design import Design, draw_design
from simulation.operations.faults import FAULTS
from simulation.operations.installation import Installation
from simulation.operations.ledger import ViolationError
from simulation.operations.procedures import Operator


def run_request(request: dict) -> dict:
    """Run the design of a seed, a given design or a known fault, with the seed's choices."""
    seed, started_s = request["seed"], time.process_time()
    given, fault = request.get("design"), FAULTS.get(request.get("fault"))
    design = (
        msgspec.convert(given, Design) if given else fault.design if fault else draw_design(seed)
    )

    def operate() -> None:
        try:
            operator = CarelessOperator if request.get("is_careless") else Operator
            operator(Installation(simulation, design, patch)).perform_all()
        except ViolationError as error:
            if error.args not in simulation.problems:
                simulation.report_problem(*error.args)

    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(seed, directory)
        if fault:
            fault.insert(patch)
        if request.get("is_verbose"):
            print_events(simulation)
        simulation.run(operate)
    return {
        "problems": simulation.problems[:20],
        "digest": simulation.digest,
        "paths": simulation.scheduler.paths,
        "virtual_s": simulation.scheduler.now,
        "cpu_s": time.process_time() - started_s,
    }


def print_events(simulation: Simulation) -> None:
    """Print to the original stdout, because a command captures the current one."""
    scheduler, show = simulation.scheduler, partial(print, file=sys.stdout)
    scheduler.on_trace.append(lambda text: "('log'," in text or show(text))
    simulation.on_log.append(
        lambda record: show(f"{scheduler.now:.6f} {scheduler.current} {record.getMessage()}")
    )


# These functions always give the same results, and would take a tenth of each seed's time.
cli.get_command = cache(cli.get_command)
importlib.metadata.distribution = cache(importlib.metadata.distribution)
importlib.metadata.Distribution.version = property(
    cache(importlib.metadata.Distribution.version.fget)
)

# Import once, before the server forks, what every run would otherwise import again.
for module in pkgutil.walk_packages(onceflow.__path__, "onceflow."):
    if module.name.split(".")[1] in {"cli", "coordinator", "engine", "operate", "state"}:
        importlib.import_module(module.name)
pa.array([0])  # Arrow imports pandas at its first conversion.
