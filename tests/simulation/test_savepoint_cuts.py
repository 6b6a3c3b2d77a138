"""A savepoint is exact or is refused, and its hold delays the workers only briefly."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.savepoint_cuts import SCENARIOS


def test_a_savepoint_is_exact_or_refused():
    results = dict(run_in_subprocesses("simulation.savepoint_cuts:play", [*SCENARIOS]))
    assert results == dict.fromkeys(SCENARIOS, "")
