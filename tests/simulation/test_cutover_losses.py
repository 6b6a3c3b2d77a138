"""The active version stops if a sink loses rows of the former version, and otherwise goes on."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.cutover_losses import SCENARIOS


@pytest.mark.parametrize("prefix", ["lost_rows_of", pytest.param("", marks=pytest.mark.long)])
def test_losses_around_a_cutover(prefix):
    names = [each for each in SCENARIOS if each.startswith(prefix)]
    results = run_in_subprocesses("simulation.cutover_losses:play", names)
    failed = [f"{name}: {failure}" for name, failure in results if failure]
    assert not failed, "\n".join(failed)
