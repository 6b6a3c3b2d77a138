"""The cells of `make acceptance`, as tests."""

from contextlib import closing

import pytest

from acceptance.cells import CELLS, SEED, TARGET
from acceptance.known_faults import find_surprises, list_reasons
from acceptance.verdict import describe
from onceflow.simulation.runner import CrashedRunResult, run_in_subprocesses


@pytest.fixture(scope="module")
def simulate():
    """Run all cells through one fork server, so that the engine is imported only once."""
    requests = []

    def run(cell):
        requests.append({"cell": cell, "seed": SEED})
        _, result = next(results)
        assert not isinstance(result, CrashedRunResult), result.message
        return result["symptoms"]

    with closing(
        run_in_subprocesses(TARGET, iter(requests.pop, None), runs_per_child=1)
    ) as results:
        yield run


@pytest.mark.parametrize("cell", CELLS)
def test_an_application_gives_the_right_results_in_time(cell, simulate):
    symptoms = simulate(cell)
    assert find_surprises(cell, symptoms) == [], describe(symptoms)
    if symptoms:
        pytest.xfail("; ".join(list_reasons(cell)))


def test_the_scan_for_orphaned_transactions_does_not_wait_for_healthy_workers():
    """With this seed, the scan finds a prepared transaction of the other worker."""
    [(_, result)] = run_in_subprocesses(TARGET, [{"cell": "devices-slow_commits", "seed": 3}])
    assert result["symptoms"] == {}
