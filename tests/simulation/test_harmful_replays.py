"""``dlq replay`` leaves out the records that would do harm, and only those."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.harmful_replays import SCENARIOS


def test_harmful_replays_are_left_out():
    failures = dict(run_in_subprocesses("simulation.harmful_replays:play", [*SCENARIOS]))
    assert failures == dict.fromkeys(SCENARIOS, "")
