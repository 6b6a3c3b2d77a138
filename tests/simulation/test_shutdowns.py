"""A worker exits cleanly whenever it is stopped, and its successor processes the rest."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.shutdowns import RECORDS

SCENARIOS = ("while_joining", "while_joining_with_isolated_partitions", "without_stream_wait_empty")


def test_a_shutdown_stops_the_engine_before_the_agents():
    expected = {"exit_codes": [0], "receipts": [*range(RECORDS)]}
    results = dict(run_in_subprocesses("simulation.shutdowns:play", SCENARIOS))
    assert results == dict.fromkeys(SCENARIOS, expected)
