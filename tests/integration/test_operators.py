"""Operator actions on an application under load never change its results silently."""

from __future__ import annotations

import random

import pytest

from harness.workers.operator_actions import (
    OPERATOR_ACTIONS,
    check_operator_action,
    lose_disk,
    restore_disk,
    set_offsets_back,
)

pytestmark = pytest.mark.kafka


@pytest.mark.parametrize("act", [lose_disk, restore_disk, set_offsets_back])
def test_an_operator_action_gives_correct_results_or_a_clear_error(tmp_path, kafka, unique, act):
    assert (
        check_operator_action(tmp_path / "one", kafka.bootstrap, unique("operated"), 1, act) == ""
    )


@pytest.mark.long
@pytest.mark.parametrize("seed", range(200))
def test_two_hundred_operator_actions_give_correct_results_or_a_clear_error(
    tmp_path, kafka, unique, seed
):
    act = random.Random(seed).choice(OPERATOR_ACTIONS)
    assert (
        check_operator_action(tmp_path / "one", kafka.bootstrap, unique("operated"), seed, act)
        == ""
    )
