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


@pytest.mark.long
def test_outbox_recovery_with_more_seeds():
    runs = [f"{name} {seed}" for name in SCENARIOS if "random" in name for seed in range(1, 31)]
    results = run_in_subprocesses("simulation.outbox_recovery:play", runs)
    failed = [f"{run}: {failure}" for run, failure in results if failure]
    assert not failed, "\n".join(failed)
