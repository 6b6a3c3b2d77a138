"""A commit writes no offsets for idle topics, and describes them only if it has state."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.idle_topics import RECORDS, TOPICS

OWN_TOPICS = 2
"""The application also reads topics of its own."""


@pytest.mark.parametrize(("has_windows", "described"), [(False, 1), (True, TOPICS + OWN_TOPICS)])
def test_a_commit_leaves_out_idle_topics(has_windows, described):
    cases = [{"has_windows": has_windows}]
    [(_, found)] = run_in_subprocesses("simulation.idle_topics:play", cases)
    assert found == {
        "offsets": 1,
        "described": described,
        "copies": [*range(RECORDS)],
        "problems": [],
    }
