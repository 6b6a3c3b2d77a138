"""A replayed dead letter takes effect once, in its key's partition, and stops counting."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses
from simulation.dead_letter_replays import SCENARIOS

MAIN = [
    "after_a_rescale key_order",
    "while_the_state_moves split",
    "after_a_rescale_and_a_cutover input",
    "after_a_growth crc32",
    "between_the_steps_of_deduplicate",
    "into_a_compacted_topic",
    "gauge_follows_replays_and_discards",
    "gauge_without_the_acl",
]


@pytest.mark.parametrize(
    "scenarios",
    [MAIN, pytest.param(sorted(SCENARIOS.keys() - MAIN), marks=pytest.mark.long)],
    ids=["main", "others"],
)
def test_dead_letters_are_replayed_and_counted_correctly(scenarios):
    failures = dict(run_in_subprocesses("simulation.dead_letter_replays:play", scenarios))
    assert failures == dict.fromkeys(scenarios, "")
