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
