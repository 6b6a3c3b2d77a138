"""A change of ``compatibility`` loses, repeats and reorders nothing that is in flight."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.compatibility_changes import SCENARIOS


@pytest.mark.parametrize(
    "names",
    [
        ["waiting_rows_of_another_worker", "outbox_with_direct_rows"],
        ["outbox_backlog", "outbox_backlog_in_a_rollback", "outbox_after_earlier_release"],
        pytest.param([*SCENARIOS], marks=pytest.mark.long),
    ],
)
def test_a_rolling_restart_with_another_compatibility_keeps_the_order_of_each_key(names):
    results = run_in_subprocesses("simulation.compatibility_changes:play", names)
    assert not [f"{name}: {failure}" for name, failure in results if failure]
