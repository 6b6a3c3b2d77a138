"""Another consumer of a sorted topic never continues at a position as if it were an offset."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.sorted_sends import SCENARIOS


def test_a_sorted_topic_changes_hands_without_loss_or_duplicates():
    results = run_in_subprocesses("simulation.sorted_sends:play", SCENARIOS)
    assert not [f"{name}: {failure}" for name, failure in results if failure]
