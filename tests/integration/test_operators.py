"""People do what they do while an application runs under load: no silent difference comes of it."""

from __future__ import annotations

import random

import pytest

from harness.workers.operator_actions import (
    ACTS,
    lose_disk,
    operated,
    restore_disk,
    set_offsets_back,
)

pytestmark = pytest.mark.kafka


@pytest.mark.parametrize("act", [lose_disk, restore_disk, set_offsets_back])
def test_an_act_ends_rightly_or_with_a_cause(tmp_path, kafka, unique, act):
    assert operated(tmp_path / "one", kafka.bootstrap, unique("operated"), 1, act) == ""


@pytest.mark.long
@pytest.mark.parametrize("seed", range(200))
def test_two_hundred_acts_end_rightly_or_with_a_cause(tmp_path, kafka, unique, seed):
    act = random.Random(seed).choice(ACTS)
    assert operated(tmp_path / "one", kafka.bootstrap, unique("operated"), seed, act) == ""
