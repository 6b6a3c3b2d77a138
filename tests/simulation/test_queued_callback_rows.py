"""Rows that wait in a callback's topic are neither lost nor repeated, and none overtakes them."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.queued_callback_rows import SCENARIOS


@pytest.mark.parametrize(
    "names",
    [
        ["waiting_rows_of_another_worker", "outbox_backlog"],
        pytest.param([*SCENARIOS], marks=pytest.mark.long),
    ],
)
def test_a_rolling_restart_keeps_the_order_of_each_key(names):
    results = run_in_subprocesses("simulation.queued_callback_rows:play", names)
    assert not [f"{name}: {failure}" for name, failure in results if failure]
