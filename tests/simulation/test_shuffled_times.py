"""A shuffle changes no result and no late record, however far apart the partitions' times are."""

from __future__ import annotations

import pytest

from onceflow.simulation.runner import run_in_subprocesses

REGULAR = ("windows", "lookups", "expiring_windows", "sorted_topic")
OTHERS = (
    "timers",
    "two_shuffles_and_a_split",
    "reset",
    "backlog_with_times_in_values",
    "idle_input",
    "wall_clock",
)


@pytest.mark.parametrize(
    "scenarios", [REGULAR, pytest.param(OTHERS, marks=pytest.mark.long)], ids=["regular", "others"]
)
def test_a_shuffle_gives_the_results_of_a_restart(scenarios):
    for name, results in run_in_subprocesses("simulation.shuffled_times:play", scenarios):
        restarted, shuffled = results
        assert restarted, name
        assert shuffled == restarted, name
