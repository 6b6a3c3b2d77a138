"""Concurrent agents give the results of one record at a time, whatever happens to workers."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.concurrent_agents import SCENARIOS


def test_concurrent_agents_give_the_results_of_one_record_at_a_time():
    results = run_in_subprocesses("simulation.concurrent_agents:play", sorted(SCENARIOS))
    failures = [f"{name}: {failure}" for name, failure in results if failure]
    assert not failures, "\n".join(failures)
