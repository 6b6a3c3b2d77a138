"""A replayed dead letter has the idempotency keys of its original, and no other record has."""

from onceflow.simulation.runner import run_in_subprocesses
from simulation.replayed_keys import SCENARIOS


def test_copies_have_the_keys_of_their_originals():
    failures = dict(run_in_subprocesses("simulation.replayed_keys:play", [*SCENARIOS]))
    assert failures == dict.fromkeys(SCENARIOS, "")
