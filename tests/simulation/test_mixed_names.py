"""Processes that name agents differently still work on one application."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.mixed_names import RECORDS


def test_workers_and_commands_agree_on_names():
    [(_, found)] = run_in_subprocesses("simulation.mixed_names:play", [0])
    assert found == {"results": [RECORDS, RECORDS, 3 * RECORDS], "problems": []}
