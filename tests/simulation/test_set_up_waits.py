"""An agent that waits for the running application delays no start, and misses no record."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.set_up_waits import SCENARIOS

REGULAR = (
    "shared_topic_for_agent-classic",
    "windows_of_two_topics_for_task-consumer",
    "bounded_run_for_partitions-classic",
    "endless_wait",
    "shared_topic_after_an_abort",
    "merge_in_a_deadlock",
    "merge_with_a_load",
    "merge_with_a_repartition",
    "lost_rows_of_a_late_agent",
)
OTHERS = pytest.param(sorted(SCENARIOS.keys() - {*REGULAR}), marks=pytest.mark.long)


@pytest.mark.parametrize("names", [REGULAR, OTHERS], ids=["regular", "others"])
def test_results_are_exact_and_arrive_before_the_set_up_timeout(names):
    results = run_in_subprocesses("simulation.set_up_waits:play", names)
    assert not [f"{name}: {failure}" for name, failure in results if failure]
