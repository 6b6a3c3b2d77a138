"""Live input is processed in long runs, and its output is about as early as without gathering."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses


def compare(settings=None, **case):
    """Return the figures without gathering, and with the default."""
    cases = [
        {"seconds": 3, "per_s": 100, "settings": (settings or {}) | each} | case
        for each in ({"gather_ms": 0}, {})
    ]
    results = [*run_in_subprocesses("simulation.gathering:play", cases)]
    assert all(found["is_exact"] and not found["problems"] for _, found in results), results
    return [found for each in cases for request, found in results if request == each]


@pytest.mark.parametrize("interval_ms", [100, 1_000])
def test_steady_input_has_long_runs_and_the_same_latency(interval_ms):
    plain, gathered = compare({"commit_interval_ms": interval_ms})
    assert plain["run_records"] < 2
    assert gathered["run_records"] > 5
    assert gathered["latency_ms"] < plain["latency_ms"] + interval_ms / 10
    assert gathered["longest_wait_ms"] < 115


def test_a_record_that_arrives_alone_is_not_delayed():
    plain, gathered = compare(per_s=2, seconds=6)
    assert gathered["latency_ms"] <= plain["latency_ms"] + 0.01
    assert gathered["longest_wait_ms"] < 25


@pytest.mark.parametrize("work_s", [0.002, 0.005])
def test_the_output_of_a_slow_agent_is_hardly_delayed(work_s):
    plain, gathered = compare(work_s=work_s)
    assert gathered["latency_ms"] < plain["latency_ms"] + 30


def test_sends_outside_the_transaction_are_not_delayed():
    plain, gathered = compare(at_least_once=True)
    assert gathered == plain
