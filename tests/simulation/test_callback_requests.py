"""A callback may ask an agent of its own application, which must only read."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.callback_requests import ORDERS

TARGET = "simulation.callback_requests:play"


@pytest.mark.parametrize("seeds", [4, pytest.param(40, marks=pytest.mark.long)])
def test_every_timer_gets_its_reply_and_counts_once(seeds):
    for request, found in run_in_subprocesses(TARGET, [(each, "reads") for each in range(seeds)]):
        assert found == {"results": [*range(0, 2 * ORDERS, 2)], "problems": []}, request


@pytest.mark.parametrize(
    ("behavior", "outcome"),
    [("writes", "A write to table counts happened while"), ("hangs", "waits and alerts")],
)
def test_an_answering_agent_that_writes_stops_the_worker_and_one_that_hangs_is_awaited(
    behavior, outcome
):
    for request, found in run_in_subprocesses(TARGET, [(seed, behavior) for seed in range(2)]):
        assert found["results"] == [], request
        assert outcome in found["problems"][0], request
