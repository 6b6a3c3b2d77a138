"""A worker that owns the sources of a sorted topic sorts live input with little delay and work."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.own_sources import RECORDS


def test_sorting_needs_one_poll_per_commit_and_no_further_commit():
    cases = [
        {"order": order, "partitions": partitions}
        for order, partitions in (("arrival", 2), ("auto", 2), ("auto", 20))
    ]
    results = [*run_in_subprocesses("simulation.own_sources:play", cases)]
    assert all(found["records"] == RECORDS and not found["problems"] for _, found in results)
    arrival, few, many = [found for each in cases for case, found in results if case == each]
    for found in (few, many):
        assert found["latency_s"] < 1.25 * arrival["latency_s"]
        assert found["poll_sources"] <= found["commits"] + 2
        assert "read_commits" not in found
    assert many["get_state"] < 1.5 * few["get_state"], "idle sorters take no part in a commit"
