"""In a backlog, readers find the history and the window results that they would find live."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.backlog_readers import SCENARIOS

REGULAR = (
    "stuck_sender",
    "history_send_and_join",
    "history_callback",
    "window_chain",
    "window_across_a_restart",
    "window_of_its_reader",
    "window_after_a_long_outage",
    "window_of_a_first_load",
)
OTHERS = pytest.param(sorted(SCENARIOS.keys() - {*REGULAR}), marks=pytest.mark.long)


@pytest.mark.parametrize("names", [REGULAR, OTHERS], ids=["regular", "others"])
def test_a_backlog_changes_no_result(names):
    results = run_in_subprocesses("simulation.backlog_readers:play", names)
    assert not [f"{name}: {failure}" for name, failure in results if failure]
