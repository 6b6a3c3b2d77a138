"""Takes the place of `simulation.workers.run` in the subprocesses of a measured sweep."""

import importlib

from simulation.workers import probes
from simulation.workers.import_hook import rewrite_on_import

rewrite_on_import({f"onceflow.{each}" for each in probes.list_modules()}, probes.instrument)
_run = importlib.import_module("simulation.workers.run")


def run_request(request: dict) -> dict:
    return _run.run_request(request) | {"hits": probes.pop_hits()}
