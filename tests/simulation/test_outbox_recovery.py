"""An outbox delivers every row exactly once, or stops, whatever its database loses."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.outbox_recovery import SCENARIOS


@pytest.fixture(scope="module")
def failures():
    return dict(run_in_subprocesses("simulation.outbox_recovery:play", [*SCENARIOS]))


@pytest.mark.parametrize("name", SCENARIOS)
def test_outbox_recovery(failures, name):
    assert not failures[name], failures[name]
