"""While the sink of one part is down, an unrelated part of the same task delivers in time."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.sink_outages import SCENARIOS


@pytest.mark.parametrize(
    "names",
    [
        ["event-function", "window-two_phase", "failing_rows-retry-2"],
        pytest.param([*SCENARIOS], marks=pytest.mark.long),
    ],
)
def test_an_unrelated_part_does_not_wait_for_a_sink(names):
    results = run_in_subprocesses("simulation.sink_outages:play", names)
    assert not [f"{name}: {failure}" for name, failure in results if failure]
