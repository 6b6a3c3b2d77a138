"""A callback may ask an agent of its own application, which must only read."""

import re

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.callback_requests import ORDERS

TARGET = "simulation.callback_requests:play"


@pytest.mark.parametrize("seeds", [4, pytest.param(40, marks=pytest.mark.long)])
def test_every_timer_gets_its_reply_and_counts_once(seeds):
    for request, found in run_in_subprocesses(TARGET, [(each, "reads") for each in range(seeds)]):
        assert found == {"results": [*range(0, 2 * ORDERS, 2)], "problems": []}, request


def test_an_answering_agent_that_writes_or_hangs_stops_the_worker_with_the_cause():
    # After an abort, the request may hang as an ordinary record before the callback runs again.
    causes = {
        "writes": "A write to table counts happened while",
        "hangs": "callback|record_timeout_s",
    }
    requests = [(seed, behavior) for seed in range(2) for behavior in causes]
    for request, found in run_in_subprocesses(TARGET, requests):
        assert found["results"] == [], request
        assert re.search(causes[request[1]], found["problems"][0]), request
