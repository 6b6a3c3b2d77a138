"""Slow calls, set-ups and lifespans lead to results, with few repetitions."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.slow_agents import SCENARIOS


def test_slow_code_leads_to_progress():
    results = run_in_subprocesses("simulation.slow_agents:play", sorted(SCENARIOS))
    failures = [f"{name}: {failure}" for name, failure in results if failure]
    assert not failures, "\n".join(failures)
