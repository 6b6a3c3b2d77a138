"""A changelog that has lost records stops every reader, until it is repaired from a store."""

from __future__ import annotations

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.changelog_losses import SCENARIOS

REGULAR = (
    "tail_lost_while_stopped",
    "tail_lost_under_a_busy_worker",
    "an_upgrade_from_a_changelog_without_its_head",
    "a_replica_misses_a_tombstone",
    "compaction_and_aborts_are_no_loss",
    "a_damaged_checkpoint_file_is_no_loss",
)


@pytest.mark.parametrize(
    "scenarios",
    [REGULAR, pytest.param(sorted(SCENARIOS.keys() - {*REGULAR}), marks=pytest.mark.long)],
    ids=["regular", "others"],
)
def test_only_a_loss_stops_workers_and_the_complete_store_survives(scenarios):
    results = run_in_subprocesses("simulation.changelog_losses:play", scenarios)
    assert not {name: failure for name, failure in results if failure}
