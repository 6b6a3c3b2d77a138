"""An agent that is added to an application of 0.3.0 has key order, and the others stay as is."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.added_agents import SCENARIOS


def test_only_agents_that_may_have_run_keep_a_behavior():
    failures = dict(run_in_subprocesses("simulation.added_agents:play", SCENARIOS))
    assert failures == dict.fromkeys(SCENARIOS, "")
