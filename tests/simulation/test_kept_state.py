"""No command that leaves state in a table hides a later change of its definition."""

import pytest

from onceflow.simulation.runner import run_in_subprocesses

REFUSED = ["definition_changed"], ["state_reinterpreted"], True
SAFE = [], [], False
EXPECTED = {
    "Berlin restore Tokyo": REFUSED,
    "Berlin restore Berlin": SAFE,
    "Berlin kept kept Tokyo": REFUSED,
    "Berlin restore emptied Tokyo": SAFE,
    "Berlin emptied Tokyo restore Berlin": SAFE,
    "Berlin emptied Tokyo restore Tokyo": REFUSED,
    "minutes rescale hours": REFUSED,
    "minutes restore hours": REFUSED,
    "sessions kept longer": REFUSED,
    "plain restore text": REFUSED,
}


@pytest.mark.long
def test_a_change_after_a_command_is_noticed():
    results = run_in_subprocesses("simulation.kept_state:play", EXPECTED)
    assert {name: tuple(found) for name, found in results} == EXPECTED
